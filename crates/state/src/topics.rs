//! Topics: append-only lists of records in partitions, with retention, consumer groups and a quota.
//!
//! ```text
//! stored       topics as snapshot records
//! streams      batches of workers' outboxes, without repeats
//! read         pages of records, merged across partitions
//! history      moves old records into segments, and applies retention to them
//! quota        which appends fit, and who holds the space
//! events       removal of selected records from the built-in topic
//! checkpoints  commits that also append results, and store a consumer's state
//! creators     who has created each group, and the share of a site
//! groups       committed offsets and lag
//! topic        one topic: chooses partitions, applies retention
//! cursor       reads one partition, from its segments and from memory
//! partition    segments and chunks by offset, and the gaps that restores have left
//! segment      consecutive records in a file
//! chunk        consecutive records in one allocation
//! ```

mod checkpoints;
mod chunk;
mod creators;
mod cursor;
mod events;
mod groups;
mod history;
mod partition;
mod quota;
mod read;
mod segment;
mod stored;
mod streams;
mod topic;

pub use checkpoints::check_checkpoint;
pub use chunk::RecordRef;
pub(crate) use chunk::Stamp;
pub(crate) use creators::Creator;
pub use cursor::Unreadable;
pub use groups::check_commit;
pub use history::Trim;
pub(crate) use quota::QuotaRule;
pub use segment::{NoFiles, Segment, SegmentFiles, SegmentId};
pub(crate) use stored::TopicRecord;
pub use topic::Topic;

use crate::shares::reduced_quota;
use imbl::OrdMap;
use longshore_wire::checkpoint::Checkpoint;
use longshore_wire::kv::MAX_KEY_BYTES;
use longshore_wire::topic::{
    Append, Commit, EVENTS, MAX_PARTITIONS, NewRecord, OffsetRange, Retention, check_name, check_not_builtin,
    check_records,
};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The default limit on the total size of all topics, until the leader has fitted it to the disks.
pub const DEFAULT_TOPIC_QUOTA_BYTES: u64 = 1024 * 1024 * 1024;
/// Maximum number of topics. Even an empty topic uses memory that the quota does not count.
const MAX_TOPICS: usize = 1024;
/// Maximum number of partitions across all topics. Even an empty partition uses memory that the quota does not count.
const MAX_TOTAL_PARTITIONS: u32 = 65_536;

/// A Raft command for any topic change other than an append.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicCommand {
    /// Creates a topic. Succeeds if it already exists with the same settings.
    Create {
        topic: String,
        /// The number of partitions; `None` for one.
        partitions: Option<u32>,
        /// The retention policy. By default all records are retained.
        keep: Option<Retention>,
    },
    /// Changes a topic's retention.
    #[serde(rename = "set_keep")]
    SetRetention { topic: String, keep: Retention },
    /// Deletes a topic with its records and groups.
    Delete { topic: String },
    /// Commits a consumer group's offsets.
    Commit(Commit),
    /// Commits offsets together with results.
    Checkpoint(Box<Checkpoint>),
    /// Gives a consumer group to an app.
    AssignGroup { topic: String, group: String, app: String },
    /// Deletes a consumer group.
    DeleteGroup { topic: String, group: String },
    /// Deletes the records that have exceeded the retention age, by the proposer's clock.
    Expire { topic: String },
    /// Deletes records in segments that have exceeded the retention.
    Trim(Trim),
    /// Does only what every log entry does: moves records from memory into segments.
    Seal,
    /// Sets the limit on the total size of all topics.
    SetQuota {
        /// `None` for the default.
        bytes: Option<u64>,
    },
}

/// The partition to which a key belongs.
pub fn partition_of(key: &str, partitions: u32) -> u32 {
    crc32fast::hash(key.as_bytes()) % partitions.max(1)
}

/// All topics. Cloning is cheap.
#[derive(Debug, Clone, Default)]
pub struct Topics {
    by_name: OrdMap<Arc<str>, Arc<Topic>>,
    /// The total size of all topics except [`EVENTS`].
    bytes: u64,
    /// The part of `bytes` that is in segments.
    sealed_bytes: u64,
    /// The total size of all segments that were ever built.
    next_segment: u64,
    /// The limit on `bytes`; `None` for the default.
    quota: Option<u64>,
    /// From the cluster record; `None` for [`DEFAULT_TOPIC_QUOTA_BYTES`].
    pub(crate) default_quota: Option<u64>,
}

