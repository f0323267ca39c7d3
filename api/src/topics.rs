//! Topics, their records and their consumer groups. [`Client::append`](crate::Client::append) sends a batch, and a
//! [`Reader`] follows a topic, reconnecting as needed.

mod checkpoint;
mod client;
mod outbox;
mod records;

pub use checkpoint::{Checkpoint, NewState, Results, SavedState};
pub use client::Reader;
pub use outbox::{Buffered, OutboxBacklog};
pub use records::{
    AppendQuery, Appended, GapReason, NewRecord, OffsetRange, ReadError, ReadProgress, Record, RecordGap, RecordLine,
    RecordsQuery,
};

use crate::route::Format;
use crate::{Consistency, ReadQuery};
use serde::{Deserialize, Deserializer};

/// The media type of a batch of records.
pub const NDJSON: &str = "application/x-ndjson";

routes! {
    /// Lists the topics.
    LIST: GET "/v1/topics", Read, (TopicsQuery, ()) -> Json<Vec<TopicSummary>>, paged();
    /// Shows a topic with its offsets and groups.
    SHOW: GET "/v1/topics/{topic}", Read, (ReadQuery, ()) -> Json<Topic>, app_socket();
    /// Creates a topic.
    ///
    /// Also succeeds if the topic already exists with the same settings.
    CREATE: PUT "/v1/topics/{topic}", Operate, (crate::Empty, Json<NewTopic>) -> Json<TopicName>;
    /// Deletes a topic with its records and groups.
    DELETE: DELETE "/v1/topics/{topic}", Operate, (crate::Empty, ()) -> Json<TopicName>;
    /// Changes a topic's retention.
    ///
    /// Needs the consent `purge` if stored records would be dropped at once or within a day.
    SET_RETENTION: PUT "/v1/topics/{topic}/retention", Operate, ((), Json<Retention>) -> Json<TopicName>;
    /// Appends a record or a batch.
    ///
    /// The body is the record's value. With `application/x-ndjson`, each line is a `NewRecord`, and the batch is stored
    /// atomically. With `buffer=true`, the app socket responds with 202 once the records are in the worker's outbox.
    APPEND: POST "/v1/topics/{topic}/records", Operate, (AppendQuery, Raw) -> Json<Appended>,
        accepts(NDJSON), also_response(202, <Json<Buffered> as Format>::CONTENT), dedup(), app_socket();
    /// Reads or follows records.
    READ: GET "/v1/topics/{topic}/records", Read, (RecordsQuery, ()) -> Lines<RecordLine>, app_socket();
    /// Shows a consumer group's offsets and lag.
    SHOW_GROUP: GET "/v1/topics/{topic}/groups/{group}", Read, (ReadQuery, ()) -> Json<ConsumerGroup>, app_socket();
    /// Commits offsets of a consumer group, creating the group if necessary.
    COMMIT: PUT "/v1/topics/{topic}/groups/{group}", Operate, (crate::Empty, Json<Commit>) -> Json<GroupName>,
        dedup(), app_socket();
    /// Commits offsets, appends results and stores a state, all or nothing.
    ///
    /// Repeating a request has no effect.
    CHECKPOINT: POST "/v1/topics/{topic}/groups/{group}/checkpoint", Operate, ((), Json<Checkpoint>) -> Json<GroupName>,
        app_socket();
    /// Gives a consumer group to an app, creating the group if necessary. No other app may then commit for it.
    ASSIGN_GROUP: PUT "/v1/topics/{topic}/groups/{group}/owner", Operate, ((), Json<GroupOwner>) -> Json<GroupName>;
    /// Deletes a consumer group.
    DELETE_GROUP: DELETE "/v1/topics/{topic}/groups/{group}", Operate, ((), ()) -> Json<GroupName>;
    /// Shows the size of all topics and their quota.
    QUOTA: GET "/v1/cluster/topic-quota", Read, (ReadQuery, ()) -> Json<TopicUsage>;
    /// Sets the quota of all topics.
    SET_QUOTA: PUT "/v1/cluster/topic-quota", Admin, ((), Json<TopicQuota>) -> Json<TopicUsage>;
}

