//! Topics: append-only lists of records, in partitions. [`Keep`], [`Append`], [`Commit`] and [`OffsetRange`] are stored.

use crate::kv::Consistency;
use serde::{Deserialize, Serialize};

/// The built-in topic. Only the cluster appends to it.
pub const EVENTS: &str = "events";
/// Most partitions of a topic. A reader's position names all of them, and must fit into the 16 KiB of a request head.
pub const MAX_PARTITIONS: u32 = 512;
/// Most records in one append, transaction or page.
pub const MAX_BATCH: usize = 10_000;
/// Most bytes of keys and values in one append.
pub const MAX_BATCH_BYTES: usize = 1024 * 1024;

/// Which records a topic retains. Limits apply to the whole topic, and the oldest records go first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Keep {
    /// Everything.
    #[default]
    All,
    /// This many records.
    Records(u64),
    /// This many bytes.
    Bytes(u64),
    /// Records up to this age, in milliseconds.
    AgeMs(u64),
    /// Records that some group has not consumed; everything while there is no group.
    Consumed,
}

/// A record to append. The field names are short because each record repeats them in the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NewRecord {
    /// Picks the partition. Records without a key go round-robin.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The payload.
    #[serde(rename = "v", with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Overrides the choice of the partition.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
}

/// Appends all of these records, or none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    /// The topic.
    pub topic: String,
    /// At least one.
    pub records: Vec<NewRecord>,
}

/// The consecutive offsets that an append got in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetRange {
    /// The partition.
    pub partition: u32,
    /// The first offset.
    pub offset: u64,
    /// The number of records.
    pub count: u32,
}

/// Sets offsets of a consumer group, and creates the group if it is new.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Commit {
    /// The topic.
    pub topic: String,
    /// The group.
    pub group: String,
    /// May be empty.
    pub offsets: Vec<CommitOffset>,
}

/// A group's new offset in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitOffset {
    /// The partition.
    pub partition: u32,
    /// The next offset to read.
    pub offset: u64,
    /// The commit is refused unless the group is at this offset, or only a gap before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u64>,
}

/// Where a read begins.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// At the oldest record.
    #[default]
    Oldest,
    /// After the newest record.
    End,
    /// At this offset in each partition.
    Offset(u64),
    /// At a group's offsets, or at the oldest record where it has none.
    Group(String),
    /// In exactly these partitions, each at its offset.
    Position(Vec<(u32, u64)>),
}

/// Asks for one [`Page`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Read {
    /// The topic.
    pub topic: String,
    /// [`Page::id`] of the previous page. The read fails if the topic was deleted and created again.
    pub id: Option<u64>,
    /// Empty for all. Ignored with [`Start::Position`].
    pub partitions: Vec<u32>,
    /// Where to begin.
    pub from: Start,
    /// [`Page::appended`] of an earlier page. Leaves out what was appended since.
    pub until: Option<u64>,
    /// Most records.
    pub limit: u32,
    /// Whether to wait up to 10 s for the first item.
    pub wait: bool,
    /// How fresh.
    pub consistency: Consistency,
}

/// The answer to a [`Read`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Tells the topic from earlier ones with its name.
    pub id: u64,
    /// How many records were ever appended to the topic.
    pub appended: u64,
    /// In the order in which they were appended.
    pub items: Vec<Item>,
    /// The position of the next read.
    pub next: Vec<(u32, u64)>,
    /// Whether no record follows.
    pub caught_up: bool,
}

/// One element of a [`Page`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    /// A record.
    Record(Record),
    /// Offsets without records.
    Gap(Gap),
}

/// A stored record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: u64,
    /// When it was appended, in Unix milliseconds.
    pub time_ms: u64,
    /// Its key.
    pub key: Option<String>,
    /// Its payload.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

/// Offsets that a reader has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// The partition.
    pub partition: u32,
    /// The first missing offset.
    pub from: u64,
    /// Where reading continues.
    pub to: u64,
    /// Whether a restore skipped them. Otherwise retention dropped them.
    pub restored: bool,
}

/// A topic with its offsets and groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicInfo {
    /// Its name.
    pub name: String,
    /// Its retention.
    pub keep: Keep,
    /// By number.
    pub partitions: Vec<PartitionInfo>,
    /// By name.
    pub groups: Vec<GroupInfo>,
}

/// What a partition holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionInfo {
    /// Offset of the oldest record; `end` if there is none.
    pub start: u64,
    /// Offset of the next record.
    pub end: u64,
    /// Stored records.
    pub records: u64,
    /// Their size, as the quota counts it.
    pub bytes: u64,
}

/// A consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupInfo {
    /// Its name.
    pub name: String,
    /// For each partition: the next offset to read, and the number of stored records from there on.
    pub offsets: Vec<(u64, u64)>,
}

/// What the API and the app socket both can do with a topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicRequest {
    /// Answer: [`TopicReply::Appended`].
    Append(Append),
    /// Answer: [`TopicReply::Committed`].
    Commit(Commit),
    /// Answer: [`TopicReply::Page`].
    Read(Read),
    /// Answer: [`TopicReply::Info`].
    Show {
        /// The topic.
        topic: String,
        /// How fresh.
        consistency: Consistency,
    },
}

impl TopicRequest {
    /// The topic that it uses.
    pub fn topic(&self) -> &str {
        match self {
            Self::Append(Append { topic, .. })
            | Self::Commit(Commit { topic, .. })
            | Self::Read(Read { topic, .. })
            | Self::Show { topic, .. } => topic,
        }
    }
}

/// The answer to a [`TopicRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicReply {
    /// One range for each partition that got records, that of the first record first.
    Appended(Vec<OffsetRange>),
    /// The offsets are stored.
    Committed,
    /// Records.
    Page(Page),
    /// The topic.
    Info(TopicInfo),
}

/// Checks the name of a topic. A number is none, because `--on partitions:16` must not be ambiguous.
///
/// # Errors
/// What a name must look like.
pub fn check_name(name: &str) -> Result<(), String> {
    if is_plain(name, 64) && !name.bytes().all(|byte| byte.is_ascii_digit()) && !name.starts_with(['-', '.']) {
        return Ok(());
    }
    let name = crate::shorten(name.escape_debug().to_string(), 80);
    Err(format!(
        "'{name}' is not a topic name: use 1 to 64 letters, digits, - _ or ., not only digits, and no - or . at the start"
    ))
}

/// Checks the name of a consumer group.
///
/// # Errors
/// What a name must look like.
pub fn check_group_name(name: &str) -> Result<(), String> {
    if is_plain(name, 200) && !matches!(name, "." | "..") {
        return Ok(());
    }
    let name = crate::shorten(name.escape_debug().to_string(), 80);
    Err(format!("'{name}' is not a group name: use 1 to 200 letters, digits, - _ or ."))
}

fn is_plain(name: &str, max: usize) -> bool {
    (1..=max).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
