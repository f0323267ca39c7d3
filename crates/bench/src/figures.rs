//! Benchmark results and their output as a table or JSON.

use serde::Serialize;
use serde_json::{Value, json};
use std::io::Write as _;
use std::time::Duration;

/// The result of one system in one round of a case.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct Sample {
    /// The value in the case's unit, which is usually operations per second.
    rate: f64,
    /// The median latency in microseconds, if individual operations are timed.
    #[serde(skip_serializing_if = "Option::is_none")]
    p50_us: Option<f64>,
    /// The 99th percentile latency in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    p99_us: Option<f64>,
}

impl Sample {
    /// Creates a result that is a single value, without latencies.
    pub(crate) fn value(value: f64) -> Self {
        Self { rate: rounded(value), p50_us: None, p99_us: None }
    }

    /// Computes the rate and the latency percentiles of operations that ran for `elapsed`.
    pub(crate) fn from_latencies(mut latencies: Vec<Duration>, elapsed: Duration) -> Self {
        latencies.sort_unstable();
        let percentile = |percent: usize| {
            let index = latencies.len().saturating_sub(1) * percent / 100;
            latencies.get(index).map(|latency| rounded(latency.as_secs_f64() * 1e6))
        };
        let rate = rounded(latencies.len() as f64 / elapsed.as_secs_f64());
        Self { rate, p50_us: percentile(50), p99_us: percentile(99) }
    }
}

/// Rounds to about four significant digits; further digits would be noise.
fn rounded(number: f64) -> f64 {
    let scale = match number.abs() {
        ..10.0 => 1000.0,
        ..1000.0 => 10.0,
        _ => 1.0,
    };
    (number * scale).round() / scale
}

/// The metric that a case's ratio compares.
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) enum PrimaryMetric {
    /// The sample's main value, usually operations per second.
    #[serde(rename = "rate")]
    Rate,
    /// The median latency.
    #[serde(rename = "p50_us")]
    P50,
    /// The 99th percentile latency.
    #[serde(rename = "p99_us")]
    P99,
}

impl PrimaryMetric {
    fn value_of(self, figures: Sample) -> f64 {
        match self {
            Self::Rate => figures.rate,
            Self::P50 => figures.p50_us.unwrap_or(f64::NAN),
            Self::P99 => figures.p99_us.unwrap_or(f64::NAN),
        }
    }
}

/// What the primary build is compared with.
#[derive(Debug, Clone)]
pub(crate) enum Comparison {
    /// A baseline: the minimum cost of the operation on this machine.
    Baseline(&'static str),
    /// Another system, or another build of Longshore.
    Peer(String),
}

/// One benchmark case, with the results of the primary build and its comparisons in each round.
pub(crate) struct Case {
    name: String,
    unit: &'static str,
    /// The metric by which rounds are ranked and ratios are computed.
    metric: PrimaryMetric,
    /// The baselines and other systems that the primary build is compared with.
    comparisons: Vec<Comparison>,
    /// Each round has the primary build's result first, then one result for each comparison.
    rounds: Vec<Vec<Sample>>,
}

impl Case {
    pub(crate) fn new(
        name: impl Into<String>,
        unit: &'static str,
        metric: PrimaryMetric,
        comparisons: &[Comparison],
    ) -> Self {
        Self { name: name.into(), unit, metric, comparisons: comparisons.to_vec(), rounds: Vec::new() }
    }

    /// Adds a round: the primary build's result, then one result for each comparison.
    pub(crate) fn add_round(&mut self, round: Vec<Sample>) {
        assert_eq!(
            round.len(),
            1 + self.comparisons.len(),
            "{}: expected one result for the primary build and one for each comparison",
            self.name
        );
        self.rounds.push(round);
    }

    /// Returns the median round of one system, ranked by the primary metric. `side` is 0 for the primary build, and
    /// counts the comparisons from 1.
    fn median(&self, side: usize) -> Option<Sample> {
        let mut samples: Vec<Sample> = self.rounds.iter().map(|round| round[side]).collect();
        samples.sort_by(|a, b| self.metric.value_of(*a).total_cmp(&self.metric.value_of(*b)));
        samples.get(samples.len() / 2).copied()
    }

