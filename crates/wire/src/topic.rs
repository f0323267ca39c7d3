//! Topics: partitioned, append-only logs of records. [`Retention`], [`Append`], [`Commit`] and [`OffsetRange`] are also
//! stored on disk.

use crate::checkpoint::{Checkpoint, SavedState};
use crate::data::is_default;
use crate::kv::{Consistency, MAX_KEY_BYTES};
use crate::rights::TopicRight;
use crate::{Code, Failure};
use serde::{Deserialize, Serialize};

/// The name of the built-in topic that holds the cluster's event history. Only the cluster appends to it.
pub const EVENTS: &str = "events";
/// Maximum number of partitions of a topic. A reader's position lists all of them, and must fit into the 16 KiB of an
/// HTTP request head.
pub const MAX_PARTITIONS: u32 = 512;
/// Maximum number of records in one append, transaction or page.
pub const MAX_BATCH_RECORDS: usize = 10_000;
/// A page ends with the record that reaches its size. The smallest one suits a slow line, and thousands of readers.
pub const MIN_PAGE_BYTES: usize = 64 * 1024;
/// With the largest record after it, such a page still fits into a message.
pub const MAX_PAGE_BYTES: usize = 512 * 1024;
/// Maximum total size of the keys and values in one append.
pub const MAX_BATCH_BYTES: usize = 1024 * 1024;

/// The retention policy of a topic. Limits apply to the whole topic, and the oldest records are dropped first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Retention {
    /// Retain all records.
    #[default]
    All,
    /// Retain at most this many records.
    Records(u64),
    /// Retain at most this many bytes.
    Bytes(u64),
    /// Retain records up to this age, in milliseconds.
    AgeMs(u64),
    /// Retain records until every group has consumed them. Without any group, all records are retained.
    Consumed,
}

/// A record to append. The field names are short because each record repeats them in the log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NewRecord {
    /// Determines the partition. Records without a key are distributed round-robin.
    #[serde(rename = "k", default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The payload.
    #[serde(rename = "v", with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Overrides the choice of the partition.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<u32>,
}

/// Appends records to a topic atomically.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Append {
    pub topic: String,
    /// The records to append; must not be empty.
    pub records: Vec<NewRecord>,
}

/// The consecutive offsets assigned to an append in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetRange {
    pub partition: u32,
    /// The first offset.
    pub offset: u64,
    /// The number of records.
    pub count: u32,
}

/// Sets offsets of a consumer group, and creates the group if it is new.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Commit {
    pub topic: String,
    pub group: String,
    /// The new offset in each affected partition; may be empty.
    pub offsets: Vec<CommitOffset>,
    /// If set, the commit is rejected unless the topic has this id. From level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<u64>,
    /// Whether running consumers must continue at these offsets; see [`Seek`]. From level 9. The control node sets
    /// this for callers of the API, and clears it for tasks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seek: bool,
}

impl Commit {
    /// Whether the commit has fields that need feature level 9.
    pub fn has_seek_fields(&self) -> bool {
        self.seek || self.topic_id.is_some() || self.offsets.iter().any(|offset| offset.last_seek.is_some())
    }
}

/// The last time that an operator set a group's offset in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seek {
    pub partition: u32,
    /// Counts the seeks of the whole topic, from 1.
    pub number: u64,
    /// The offset at which consumers continue.
    pub offset: u64,
}

/// A group's new offset in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CommitOffset {
    pub partition: u32,
    /// The next offset to read.
    pub offset: u64,
    /// If set, the commit is rejected unless the group is at this offset, or only a gap separates it from this offset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expect: Option<u64>,
    /// If set, the commit is rejected unless this is the number of the partition's last [`Seek`], or 0 if it has none.
    /// From level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_seek: Option<u64>,
}

/// The position at which a read starts.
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
    /// In exactly these partitions, each given as partition number and starting offset.
    Position(Vec<(u32, u64)>),
}

/// Requests one [`Page`] of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Read {
    pub topic: String,
    /// [`Page::id`] of the previous page. The read fails if the topic was deleted and created again.
    pub id: Option<u64>,
    /// The partitions to read; empty for all. Ignored with [`Start::Position`].
    pub partitions: Vec<u32>,
    /// The position at which the read starts.
    pub from: Start,
    /// The [`Page::appended`] of an earlier page. Records appended since then are excluded.
    pub until: Option<u64>,
    /// Maximum number of records.
    pub limit: u32,
    /// Whether to wait up to 10 s for the first item.
    pub wait: bool,
    pub consistency: Consistency,
    /// Whether the reader accepts [`Page::packed`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub packed: bool,
    /// The [`Page::advances`] of the previous page. If set, a wait also ends when that changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advances: Option<u64>,
    /// The size at which the page ends, between [`MIN_PAGE_BYTES`] and [`MAX_PAGE_BYTES`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub page_bytes: usize,
}

