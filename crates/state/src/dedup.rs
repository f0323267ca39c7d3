//! A cache of recent request outcomes, which ensures that a retried write takes effect at most once.
//!
//! ```text
//! evicted │ group │ group │ … │ newest group        oldest first; a full group is evicted as a whole
//!         └ log index of the newest evicted outcome
//! ```
//!
//! A request carries a log index (`since`) that was committed before its first attempt, so its first outcome has a
//! higher index. If nothing after `since` has been evicted, a request that is not in the cache was never applied.
//! Otherwise that is unknown, and the request must be rejected.
//!
//! Only `apply` and snapshots read the cache. Readers get a state without it (`State::without_outcomes`), because the
//! first write while a clone exists copies the newest group.

use crate::outcome::{Outcome, Reply};
use longshore_wire::kv::{KvReply, TxnReply};
use longshore_wire::topic::OffsetRange;
use longshore_wire::{Code, Failure, RequestId, shorten};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// The number of outcomes that a new cluster caches: 5 seconds at the highest write rate, in about 12 MiB.
pub const DEFAULT_DEDUP_CAPACITY: u32 = 300_000;
/// The number of full groups of outcomes that the deduplication cache retains. More groups slow down lookups, and fewer
/// overshoot the capacity further.
const GROUP_COUNT: u32 = 8;
/// Maximum number of outcomes per group. A group is one snapshot record, which is limited to 64 MiB.
const MAX_GROUP_OUTCOMES: u32 = 40_000;
/// Size limit of a cached rejection message or reply.
const MAX_CACHED_BYTES: usize = 512;
/// Replies to topic writes are cached in full, and count as one extra outcome per this many bytes.
const BYTES_PER_WEIGHT: usize = 128;

/// A cache of recent request outcomes by request id, grouped by age, which deduplicates retries.
#[derive(Clone)]
pub(crate) struct Dedup {
    /// The minimum number of outcomes to retain.
    capacity: u32,
    /// The completed groups of outcomes, oldest first.
    full_groups: VecDeque<Group>,
    /// The group to which new outcomes are added.
    newest_group: BTreeMap<RequestId, CachedReply>,
    /// How many outcomes `newest_group` counts as toward the capacity.
    newest_weight: usize,
    /// The log index of the newest evicted outcome.
    evicted_index: u64,
}

/// A completed group of cached request outcomes, sorted by request id and evicted as a unit.
#[derive(Clone)]
pub(crate) struct Group {
    /// The cached replies, sorted by request id.
    outcomes: Arc<[(RequestId, CachedReply)]>,
    /// The log index of the group's newest outcome.
    last_index: u64,
    /// How many outcomes the group counts as toward the capacity. Large replies count as several.
    weight: usize,
}

/// A cached outcome. Most are replies to plain writes, which need no heap allocation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum CachedReply {
    /// The write's revision, and whether it created the key.
    #[serde(rename = "w")]
    Written(u64, bool),
    /// Partition, first offset, count and checksum of a small append to one partition.
    #[serde(rename = "a")]
    Appended(u16, u64, u8, u32),
    /// Any other write to topics, with its checksum.
    #[serde(rename = "t")]
    TopicWrite(Arc<Outcome>, u32),
    /// Any other outcome, including rejections.
    #[serde(rename = "o")]
    Other(Arc<Outcome>),
}

impl CachedReply {
    /// Converts an outcome to its compact cached form. `checksum` identifies the content of a write to topics.
    fn new(outcome: &Outcome, checksum: Option<u32>) -> Self {
        if let Ok(Reply::Appended(ranges)) = outcome
            && let [range] = ranges.as_slice()
            && let Ok(partition) = u16::try_from(range.partition)
            && let Ok(count) = u8::try_from(range.count)
            && let Some(checksum) = checksum
        {
            return Self::Appended(partition, range.offset, count, checksum);
        }
        let reply = match outcome {
            Ok(Reply::Txn(reply)) if uses_topics(reply) && read_bytes(reply) <= MAX_CACHED_BYTES => {
                Self::Other(Arc::new(outcome.clone()))
            }
            Ok(Reply::Kv(KvReply::Written { revision, created })) => Self::Written(*revision, *created),
            Ok(reply) if reply_bytes(reply) > MAX_CACHED_BYTES => Self::Other(Arc::new(Err(reply_too_large()))),
            Err(failure) if failure.message.len() > MAX_CACHED_BYTES => {
                let message = shorten(failure.message.clone(), MAX_CACHED_BYTES);
                Self::Other(Arc::new(Err(Failure { message, ..failure.clone() })))
            }
            other => Self::Other(Arc::new(other.clone())),
        };
        match (reply, checksum) {
            (Self::Other(cached), Some(checksum)) if outcome.is_ok() => Self::TopicWrite(cached, checksum),
            (reply, _) => reply,
        }
    }

