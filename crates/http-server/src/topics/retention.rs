//! Parses and formats a topic's retention.

use crate::Problem;
use longshore_wire::topic::{EVENTS, Retention};

/// Parses `7d`, `1GiB`, `100000`, `consumed` or `all`.
///
/// # Errors
/// Fails for any other text. `100k` could be a count or a size, so a size must end with `B` or `i`.
pub fn parse_retention(text: &str) -> Result<Retention, Problem> {
    let text = text.trim();
    let age = || longshore_input::parse_duration(text).ok()?.as_millis().try_into().ok().map(Retention::AgeMs);
    let keep = match text {
        "all" => Some(Retention::All),
        "consumed" => Some(Retention::Consumed),
        _ if text.ends_with(['B', 'b', 'i']) => longshore_input::parse_size(text).ok().map(Retention::Bytes),
        _ => text.parse().ok().map(Retention::Records).or_else(age),
    };
    let choices = "an age (7d), a size (1GiB), a number of records (100000), `consumed` or `all`";
    keep.ok_or_else(|| Problem::invalid(format!("keep: '{text:.80}' is not {choices}")))
}

/// Formats a retention so that [`parse_retention`] parses it back exactly. Returns `auto` for the built-in event topic,
/// which trims itself.
pub fn format_retention(topic: &str, keep: Retention) -> String {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    /// The size units with their values in bytes, largest first.
    const UNITS: [(&str, u64); 6] =
        [("GiB", 1 << 30), ("GB", 1_000_000_000), ("MiB", 1 << 20), ("MB", 1_000_000), ("KiB", 1 << 10), ("kB", 1000)];
    match keep {
        _ if topic == EVENTS => "auto".to_owned(),
        Retention::All => "all".to_owned(),
        Retention::Consumed => "consumed".to_owned(),
        Retention::Records(count) => count.to_string(),
        Retention::AgeMs(age) if age.is_multiple_of(DAY_MS) => format!("{}d", age / DAY_MS),
        Retention::AgeMs(age) => longshore_input::format_millis(age),
        Retention::Bytes(bytes) => {
            let (unit, size) = UNITS.into_iter().find(|(_, size)| bytes.is_multiple_of(*size)).unwrap_or(("B", 1));
            format!("{}{unit}", bytes / size)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retentions_round_trip_and_ambiguous_ones_are_rejected() {
        for text in ["all", "consumed", "100000", "90d", "1h 30m", "1GiB", "5MB", "1001B"] {
            assert_eq!(format_retention("t", parse_retention(text).unwrap()), text);
        }
        assert_eq!(parse_retention("10m").unwrap(), Retention::AgeMs(600_000));
        for text in ["", "100k", "10M", "1G", "-1", "1.5", "100,000", "10Mb", "forever"] {
            assert!(parse_retention(text).is_err(), "{text}");
        }
    }
}
