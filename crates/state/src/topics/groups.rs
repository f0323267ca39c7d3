//! Consumer groups: committed offsets, lag, and retention until consumed.

use super::{Topic, Topics, invalid};
use longshore_wire::topic::{
    Commit, CommitOffset, GroupInfo, MAX_PARTITIONS, Retention, TopicInfo, check_group_name, check_name,
};
use longshore_wire::{Code, Failure};

/// Maximum number of consumer groups per topic. A topic's description must fit into one message.
const MAX_GROUPS: usize = 1024;
/// Maximum number of committed offsets per topic, counted as groups times partitions.
const MAX_OFFSETS: usize = 65_536;

impl Topics {
    /// Stores a consumer group's offsets, creating the group if necessary, and applies the `consumed` retention.
    pub(crate) fn commit(&mut self, commit: &Commit) -> Result<(), Failure> {
        check_commit(commit)?;
        let Commit { topic: name, group, offsets } = commit;
        let topic = self.find(name)?;
        let max = MAX_GROUPS.min(MAX_OFFSETS / topic.partitions.len());
        if topic.groups.len() >= max && !topic.groups.contains_key(group.as_str()) {
            let message = format!(
                "cannot create the consumer group: topic '{name}' has reached the limit of {max} groups; delete one first"
            );
            return Err(Failure::new(Code::TooLarge, message));
        }
        offsets.iter().try_for_each(|offset| topic.check_offset(group, offset))?;
        self.modify(name, |topic| {
            let committed = topic.groups.entry(group.as_str().into()).or_default();
            committed.extend(offsets.iter().map(|entry| (entry.partition, entry.offset)));
            topic.trim_consumed(offsets.iter().map(|entry| entry.partition));
        })
    }

    pub(crate) fn delete_group(&mut self, name: &str, group: &str) -> Result<(), Failure> {
        check_group_name(group).map_err(invalid)?;
        self.modify(name, |topic| {
            let missing = || Failure::new(Code::NotFound, format!("topic '{name}' has no group '{group}'"));
            topic.groups.remove(group).ok_or_else(missing)?;
            topic.trim_consumed(0..topic.partitions());
            Ok(())
        })?
    }
}

impl Topic {
    /// A group's committed offset in a partition, which is the next one that it reads.
    pub fn committed(&self, group: &str, partition: u32) -> Option<u64> {
        self.groups.get(group)?.get(&partition).copied()
    }

    /// Describes the topic's offsets, and its groups with their lag.
    pub fn info(&self) -> TopicInfo {
        let group = |name: &str| {
            let offsets = self.partitions.iter().map(|(number, partition)| {
                let offset = self.committed(name, *number).unwrap_or_else(|| partition.start());
                (offset, partition.lag(offset))
            });
            GroupInfo { name: name.to_owned(), offsets: offsets.collect() }
        };
        TopicInfo {
            name: self.name().to_owned(),
            keep: self.keep,
            partitions: self.partitions.values().map(|partition| partition.info()).collect(),
            groups: self.groups.keys().map(|name| group(name)).collect(),
        }
    }

    /// If the retention is `consumed`, removes the records in these partitions that every group has consumed.
    pub(super) fn trim_consumed(&mut self, partitions: impl Iterator<Item = u32>) {
        if self.keep != Retention::Consumed {
            return;
        }
        for number in partitions {
            if let Some(offset) = self.groups.values().map(|group| group.get(&number).copied().unwrap_or(0)).min() {
                self.modify_partition(number, |partition| partition.trim(offset));
            }
        }
    }

    /// Checks that a committed offset is within the partition, and that the group is at the expected offset, if one is
    /// given.
    fn check_offset(&self, group: &str, commit: &CommitOffset) -> Result<(), Failure> {
        let partition = self.partition_at(commit.partition, commit.offset)?;
        let Some(expected) = commit.expect else { return Ok(()) };
        // The consumer may be ahead by a gap that it skipped. It may never be behind the group, even if those records
        // were deleted.
        let actual = self.committed(group, commit.partition).unwrap_or(0);
        if (actual..=partition.end).contains(&expected) && partition.lag(expected) == partition.lag(actual) {
            return Ok(());
        }
        let message = format!(
            "group '{group}' is at offset {actual} in partition {} of '{}', not at {expected}; nothing was written",
            commit.partition, self.name
        );
        Err(Failure::new(Code::Conflict, message))
    }
}

/// Checks the limits that do not depend on the state.
///
/// # Errors
/// [`Code::Invalid`].
pub fn check_commit(commit: &Commit) -> Result<(), Failure> {
    check_name(&commit.topic).and_then(|()| check_group_name(&commit.group)).map_err(invalid)?;
    if commit.offsets.len() > MAX_PARTITIONS as usize {
        return Err(invalid(format!("a commit can have at most {MAX_PARTITIONS} offsets")));
    }
    Ok(())
}