    /// Returns the outcome for a request that has the same id as the cached one, and this checksum.
    fn replay(&self, checksum: Option<u32>) -> Outcome {
        let is_retry = match self {
            Self::Appended(.., first) | Self::TopicWrite(_, first) => checksum == Some(*first),
            Self::Other(outcome) if outcome.is_err() => true,
            Self::Written(..) | Self::Other(_) => checksum.is_none(),
        };
        if !is_retry {
            let message = "the request id was already used for a different request; each write needs a unique id";
            return Err(Failure::unknown(Code::Conflict, message));
        }
        self.outcome()
    }

    /// How many outcomes this entry counts as toward the capacity.
    fn weight(&self) -> usize {
        let (Self::Other(outcome) | Self::TopicWrite(outcome, _)) = self else { return 1 };
        match outcome.as_ref() {
            Ok(Reply::Txn(reply)) if !uses_topics(reply) => 1,
            Ok(reply) => 1 + (reply_bytes(reply) + reply.range_count() * size_of::<OffsetRange>()) / BYTES_PER_WEIGHT,
            Err(_) => 1,
        }
    }

    /// Expands the cached form into an outcome.
    fn outcome(&self) -> Outcome {
        match self {
            &Self::Appended(partition, offset, count, _) => {
                Ok(Reply::Appended(vec![OffsetRange { partition: partition.into(), offset, count: count.into() }]))
            }
            Self::Written(revision, created) => {
                Ok(Reply::Kv(KvReply::Written { revision: *revision, created: *created }))
            }
            Self::Other(outcome) | Self::TopicWrite(outcome, _) => Outcome::clone(outcome),
        }
    }
}

/// Whether a transaction appended records or committed offsets.
fn uses_topics(reply: &TxnReply) -> bool {
    reply.results.iter().any(|result| matches!(result, KvReply::Appended(_) | KvReply::Committed))
}

/// The error that a retry gets if the original reply was too large to cache.
fn reply_too_large() -> Failure {
    let message = "the first attempt of this request succeeded, but its response was too large to cache";
    Failure { code: Code::Forgotten, message: message.to_owned(), outcome: longshore_wire::Outcome::Done }
}

/// Estimates the memory that a reply uses, in bytes.
fn reply_bytes(reply: &Reply) -> usize {
    let Reply::Txn(reply) = reply else { return 0 };
    reply.results.len() * size_of::<KvReply>() + reply.unmet.as_ref().map_or(0, String::len) + read_bytes(reply)
}

/// Bytes of keys and values that a transaction has read.
pub(crate) fn read_bytes(reply: &TxnReply) -> usize {
    let entries = reply.results.iter().filter_map(|result| match result {
        KvReply::Entry(Some(entry)) => Some(entry.key.len() + entry.value.len()),
        _ => None,
    });
    entries.sum()
}

impl Default for Dedup {
    fn default() -> Self {
        Self {
            capacity: DEFAULT_DEDUP_CAPACITY,
            full_groups: VecDeque::new(),
            newest_group: BTreeMap::new(),
            newest_weight: 0,
            evicted_index: 0,
        }
    }
}

impl Dedup {
    /// Returns an empty cache with the same capacity, which treats all outcomes up to `index` as evicted.
    pub(crate) fn evicted_up_to(&self, index: u64) -> Self {
        Self { capacity: self.capacity, evicted_index: index, ..Self::default() }
    }

    /// Returns the first outcome of a request, or a conflict if its id was used with a different checksum.
    pub(crate) fn find(&self, request: RequestId, checksum: Option<u32>) -> Option<Outcome> {
        if let Some(reply) = self.newest_group.get(&request) {
            return Some(reply.replay(checksum));
        }
        self.full_groups.iter().rev().find_map(|group| {
            let position = group.outcomes.binary_search_by_key(&request, |(id, _)| *id).ok()?;
            Some(group.outcomes[position].1.replay(checksum))
        })
    }

    /// Whether an outcome from after log index `since` may have been evicted.
    pub(crate) fn has_evicted_after(&self, since: u64) -> bool {
        since < self.evicted_index
    }

