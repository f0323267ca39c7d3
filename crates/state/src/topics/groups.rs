//! Consumer groups: committed offsets, lag, and retention until consumed.

use super::{Topic, Topics, invalid};
use longshore_wire::topic::{
    Commit, CommitOffset, GroupInfo, MAX_PARTITIONS, Retention, Seek, TopicInfo, check_group_name, check_name,
};
use longshore_wire::{Code, Failure};
use std::sync::Arc;

/// Maximum number of consumer groups per topic. A topic's description must fit into one message.
const MAX_GROUPS: usize = 1024;
/// Maximum number of committed offsets per topic, counted as groups times partitions.
const MAX_OFFSETS: usize = 65_536;

impl Topics {
    /// Stores a consumer group's offsets, creating the group if necessary, and applies the `consumed` retention.
    pub(crate) fn commit(&mut self, commit: &Commit) -> Result<(), Failure> {
        check_commit(commit)?;
        let Commit { topic: name, group, offsets, topic_id, seek } = commit;
        let topic = self.find(name)?;
        topic.check_id(*topic_id)?;
        let max = topic.max_groups();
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
            topic.checkpoints.clear(group, offsets.iter().map(|entry| entry.partition));
            if *seek && !offsets.is_empty() {
                topic.record_seek(group, offsets);
            }
            topic.trim_consumed(offsets.iter().map(|entry| entry.partition));
        })
    }

    pub(crate) fn delete_group(&mut self, name: &str, group: &str) -> Result<(), Failure> {
        check_group_name(group).map_err(invalid)?;
        self.modify(name, |topic| {
            let missing = || Failure::new(Code::NotFound, format!("topic '{name}' has no group '{group}'"));
            topic.groups.remove(group).ok_or_else(missing)?;
            topic.last_seeks.remove(group);
            topic.checkpoints.clear(group, 0..topic.partitions());
            topic.creators.remove(group);
            topic.foreign_commits.remove(group);
            topic.trim_consumed(0..topic.partitions());
            Ok(())
        })?
    }
}

impl Topic {
    pub fn has_group(&self, group: &str) -> bool {
        self.groups.contains_key(group)
    }

    /// A group's committed offset in a partition, which is the next one that it reads.
    pub fn committed(&self, group: &str, partition: u32) -> Option<u64> {
        self.groups.get(group)?.get(&partition).copied()
    }

    /// Describes the topic's offsets, and its groups with their lag.
    pub fn info(&self) -> TopicInfo {
        self.describe(self.groups.keys().map(|name| self.describe_group(name)).collect())
    }

    /// Like [`Topic::info`], but lists only this group, if it exists, and includes its seeks. `with_states` tells the
    /// consumer that the cluster takes checkpoints.
    pub fn info_of_group(&self, name: &str, with_states: bool) -> TopicInfo {
        let states = with_states.then(|| self.checkpoints.states_of(name).cloned().collect());
        let describe = |_| GroupInfo { seeks: self.seeks_of(name), states, ..self.describe_group(name) };
        self.describe(self.groups.get(name).map(describe).into_iter().collect())
    }

    /// Iterates over the names of the consumer groups.
    pub fn group_names(&self) -> impl Iterator<Item = &str> {
        self.groups.keys().map(Arc::as_ref)
    }

    /// Checks that offsets which were read from the topic with this id, if one is given, are valid in this topic.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the topic was deleted and created again.
    pub fn check_id(&self, id: Option<u64>) -> Result<(), Failure> {
        if id.is_some_and(|id| id != self.id) {
            let message = format!("topic '{}' was deleted and created again; nothing was written", self.name);
            return Err(Failure::new(Code::NotFound, message));
        }
        Ok(())
    }

    pub(super) fn max_groups(&self) -> usize {
        MAX_GROUPS.min(MAX_OFFSETS / self.partitions.len())
    }

    /// The number of stored records that a group has not consumed.
    pub(super) fn lag(&self, group: &str) -> u64 {
        let lags = self.partitions.iter().map(|(number, part)| part.lag(self.committed(group, *number).unwrap_or(0)));
        lags.sum()
    }

    pub(super) fn seeks_of(&self, group: &str) -> Vec<Seek> {
        self.last_seeks.get(group).into_iter().flat_map(|seeks| seeks.values().copied()).collect()
    }

    fn describe(&self, groups: Vec<GroupInfo>) -> TopicInfo {
        let partitions = self.partitions.values().map(|partition| partition.info()).collect();
        TopicInfo { name: self.name().to_owned(), keep: self.keep, partitions, groups, id: Some(self.id) }
    }

    fn describe_group(&self, name: &str) -> GroupInfo {
        let offsets = self.partitions.iter().map(|(number, partition)| {
            let offset = self.committed(name, *number).unwrap_or_else(|| partition.start());
            (offset, partition.lag(offset))
        });
        GroupInfo { name: name.to_owned(), offsets: offsets.collect(), seeks: Vec::new(), states: None }
    }

    /// Records that the group's running consumers must continue at these offsets.
    fn record_seek(&mut self, group: &str, offsets: &[CommitOffset]) {
        self.seeks += 1;
        let seeks = self.last_seeks.entry(group.into()).or_default();
        for &CommitOffset { partition, offset, .. } in offsets {
            // A consumer would count the records before the oldest one as lost.
            let start = self.partitions.get(&partition).map_or(0, |partition| partition.start());
            seeks.insert(partition, Seek { partition, number: self.seeks, offset: offset.max(start) });
        }
    }

    /// If the retention is `consumed`, removes the records in these partitions that every group has consumed.
    pub(super) fn trim_consumed(&mut self, partitions: impl Iterator<Item = u32>) {
        if self.keep != Retention::Consumed {
            return;
        }
        for number in partitions {
            self.trim(number, self.consumed(number));
        }
    }

    /// The offset up to which every group has consumed a partition; 0 if there is no group.
    pub(super) fn consumed(&self, number: u32) -> u64 {
        self.groups.values().map(|group| group.get(&number).copied().unwrap_or(0)).min().unwrap_or(0)
    }

    /// Checks that a committed offset is within the partition, and that the group is at the expected offset, if one is
    /// given.
    fn check_offset(&self, group: &str, commit: &CommitOffset) -> Result<(), Failure> {
        let partition = self.partition_at(commit.partition, commit.offset)?;
        let last_seek = self.last_seeks.get(group).and_then(|seeks| seeks.get(&commit.partition));
        if commit.last_seek.is_some_and(|number| number != last_seek.map_or(0, |seek| seek.number)) {
            let message = format!(
                "an operator has moved group '{group}' in partition {} of '{}'; nothing was written",
                commit.partition, self.name
            );
            return Err(Failure::new(Code::Conflict, message));
        }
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