/// The reply to a [`Read`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Distinguishes the topic from deleted topics with the same name.
    pub id: u64,
    /// The total number of records ever appended to the topic.
    pub appended: u64,
    /// The records and gaps, in append order.
    pub items: Vec<Item>,
    /// The position of the next read, as partition number and offset.
    pub next: Vec<(u32, u64)>,
    /// Whether the reader has reached the end of the topic.
    pub caught_up: bool,
    /// The number of the topic's last [`Seek`], in any group.
    #[serde(default, skip_serializing_if = "is_default")]
    pub seeks: u64,
    /// The topic's time, in Unix milliseconds. No record that is appended later has an earlier one.
    #[serde(default, skip_serializing_if = "is_default")]
    pub time_ms: u64,
    /// How many checkpoints have advanced the topic's time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub advances: u64,
    /// Records that follow `items`. They omit the field names, which would take a fifth of a slow link.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packed: Vec<PackedRecord>,
    /// The [`Record::node`] of the packed records, as runs: how many consecutive records have which node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub packed_nodes: Vec<(u32, Option<String>)>,
}

/// A [`Record`] as an array: partition, offset, time, key and value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackedRecord(u32, u64, u64, Option<String>, #[serde(with = "serde_bytes")] Vec<u8>);

impl Page {
    /// Moves the trailing records that fit the released form of [`PackedRecord`] from `items` to `packed`.
    pub fn pack(&mut self) {
        let fits = |item: &Item| matches!(item, Item::Record(Record { written_ms: None, .. }));
        let start = self.items.iter().rposition(|item| !fits(item)).map_or(0, |last| last + 1);
        for item in self.items.drain(start..) {
            if let Item::Record(Record { partition, offset, time_ms, key, value, node, .. }) = item {
                self.packed.push(PackedRecord(partition, offset, time_ms, key, value));
                match self.packed_nodes.last_mut() {
                    Some((count, last)) if *last == node => *count += 1,
                    _ => self.packed_nodes.push((1, node)),
                }
            }
        }
        self.packed_nodes.pop_if(|(_, node)| node.is_none());
    }

    /// Moves the packed records back to `items`.
    pub fn unpack(&mut self) {
        let mut nodes = self.packed_nodes.drain(..).flat_map(|(count, node)| std::iter::repeat_n(node, count as usize));
        for PackedRecord(partition, offset, time_ms, key, value) in self.packed.drain(..) {
            let node = nodes.next().flatten();
            self.items.push(Item::Record(Record { partition, offset, time_ms, written_ms: None, node, key, value }));
        }
    }
}

/// One element of a [`Page`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Item {
    Record(Record),
    Gap(Gap),
}

/// A stored record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub partition: u32,
    pub offset: u64,
    /// The append time, in Unix milliseconds.
    pub time_ms: u64,
    /// For a record from an outbox: when the worker accepted it, in Unix milliseconds by its clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_ms: Option<u64>,
    /// For a record of a task: the name of its worker. From level 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    pub key: Option<String>,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
}

/// A range of offsets that has no records, so a reader skips it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    pub partition: u32,
    /// The first missing offset.
    pub from: u64,
    /// The offset at which reading continues.
    pub to: u64,
    /// Whether a restore skipped these offsets.
    pub restored: bool,
    /// Whether no control node has an intact copy of the records. If neither is set, retention dropped them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub damaged: bool,
}

/// A topic with its offsets and groups.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicInfo {
    pub name: String,
    /// The topic's retention policy.
    pub keep: Retention,
    /// The topic's partitions, ordered by partition number.
    pub partitions: Vec<PartitionInfo>,
    /// The topic's consumer groups, ordered by name.
    pub groups: Vec<GroupInfo>,
    /// As [`Page::id`]. Releases up to 0.4.2 omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<u64>,
}

/// The offset range and size of a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionInfo {
    /// Offset of the oldest record; `end` if there is none.
    pub start: u64,
    /// Offset of the next record.
    pub end: u64,
    /// The number of stored records.
    pub records: u64,
    /// The size of the stored records, as counted against the quota.
    pub bytes: u64,
}

/// A consumer group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupInfo {
    pub name: String,
    /// For each partition: the next offset to read, and the number of stored records from there on.
    pub offsets: Vec<(u64, u64)>,
    /// The last seek in each partition that has one. Listed only if the request names this group.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeks: Vec<Seek>,
    /// The states of the group's checkpoints. Listed only if the request names this group, from level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub states: Option<Vec<SavedState>>,
}