    /// Caches the outcome of a request that was applied at log index `index`.
    pub(crate) fn insert(&mut self, index: u64, request: RequestId, checksum: Option<u32>, outcome: &Outcome) {
        let reply = CachedReply::new(outcome, checksum);
        self.newest_weight += reply.weight();
        self.newest_group.insert(request, reply);
        if self.newest_weight >= self.capacity.div_ceil(GROUP_COUNT).min(MAX_GROUP_OUTCOMES) as usize {
            let outcomes = std::mem::take(&mut self.newest_group).into_iter().collect();
            self.full_groups.push_back(Group {
                outcomes,
                last_index: index,
                weight: std::mem::take(&mut self.newest_weight),
            });
            self.evict();
        }
    }

    /// Sets the minimum number of outcomes to retain.
    pub(crate) fn set_capacity(&mut self, capacity: u32) {
        self.capacity = capacity.max(1);
        self.evict();
    }

    /// Evicts the oldest groups while the remaining ones still fill the capacity.
    fn evict(&mut self) {
        let mut count: usize = self.full_groups.iter().map(|group| group.weight).sum();
        while let Some(oldest) = self.full_groups.front()
            && count - oldest.weight >= self.capacity as usize
        {
            count -= oldest.weight;
            self.evicted_index = oldest.last_index;
            self.full_groups.pop_front();
        }
    }

    /// The minimum number of outcomes that the cache retains.
    pub(crate) fn capacity(&self) -> u32 {
        self.capacity
    }

    /// The log index of the newest evicted outcome.
    pub(crate) fn evicted_index(&self) -> u64 {
        self.evicted_index
    }

    /// Iterates over the full groups, oldest first, each with the log index of its newest outcome.
    pub(crate) fn full_groups(&self) -> impl Iterator<Item = (&[(RequestId, CachedReply)], u64)> {
        self.full_groups.iter().map(|group| (&*group.outcomes, group.last_index))
    }

    /// The outcomes of the newest group.
    pub(crate) fn newest_group(&self) -> Vec<(RequestId, CachedReply)> {
        self.newest_group.iter().map(|(request, reply)| (*request, reply.clone())).collect()
    }

    /// Creates an empty cache from a snapshot's header. [`Dedup::restore_group`] fills it.
    pub(crate) fn restore(capacity: u32, evicted_index: u64) -> Self {
        Self { capacity, evicted_index, ..Self::default() }
    }

    /// Restores a full group, or the newest one, which has no `last_index`.
    pub(crate) fn restore_group(&mut self, outcomes: Vec<(RequestId, CachedReply)>, last_index: Option<u64>) {
        let weight = outcomes.iter().map(|(_, reply)| reply.weight()).sum();
        match last_index {
            Some(last_index) => self.full_groups.push_back(Group { outcomes: outcomes.into(), last_index, weight }),
            None => {
                self.newest_group = outcomes.into_iter().collect();
                self.newest_weight = weight;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a request id from a number.
    fn request(number: u64) -> RequestId {
        RequestId::from_u128(number.into())
    }

    /// The outcome of a put that created a key at this revision.
    fn written(revision: u64) -> Outcome {
        Ok(Reply::Kv(KvReply::Written { revision, created: true }))
    }

    #[test]
    fn newest_outcomes_are_retained_and_evicted_index_is_tracked() {
        for capacity in [1, 5, 100] {
            let mut dedup = Dedup::default();
            dedup.set_capacity(capacity);
            for number in 1..=1000_u64 {
                dedup.insert(number * 2, request(number), None, &written(number));
                let first = dedup.evicted_index() / 2 + 1;
                assert!(
                    number < capacity.into() || number + 1 - first >= capacity.into(),
                    "{first} to {number} of {capacity}"
                );
                assert!(number + 1 - first <= u64::from(capacity) + u64::from(capacity.div_ceil(GROUP_COUNT)) * 2);
                assert_eq!(dedup.find(request(first), None), Some(written(first)));
                assert_eq!(dedup.find(request(first - 1), None), None);
            }
        }
    }

    #[test]
    fn cached_outcome_size_is_bounded() {
        assert_eq!(size_of::<(RequestId, CachedReply)>(), 32);
        let mut dedup = Dedup::default();
        let long = Failure::new(Code::Conflict, "é".repeat(1000));
        dedup.insert(1, request(1), None, &Err(long));
        let cached = dedup.find(request(1), None).unwrap().unwrap_err();
        assert!(cached.code == Code::Conflict && cached.message.len() <= MAX_CACHED_BYTES, "{cached:?}");
    }
}
