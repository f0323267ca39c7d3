//! What every rule is given, and what it returns. Replies are stored in snapshots: never change or reuse a variant.

use longshore_wire::kv::{KvReply, TxnReply};
use longshore_wire::topic::OffsetRange;
use longshore_wire::{Failure, Generation, ShortId};
use serde::{Deserialize, Serialize};

/// Most bytes of an encoded [`OffsetRange`].
pub(crate) const RANGE_BYTES: usize = 40;

/// Where and when a command is applied.
#[derive(Debug, Clone, Copy)]
pub(crate) struct At {
    /// Log index.
    pub(crate) index: u64,
    /// The proposer's clock.
    pub(crate) now_ms: u64,
    /// Bytes that the outcome may hold.
    pub(crate) room: usize,
}

/// What a command that was carried out answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// Done; there is nothing to add.
    Done,
    /// To `RegisterControl` and `RegisterWorker`.
    Registered {
        /// The node's short id.
        short_id: ShortId,
        /// The node's generation.
        generation: Generation,
    },
    /// To `SetRing`.
    Ring {
        /// How many slots have another owner now.
        moved: u32,
    },
    /// To `Kv`.
    Kv(KvReply),
    /// To `Txn`.
    Txn(TxnReply),
    /// To `Append`.
    Appended(Vec<OffsetRange>),
    /// To `GrantLease` and `KeepLease`.
    Lease {
        /// The lease.
        lease: u64,
        /// How long it lives without being kept alive, in milliseconds.
        ttl_ms: u64,
    },
    /// To `RevokeLease`.
    LeaseEnded {
        /// How many keys went with it.
        keys: u32,
    },
    /// To `InstallApp`.
    Installed {
        /// The app's name.
        app: String,
        /// The version that this archive is.
        version: u32,
    },
    /// To `StartInstance`.
    Started {
        /// The instance's revision.
        revision: u64,
        /// The app's version that it runs.
        version: u32,
    },
    /// To `CreateCredential`, `AddSecret` and `Join`.
    Secret {
        /// Number of the new secret within its credential.
        number: u32,
    },
}

impl Reply {
    /// How many offset ranges it holds.
    pub(crate) fn ranges(&self) -> usize {
        let of = |result: &KvReply| if let KvReply::Appended(ranges) = result { ranges.len() } else { 0 };
        match self {
            Self::Appended(ranges) => ranges.len(),
            Self::Txn(reply) => reply.results.iter().map(of).sum(),
            _ => 0,
        }
    }
}

/// What a proposal led to. A refusal is an outcome, too.
pub type Outcome = Result<Reply, Failure>;
