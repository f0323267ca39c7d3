//! The context and the result of applying a command. Snapshots store replies, so never change or reuse a variant.

use longshore_wire::kv::{KvReply, TxnReply};
use longshore_wire::topic::OffsetRange;
use longshore_wire::{Failure, Generation, ShortId};
use serde::{Deserialize, Serialize};

/// The maximum size of an encoded [`OffsetRange`].
pub(crate) const RANGE_BYTES: usize = 40;

/// The log position and time at which a command is applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ApplyContext {
    /// The index of the log entry.
    pub(crate) index: u64,
    /// The proposer's clock in Unix milliseconds.
    pub(crate) now_ms: u64,
    /// How many bytes the reply may hold.
    pub(crate) reply_budget: usize,
}

/// The result of a successful command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The command has no return value.
    Done,
    /// The command has changed nothing, and must be planned again from the current state.
    Stale,
    /// The reply to `RegisterControl` and `RegisterWorker`.
    Registered { short_id: ShortId, generation: Generation },
    /// The reply to `SetRing`.
    Ring {
        /// How many slots changed owner.
        moved: u32,
    },
    /// The reply to `Kv`.
    Kv(KvReply),
    /// The reply to `Txn`.
    Txn(TxnReply),
    /// The reply to a topic `Append`: the offsets that the records got in each partition.
    Appended(Vec<OffsetRange>),
    /// The reply to `GrantLease` and `RenewLease`.
    Lease {
        /// The id of the lease.
        lease: u64,
        /// The time to live without a renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// The reply to `RevokeLease`.
    LeaseEnded {
        /// How many keys were deleted with the lease.
        keys: u32,
    },
    /// The reply to `InstallApp`.
    Installed {
        app: String,
        /// The version number assigned to the archive.
        version: u32,
    },
    /// The reply to `StartInstance`.
    Started {
        /// The instance's revision.
        revision: u64,
        /// The app version that the instance runs.
        version: u32,
    },
    /// The reply to `CreateCredential`, `AddSecret` and `Join`.
    Secret {
        /// The number of the new secret within its credential.
        number: u32,
    },
}

impl Reply {
    /// The number of offset ranges in the reply.
    pub(crate) fn range_count(&self) -> usize {
        let count = |result: &KvReply| if let KvReply::Appended(ranges) = result { ranges.len() } else { 0 };
        match self {
            Self::Appended(ranges) => ranges.len(),
            Self::Txn(reply) => reply.results.iter().map(count).sum(),
            _ => 0,
        }
    }
}

/// The result of applying a proposal: a reply or a rejection.
pub type Outcome = Result<Reply, Failure>;
