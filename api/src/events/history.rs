//! The event history, and the custom events that tasks add to it.

use crate::Consistency;
use jiff::Timestamp;
use jiff::fmt::friendly::SpanParser;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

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
        /// Only events whose `who` is exactly this, such as a token's name.
        pub who: Option<String>,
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
    let time = match SpanParser::new().parse_span(if text == "0" { "0s" } else { text }) {
        Ok(age) if age.is_negative() => None,
        Ok(age) => Some(Timestamp::now().to_zoned_datetime(TimeZone::UTC).saturating_sub(age).timestamp()),
        Err(_) => parse_time(text),
    };
    let time = time.ok_or_else(|| {
        format!("invalid time '{text}': expected an age such as 1d, or a time such as 2030-01-31T08:00:00Z")
    })?;
    Ok(format!("{:.3}", time.max(Timestamp::UNIX_EPOCH)))
}

/// Parses a date or a timestamp. Returns `None` if `text` is neither.
fn parse_time(text: &str) -> Option<Timestamp> {
    // `date` and `git log` put a space before the zone.
    let text = text.to_ascii_uppercase().replace("UTC", "Z");
    let text = text.replace(" Z", "Z").replace(" +", "+").replace(" -", "-");
    let pieces = Pieces::parse(&text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let local = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    Some(pieces.to_numeric_offset().unwrap_or(Offset::UTC).to_timestamp(local).unwrap_or(Timestamp::MAX))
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
        assert_eq!(parse_since("19000years").as_deref(), Ok("1970-01-01T00:00:00.000Z"));
        assert!(
            ["", "5", "yesterday", "-1d", "2030-13-01", "2030-01-31Té+ü"].iter().all(|text| parse_since(text).is_err())
        );
    }
}