impl Topics {
    /// Iterates over all topics in name order.
    pub fn iter(&self) -> impl Iterator<Item = &Topic> {
        self.by_name.values().map(Arc::as_ref)
    }

    pub fn get(&self, name: &str) -> Option<&Topic> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    /// Looks up a topic by a user-supplied name.
    ///
    /// # Errors
    /// [`Code::NotFound`], or [`Code::Invalid`] if the name is malformed.
    pub fn find(&self, name: &str) -> Result<&Topic, Failure> {
        self.get(name).ok_or_else(|| topic_not_found(name))
    }

    /// The total size of all topics, and the quota, in bytes.
    pub fn usage(&self) -> (u64, u64) {
        (self.bytes, self.quota.or(self.default_quota).unwrap_or(DEFAULT_TOPIC_QUOTA_BYTES))
    }

    /// Creates a topic. `id` must differ from that of every earlier topic.
    pub(crate) fn create(&mut self, id: u64, name: &str, partitions: u32, keep: Retention) -> Result<(), Failure> {
        check_name(name).map_err(invalid)?;
        check_not_builtin(name)?;
        check_retention(keep)?;
        if !(1..=MAX_PARTITIONS).contains(&partitions) {
            return Err(invalid(format!("a topic must have 1 to {MAX_PARTITIONS} partitions, not {partitions}")));
        }
        let total = partitions + self.iter().map(Topic::partitions).sum::<u32>();
        if self.by_name.len() >= MAX_TOPICS || total > MAX_TOTAL_PARTITIONS {
            let limit = format!("{MAX_TOPICS} topics with {MAX_TOTAL_PARTITIONS} partitions in total");
            return Err(Failure::new(
                Code::TooLarge,
                format!("cannot create the topic: the limit is {limit}; delete a topic first"),
            ));
        }
        self.insert(Topic::new(id, name, partitions, keep));
        Ok(())
    }

    /// Checks that an existing topic has these settings.
    pub(crate) fn check_same_settings(
        &self,
        name: &str,
        partitions: Option<u32>,
        keep: Option<Retention>,
    ) -> Result<(), Failure> {
        check_not_builtin(name)?;
        let topic = self.find(name)?;
        let reason = if partitions.is_some_and(|requested| requested != topic.partitions()) {
            format!("with {} partitions, and that number cannot change", topic.partitions())
        } else if keep.is_some_and(|requested| requested != topic.keep) {
            format!("with a different retention; change it with `longshore topic update {name} --keep …`")
        } else {
            return Ok(());
        };
        Err(Failure::new(Code::Conflict, format!("topic '{name}' already exists {reason}")))
    }

    pub(crate) fn set_retention(&mut self, name: &str, keep: Retention) -> Result<(), Failure> {
        check_not_builtin(name)?;
        check_retention(keep)?;
        self.modify(name, |topic| {
            topic.keep = keep;
            topic.trim_to_size();
            topic.trim_consumed(0..topic.partitions());
        })
    }

    pub(crate) fn delete(&mut self, name: &str) -> Result<(), Failure> {
        check_not_builtin(name)?;
        check_name(name).map_err(invalid)?;
        let unknown = || Failure::new(Code::NotFound, format!("there is no topic '{name}'"));
        let topic = self.by_name.remove(name).ok_or_else(unknown)?;
        self.bytes -= topic.bytes();
        self.sealed_bytes -= topic.sealed_bytes;
        Ok(())
    }

    /// Sets the limit on the total size of all topics; `None` restores the default.
    pub(crate) fn set_quota(&mut self, bytes: Option<u64>) -> Result<(), Failure> {
        if bytes == Some(0) {
            return Err(invalid("the topic quota must be greater than 0; 0 would reject every append".to_owned()));
        }
        self.quota = bytes;
        Ok(())
    }

    /// Appends records to a topic, and returns their offsets. Fails without effect if they exceed the quota.
    pub(crate) fn append(
        &mut self,
        append: &Append,
        stamp: Stamp<'_>,
        rule: QuotaRule,
    ) -> Result<Vec<OffsetRange>, Failure> {
        self.append_records(&append.topic, &append.records, stamp, rule)
    }

