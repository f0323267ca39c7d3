//! Parses sizes and durations. Both require a unit.

use bytesize::ByteSize;
use std::time::Duration;

/// Parses a positive size in bytes: `256MiB`, `1.5 GB`, `512k`, `2Gi`. Units with an `i` are powers of 1,024, and the
/// others are powers of 1,000.
///
/// # Errors
/// A message that tells the user what to write instead.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let unit = text.trim_start_matches(|character: char| !character.is_alphabetic());
    if matches!(unit, "Kb" | "Mb" | "Gb" | "Tb") || unit.contains("bit") || unit.ends_with("bps") {
        return Err(format!(
            "the unit `{unit:.20}` usually means bits; specify the size in bytes, for example 10MB or 10MiB"
        ));
    }
    match text.replace(char::is_whitespace, " ").parse() {
        // The library saturates on overflow.
        Ok(ByteSize(u64::MAX)) => Err("the size is too large: it must fit in 64 bits".to_owned()),
        Ok(ByteSize(0)) => Err("the size must be greater than 0".to_owned()),
        Ok(ByteSize(bytes)) if !unit.is_empty() => Ok(bytes),
        _ => Err("invalid size; expected a number and a unit, for example 256MiB or 1.5GB".to_owned()),
    }
}

/// Parses a duration: `500ms`, `1m 30s`, `7days`.
///
/// # Errors
/// A message that tells the user what to write instead.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        return Err("the unit `M` is ambiguous; write `m` for minutes, or `months`".to_owned());
    }
    humantime::parse_duration(text.trim())
        .map_err(|_| "invalid duration; expected a number and a unit, for example 30s or 500ms".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_accept_common_spellings() {
        for text in ["512MiB", "512 MiB", "512\u{a0}MiB", "512mib", "512Mi", " 0.5GiB\r", "524288KiB", "536870912B"] {
            assert_eq!(parse_size(text), Ok(512 << 20), "{text}");
        }
        for text in ["1500MB", "1500M", "1500m", "1500mb", "1.5G", "1.5 GB", "1500000kB", "1500000KB"] {
            assert_eq!(parse_size(text), Ok(1_500_000_000), "{text}");
        }
    }

    #[test]
    fn ambiguous_sizes_are_rejected_with_the_cause() {
        for text in ["", "256", "1.5", "MiB", "-1MiB", "1,5GB", "1,000MB", "1 500MB", "1GB 500MB"] {
            assert!(parse_size(text).is_err_and(|error| error.contains("a number and a unit")), "{text}");
        }
        for (text, cause) in [("10Mb", "bits"), ("10Mbit", "bits"), ("0B", "than 0"), ("99999999999GiB", "large")] {
            assert!(parse_size(text).is_err_and(|error| error.contains(cause)), "{text}");
        }
    }

    #[test]
    fn capital_m_is_rejected_as_ambiguous() {
        for text in ["20M", "20 M", "1h30M", "1M 5s"] {
            assert!(parse_duration(text).is_err_and(|error| error.contains("ambiguous")), "{text}");
        }
        assert_eq!(parse_duration("20m"), Ok(Duration::from_secs(1200)));
        assert_eq!(parse_duration("1month"), Ok(Duration::from_secs(2_630_016)));
    }
}
