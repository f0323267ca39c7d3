//! Helpers for metrics. Each module uses the types of `prometheus_client` and registers its own metrics once. The API
//! exports them all.

use prometheus_client::encoding::{DescriptorEncoder, EncodeGaugeValue, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::gauge::ConstGauge;
use std::fmt;

/// A single label of a counter, as name and value. Keep its cardinality low: each series lives until the node stops.
pub(crate) type Label = [(&'static str, &'static str); 1];

/// Writes gauges that are computed at scrape time, each given as name, help and value. Omits those without a value.
pub(crate) fn write_gauges<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    gauges: [(&str, &str, Option<u64>); N],
) -> fmt::Result {
    for (name, help, value) in gauges {
        if let Some(value) = value {
            ConstGauge::new(value).encode(encoder.encode_descriptor(name, help, None, MetricType::Gauge)?)?;
        }
    }
    Ok(())
}

/// Writes a gauge with a series for each set of label values.
pub(crate) fn write_family<const N: usize>(
    encoder: &mut DescriptorEncoder<'_>,
    (name, help): (&str, &str),
    labels: [&str; N],
    series: impl Iterator<Item = ([String; N], impl EncodeGaugeValue)>,
) -> fmt::Result {
    let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
    for (values, value) in series {
        family.encode_family(&labels.into_iter().zip(values).collect::<Vec<_>>())?.encode_gauge(&value)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use prometheus_client::collector::Collector;
    use prometheus_client::encoding::text;
    use prometheus_client::registry::Registry;

    #[derive(Debug)]
    struct Site(&'static str);

    impl Collector for Site {
        fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
            write_family(&mut encoder, ("up", "Help"), ["site"], [([self.0.to_owned()], 1_i64)].into_iter())
        }
    }

    #[test]
    fn label_values_are_escaped_once() {
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Site("a\"b\\c\nd")));
        let mut output = String::new();
        text::encode(&mut output, &registry).unwrap();
        assert!(output.contains(r#"up{site="a\"b\\c\nd"} 1"#), "{output}");
    }
}
