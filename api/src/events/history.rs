//! The event history, and the custom events that tasks add to it.

use crate::Consistency;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The event kind of the placeholder that stands for missing events. The placeholder has the id of the last missing
/// event.
pub const GAP: &str = "gap";

requests! {
    /// Selects the events to read; all by default.
    pub struct HistoryQuery {
        /// Only events since this point: an age such as `1d`, a date, or an RFC 3339 timestamp.
        pub since: Option<String>,
        /// Only events with a higher id. Pass the last id received to resume.
        pub after: Option<u64>,
        /// Only events with a lower id. Mutually exclusive with `follow`.
        pub before: Option<u64>,
        /// Start with at most this many of the most recent matching events.
        pub tail: Option<u32>,
        /// Comma-separated event kinds or prefixes of kinds, such as `node.lost,task`.
        pub kind: Option<String>,
        /// Only events about nodes that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Whether to wait for new events.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub follow: bool,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// A custom event sent by a task. The request body is limited to 4 KiB.
    pub struct CustomEvent {
        /// The event's kind: up to 64 letters, digits, `.`, `_` and `-`. It is stored as `custom.APP.KIND`.
        pub kind: String,
        /// A human-readable description.
        #[serde(alias = "message", skip_serializing_if = "Option::is_none")]
        pub text: Option<String>,
        /// An arbitrary JSON payload.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Value, required = false))]
        pub data: Option<Box<RawValue>>,
    }
}

responses! {
    /// An event in the cluster's history.
    pub struct HistoryEvent {
        /// The event's sequence number, which is the same on every control node.
        pub id: u64,
        /// When the event happened, as an RFC 3339 timestamp.
        pub time: String,
        /// The event's kind, such as `node.lost`.
        pub kind: String,
        /// Who caused the event: a token's name, `socket`, `cluster`, `app:NAME`, `client:NAME` or `worker:NAME`.
        pub who: String,
        /// A human-readable description.
        pub text: String,
        /// Additional fields that depend on the kind.
        #[serde(flatten)]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = std::collections::BTreeMap<String, Value>))]
        pub details: Map<String, Value>,
        /// The payload of a custom event.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Value, required = false))]
        pub data: Option<Box<RawValue>>,
    }

    /// Confirms that a custom event was committed.
    pub struct RecordedEvent {
        /// The full kind under which the event is stored.
        pub kind: String,
    }
}

/// Converts an age, a date or a timestamp to the format of [`HistoryEvent::time`]. A timestamp without an offset is
/// interpreted as UTC.
pub fn parse_since(text: &str) -> Result<String, String> {
    let text = text.trim();
    if text.split(|character: char| !character.is_alphabetic()).any(|unit| unit == "M") {
        return Err(format!("invalid time '{text}': the unit `M` is ambiguous; write `m` for minutes, or `months`"));
    }
    let time = match humantime::parse_duration(text) {
        Ok(age) => SystemTime::now().checked_sub(age).or(Some(UNIX_EPOCH)),
        Err(_) => parse_time(text),
    };
    let time = time.ok_or_else(|| {
        format!("invalid time '{text}': expected an age such as 1d, or a time such as 2030-01-31T08:00:00Z")
    })?;
    let end_of_9999 = UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    Ok(humantime::format_rfc3339_millis(time.clamp(UNIX_EPOCH, end_of_9999)).to_string())
}

/// Parses a date or a timestamp. Returns `None` if `text` is neither.
fn parse_time(text: &str) -> Option<SystemTime> {
    // `date --iso-8601=ns` separates the fraction with a comma.
    let text = text.to_ascii_uppercase().replace(',', ".");
    let (date, clock) = text.split_once(['T', ' ']).unwrap_or((&text, "00:00"));
    let parse = |date: &str, clock: &str| {
        let seconds = if clock.len() == "00:00".len() { ":00" } else { "" };
        humantime::parse_rfc3339(&format!("{date}T{clock}{seconds}Z")).ok()
    };
    let Some((local, offset)) = clock.split_once(['+', '-']) else {
        return parse(date, clock.trim_end_matches("UTC").trim_end_matches('Z').trim_end());
    };
    let local = parse(date, local.trim_end())?;
    // The offset is `01`, `0100` or `01:00`.
    let (hours, minutes) = offset.split_at_checked(2)?;
    let minutes = if minutes.is_empty() { "00" } else { minutes.strip_prefix(':').unwrap_or(minutes) };
    let offset = parse("1970-01-01", &format!("{hours}:{minutes}"))?.duration_since(UNIX_EPOCH).ok()?;
    if clock.contains('+') { local.checked_sub(offset) } else { local.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_since_accepts_ages_dates_and_timestamps() {
        for text in [
            "2030-01-31",
            "2030-01-31 00:00",
            "2030-01-31T00:00:00.000Z",
            "2030-01-31T02:00:00+02:00",
            "2030-01-30T18:30-05:30",
            "2030-01-31T01:00:00+0100",
            "2030-01-31 01:00:00 +0100",
            "2030-01-30T18:30:00,000-0530",
            "2030-01-31 01:00:00+01",
            "2030-01-31 00:00:00 UTC",
            "2030-01-31t00:00:00z",
        ] {
            assert_eq!(parse_since(text).as_deref(), Ok("2030-01-31T00:00:00.000Z"), "{text}");
        }
        assert!(parse_since("1d") < parse_since("1h"));
        assert!(["30M", "1h30M"].iter().all(|text| parse_since(text).is_err_and(|error| error.contains("ambiguous"))));
        assert!(
            ["2030-01-31T01:00+1", "2030-01-31T01:00+100", "2030-01-31 01:00 CET"]
                .iter()
                .all(|text| parse_since(text).is_err())
        );
        assert_eq!(parse_since("99999years").as_deref(), Ok("1970-01-01T00:00:00.000Z"));
        assert!(
            ["", "5", "yesterday", "-1d", "2030-13-01", "2030-01-31Té+ü"].iter().all(|text| parse_since(text).is_err())
        );
    }
}
