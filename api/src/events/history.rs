//! The event history, and the events that tasks add to it.

use crate::Consistency;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The kind of a line that stands for missing events. Its id is that of the last one.
pub const GAP: &str = "gap";

requests! {
    /// Which events to read. All by default.
    pub struct HistoryQuery {
        /// An age such as `1d`, a date, or a time as in RFC 3339.
        pub since: Option<String>,
        /// The id of the last event that the reader has.
        pub after: Option<u64>,
        /// Only events with a lower id. Excludes `follow`.
        pub before: Option<u64>,
        /// Start with the last so many of the stored events that match.
        pub tail: Option<u32>,
        /// Kinds or their first parts, separated by commas: `node.lost,task`.
        pub kind: Option<String>,
        /// Only events about nodes that match this selector.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// Whether to wait for new events.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub follow: bool,
        /// How fresh the history must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// A task's own event. The whole body has at most 4 KiB.
    pub struct CustomEvent {
        /// Up to 64 letters, digits, `.`, `_` and `-`. It is stored as `custom.APP.KIND`.
        pub kind: String,
        /// A sentence for people.
        #[serde(alias = "message", skip_serializing_if = "Option::is_none")]
        pub text: Option<String>,
        /// Any JSON.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Value, required = false)]
        pub data: Option<Box<RawValue>>,
    }
}

responses! {
    /// An event of the history.
    pub struct HistoryEvent {
        /// Rises with each event. The same on every control node.
        pub id: u64,
        /// When it happened, as in RFC 3339.
        pub time: String,
        /// Its kind, such as `node.lost`.
        pub kind: String,
        /// A token's name, `socket`, `cluster`, or `app:`, `client:`, `worker:` and a name.
        pub who: String,
        /// A sentence for people.
        pub text: String,
        /// The fields of its kind.
        #[serde(flatten)]
        #[schema(value_type = std::collections::BTreeMap<String, Value>)]
        pub details: Map<String, Value>,
        /// What a task has sent with its own event.
        #[serde(skip_serializing_if = "Option::is_none")]
        #[schema(value_type = Value, required = false)]
        pub data: Option<Box<RawValue>>,
    }

    /// A task's event is committed.
    pub struct RecordedEvent {
        /// The kind under which it is stored.
        pub kind: String,
    }
}

/// Converts an age, a date or a time to the format of [`HistoryEvent::time`]. Without an offset a time is in UTC.
pub fn parse_since(text: &str) -> Result<String, String> {
    let text = text.trim();
    let time = match humantime::parse_duration(text) {
        Ok(age) => SystemTime::now().checked_sub(age).or(Some(UNIX_EPOCH)),
        Err(_) => parse_time(text),
    };
    let time =
        time.ok_or_else(|| format!("'{text}' is not an age such as 1d, or a time such as 2030-01-31T08:00:00Z"))?;
    let end_of_9999 = UNIX_EPOCH + Duration::from_secs(253_402_300_799);
    Ok(humantime::format_rfc3339_millis(time.clamp(UNIX_EPOCH, end_of_9999)).to_string())
}

fn parse_time(text: &str) -> Option<SystemTime> {
    let (date, clock) = text.split_once(['T', ' ']).unwrap_or((text, "00:00"));
    let parse = |date: &str, clock: &str| {
        let seconds = if clock.len() == "00:00".len() { ":00" } else { "" };
        humantime::parse_rfc3339(&format!("{date}T{clock}{seconds}Z")).ok()
    };
    let Some((local, offset)) = clock.split_once(['+', '-']) else { return parse(date, clock.trim_end_matches('Z')) };
    let (local, offset) = (parse(date, local)?, parse("1970-01-01", offset)?.duration_since(UNIX_EPOCH).ok()?);
    if clock.contains('+') { local.checked_sub(offset) } else { local.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_an_age_a_date_or_a_time() {
        for text in [
            "2030-01-31",
            "2030-01-31 00:00",
            "2030-01-31T00:00:00.000Z",
            "2030-01-31T02:00:00+02:00",
            "2030-01-30T18:30-05:30",
        ] {
            assert_eq!(parse_since(text).as_deref(), Ok("2030-01-31T00:00:00.000Z"), "{text}");
        }
        assert!(parse_since("1d") < parse_since("1h"));
        assert_eq!(parse_since("99999years").as_deref(), Ok("1970-01-01T00:00:00.000Z"));
        assert!(
            ["", "5", "yesterday", "-1d", "2030-13-01", "2030-01-31Té+ü"].iter().all(|text| parse_since(text).is_err())
        );
    }
}
