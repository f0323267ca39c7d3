//! Records as they are appended and read.

use crate::kv::Encoding;
use crate::{Code, Consistency, Error, Outcome};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use std::borrow::Cow;

requests! {
    /// The query of an append. In a batch these are defaults for each record.
    pub struct AppendQuery {
        /// The key, which picks the partition.
        pub key: Option<String>,
        /// Overrides the choice of the partition.
        pub partition: Option<u32>,
    }

    /// A record of a batch.
    pub struct NewRecord {
        /// Picks the partition. Records without a key go round-robin.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub key: Option<String>,
        /// A string is stored as its content, and any other JSON as it is written.
        #[schema(value_type = Value)]
        pub value: Box<RawValue>,
        /// The encoding of a string.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub encoding: Encoding,
        /// Overrides the choice of the partition.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub partition: Option<u32>,
    }

    /// The query of a read.
    pub struct RecordsQuery {
        /// Partitions, separated by commas; all by default.
        pub partition: Option<String>,
        /// `start` (the default), `end`, an offset, or a position such as `0:17,3:9`.
        pub from: Option<String>,
        /// Starts at this group's offsets instead of `from`. Commits nothing.
        pub group: Option<String>,
        /// Ends after this many records.
        pub limit: Option<u64>,
        /// Waits for new records.
        #[serde(default, deserialize_with = "flag", skip_serializing_if = "crate::is_default")]
        pub follow: bool,
        /// Sends a `progress` line after each page, and every 10 s while idle.
        #[serde(default, deserialize_with = "flag", skip_serializing_if = "crate::is_default")]
        pub progress: bool,
        /// From a `progress` line. The read fails if the topic was deleted and created again.
        pub topic_id: Option<u64>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }
}

responses! {
    /// Where records were stored.
    pub struct Appended {
        /// The topic.
        pub topic: String,
        /// The partition of the first record.
        pub partition: u32,
        /// The offset of the first record.
        pub offset: u64,
        /// The number of records.
        pub count: u64,
        /// One for each partition that got records.
        pub ranges: Vec<OffsetRange>,
    }

    /// Consecutive offsets in one partition.
    pub struct OffsetRange {
        /// The partition.
        pub partition: u32,
        /// The first offset.
        pub offset: u64,
        /// The number of records.
        pub count: u64,
    }

    /// A stored record.
    pub struct Record {
        /// Its partition.
        pub partition: u32,
        /// Its offset.
        pub offset: u64,
        /// When it was appended (RFC 3339).
        pub time: String,
        /// The same in Unix milliseconds.
        pub time_ms: u64,
        /// Its key.
        pub key: Option<String>,
        /// Its value.
        pub value: String,
        /// Present if the value is not UTF-8.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub encoding: Encoding,
    }

    /// Offsets that a reader has missed.
    pub struct RecordGap {
        /// The partition.
        pub partition: u32,
        /// The first missing offset.
        pub from: u64,
        /// Where reading continues.
        pub to: u64,
        /// Why they are missing.
        pub reason: GapReason,
    }

    /// How far a read has come.
    pub struct ReadProgress {
        /// The `from` that resumes it.
        pub position: String,
        /// Whether no record follows at the moment.
        pub caught_up: bool,
        /// The `topic_id` that resumes it.
        pub topic_id: u64,
    }

    /// Why a read has ended early.
    pub struct ReadError {
        /// The kind of failure.
        pub code: Code,
        /// What happened.
        pub message: String,
        /// As in every error.
        pub outcome: Outcome,
    }
}

/// Why offsets are missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum GapReason {
    /// Retention has dropped the records.
    Retention,
    /// A restore has skipped the offsets. Records from after its snapshot are lost.
    Restore,
    /// A reason of a newer release.
    #[default]
    #[serde(other)]
    Other,
}

/// One line of a read.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum RecordLine {
    /// A record.
    Record(Record),
    /// Missing offsets.
    Gap {
        /// Which, and why.
        gap: RecordGap,
    },
    /// Sent only on request.
    Progress {
        /// The position after all earlier lines.
        progress: ReadProgress,
    },
    /// The last line of a read that fails.
    Error {
        /// The failure.
        error: ReadError,
    },
}

impl NewRecord {
    /// A record without a key.
    pub fn new(value: impl AsRef<[u8]>) -> Self {
        let bytes = value.as_ref();
        // JSON would take six bytes for each of these.
        let is_plain = |text: &&str| text.bytes().all(|byte| byte >= b' ' || b"\t\r\n".contains(&byte));
        let (value, encoding) = match str::from_utf8(bytes).ok().filter(is_plain) {
            Some(text) => (to_raw_value(text), Encoding::Utf8),
            None => (to_raw_value(&BASE64_STANDARD.encode(bytes)), Encoding::Base64),
        };
        Self { value: value.expect("a string is valid JSON"), encoding, ..Self::default() }
    }

    /// Sets the key.
    pub fn with_key(self, key: impl Into<String>) -> Self {
        Self { key: Some(key.into()), ..self }
    }
}

impl Record {
    /// The value as it was appended.
    ///
    /// # Errors
    /// When the server has sent malformed base64.
    pub fn bytes(&self) -> Result<Cow<'_, [u8]>, Error> {
        if self.encoding == Encoding::Utf8 {
            return Ok(self.value.as_bytes().into());
        }
        BASE64_STANDARD.decode(&self.value).map(Cow::Owned).map_err(Error::protocol)
    }
}

fn flag<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    match String::deserialize(deserializer)?.as_str() {
        "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(serde::de::Error::custom("expected true or false")),
    }
}