/// The topic operations that both the API and the app socket offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicRequest {
    /// Appends records. Reply: [`TopicReply::Appended`].
    Append(Append),
    /// Commits a consumer group's offsets. Reply: [`TopicReply::Committed`].
    Commit(Commit),
    /// Commits offsets together with results. Reply: [`TopicReply::Committed`].
    Checkpoint(Checkpoint),
    /// Reads one page of records. Reply: [`TopicReply::Page`].
    Read(Read),
    /// Describes a topic. Reply: [`TopicReply::Info`].
    Show {
        topic: String,
        consistency: Consistency,
        /// If set, the reply may omit the other groups.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        group: Option<String>,
    },
}

impl TopicRequest {
    /// The topic that the request accesses.
    pub fn topic(&self) -> &str {
        match self {
            Self::Append(Append { topic, .. })
            | Self::Commit(Commit { topic, .. })
            | Self::Checkpoint(Checkpoint { commit: Commit { topic, .. }, .. })
            | Self::Read(Read { topic, .. })
            | Self::Show { topic, .. } => topic,
        }
    }
}

/// The result of a [`TopicRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicReply {
    /// One range for each partition that received records, starting with the partition of the first record.
    Appended(Vec<OffsetRange>),
    /// The offsets are stored.
    Committed,
    Page(Page),
    Info(TopicInfo),
}

/// Checks the limits of an append that do not depend on the state. Returns the bytes of keys and values.
///
/// # Errors
/// [`Code::TooLarge`], [`Code::Invalid`], and [`Code::Forbidden`] for the built-in topic.
pub fn check_records(topic: &str, records: &[NewRecord]) -> Result<usize, Failure> {
    let invalid = |message| Failure::new(Code::Invalid, message);
    check_name(topic).map_err(invalid)?;
    check_not_builtin(topic)?;
    let too_large = |message| Err(Failure::new(Code::TooLarge, message));
    let mut bytes = 0;
    for (number, record) in (1_u64..).zip(records) {
        match record.key.as_ref().map(String::len) {
            Some(0) => return Err(invalid(format!("the key of record {number} is empty; omit it instead"))),
            Some(length) if length > MAX_KEY_BYTES => {
                return too_large(format!(
                    "the key of record {number} has {length} bytes; the limit is {MAX_KEY_BYTES}"
                ));
            }
            length => bytes += length.unwrap_or(0) + record.value.len(),
        }
    }
    match records.len() {
        0 => Err(invalid("cannot append to the topic: the batch has no records".to_owned())),
        count if count > MAX_BATCH_RECORDS => {
            too_large(format!("the batch has {count} records; the limit is {MAX_BATCH_RECORDS}"))
        }
        count if bytes > MAX_BATCH_BYTES => {
            let what = if count == 1 { "record" } else { "batch" };
            too_large(format!("the {what} has {bytes} bytes; the limit is {MAX_BATCH_BYTES}"))
        }
        _ => Ok(bytes),
    }
}

/// Rejects a change of the built-in topic.
///
/// # Errors
/// [`Code::Forbidden`].
pub fn check_not_builtin(name: &str) -> Result<(), Failure> {
    if name == EVENTS {
        return Err(Failure::new(Code::Forbidden, format!("topic '{EVENTS}' is built in and read-only")));
    }
    Ok(())
}

/// The rejection of a topic that a flow does not list.
pub fn undeclared_topic_message(topic: &str, version: u32, right: TopicRight) -> String {
    format!(
        "version {version} of the flow does not declare topic '{topic:.80}'; add it to `topics` in app.toml, for the right '{right}'"
    )
}

/// Validates a topic name. A name of only digits is rejected, because `--on partitions:16` would be ambiguous.
///
/// # Errors
/// Returns a message with the naming rule.
pub fn check_name(name: &str) -> Result<(), String> {
    if has_valid_length_and_chars(name, 64)
        && !name.bytes().all(|byte| byte.is_ascii_digit())
        && !name.starts_with(['-', '.'])
    {
        return Ok(());
    }
    let name = crate::shorten(name.escape_debug().to_string(), 80);
    Err(format!(
        "'{name}' is not a topic name: use 1 to 64 letters, digits, - _ or ., not only digits, and no - or . at the start"
    ))
}

/// Validates a consumer group name.
///
/// # Errors
/// Returns a message with the naming rule.
pub fn check_group_name(name: &str) -> Result<(), String> {
    if has_valid_length_and_chars(name, 200) && !matches!(name, "." | "..") {
        return Ok(());
    }
    let name = crate::shorten(name.escape_debug().to_string(), 80);
    Err(format!("'{name}' is not a group name: use 1 to 200 letters, digits, - _ or ."))
}

fn has_valid_length_and_chars(name: &str, max: usize) -> bool {
    (1..=max).contains(&name.len()) && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}
