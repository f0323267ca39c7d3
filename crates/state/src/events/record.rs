//! Appends events to the history, and decides which ones a full partition drops.
//!
//! A full partition keeps the newest records of any actor. The rest of it is shared equally among the actors
//! that need more than their share, and likewise among the kinds of each actor's records. A flood therefore displaces
//! only records like its own.

use super::body::EventBody;
use super::stored::{Origin, encode_event, format_json};
use crate::auth::logins::Login;
use crate::event::{CLUSTER_ACTOR, Category};
use crate::topics::{RecordRef, Topics};
use longshore_wire::level::{LONG_LIFE, RIGHTS, SAFE_CHANGES, SAFE_DEFAULTS};
use longshore_wire::topic::EVENTS;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::hash::Hash;

/// The newest records, up to this fraction (1/N) of a partition's limit, are never dropped. Followers and webhooks can
/// thus read a burst, however many actors share the partition.
const RECENT_DIVISOR: u64 = 4;
/// A full partition frees this fraction (1/N) of its limit at once, because that copies the partition.
const FREED_DIVISOR: u64 = 8;

/// A stored event that may be dropped.
struct Candidate<'a> {
    offset: u64,
    bytes: u64,
    /// The caller. For the events of the cluster and of tasks, also the id of the node that they are about.
    actor: (&'a str, &'a str),
    /// The event's kind and the magnitude of its size, so that a few huge records cannot displace many ordinary ones.
    /// Also its instance and whether it is a failure, so that the runs of a frequent job cannot displace a rare crash.
    class: (&'a str, u32, Option<(&'a str, bool)>),
}

impl Topics {
    /// Assigns the next id to an event, and appends it to its category's partition of the `events` topic. `level` is the
    /// cluster's feature level.
    pub(crate) fn record_event(&mut self, level: u32, who: &str, time_ms: u64, body: &EventBody) {
        const MIB: u64 = 1024 * 1024;
        let event = body.describe();
        let kind = event.kind();
        let (partition, max_bytes) = match event.category {
            Category::Audit => (0, 32 * MIB),
            Category::Cluster => (1, MIB),
            Category::Nodes => (2, 8 * MIB),
            Category::Tasks => (3, 8 * MIB),
            Category::Custom => (4, 4 * MIB),
            Category::Data => (5, 8 * MIB),
            Category::Summary => (6, 2 * MIB),
        };
        self.create_events_topic(7);
        let record = if level >= SAFE_DEFAULTS {
            encode_event(time_ms, Origin::new(who, &event), body)
        } else {
            format_json(self.last_event_id() + 1, time_ms, who, &event)
        };
        if level < SAFE_CHANGES {
            return self.append_event(partition, time_ms, Some(kind), &record, max_bytes);
        }
        self.append_event(partition, time_ms, Some(kind), &record, u64::MAX);
        let bytes = self.event_bytes(partition);
        if bytes > max_bytes
            && let Some(topic) = self.get(EVENTS)
        {
            let origins = Vec::from_iter(topic.scan(partition, 0).map(Origin::of_record));
            let records = topic.scan(partition, 0).zip(&origins);
            let candidates = records.map(|(record, origin)| Candidate::new(record, origin, level));
            let offsets = offsets_to_drop(candidates, bytes, max_bytes);
            self.remove_events(partition, &offsets);
        }
    }
}

