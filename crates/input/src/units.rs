//! Parses sizes and durations, which both require a unit, and prints durations in a form that can be parsed again.

use bytesize::ByteSize;
use jiff::Span;
use jiff::fmt::friendly::{Designator, SpanParser, SpanPrinter};
use std::time::Duration;

const DAY_SECONDS: u64 = 86_400;
/// A duration has no calendar, so a month is 30.44 days, and a year is 365.25 days.
const MONTH_SECONDS: u64 = 2_630_016;
const YEAR_SECONDS: u64 = 31_557_600;
/// The most years that a [`Span`] holds.
const MAX_YEARS: u64 = 19_998;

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
    let invalid = || "invalid duration; expected a number and a unit, for example 30s or 500ms".to_owned();
    match text.trim() {
        "0" => Ok(Duration::ZERO),
        text => SpanParser::new().parse_span(text).ok().and_then(length_of).ok_or_else(invalid),
    }
}

/// Returns `None` for a negative span.
fn length_of(span: Span) -> Option<Duration> {
    let calendar = [
        (span.get_years().into(), YEAR_SECONDS),
        (span.get_months(), MONTH_SECONDS),
        (span.get_weeks(), 7 * DAY_SECONDS),
        (span.get_days(), DAY_SECONDS),
    ];
    let seconds = calendar.into_iter().map(|(count, unit)| Some(u64::try_from(count).ok()? * unit));
    let clock = Duration::try_from(span.years(0).months(0).weeks(0).days(0)).ok()?;
    Some(Duration::from_secs(seconds.sum::<Option<u64>>()?) + clock)
}

/// Formats a duration without rounding: `250ms`, `2m 5s`, `3days 4h`.
pub fn format_duration(duration: Duration) -> String {
    let mut rest = duration.as_secs();
    let [years, months, days] = [YEAR_SECONDS, MONTH_SECONDS, DAY_SECONDS].map(|unit| {
        let count = rest / unit;
        rest %= unit;
        count.min(MAX_YEARS).cast_signed()
    });
    let calendar = Span::new().years(years).months(months).days(days);
    let clock = Duration::new(rest, duration.subsec_nanos());
    let calendar_text = || SpanPrinter::new().designator(Designator::Verbose).span_to_string(&calendar);
    let clock_text = || SpanPrinter::new().designator(Designator::HumanTime).unsigned_duration_to_string(&clock);
    match (calendar.is_zero(), clock.is_zero()) {
        (true, _) => clock_text(),
        (false, true) => calendar_text(),
        (false, false) => format!("{} {}", calendar_text(), clock_text()),
    }
}

/// Like [`format_duration`], for a number of milliseconds.
pub fn format_millis(millis: u64) -> String {
    format_duration(Duration::from_millis(millis))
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
    fn durations_accept_common_spellings() {
        for text in ["90m", "90min", "90 minutes", "1h30m", "1h 30m", "1hr 30mins", "1.5h", " 5400s\r", "5400000ms"] {
            assert_eq!(parse_duration(text), Ok(Duration::from_mins(90)), "{text}");
        }
        for text in ["7d", "7days", "1w", "1 week", "168h", "6d 24h"] {
            assert_eq!(parse_duration(text), Ok(Duration::from_hours(168)), "{text}");
        }
        assert_eq!(["0", "0s"].map(parse_duration), [Ok(Duration::ZERO), Ok(Duration::ZERO)]);
        for text in ["", "5", "-5s", "-1d", "1h ago", "s", "99999years"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_are_printed_as_they_are_parsed() {
        for text in ["0s", "250ms", "2m 5s", "1day", "7days", "6months", "2years 1month 15days 5h 59m 1s 123ms 456us"] {
            assert_eq!(format_duration(parse_duration(text).unwrap()), text);
        }
        assert!(format_duration(Duration::MAX).starts_with("19998years"));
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
