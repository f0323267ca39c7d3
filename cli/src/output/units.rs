//! Formats counts, lists, sizes, durations and timestamps for people.

use std::time::{Duration, SystemTime};

/// The maximum number of names in a list within a line of text. JSON output has all of them.
const MAX_LISTED_NAMES: usize = 50;

/// Formats a count with a noun whose plural ends in `s`, such as `1 task` or `2 tasks`.
pub fn format_count(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Joins names with commas, and abbreviates a long list.
pub fn format_names(names: &[String]) -> String {
    let listed = super::sanitize(&names[..names.len().min(MAX_LISTED_NAMES)].join(", "));
    match names.len().saturating_sub(MAX_LISTED_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Formats a byte count with a binary unit, such as `1.5 KiB`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    match UNITS.iter().find(|(_, factor)| bytes >= *factor) {
        // One truncated decimal is precise enough, and needs only integer arithmetic.
        Some((unit, factor)) => format!("{}.{} {unit}", bytes / factor, bytes % factor * 10 / factor),
        None => format!("{bytes} B"),
    }
}

/// Formats a duration with its two largest units: `250ms`, `5s`, `2m 5s`, `3days 4h`.
pub fn format_duration(time: Duration) -> String {
    let step_ms = match time.as_secs() {
        0 => 1,
        1..10 => 100,
        _ => 1000,
    };
    let rounded = (time.as_millis() + step_ms / 2) / step_ms * step_ms;
    let text = longshore_input::format_millis(u64::try_from(rounded).unwrap_or(u64::MAX));
    text.split(' ').take(2).collect::<Vec<_>>().join(" ")
}

/// Formats Unix milliseconds as an RFC 3339 timestamp.
pub fn format_timestamp(millis: u64) -> String {
    let time = longshore_wire::time::format_time(millis);
    format!("{}Z", time.split('.').next().unwrap_or_default())
}

/// Formats Unix milliseconds as a UTC time of day.
pub fn format_time_of_day(millis: u64) -> String {
    let time = format_timestamp(millis);
    let clock = time.split('T').nth(1).unwrap_or_default().trim_end_matches('Z');
    format!("{clock} UTC")
}

/// Formats the time that has elapsed since a timestamp in Unix milliseconds.
pub fn format_age(millis: u64) -> String {
    let then = SystemTime::UNIX_EPOCH + Duration::from_millis(millis);
    format_duration(Duration::from_secs(then.elapsed().unwrap_or_default().as_secs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_one_decimal() {
        assert_eq!([0, 1536, 5 << 30].map(format_size), ["0 B", "1.5 KiB", "5.0 GiB"]);
    }

    #[test]
    fn extreme_timestamps_are_formatted_without_panics() {
        assert_eq!([0, u64::MAX].map(format_timestamp), ["1970-01-01T00:00:00Z", "9999-12-30T22:00:00Z"]);
        assert_eq!((format_age(u64::MAX).as_str(), format_time_of_day(61_000).as_str()), ("0s", "00:01:01 UTC"));
    }

    #[test]
    fn durations_have_at_most_two_units() {
        let formatted = [400, 250_000, 4_999_989, 125_000_000, 273_600_000_000]
            .map(|micros| format_duration(Duration::from_micros(micros)));
        assert_eq!(formatted, ["0s", "250ms", "5s", "2m 5s", "3days 4h"]);
    }
}
