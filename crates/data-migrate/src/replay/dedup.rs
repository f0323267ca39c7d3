//! The request deduplication cache of build 650837d. It decided whether a retried command ran, so the replay must
//! evict exactly as that build did.

use longshore_state::{Outcome, Reply};
use longshore_wire::RequestId;
use longshore_wire::kv::KvReply;
use std::collections::{HashMap, VecDeque};

/// The maximum total weight. An outcome weighs 1, plus 1 for every [`BYTES_PER_WEIGHT`] bytes that it contains.
const MAX_WEIGHT: usize = 65_536;
/// How many bytes of a cached outcome add one unit to its weight, the measure of the cache's size.
const BYTES_PER_WEIGHT: usize = 256;
/// The size that the 64-bit build charged for each result of a transaction.
const RESULT_BYTES: usize = 80;

/// The recent request ids, evicted oldest first once their total weight exceeds `MAX_WEIGHT`.
#[derive(Default)]
pub(crate) struct Dedup {
    /// How many bytes each cached request read.
    read_bytes: HashMap<RequestId, usize>,
    /// The cached requests with their weights, oldest first.
    weights: VecDeque<(RequestId, usize)>,
    /// The sum of `weights`.
    weight: usize,
    /// The latest timestamp among the evicted request ids.
    pub(crate) evicted_ms: u64,
}

impl Dedup {
    /// Returns how many bytes the request read, if it is cached.
    pub(super) fn find(&self, request: RequestId) -> Option<usize> {
        self.read_bytes.get(&request).copied()
    }

    /// Whether the request id is old enough to have been evicted, so that a miss does not prove it never ran.
    pub(super) fn may_have_evicted(&self, request: RequestId) -> bool {
        timestamp_ms(request) <= self.evicted_ms
    }

    /// Caches a request's outcome, and evicts the oldest requests while the total weight exceeds `MAX_WEIGHT`.
    pub(crate) fn insert(&mut self, request: RequestId, outcome: &Outcome) {
        let read = read_bytes(outcome);
        let bytes = match outcome {
            Err(failure) => failure.message.len(),
            Ok(Reply::Txn(reply)) => reply.results.len() * RESULT_BYTES + reply.unmet.as_ref().map_or(0, String::len),
            Ok(_) => 0,
        };
        let weight = 1 + (bytes + read) / BYTES_PER_WEIGHT;
        self.read_bytes.insert(request, read);
        self.weights.push_back((request, weight));
        self.weight += weight;
        while self.weight > MAX_WEIGHT
            && let Some((oldest, weight)) = self.weights.pop_front()
        {
            self.read_bytes.remove(&oldest);
            self.weight -= weight;
            self.evicted_ms = self.evicted_ms.max(timestamp_ms(oldest));
        }
    }

    /// The cached request ids, oldest first, each with its weight toward the cache's size limit.
    #[cfg(test)]
    pub(crate) fn weights(&self) -> &VecDeque<(RequestId, usize)> {
        &self.weights
    }
}

/// The total size of the keys and values that a transaction read. Zero for any other outcome.
pub(super) fn read_bytes(outcome: &Outcome) -> usize {
    let Ok(Reply::Txn(reply)) = outcome else { return 0 };
    let size = |result: &KvReply| match result {
        KvReply::Entry(Some(entry)) => entry.key.len() + entry.value.len(),
        _ => 0,
    };
    reply.results.iter().map(size).sum()
}

/// The timestamp of a ULID, in Unix milliseconds.
fn timestamp_ms(request: RequestId) -> u64 {
    (request.as_u128() >> 80) as u64
}
