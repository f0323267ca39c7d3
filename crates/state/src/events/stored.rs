//! The value of a record in the topic `events`, and the JSON that readers get for it.

use super::body::EventBody;
use super::replay;
use crate::event::{CLUSTER_ACTOR, NewEvent};
use crate::topics::RecordRef;
use longshore_wire::time::format_time;
use longshore_wire::{decode, encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::borrow::Cow;

/// The event's id follows from the record's position, and its kind is the record's key.
#[derive(Serialize, Deserialize)]
struct StoredEvent<Body> {
    /// A topic evens out the times of its records, but an event that had to wait keeps its own.
    time_ms: u64,
    origin: Origin,
    body: Body,
}

/// Who has caused an event, and what it is about. A full partition is shared fairly by these fields, which it can read
/// without decoding the body.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Origin {
    pub(super) who: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) node: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) instance: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) failed: bool,
}

impl Origin {
    pub(super) fn new(who: &str, event: &NewEvent) -> Self {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct Fields {
            node: String,
            instance: String,
            /// Some kinds have a count of this name.
            failed: Value,
        }
        let fields = format!("{{{}}}", event.details.trim_start_matches(','));
        // Apply cannot fail. An event with other types in these fields is about no node and no instance.
        let Fields { node, instance, failed } = serde_json::from_str(&fields).unwrap_or_default();
        Self { who: who.to_owned(), node, instance, failed: failed == true }
    }

    pub(super) fn of_record(record: RecordRef<'_>) -> Self {
        if replay::is_json(record.value) {
            return replay::origin(record.value);
        }
        decode::<StoredEvent<serde::de::IgnoredAny>>(record.value).map(|event| event.origin).unwrap_or_default()
    }
}

pub(super) fn encode_event(time_ms: u64, origin: Origin, body: &EventBody) -> Vec<u8> {
    let value = encode(&StoredEvent { time_ms, origin, body });
    debug_assert!(decode::<StoredEvent<EventBody>>(&value).is_ok_and(|read| read.body.describe() == body.describe()));
    value
}

pub(super) fn format_json(id: u64, time_ms: u64, who: &str, event: &NewEvent) -> Vec<u8> {
    let NewEvent { kind, text, details, .. } = event;
    let mut json = json!({"id": id, "time": format_time(time_ms), "kind": kind, "who": who, "text": text}).to_string();
    json.insert_str(json.len() - 1, details);
    json.into_bytes()
}

/// Returns the JSON of a record in the topic `events`.
pub fn event_json(record: RecordRef<'_>) -> Cow<'_, [u8]> {
    if replay::is_json(record.value) {
        return Cow::Borrowed(record.value);
    }
    let (time_ms, who, event) = match decode::<StoredEvent<EventBody>>(record.value) {
        Ok(StoredEvent { time_ms, origin, body }) => (time_ms, origin.who, body.describe()),
        Err(error) => {
            let text = format!("this event cannot be read: {error}");
            (record.time_ms, CLUSTER_ACTOR.to_owned(), NewEvent::action(record.key.unwrap_or_default(), text))
        }
    };
    Cow::Owned(format_json(record.seq + 1, time_ms, &who, &event))
}
