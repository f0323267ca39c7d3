//! The text form of times in events, records and log lines: RFC 3339 in UTC, with milliseconds.

use jiff::Timestamp;
use std::time::SystemTime;

/// Formats a Unix time. A node may report any value, so a time past the year 9999 is clamped.
pub fn format_time(unix_ms: u64) -> String {
    let time = i64::try_from(unix_ms).ok().and_then(|millis| Timestamp::from_millisecond(millis).ok());
    format!("{:.3}", time.unwrap_or(Timestamp::MAX))
}

/// Formats a reading of the clock, or a file's time. A time before 1970 is clamped.
pub fn format_system_time(time: SystemTime) -> String {
    let elapsed = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    format_time(elapsed.as_millis().try_into().unwrap_or(u64::MAX))
}

/// Parses an RFC 3339 timestamp.
pub fn parse_time(text: &str) -> Option<SystemTime> {
    text.parse::<Timestamp>().ok()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_a_fixed_width_and_can_be_read_back() {
        for (unix_ms, text) in [(0, "1970-01-01T00:00:00.000Z"), (1_896_048_000_120, "2030-01-31T00:00:00.120Z")] {
            assert_eq!(format_time(unix_ms), text);
            assert_eq!(parse_time(text).map(format_system_time).as_deref(), Some(text));
        }
        assert_eq!(format_time(u64::MAX), "9999-12-30T22:00:00.999Z");
    }
}