requests! {
    /// Options for listing topics.
    pub struct TopicsQuery {
        /// The maximum number of items in the response.
        pub limit: Option<u32>,
        /// The pagination cursor: the `X-Longshore-Next` header of the previous page.
        pub after: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// The settings of a new topic.
    pub struct NewTopic {
        /// The number of partitions; 1 by default.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub partitions: Option<u32>,
        /// The retention: an age (`7d`), a size (`1GiB`), a number of records, `consumed`, or `all` (the default).
        #[serde(default, deserialize_with = "text_or_number", skip_serializing_if = "Option::is_none")]
        pub keep: Option<String>,
    }

    /// A topic's new retention.
    pub struct Retention {
        /// The retention: an age (`7d`), a size (`1GiB`), a number of records, `consumed`, or `all`.
        #[serde(deserialize_with = "required_text_or_number")]
        pub keep: String,
        /// Only checks the change, and fails as the change would.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// New offsets of a consumer group.
    pub struct Commit {
        /// The offsets to commit. Partitions that are not listed keep their offsets.
        #[serde(default)]
        pub offsets: Vec<CommitOffset>,
        /// Rejects the commit unless the topic has this id, because the offsets mean nothing in a recreated topic.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub topic_id: Option<u64>,
    }

    /// The new owner of a consumer group.
    pub struct GroupOwner {
        /// The app, which must be deployed.
        pub app: String,
    }

    /// A group's new offset in one partition.
    pub struct CommitOffset {
        /// The partition number; 0 by default.
        #[serde(default)]
        pub partition: u32,
        /// The next offset to read.
        pub offset: u64,
        /// Rejects the commit unless the group's current offset equals this value.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub expect: Option<u64>,
        /// Rejects the commit unless this is the `number` of the partition's `seek`, or 0 if it has none.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub last_seek: Option<u64>,
    }

    /// The quota of all topics.
    pub struct TopicQuota {
        /// The maximum total size of all topics, in bytes.
        pub bytes: u64,
    }
}

responses! {
    /// The topic that was changed.
    pub struct TopicName {
        /// The topic's name.
        pub name: String,
    }

    /// The consumer group that was changed.
    pub struct GroupName {
        /// The topic's name.
        pub topic: String,
        /// The consumer group's name.
        pub group: String,
    }

    /// The result of a commit in a transaction.
    pub struct TopicCommitted {
        /// The name of the topic in which the offset was committed.
        pub topic: String,
        /// Always `true`.
        pub committed: bool,
    }

    /// A topic in a list.
    pub struct TopicSummary {
        /// The topic's name.
        pub name: String,
        /// The number of partitions.
        pub partitions: u32,
        /// The topic's retention, such as `7d` or `all`.
        pub keep: String,
        /// The number of stored records.
        pub records: u64,
        /// The size of the stored records in bytes, as counted against the quota.
        pub bytes: u64,
        /// The largest lag among the topic's consumer groups, if it has any.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub lag: Option<u64>,
    }

    /// A topic with its offsets and groups.
    pub struct Topic {
        /// The topic's name, settings and size.
        #[serde(flatten)]
        pub summary: TopicSummary,
        /// The offsets of each partition, sorted by partition number.
        pub offsets: Vec<PartitionOffsets>,
        /// The consumer groups, sorted by name.
        pub groups: Vec<ConsumerGroup>,
        /// Distinguishes the topic from deleted ones with the same name.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub topic_id: Option<u64>,
    }

    /// The offsets and size of one partition.
    pub struct PartitionOffsets {
        /// The partition number.
        pub partition: u32,
        /// The offset of the oldest record; equal to `end` if the partition is empty.
        pub start: u64,
        /// The offset that the next record will get.
        pub end: u64,
        /// The number of stored records.
        pub records: u64,
        /// The size of the stored records, in bytes.
        pub bytes: u64,
    }

    /// A consumer group with its committed offsets.
    pub struct ConsumerGroup {
        /// The group's name.
        pub name: String,
        /// The number of stored records that the group has not consumed.
        pub lag: u64,
        /// The group's offset in each partition, sorted by partition number.
        pub offsets: Vec<GroupOffset>,
        /// The states of the group's checkpoints. Only the route of a single group shows them, once the cluster has
        /// feature level 14.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub states: Option<Vec<SavedState>>,
        /// The id of the topic that the offsets belong to.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub topic_id: Option<u64>,
    }

    /// A group's progress in one partition.
    pub struct GroupOffset {
        /// The partition number.
        pub partition: u32,
        /// The next offset to read.
        pub offset: u64,
        /// The number of stored records at or after `offset`.
        pub lag: u64,
        /// The last commit through the API of a control node. Only the route of a single group shows it.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub seek: Option<GroupSeek>,
    }

    /// An operator's commit in one partition, which running consumers follow.
    pub struct GroupSeek {
        /// Increases with each such commit to the topic.
        pub number: u64,
        /// The offset at which consumers continue.
        pub offset: u64,
    }

    /// The storage used by all topics except `events`.
    pub struct TopicUsage {
        /// The total size in bytes.
        pub bytes: u64,
        /// The maximum total size in bytes.
        pub quota: u64,
        /// A warning if a control node has too little memory or disk space for the quota.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub warning: Option<String>,
    }
}

/// A JSON value that may be written as a string or as an integer.
#[derive(Deserialize)]
#[serde(untagged, expecting = "keep: expected a string or a whole number")]
enum TextOrNumber {
    Text(String),
    Number(u64),
}

impl From<TextOrNumber> for String {
    fn from(scalar: TextOrNumber) -> Self {
        match scalar {
            TextOrNumber::Text(text) => text,
            TextOrNumber::Number(number) => number.to_string(),
        }
    }
}

/// Deserializes an optional string or integer as a string.
fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<TextOrNumber>::deserialize(deserializer)?.map(String::from))
}

/// Deserializes a string or an integer as a string.
fn required_text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    TextOrNumber::deserialize(deserializer).map(String::from)
}