    fn append_records(
        &mut self,
        name: &str,
        records: &[NewRecord],
        stamp: Stamp<'_>,
        rule: QuotaRule,
    ) -> Result<Vec<OffsetRange>, Failure> {
        let added =
            (check_records(name, records)? + records.len() * chunk::header_bytes(stamp.written_ms, stamp.node)) as u64;
        let topic = self.find(name)?;
        records.iter().filter_map(|record| record.partition).try_for_each(|n| topic.partition(n).map(drop))?;
        let (used, quota) = self.usage();
        let above_share = stamp.node.filter(|node| rule == QuotaRule::WithShare && self.exceeds_share(node, added));
        let quota = if above_share.is_some() { reduced_quota(quota) } else { quota };
        // Retention may free as much as the append adds, so try the append and roll it back if it exceeds the quota.
        let before = (used + added > quota).then(|| self.clone());
        let ranges = self.modify(name, |topic| topic.append(records, stamp))?;
        if let Some(before) = before
            && self.bytes > quota.max(used)
            && (rule == QuotaRule::Strict || !before.may_exceed_quota(before.find(name)?, self.bytes, quota))
        {
            *self = before;
            return Err(above_share.map_or_else(|| self.quota_failure(name, added), |node| self.share_failure(node)));
        }
        Ok(ranges)
    }

    /// Deletes a topic's records that have exceeded its retention age.
    pub(crate) fn expire(&mut self, name: &str, now_ms: u64) -> Result<(), Failure> {
        self.modify(name, |topic| topic.expire(now_ms))
    }

    /// See [`Topic::is_undated`].
    pub(crate) fn date_records(&mut self, name: &str, now_ms: u64) -> Result<(), Failure> {
        self.modify(name, |topic| topic.date_records(now_ms))
    }

    /// Creates the built-in `events` topic, unless it exists.
    pub fn create_events_topic(&mut self, partitions: u32) {
        if self.get(EVENTS).is_none() {
            self.insert(Topic::new(0, EVENTS, partitions, Retention::All));
        }
    }

    /// Appends to the built-in topic, and trims only that partition to `max_bytes`, so that one category of events
    /// cannot evict another.
    pub fn append_event(&mut self, partition: u32, now_ms: u64, key: Option<&str>, value: &[u8], max_bytes: u64) {
        let Some(topic) = self.by_name.get_mut(EVENTS).map(Arc::make_mut) else { return };
        let key = key.filter(|key| key.len() <= MAX_KEY_BYTES).map(str::to_owned);
        topic.append(&[NewRecord { key, value: value.to_vec(), partition: Some(partition) }], Stamp::new(now_ms, None));
        topic.modify_partition(partition, |partition| {
            while partition.bytes > max_bytes && partition.records > 1 {
                partition.pop();
            }
        });
    }

    /// Advances every partition to at least `offset` after a restore, because readers may have seen the offsets in
    /// between.
    pub(crate) fn skip_to(&mut self, offset: u64) {
        for mut topic in self.iter().cloned().collect::<Vec<_>>() {
            for number in 0..topic.partitions() {
                topic.modify_partition(number, |partition| partition.skip_to(offset));
            }
            if topic.name() == EVENTS {
                // Event ids count all appended records.
                topic.appended = offset.max(topic.appended + 1);
            }
            self.insert(topic);
        }
    }

    fn insert(&mut self, topic: Topic) {
        self.by_name.insert(Arc::clone(&topic.name), Arc::new(topic));
    }

    /// Modifies a topic, and updates the total size.
    fn modify<T>(&mut self, name: &str, change: impl FnOnce(&mut Topic) -> T) -> Result<T, Failure> {
        let topic = Arc::make_mut(self.by_name.get_mut(name).ok_or_else(|| topic_not_found(name))?);
        let (before, sealed_before) = (topic.bytes(), topic.sealed_bytes);
        let result = change(topic);
        if name != EVENTS {
            self.bytes = self.bytes - before + topic.bytes();
            self.sealed_bytes = self.sealed_bytes - sealed_before + topic.sealed_bytes;
        }
        Ok(result)
    }
}

fn check_retention(keep: Retention) -> Result<(), Failure> {
    if matches!(keep, Retention::Records(0) | Retention::Bytes(0) | Retention::AgeMs(0)) {
        return Err(invalid("the retention must be greater than 0; use `all` for no limit".to_owned()));
    }
    Ok(())
}

fn topic_not_found(name: &str) -> Failure {
    if let Err(message) = check_name(name) {
        return invalid(message);
    }
    let message = format!("there is no topic '{name}'; create it with `longshore topic create {name}`");
    Failure::new(Code::NotFound, message)
}

fn invalid(message: String) -> Failure {
    Failure::new(Code::Invalid, message)
}
