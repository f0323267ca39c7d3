//! Topics, their records and their consumer groups. [`Client::append`](crate::Client::append) sends a batch, and a [`Reader`]
//! follows a topic across lost connections.

mod client;
mod records;

pub use client::Reader;
pub use records::{
    AppendQuery, Appended, GapReason, NewRecord, OffsetRange, ReadError, ReadProgress, Record, RecordGap, RecordLine,
    RecordsQuery,
};

use crate::{Consistency, ReadQuery};
use serde::{Deserialize, Deserializer};

/// The media type of a batch.
pub const NDJSON: &str = "application/x-ndjson";

routes! {
    /// Lists the topics.
    LIST: GET "/v1/topics", Read, (TopicsQuery, ()) -> Json<Vec<TopicSummary>>, paged();
    /// Shows a topic with its offsets and groups.
    SHOW: GET "/v1/topics/{topic}", Read, (ReadQuery, ()) -> Json<Topic>, app_socket();
    /// Creates a topic.
    ///
    /// Succeeds also if it exists with the given settings.
    CREATE: PUT "/v1/topics/{topic}", Operate, (crate::Empty, Json<NewTopic>) -> Json<TopicName>;
    /// Deletes a topic with its records and groups.
    DELETE: DELETE "/v1/topics/{topic}", Operate, (crate::Empty, ()) -> Json<TopicName>;
    /// Changes a topic's retention.
    SET_RETENTION: PUT "/v1/topics/{topic}/retention", Operate, ((), Json<Retention>) -> Json<TopicName>;
    /// Appends a record or a batch.
    ///
    /// The body is the value. With `application/x-ndjson` each line is a `NewRecord`, and all are stored or none.
    APPEND: POST "/v1/topics/{topic}/records", Operate, (AppendQuery, Raw) -> Json<Appended>,
        accepts(NDJSON), dedup(), app_socket();
    /// Reads or follows records.
    READ: GET "/v1/topics/{topic}/records", Read, (RecordsQuery, ()) -> Lines<RecordLine>, app_socket();
    /// Shows a consumer group's offsets and lag.
    SHOW_GROUP: GET "/v1/topics/{topic}/groups/{group}", Read, (ReadQuery, ()) -> Json<ConsumerGroup>, app_socket();
    /// Commits offsets of a consumer group, and creates it if it is new.
    COMMIT: PUT "/v1/topics/{topic}/groups/{group}", Operate, (crate::Empty, Json<Commit>) -> Json<GroupName>,
        dedup(), app_socket();
    /// Deletes a consumer group.
    DELETE_GROUP: DELETE "/v1/topics/{topic}/groups/{group}", Operate, ((), ()) -> Json<GroupName>;
    /// Shows the size of all topics and their quota.
    QUOTA: GET "/v1/cluster/topic-quota", Read, (ReadQuery, ()) -> Json<TopicUsage>;
    /// Sets the quota of all topics.
    SET_QUOTA: PUT "/v1/cluster/topic-quota", Admin, ((), Json<TopicQuota>) -> Json<TopicUsage>;
}

requests! {
    /// The query of the list of topics.
    pub struct TopicsQuery {
        /// The size of a page.
        pub limit: Option<u32>,
        /// `X-Longshore-Next` of the previous page.
        pub after: Option<String>,
        /// How fresh the answer must be.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// The settings of a new topic.
    pub struct NewTopic {
        /// The number of partitions; 1 by default.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub partitions: Option<u32>,
        /// An age (`7d`), a size (`1GiB`), a number of records, `consumed`, or `all` (the default).
        #[serde(default, deserialize_with = "text_or_number", skip_serializing_if = "Option::is_none")]
        pub keep: Option<String>,
    }

    /// A topic's new retention.
    pub struct Retention {
        /// As for a new topic.
        #[serde(deserialize_with = "required_text_or_number")]
        pub keep: String,
    }

    /// New offsets of a consumer group.
    pub struct Commit {
        /// Partitions that are not named keep their offsets.
        #[serde(default)]
        pub offsets: Vec<CommitOffset>,
    }

    /// A group's new offset in one partition.
    pub struct CommitOffset {
        /// The partition.
        #[serde(default)]
        pub partition: u32,
        /// The next offset to read.
        pub offset: u64,
        /// Refuses the commit unless the group is at this offset.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub expect: Option<u64>,
    }

    /// The quota of all topics.
    pub struct TopicQuota {
        /// In bytes.
        pub bytes: u64,
    }
}

responses! {
    /// The topic that was changed.
    pub struct TopicName {
        /// Its name.
        pub name: String,
    }

    /// The group that was changed.
    pub struct GroupName {
        /// Its topic.
        pub topic: String,
        /// Its name.
        pub group: String,
    }

    /// The result of a commit in a transaction.
    pub struct TopicCommitted {
        /// The topic.
        pub topic: String,
        /// Always `true`.
        pub committed: bool,
    }

    /// A topic in a list.
    pub struct TopicSummary {
        /// Its name.
        pub name: String,
        /// The number of partitions.
        pub partitions: u32,
        /// Its retention.
        pub keep: String,
        /// Stored records.
        pub records: u64,
        /// Their size, as the quota counts it.
        pub bytes: u64,
        /// The largest lag of its groups, if it has any.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub lag: Option<u64>,
    }

    /// A topic with its offsets and groups.
    pub struct Topic {
        /// Its name, settings and size.
        #[serde(flatten)]
        pub summary: TopicSummary,
        /// By partition.
        pub offsets: Vec<PartitionOffsets>,
        /// By name.
        pub groups: Vec<ConsumerGroup>,
    }

    /// What a partition holds.
    pub struct PartitionOffsets {
        /// Its number.
        pub partition: u32,
        /// Offset of the oldest record; `end` if there is none.
        pub start: u64,
        /// Offset of the next record.
        pub end: u64,
        /// Stored records.
        pub records: u64,
        /// Their size.
        pub bytes: u64,
    }

    /// A consumer group.
    pub struct ConsumerGroup {
        /// Its name.
        pub name: String,
        /// Stored records that it has not consumed.
        pub lag: u64,
        /// By partition.
        pub offsets: Vec<GroupOffset>,
    }

    /// A group's progress in one partition.
    pub struct GroupOffset {
        /// The partition.
        pub partition: u32,
        /// The next offset to read.
        pub offset: u64,
        /// Stored records from there on.
        pub lag: u64,
    }

    /// The size of all topics but `events`.
    pub struct TopicUsage {
        /// Bytes in use.
        pub bytes: u64,
        /// The limit.
        pub quota: u64,
    }
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "keep: expected a string or a whole number")]
enum Scalar {
    Text(String),
    Number(u64),
}

impl From<Scalar> for String {
    fn from(scalar: Scalar) -> Self {
        match scalar {
            Scalar::Text(text) => text,
            Scalar::Number(number) => number.to_string(),
        }
    }
}

fn text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Option::<Scalar>::deserialize(deserializer)?.map(String::from))
}

fn required_text_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Scalar::deserialize(deserializer).map(String::from)
}
