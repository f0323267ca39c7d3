//! Decides whether an append fits the quota that all topics share, and explains a rejection.
//!
//! A strict quota would deadlock a flow that reads one topic and writes another: it frees its input only after its
//! output is stored. So an append may exceed the quota in two bounded cases, the *reserve* and the *headroom*.
//! For a worker above its share the quota is smaller, with the same two exceptions.

use super::{Topic, Topics};
use crate::shares::{reduced_quota, share_of};
use longshore_wire::topic::{EVENTS, Retention};
use longshore_wire::{Code, Failure};

/// A topic that holds less than this, and less than a quarter of the quota, accepts one more append.
const MAX_RESERVE_BYTES: u64 = 64 * 1024;
/// The limit on the headroom, which is otherwise an eighth of the quota. It covers a batch from each of many tasks.
const MAX_HEADROOM_BYTES: u64 = 16 * 1024 * 1024;
/// How far a topic that is limited by size may exceed the quota, until the leader has trimmed its segments.
const MAX_UNTRIMMED_BYTES: u64 = 256 * 1024 * 1024;

/// How the quota is enforced, which depends on the cluster's feature level and on the writer's rights.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QuotaRule {
    /// No append may exceed the quota.
    Strict,
    /// Appends may use the reserve and the headroom.
    WithReserve,
    /// Like `WithReserve`, but the worker that the records name is held to its share.
    WithShare,
}

impl Topics {
    /// Whether `added` more bytes would take a worker above its share, and all topics above the reduced quota.
    pub(super) fn exceeds_share(&self, worker: &str, added: u64) -> bool {
        let (used, quota) = self.usage();
        used + added > reduced_quota(quota) && self.bytes_of(worker) + added > share_of(quota)
    }

    fn bytes_of(&self, worker: &str) -> u64 {
        self.iter().map(|topic| topic.worker_bytes.of(worker) + topic.sealed_worker_bytes.of(worker)).sum()
    }

    /// The rejection of an append by a worker above its share.
    pub(super) fn share_failure(&self, worker: &str) -> Failure {
        let (held, share) = (self.bytes_of(worker), share_of(self.usage().1));
        let message = format!(
            "worker '{worker}' has used its share of the topic quota: its records hold {held} bytes, and may hold {share} once half of the quota is used; consume records, reduce a topic's retention, or raise the quota with `longshore topic quota`"
        );
        Failure::new(Code::NoSpace, message)
    }

    /// Whether an append to `topic` may exceed `quota`, given that the total size would grow to `total` bytes.
    pub(super) fn may_exceed_quota(&self, topic: &Topic, total: u64, quota: u64) -> bool {
        let used = self.bytes;
        let growth = total.saturating_sub(used);
        // The leader is about to drop as much from the topic's segments.
        let limit = topic.is_above_size(topic.records() + 1, topic.bytes() + growth).then_some(MAX_UNTRIMMED_BYTES);
        if limit.is_some_and(|limit| topic.sealed_bytes > 0 && total <= quota.saturating_add(limit.min(quota / 4))) {
            return true;
        }
        if topic.bytes() + growth > quota {
            return false;
        }
        if topic.bytes() < MAX_RESERVE_BYTES.min(quota / 4) {
            return true;
        }
        // The append may be the step that lets a consumer free records of another topic. The producers of that topic
        // stop at the quota, so they cannot take this space.
        let others = self.iter().filter(|other| other.name != topic.name && other.awaits_consumers());
        let consumable: u64 = others.map(Topic::bytes).sum();
        total <= quota.saturating_add(consumable.min(quota / 8).min(MAX_HEADROOM_BYTES))
    }

    /// The rejection of an append of `added` bytes. It names the topics and groups that hold the space.
    pub(super) fn quota_failure(&self, name: &str, added: u64) -> Failure {
        let (used, quota) = self.usage();
        let holders = || self.iter().filter(|topic| topic.name() != EVENTS && topic.bytes() > 0);
        let largest = holders().max_by_key(|topic| topic.bytes());
        let unconsumed = holders().filter(|topic| topic.awaits_consumers()).max_by_key(|topic| topic.bytes());
        // The cause comes first, because lists of blocked tasks shorten the message.
        let mut parts: Vec<String> = Vec::new();
        if let Some(largest) = largest.filter(|topic| !topic.awaits_consumers()) {
            parts.push(format!("topic '{}' holds {} bytes", largest.name, largest.bytes()));
        }
        parts.extend(unconsumed.and_then(Topic::describe_slowest_group));
        parts.push(format!("{used} of {quota} bytes are used, and this append to '{name}' needs {added}"));
        let message = format!(
            "the topic quota is full: {}; consume records, reduce a topic's retention, or raise the quota with `longshore topic quota`",
            parts.join("; ")
        );
        Failure::new(Code::NoSpace, message)
    }
}

impl Topic {
    /// Whether the topic frees records as its groups consume them.
    fn awaits_consumers(&self) -> bool {
        self.keep == Retention::Consumed && !self.groups.is_empty()
    }

    /// Describes the group with the largest lag, and how to release the records that it holds.
    fn describe_slowest_group(&self) -> Option<String> {
        let (group, _) = self.groups.iter().max_by_key(|(group, _)| self.lag(group))?;
        let name = &self.name;
        // A topic without groups retains everything, so deleting the last group would free nothing.
        let command = if self.groups.len() == 1 {
            format!("topic commit {name} {group} end")
        } else {
            format!("topic delete-group {name} {group}")
        };
        Some(format!(
            "topic '{name}' holds {} bytes until group '{group}' consumes them (if that consumer is gone: `longshore {command}`)",
            self.bytes()
        ))
    }
}
