//! The outcomes of the last requests, so that a write takes effect at most once.
//!
//! ```text
//! forgotten │ group │ group │ … │ newest group        oldest first; a full group is forgotten as a whole
//!           └ log index of the last outcome in it
//! ```
//!
//! A request names a log index (`since`) that was committed before it was sent for the first time, so its first outcome has
//! a higher index. While everything after `since` is remembered, a request that is not found here was never carried out. Once
//! something after `since` is forgotten, nobody can tell, and the request must be refused.
//!
//! Only `apply` and snapshots read this. Readers get a state without it (`State::without_outcomes`), because the first
//! change beside a clone copies the newest group.

use crate::outcome::{Outcome, Reply};
use longshore_wire::kv::{KvReply, TxnReply};
use longshore_wire::topic::OffsetRange;
use longshore_wire::{Code, Failure, RequestId, shorten};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// How many outcomes a new cluster remembers: those of the last 5 seconds at the highest rate of writes, in about 12 MiB.
pub const REMEMBERED: u32 = 300_000;
/// Full groups that are remembered. More would be searched longer, fewer would remember more than was asked for.
const GROUPS: u32 = 8;
/// Most outcomes in a group: it is one record of a snapshot, which may have 64 MiB.
const MAX_GROUP: u32 = 40_000;
/// Most bytes of text in a remembered refusal, and of a remembered answer.
const MAX_BYTES: usize = 512;
/// A reply of topics is cached whole, and counts as one more outcome for each so many bytes.
const WEIGHT_BYTES: usize = 128;

/// The outcomes by request id, in groups by age.
#[derive(Clone)]
pub(crate) struct Dedup {
    /// Outcomes that are remembered at least.
    bound: u32,
    full: VecDeque<Group>,
    newest: BTreeMap<RequestId, CachedReply>,
    newest_weight: usize,
    /// Log index of the newest outcome that is forgotten.
    forgotten: u64,
}

/// A full group, sorted by request id.
#[derive(Clone)]
pub(crate) struct Group {
    outcomes: Arc<[(RequestId, CachedReply)]>,
    /// Log index of its newest outcome.
    last: u64,
    weight: usize,
}

/// An outcome. Most are those of plain writes, which need no memory of their own.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) enum CachedReply {
    /// Revision of the write, and whether it created the key.
    #[serde(rename = "w")]
    Written(u64, bool),
    /// Partition, first offset, count and checksum of a small append to one partition.
    #[serde(rename = "a")]
    Appended(u16, u64, u8, u32),
    /// Any other write to topics, with its checksum.
    #[serde(rename = "t")]
    TopicWrite(Arc<Outcome>, u32),
    #[serde(rename = "o")]
    Other(Arc<Outcome>),
}

impl CachedReply {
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
            Ok(Reply::Txn(reply)) if uses_topics(reply) && read_bytes(reply) <= MAX_BYTES => {
                Self::Other(Arc::new(outcome.clone()))
            }
            Ok(Reply::Kv(KvReply::Written { revision, created })) => Self::Written(*revision, *created),
            Ok(reply) if answer_bytes(reply) > MAX_BYTES => Self::Other(Arc::new(Err(not_cached()))),
            Err(failure) if failure.message.len() > MAX_BYTES => {
                let message = shorten(failure.message.clone(), MAX_BYTES);
                Self::Other(Arc::new(Err(Failure { message, ..failure.clone() })))
            }
            other => Self::Other(Arc::new(other.clone())),
        };
        match (reply, checksum) {
            (Self::Other(kept), Some(checksum)) if outcome.is_ok() => Self::TopicWrite(kept, checksum),
            (reply, _) => reply,
        }
    }

    /// The answer to a request with the same id and this checksum.
    fn replay(&self, checksum: Option<u32>) -> Outcome {
        let is_retry = match self {
            Self::Appended(.., first) | Self::TopicWrite(_, first) => checksum == Some(*first),
            Self::Other(outcome) if outcome.is_err() => true,
            Self::Written(..) | Self::Other(_) => checksum.is_none(),
        };
        let reused = "the request id belongs to another request; each write needs an id of its own";
        if is_retry { self.outcome() } else { Err(Failure::unknown(Code::Conflict, reused)) }
    }

    /// As how many outcomes it counts.
    fn weight(&self) -> usize {
        let (Self::Other(outcome) | Self::TopicWrite(outcome, _)) = self else { return 1 };
        match outcome.as_ref() {
            Ok(Reply::Txn(reply)) if !uses_topics(reply) => 1,
            Ok(reply) => 1 + (answer_bytes(reply) + reply.ranges() * size_of::<OffsetRange>()) / WEIGHT_BYTES,
            Err(_) => 1,
        }
    }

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

fn uses_topics(reply: &TxnReply) -> bool {
    reply.results.iter().any(|result| matches!(result, KvReply::Appended(_) | KvReply::Committed))
}

fn not_cached() -> Failure {
    let message = "this request was carried out when it came first; its answer was too large to be remembered";
    Failure { code: Code::Forgotten, message: message.to_owned(), outcome: longshore_wire::Outcome::Done }
}

