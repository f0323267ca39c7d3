//! Types for appending and reading records.

use crate::kv::Encoding;
use crate::{Code, Consistency, Error, Outcome};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use std::borrow::Cow;

requests! {
    /// The query parameters of an append. For a batch, they are the defaults for each record.
    pub struct AppendQuery {
        /// The record key, which determines the partition.
        pub key: Option<String>,
        /// The partition to append to, regardless of the key.
        pub partition: Option<u32>,
        /// Stores the records in the worker's outbox, which delivers them later. Only on the app socket. The response is
        /// then a `Buffered`, which `Client::append_buffered` expects.
        #[serde(default, deserialize_with = "flag", skip_serializing_if = "crate::is_default")]
        pub buffer: bool,
    }

    /// A record in a batch.
    pub struct NewRecord {
        /// The record key, which determines the partition. Records without a key are distributed round-robin.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub key: Option<String>,
        /// The record's value. A string is stored as its content, and any other JSON value verbatim.
        #[cfg_attr(any(test, not(feature = "exhaustive")), schema(value_type = Value))]
        pub value: Box<RawValue>,
        /// The encoding of `value`, if it is a string.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub encoding: Encoding,
        /// The partition to append to, regardless of the key.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub partition: Option<u32>,
    }

    /// Selects the records to read.
    pub struct RecordsQuery {
        /// Comma-separated partition numbers; all partitions by default.
        pub partition: Option<String>,
        /// Where to start: `start` (the default), `end`, an offset, or a position such as `0:17,3:9`. A
        /// position may start with the topic's id, as in `52@0:17,3:9`, which has the effect of `topic_id`.
        pub from: Option<String>,
        /// Starts at this consumer group's offsets instead of `from`. Reading does not commit offsets.
        pub group: Option<String>,
        /// The maximum number of records to return.
        pub limit: Option<u64>,
        /// Whether to wait for new records.
        #[serde(default, deserialize_with = "flag", skip_serializing_if = "crate::is_default")]
        pub follow: bool,
        /// Whether to send a `progress` line after each page, and every 10 s while idle.
        #[serde(default, deserialize_with = "flag", skip_serializing_if = "crate::is_default")]
        pub progress: bool,
        /// The topic id from a `progress` line. If set, the read fails if the topic was deleted and recreated.
        pub topic_id: Option<u64>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

responses! {
    /// Where records were stored.
    pub struct Appended {
        /// The topic's name.
        pub topic: String,
        /// The partition of the first record.
        pub partition: u32,
        /// The offset of the first record.
        pub offset: u64,
        /// The number of appended records.
        pub count: u64,
        /// One offset range for each partition that received records.
        pub ranges: Vec<OffsetRange>,
    }

    /// Consecutive offsets in one partition.
    pub struct OffsetRange {
        /// The partition number.
        pub partition: u32,
        /// The first offset.
        pub offset: u64,
        /// The number of records.
        pub count: u64,
    }

    /// A stored record.
    pub struct Record {
        /// The partition that holds the record.
        pub partition: u32,
        /// The record's offset in its partition.
        pub offset: u64,
        /// When the record was appended, as an RFC 3339 timestamp.
        pub time: String,
        /// When the record was appended, in Unix milliseconds.
        pub time_ms: u64,
        /// For a buffered record: when the app wrote it, as an RFC 3339 timestamp by the worker's clock.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub written: Option<String>,
        /// For a buffered record: when the app wrote it, in Unix milliseconds by the worker's clock.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub written_ms: Option<u64>,
        /// For a record that a task has appended: the name that its worker had then. The cluster sets it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub node: Option<String>,
        /// The record key, if any.
        pub key: Option<String>,
        /// The record's value, encoded as given by `encoding`.
        pub value: String,
        /// The encoding of `value`. Present only if the value is not valid UTF-8.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub encoding: Encoding,
    }

    /// Offsets that a reader has missed.
    pub struct RecordGap {
        /// The partition number.
        pub partition: u32,
        /// The first missing offset.
        pub from: u64,
        /// The offset at which reading continues.
        pub to: u64,
        /// Why the offsets are missing.
        pub reason: GapReason,
    }

    /// The progress of a read.
    pub struct ReadProgress {
        /// The value to pass as `from` to resume the read.
        pub position: String,
        /// Whether the reader has reached the current end of the topic.
        pub caught_up: bool,
        /// The value to pass as `topic_id` to resume the read.
        pub topic_id: u64,
        /// Changes whenever an operator commits offsets of one of the topic's groups. Omitted before the first time.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub seeks: u64,
        /// The topic's time in Unix milliseconds. Once the reader has caught up, no later record has an earlier one.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub time_ms: u64,
    }

    /// An error that ended a read early.
    pub struct ReadError {
        /// The machine-readable error code.
        pub code: Code,
        /// A human-readable description of the error.
        pub message: String,
        /// Whether the request took effect.
        pub outcome: Outcome,
    }
}

/// Why offsets are missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum GapReason {
    /// The records were removed by retention.
    Retention,
    /// A restore skipped the offsets. Records appended after the restored snapshot are lost.
    Restore,
    /// The records were in a file that is damaged or missing on every control node.
    Damage,
    /// A reason from a later release.
    #[default]
    #[serde(other)]
    Other,
}

/// One line of the response to a read.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum RecordLine {
    /// A stored record.
    Record(Record),
    /// A range of missing offsets.
    Gap {
        /// The missing offsets and the reason.
        gap: RecordGap,
    },
    /// A progress marker. Sent only with `progress=true`.
    Progress {
        /// The position after all earlier lines.
        progress: ReadProgress,
    },
    /// The last line of a failed read.
    Error {
        /// The error that ended the read.
        error: ReadError,
    },
}

impl NewRecord {
    /// Creates a record without a key.
    pub fn new(value: impl AsRef<[u8]>) -> Self {
        let bytes = value.as_ref();
        // JSON escapes other control characters with six bytes each, so such values are sent as base64.
        let is_plain = |text: &&str| text.bytes().all(|byte| byte >= b' ' || b"\t\r\n".contains(&byte));
        let (value, encoding) = match str::from_utf8(bytes).ok().filter(is_plain) {
            Some(text) => (to_raw_value(text), Encoding::Utf8),
            None => (to_raw_value(&BASE64_STANDARD.encode(bytes)), Encoding::Base64),
        };
        Self { value: value.expect("a string is valid JSON"), encoding, ..Self::default() }
    }

    /// Sets the record key, which determines the partition.
    pub fn with_key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }
}

impl Record {
    /// Returns the value as it was appended.
    ///
    /// # Errors
    /// Fails if the server sent malformed base64.
    pub fn bytes(&self) -> Result<Cow<'_, [u8]>, Error> {
        if self.encoding == Encoding::Utf8 {
            return Ok(self.value.as_bytes().into());
        }
        BASE64_STANDARD.decode(&self.value).map(Cow::Owned).map_err(Error::protocol)
    }
}

/// Deserializes a boolean query parameter: `true`, `1`, `false` or `0`.
fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(serde::de::Error::custom("expected true or false")),
    }
}