    /// Returns the ratio of each round, in ascending order. Both sides of a round ran under the same machine load.
    fn ratios(&self, side: usize) -> Vec<f64> {
        let ratio = |round: &Vec<Sample>| self.metric.value_of(round[0]) / self.metric.value_of(round[side]);
        let mut ratios: Vec<f64> = self.rounds.iter().map(ratio).map(rounded).collect();
        ratios.sort_by(f64::total_cmp);
        ratios
    }

    /// Returns one JSON object for each comparison, or a single object if there are no comparisons.
    fn report(&self) -> Vec<Value> {
        let ours = json!({"case": self.name, "unit": self.unit, "ours": self.median(0), "rounds": self.rounds.len()});
        if self.comparisons.is_empty() {
            return vec![ours];
        }
        let reports = self.comparisons.iter().zip(1..).map(|(other, side)| {
            let (kind, name) = match other {
                Comparison::Baseline(name) => ("floor", (*name).to_owned()),
                Comparison::Peer(name) => ("peer", name.clone()),
            };
            let mut report = ours.clone();
            report[kind] = json!(self.median(side));
            report[kind]["name"] = name.into();
            let ratios = self.ratios(side);
            report["ratio"] = json!(ratios.get(ratios.len() / 2));
            report["ratio_min"] = json!(ratios.first());
            report["ratio_max"] = json!(ratios.last());
            report["ratio_of"] = json!(self.metric);
            report
        });
        reports.collect()
    }
}

/// Prints all cases.
pub(crate) fn print(cases: &[Case], json: bool) -> anyhow::Result<()> {
    let reports: Vec<Value> = cases.iter().flat_map(Case::report).collect();
    let mut out = std::io::stdout().lock();
    if json {
        return Ok(writeln!(out, "{}", serde_json::to_string_pretty(&reports)?)?);
    }
    let heading =
        ["CASE", "UNIT", "RATE", "P50 US", "P99 US", "BESIDE", "RATE", "P50 US", "P99 US", "RATIO", "OF", "MIN", "MAX"];
    let mut rows = vec![heading.map(str::to_owned)];
    rows.extend(reports.iter().map(row));
    let widths: Vec<usize> =
        (0..heading.len()).map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0)).collect();
    for row in rows {
        let cells: Vec<String> = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        writeln!(out, "{}", cells.join("  ").trim_end())?;
    }
    Ok(())
}

/// Formats one JSON report as the cells of a table row.
fn row(report: &Value) -> [String; 13] {
    let cell = |value: &Value| match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        number => number.to_string(),
    };
    let ours = &report["ours"];
    let other = report.get("floor").unwrap_or(&report["peer"]);
    let side = |side: &Value| [cell(&side["rate"]), cell(&side["p50_us"]), cell(&side["p99_us"])];
    let [rate, p50, p99] = side(ours);
    let [other_rate, other_p50, other_p99] = side(other);
    let name = cell(&report["case"]);
    let unit = cell(&report["unit"]);
    let other_name = cell(&other["name"]);
    let [ratio, ratio_of, min, max] = ["ratio", "ratio_of", "ratio_min", "ratio_max"].map(|key| cell(&report[key]));
    [name, unit, rate, p50, p99, other_name, other_rate, other_p50, other_p99, ratio, ratio_of, min, max]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample of this many operations in one second, with latencies from 1 to `operations` microseconds.
    fn round(operations: u64) -> Sample {
        Sample::from_latencies((1..=operations).map(Duration::from_micros).collect(), Duration::from_secs(1))
    }

    #[test]
    fn median_round_is_reported_for_each_comparison() {
        let comparisons = [Comparison::Baseline("relay"), Comparison::Peer("etcd".to_owned())];
        let mut case = Case::new("c", "requests/s", PrimaryMetric::Rate, &comparisons);
        for operations in [100, 300, 200] {
            case.add_round(vec![round(operations), round(1000), round(100)]);
        }
        let reports = case.report();
        assert_eq!(reports[0]["ours"], json!({"rate": 200.0, "p50_us": 100.0, "p99_us": 198.0}));
        assert_eq!((&reports[0]["floor"]["name"], &reports[0]["ratio"]), (&json!("relay"), &json!(0.2)));
        assert_eq!((&reports[1]["peer"]["name"], &reports[1]["ratio"]), (&json!("etcd"), &json!(2.0)));
        assert_eq!((&reports[1]["ratio_min"], &reports[1]["ratio_max"]), (&json!(1.0), &json!(3.0)));
    }
}