/// About how many bytes an answer needs in memory.
fn answer_bytes(reply: &Reply) -> usize {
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
        Self { bound: REMEMBERED, full: VecDeque::new(), newest: BTreeMap::new(), newest_weight: 0, forgotten: 0 }
    }
}

impl Dedup {
    /// Remembers nothing, and that there may have been outcomes up to this log index.
    pub(crate) fn forgotten_up_to(&self, index: u64) -> Self {
        Self { bound: self.bound, forgotten: index, ..Self::default() }
    }

    /// The first outcome of a request, or a conflict if its id was used with another checksum.
    pub(crate) fn find(&self, request: RequestId, checksum: Option<u32>) -> Option<Outcome> {
        let in_full = |group: &Group| {
            let place = group.outcomes.binary_search_by_key(&request, |(id, _)| *id).ok()?;
            Some(group.outcomes[place].1.replay(checksum))
        };
        self.newest
            .get(&request)
            .map(|reply| reply.replay(checksum))
            .or_else(|| self.full.iter().rev().find_map(in_full))
    }

    /// Whether an outcome from after this log index may be forgotten.
    pub(crate) fn has_forgotten_after(&self, since: u64) -> bool {
        since < self.forgotten
    }

    /// Remembers the outcome of a request that was applied at this log index.
    pub(crate) fn remember(&mut self, index: u64, request: RequestId, checksum: Option<u32>, outcome: &Outcome) {
        let reply = CachedReply::new(outcome, checksum);
        self.newest_weight += reply.weight();
        self.newest.insert(request, reply);
        if self.newest_weight >= self.bound.div_ceil(GROUPS).min(MAX_GROUP) as usize {
            let outcomes = std::mem::take(&mut self.newest).into_iter().collect();
            self.full.push_back(Group { outcomes, last: index, weight: std::mem::take(&mut self.newest_weight) });
            self.forget();
        }
    }

    /// Sets how many outcomes are remembered at least.
    pub(crate) fn set_bound(&mut self, bound: u32) {
        self.bound = bound.max(1);
        self.forget();
    }

    /// Forgets the oldest groups, as long as the others hold enough.
    fn forget(&mut self) {
        let mut count: usize = self.full.iter().map(|group| group.weight).sum();
        while let Some(oldest) = self.full.front()
            && count - oldest.weight >= self.bound as usize
        {
            count -= oldest.weight;
            self.forgotten = oldest.last;
            self.full.pop_front();
        }
    }

    pub(crate) fn bound(&self) -> u32 {
        self.bound
    }

    pub(crate) fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// The full groups, oldest first: their outcomes and the log index of the last one.
    pub(crate) fn full(&self) -> impl Iterator<Item = (&[(RequestId, CachedReply)], u64)> {
        self.full.iter().map(|group| (&*group.outcomes, group.last))
    }

    /// The outcomes of the newest group.
    pub(crate) fn newest(&self) -> Vec<(RequestId, CachedReply)> {
        self.newest.iter().map(|(request, kept)| (*request, kept.clone())).collect()
    }

    /// Begins to restore a snapshot.
    pub(crate) fn restore(bound: u32, forgotten: u64) -> Self {
        Self { bound, forgotten, ..Self::default() }
    }

    /// Restores a full group, or the newest one, which has no `last`.
    pub(crate) fn restore_group(&mut self, outcomes: Vec<(RequestId, CachedReply)>, last: Option<u64>) {
        let weight = outcomes.iter().map(|(_, reply)| reply.weight()).sum();
        match last {
            Some(last) => self.full.push_back(Group { outcomes: outcomes.into(), last, weight }),
            None => (self.newest, self.newest_weight) = (outcomes.into_iter().collect(), weight),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(number: u64) -> RequestId {
        RequestId::from_u128(number.into())
    }

    fn written(revision: u64) -> Outcome {
        Ok(Reply::Kv(KvReply::Written { revision, created: true }))
    }

    #[test]
    fn the_newest_outcomes_are_remembered_and_the_index_of_the_last_forgotten_one_is_known() {
        for bound in [1, 5, 100] {
            let mut dedup = Dedup::default();
            dedup.set_bound(bound);
            for number in 1..=1000_u64 {
                dedup.remember(number * 2, request(number), None, &written(number));
                let first = dedup.forgotten() / 2 + 1;
                assert!(number < bound.into() || number + 1 - first >= bound.into(), "{first} to {number} of {bound}");
                assert!(number + 1 - first <= u64::from(bound) + u64::from(bound.div_ceil(GROUPS)) * 2);
                assert_eq!(dedup.find(request(first), None), Some(written(first)));
                assert_eq!(dedup.find(request(first - 1), None), None);
            }
        }
    }

    #[test]
    fn an_outcome_stays_small() {
        assert_eq!(size_of::<(RequestId, CachedReply)>(), 32);
        let mut dedup = Dedup::default();
        let long = Failure::new(Code::Conflict, "é".repeat(1000));
        dedup.remember(1, request(1), None, &Err(long));
        let kept = dedup.find(request(1), None).unwrap().unwrap_err();
        assert!(kept.code == Code::Conflict && kept.message.len() <= MAX_BYTES, "{kept:?}");
    }
}