/// Returns the offsets of the records that a partition of `bytes` drops to get below `max_bytes`.
fn offsets_to_drop<'a>(records: impl Iterator<Item = Candidate<'a>>, bytes: u64, max_bytes: u64) -> BTreeSet<u64> {
    let mut candidates = Vec::new();
    let mut newer_bytes = bytes;
    for candidate in records {
        newer_bytes -= candidate.bytes;
        if newer_bytes < max_bytes / RECENT_DIVISOR {
            break;
        }
        candidates.push(candidate);
    }
    let mut by_actor = HashMap::<_, Vec<&Candidate<'_>>>::new();
    for candidate in &candidates {
        by_actor.entry(candidate.actor).or_default().push(candidate);
    }
    let excess = bytes - (max_bytes - max_bytes / FREED_DIVISOR);
    let mut excess_by_actor = HashMap::<_, u64>::new();
    for candidate in select_fairly(&Vec::from_iter(&candidates), |candidate| candidate.actor, excess) {
        *excess_by_actor.entry(candidate.actor).or_default() += candidate.bytes;
    }
    // Each actor is handled by itself, so their order does not affect the result.
    let mut offsets = BTreeSet::new();
    for (actor, excess) in excess_by_actor {
        let selected = select_fairly(&by_actor[&actor], |candidate| candidate.class, excess);
        offsets.extend(selected.iter().map(|candidate| candidate.offset));
    }
    offsets
}

/// Selects at least `excess` bytes of `candidates`, which are ordered oldest first. Each time it takes the oldest
/// record of the group that then retains the most.
fn select_fairly<'c, 'a, G: Hash + Eq>(
    candidates: &[&'c Candidate<'a>],
    group: impl Fn(&Candidate<'a>) -> G,
    mut excess: u64,
) -> Vec<&'c Candidate<'a>> {
    let mut newer_bytes = HashMap::<G, u64>::new();
    let mut ranked = Vec::with_capacity(candidates.len());
    for candidate in candidates.iter().rev() {
        let newer_in_group = newer_bytes.entry(group(candidate)).or_default();
        ranked.push(((Reverse(*newer_in_group), candidate.offset), *candidate));
        *newer_in_group += candidate.bytes;
    }
    ranked.sort_unstable_by_key(|(rank, _)| *rank);
    let mut selected = Vec::new();
    for (_, candidate) in ranked {
        if excess == 0 {
            break;
        }
        excess = excess.saturating_sub(candidate.bytes);
        selected.push(candidate);
    }
    selected
}

impl<'a> Candidate<'a> {
    fn new(record: RecordRef<'a>, origin: &'a Origin, level: u32) -> Self {
        let who = Login::account(&origin.who);
        let is_of_task = level >= RIGHTS && who.starts_with("app:");
        let node = if who == CLUSTER_ACTOR || is_of_task { origin.node.as_str() } else { "" };
        let bytes = Topics::stored_bytes(record);
        let subject = (level >= LONG_LIFE).then_some((origin.instance.as_str(), origin.failed));
        Self {
            offset: record.offset,
            bytes,
            actor: (who, node),
            class: (record.key.unwrap_or_default(), bytes.ilog(4), subject),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::NewEvent;

    #[test]
    fn frequent_runs_displace_neither_a_crash_nor_their_own_failure() {
        // The rare events are recorded at the first level, and the frequent ones at the second.
        for (first, second) in [(LONG_LIFE, LONG_LIFE), (LONG_LIFE, SAFE_DEFAULTS), (SAFE_DEFAULTS, SAFE_DEFAULTS)] {
            let mut topics = Topics::default();
            let mut record = |level, instance: &str, failed: bool| {
                let event = NewEvent::new(Category::Tasks, "task.ended", "x".repeat(500));
                let event = event.with("instance", instance).with("node", "ulm").with("failed", failed);
                topics.record_event(level, CLUSTER_ACTOR, 0, &EventBody::Worded(event));
            };
            record(first, "till", true);
            record(first, "sync", true);
            (0..15_000).for_each(|_| record(second, "sync", false));
            (0..15_000).for_each(|_| record(second, "ping", true));
            let offsets = Vec::from_iter(topics.get(EVENTS).unwrap().scan(3, 0).map(|record| record.offset));
            assert!(offsets.len() < 15_000 && offsets[..2] == [0, 1], "{:?} of {}", &offsets[..2], offsets.len());
        }
    }
}
