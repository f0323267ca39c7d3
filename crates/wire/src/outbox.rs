//! The outbox: records that a worker has stored for an app, and delivers to a topic later.
//!
//! A record is identified by its stream and its number in that stream, so the topic can drop repeats.

use crate::data::is_default;
use crate::delivery::Blockage;
use crate::topic::NewRecord;
use crate::{RequestId, app, topic};
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Maximum number of backlogs in one worker's report.
pub const MAX_REPORTED_BACKLOGS: usize = 64;

/// Consecutive records of one stream. Also stored in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OutboxBatch {
    pub app: String,
    pub topic: String,
    /// A random id, which is new at each start of the worker.
    pub stream: RequestId,
    /// The number of the first record. A stream starts at 0.
    pub first: u64,
    pub appends: Vec<BufferedAppend>,
    /// How many appends just before this batch are corrupt on the worker's disk.
    #[serde(default, skip_serializing_if = "is_default")]
    pub corrupt: u64,
    /// The topic that the worker has last delivered to. The batch is committed only if it is still the same, and the
    /// reply is an [`OutboxPosition`]. Never stored in the Raft log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_history: Option<TopicHistory>,
}

/// Changes whenever a topic may have lost records that it had accepted. Also stored on the worker.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TopicHistory {
    /// The revision that created the topic, or 0 if it does not exist.
    pub topic_id: u64,
    /// The revisions that the cluster's last restore has lost. Empty if there was none.
    pub lost_revisions: Range<u64>,
}

/// The reply to a batch that has a [`TopicHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OutboxPosition {
    /// If it differs from the batch's, the batch does not count as delivered.
    pub topic_history: TopicHistory,
    /// The topic needs no record of the batch's stream below this number.
    pub next: u64,
    /// Whether any restore has lost the creation of the topic in the batch's history. Otherwise a topic with another id
    /// shows that an operator has deleted that one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_topic_lost: bool,
}

/// Identifies a buffered record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecordId {
    pub stream: RequestId,
    pub number: u64,
}

/// The records of one request. Also stored on the worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BufferedAppend {
    /// When the worker accepted the request, in Unix milliseconds by its clock.
    #[serde(rename = "w")]
    pub written_ms: u64,
    #[serde(rename = "r")]
    pub records: Vec<NewRecord>,
}

/// The undelivered records of one app for one topic on one worker.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OutboxBacklog {
    pub app: String,
    pub topic: String,
    pub records: u64,
    /// The size on disk, as `worker.outbox` counts it.
    pub bytes: u64,
    /// When the oldest record was written, in Unix milliseconds by the worker's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest_ms: Option<u64>,
    /// The oldest record, which the cluster then expects to receive. Unset if an operator is deleting it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<RecordId>,
    /// Set while the cluster rejects the records, the worker cannot read them, or it has no room for more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<Blockage>,
}

impl OutboxBacklog {
    /// The name in `longshore data list`.
    pub fn data_name(&self) -> String {
        format!("{}/outbox/{}", self.app, self.topic)
    }

    /// Whether both describe the same app and topic.
    pub fn is_same_queue(&self, other: &Self) -> bool {
        self.app == other.app && self.topic == other.topic
    }
}

/// Parses `APP/outbox` or `APP/outbox/TOPIC`. Returns `None` for any other name.
pub fn parse_data_name(name: &str) -> Option<(&str, Option<&str>)> {
    let (app, topic) = match name.splitn(3, '/').collect::<Vec<_>>()[..] {
        [app, "outbox"] => (app, None),
        [app, "outbox", topic] if topic::check_name(topic).is_ok() => (app, Some(topic)),
        _ => return None,
    };
    app::check_name("app", app).is_ok().then_some((app, topic))
}
