//! Stores the first response to each API write that has a request id, so that any control node can respond to a retry.
//!
//! ```text
//! Claim ──▶ pending ── Finish ──▶ stored ──▶ evicted, oldest first
//!              └────── Release ──▶ free again
//! ```
//!
//! Responses are opaque here. As in `dedup`, an id is rejected if its first claim may have been evicted.

use crate::outcome::{ApplyContext, Outcome, Reply};
use imbl::{OrdMap, OrdSet};
use longshore_wire::{Code, Digest, Failure};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Limit on the total size of all entries: about 20,000 typical responses.
const MAX_BYTES: usize = 16 * 1024 * 1024;
/// The fixed number of bytes that each stored response counts toward the size limit, in addition to its body.
const OVERHEAD_BYTES: usize = 256;

/// One step of an API write with a request id. `key` is a hash of the id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ResponseCommand {
    /// Claims the exclusive right to execute the request, or fails with `Conflict` if it is already claimed. `since` is
    /// a log index from before the first attempt.
    Claim { key: Digest, since: u64 },
    /// Stores the response.
    Finish {
        key: Digest,
        #[serde(with = "serde_bytes")]
        response: Vec<u8>,
    },
    /// Releases the claim of a request that certainly had no effect.
    Release { key: Digest },
}

/// A claimed request id. Stored in snapshots.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct StoredResponse {
    /// The hash of the request id.
    key: Digest,
    /// The log index of the claim.
    index: u64,
    /// `None` while the request is in progress, and permanently if its control node crashed during that time.
    #[serde(with = "serde_bytes")]
    pub response: Option<Vec<u8>>,
}

impl StoredResponse {
    fn size(&self) -> usize {
        OVERHEAD_BYTES + self.response.as_ref().map_or(0, Vec::len)
    }
}

/// A snapshot record of the stored responses.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ResponseRecord {
    /// The log index of the newest claim that was evicted.
    Evicted(u64),
    Entry(Arc<StoredResponse>),
}

/// The claimed request ids and responses of API writes, bounded by total size.
#[derive(Clone, Default)]
pub(crate) struct Responses {
    entries: OrdMap<Digest, Arc<StoredResponse>>,
    /// The entries by the log index of their claim, for eviction.
    by_age: OrdSet<(u64, Digest)>,
    /// The total size of the entries, including their overhead.
    bytes: usize,
    /// The log index of the newest claim that was evicted.
    evicted: u64,
}

impl Responses {
    /// Creates an empty store that treats all claims up to this log index as evicted.
    pub(crate) fn evicted_up_to(index: u64) -> Self {
        Self { evicted: index, ..Self::default() }
    }

    pub(crate) fn get(&self, key: &Digest) -> Option<&StoredResponse> {
        self.entries.get(key).map(Arc::as_ref)
    }

    pub(crate) fn apply(&mut self, ctx: ApplyContext, command: &ResponseCommand) -> Outcome {
        match command {
            ResponseCommand::Claim { key, .. } if self.entries.contains_key(key) => {
                return Err(Failure::unknown(Code::Conflict, "the request id is already in use by an earlier request"));
            }
            ResponseCommand::Claim { since, .. } if !(self.evicted..ctx.index).contains(since) => {
                let message = format!(
                    "the cluster has no record of the requests since log index {since}; check the state, then send a new request with a recent X-Longshore-Since"
                );
                return Err(Failure::unknown(Code::Forgotten, message));
            }
            ResponseCommand::Claim { key, .. } => {
                self.insert(StoredResponse { key: *key, index: ctx.index, response: None }.into())
            }
            ResponseCommand::Finish { key, response } => {
                if let Some(claim) = self.remove(key) {
                    self.insert(StoredResponse { response: Some(response.clone()), ..*claim }.into());
                }
            }
            ResponseCommand::Release { key } => drop(self.remove(key)),
        }
        while self.bytes > MAX_BYTES
            && let Some(&(index, key)) = self.by_age.get_min()
        {
            self.remove(&key);
            self.evicted = index;
        }
        Ok(Reply::Done)
    }

    /// Iterates over the snapshot records of the stored responses.
    pub(crate) fn snapshot(&self) -> impl Iterator<Item = ResponseRecord> {
        let evicted = (self.evicted > 0).then_some(ResponseRecord::Evicted(self.evicted));
        evicted.into_iter().chain(self.entries.values().cloned().map(ResponseRecord::Entry))
    }

    /// Loads one snapshot record.
    pub(crate) fn restore(&mut self, record: ResponseRecord) {
        match record {
            ResponseRecord::Evicted(index) => self.evicted = index,
            ResponseRecord::Entry(entry) => self.insert(entry),
        }
    }

    fn insert(&mut self, entry: Arc<StoredResponse>) {
        self.bytes += entry.size();
        self.by_age.insert((entry.index, entry.key));
        self.entries.insert(entry.key, entry);
    }

    fn remove(&mut self, key: &Digest) -> Option<Arc<StoredResponse>> {
        let entry = self.entries.remove(key)?;
        self.bytes -= entry.size();
        self.by_age.remove(&(entry.index, entry.key));
        Some(entry)
    }
}

#[cfg(test)]
mod tests {
    use super::ResponseCommand::{Claim, Finish, Release};
    use super::*;

    /// Applies a command at this log index. Returns the error code, or `None` if the command succeeded.
    fn apply(responses: &mut Responses, index: u64, command: ResponseCommand) -> Option<Code> {
        responses.apply(ApplyContext { index, now_ms: 0, reply_budget: 0 }, &command).err().map(|failure| failure.code)
    }

    #[test]
    fn id_is_claimed_once_unless_it_is_released() {
        let responses = &mut Responses::default();
        let key = Digest([1; 32]);
        assert_eq!(apply(responses, 2, Claim { key, since: 9 }), Some(Code::Forgotten));
        assert_eq!(apply(responses, 3, Claim { key, since: 1 }), None);
        assert_eq!(apply(responses, 4, Claim { key, since: 1 }), Some(Code::Conflict));
        apply(responses, 5, Release { key });
        assert_eq!(apply(responses, 6, Claim { key, since: 1 }), None);
    }

    #[test]
    fn evicted_id_is_still_rejected_after_snapshot() {
        let mut original = Responses::default();
        let copy = &mut Responses::default();
        for number in 1..=5 {
            let key = Digest([number; 32]);
            let index = u64::from(number);
            assert_eq!(apply(&mut original, index, Claim { key, since: index - 1 }), None);
            apply(&mut original, index, Finish { key, response: vec![number; MAX_BYTES / 4] });
        }
        for record in original.snapshot() {
            copy.restore(longshore_wire::decode(&longshore_wire::encode(&record)).unwrap());
        }
        assert!(copy.bytes == original.bytes && copy.bytes <= MAX_BYTES);
        assert_eq!(apply(copy, 6, Claim { key: Digest([2; 32]), since: 1 }), Some(Code::Forgotten));
        assert_eq!(copy.get(&Digest([3; 32])).unwrap().response.as_ref().unwrap()[0], 3);
        assert_eq!(apply(copy, 7, Claim { key: Digest([7; 32]), since: 2 }), None);
    }
}
