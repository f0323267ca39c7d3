//! Parses a flow's `reserve` table.

use super::{RawLimits, Source};
use crate::ArchiveError;
use longshore_wire::resources::Resources;
use serde::Deserialize;
use toml::{Spanned, Value};

/// A flow's `reserve` table, before validation.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawReserve {
    memory: Option<Spanned<String>>,
    cpu: Option<Spanned<Value>>,
}

impl Source<'_> {
    /// Accepts the same values as `limits`.
    pub(super) fn reserve(&self, RawReserve { memory, cpu }: RawReserve) -> Result<Resources, ArchiveError> {
        let parsed = self.limits(RawLimits { memory, cpu, open_files: None })?;
        Ok(Resources { memory: parsed.memory.unwrap_or(0), cpu: parsed.cpu.unwrap_or(0) })
    }
}

/// Converts a number of CPUs, which may be written as in Compose (`"0.5"`) or Kubernetes (`"500m"`).
pub(super) fn millicores(value: &Value) -> Option<u32> {
    let count = match value {
        Value::Integer(count) => *count as f64,
        Value::Float(count) => *count,
        Value::String(text) => match text.strip_suffix('m') {
            Some(thousandths) => thousandths.parse::<f64>().ok()? / 1000.0,
            None => text.parse().ok()?,
        },
        _ => return None,
    };
    // The kernel's minimum quota is 1% of a CPU.
    (0.01..=1024.0).contains(&count).then(|| (count * 1000.0).round() as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpus_are_a_number_or_a_text_in_cores_or_millicores() {
        for half in [Value::from(0.5), "0.5".into(), "500m".into()] {
            assert_eq!(millicores(&half), Some(500), "{half:?}");
        }
        for invalid in [Value::from(true), "".into(), "5m".into(), "500MHz".into(), "NaN".into()] {
            assert_eq!(millicores(&invalid), None, "{invalid:?}");
        }
    }
}
