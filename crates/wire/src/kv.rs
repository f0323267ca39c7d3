//! The key-value store as its users see it.

use crate::RequestId;
use crate::topic::{Append, Commit, OffsetRange};
use serde::{Deserialize, Serialize};

/// Longest key, in bytes of UTF-8.
pub const MAX_KEY: usize = 1024;
/// Longest value, in bytes.
pub const MAX_VALUE: usize = 1024 * 1024;
/// Most entries in one listing.
pub const MAX_LIST: u32 = 1000;
/// Most comparisons in one transaction, and most operations in each of its branches.
pub const MAX_TXN: usize = 128;
/// Most bytes of keys and values in one transaction, and in its answer.
pub const MAX_TXN_BYTES: usize = 1024 * 1024;

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// Sees every write acknowledged before the read began.
    #[default]
    Linearizable,
    /// What this node has applied; may be old.
    Local,
}

/// Names a write, so that it takes effect at most once. Its sender makes it once, and every repeat carries it unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteId {
    /// Never used for another write.
    pub id: RequestId,
    /// A log index from any earlier answer of the cluster: the write cannot have been carried out before it. Once an outcome
    /// from after it is forgotten, the write is refused, and its outcome is unknown.
    pub since: u64,
}

/// The answer to a [`KvRequest`] of a worker or a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvAnswer {
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
    /// The answer itself.
    pub reply: KvReply,
}

/// One operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvRequest {
    /// Reads a key.
    Get {
        /// The key.
        key: String,
        /// How fresh.
        consistency: Consistency,
    },
    /// Writes a key. Refused with [`crate::Code::Conflict`] when `expect` does not hold.
    Put {
        /// The key.
        key: String,
        /// Its new value.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// The lease with which it goes; none detaches it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u64>,
        /// What must hold for the key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expect: Option<Condition>,
    },
    /// Removes a key; not an error when it is absent. Refused with [`crate::Code::Conflict`] when `expect` does not hold.
    Delete {
        /// The key.
        key: String,
        /// What must hold for the key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expect: Option<Condition>,
    },
    /// Lists keys by prefix, in byte order.
    List {
        /// What the keys start with; empty for all.
        prefix: String,
        /// Starts after this key.
        after: Option<String>,
        /// At most so many entries ([`MAX_LIST`] at most).
        limit: u32,
        /// How fresh.
        consistency: Consistency,
    },
    /// Carries out a transaction.
    Txn(Txn),
    /// Creates a lease.
    Grant {
        /// How long it lives, in milliseconds.
        ttl_ms: u64,
    },
    /// Waits up to 10 s for changes of keys.
    Watch {
        /// What the keys start with; empty for all.
        prefix: String,
        /// The first revision of interest. Without it the answer comes at once, with the present revision.
        from: Option<u64>,
        /// How fresh.
        consistency: Consistency,
    },
}

impl KvRequest {
    /// Writes a key, whatever it held.
    pub fn put(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        Self::Put { key: key.into(), value: value.into(), lease: None, expect: None }
    }

    /// Removes a key, whatever it held.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::Delete { key: key.into(), expect: None }
    }
}

/// One key with its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    /// The key.
    pub key: String,
    /// Its value.
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// Revision of the last write to it. Revisions count all writes of the cluster.
    pub revision: u64,
    /// Revision of the write that created it.
    pub created_revision: u64,
    /// The lease with which it goes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
}

/// What a comparison asks of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// No such key.
    Absent,
    /// The key, whatever it holds.
    Exists,
    /// The key, last written at this revision.
    Revision(u64),
    /// The key with this value.
    Value(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// One comparison of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: String,
    /// What must hold.
    pub condition: Condition,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxnOp {
    /// Writes a key. Answer: [`KvReply::Written`].
    Put {
        /// The key.
        key: String,
        /// Its new value.
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// The lease with which it goes; none detaches it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u64>,
    },
    /// Removes a key; not an error when it is absent. Answer: [`KvReply::Deleted`].
    Delete {
        /// The key.
        key: String,
    },
    /// Reads a key, as the operations before it left it. Answer: [`KvReply::Entry`].
    Get {
        /// The key.
        key: String,
    },
    /// Appends to a topic. Answer: [`KvReply::Appended`].
    Append(Append),
    /// Sets offsets of a consumer group. Answer: [`KvReply::Committed`].
    Commit(Commit),
}

impl TxnOp {
    /// The key that it uses, if any.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Get { key } => Some(key),
            Self::Append(_) | Self::Commit(_) => None,
        }
    }

    /// The topic that it uses, if any.
    pub fn topic(&self) -> Option<&str> {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::Get { .. } => None,
            Self::Append(Append { topic, .. }) | Self::Commit(Commit { topic, .. }) => Some(topic),
        }
    }
}

/// A transaction: if all comparisons hold, the operations of `then` are carried out, else those of `otherwise`; all of a
/// branch or nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Txn {
    /// What must hold; nothing holds always.
    pub compare: Vec<Compare>,
    /// What to do if it does.
    pub then: Vec<TxnOp>,
    /// What to do if it does not.
    pub otherwise: Vec<TxnOp>,
}

impl Txn {
    /// The operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &TxnOp> {
        self.then.iter().chain(&self.otherwise)
    }
}

/// The answer to a [`Txn`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Revision of the store afterwards.
    pub revision: u64,
    /// The first comparison that did not hold, in words; then `otherwise` was carried out.
    pub unmet: Option<String>,
    /// One answer for each operation of the branch, in order.
    pub results: Vec<KvReply>,
}

/// The answer to a [`KvRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvReply {
    /// To `Get`: the entry, or `None` when the key is absent.
    Entry(Option<KvEntry>),
    /// To `Put`.
    Written {
        /// Revision of this write.
        revision: u64,
        /// Whether the key was absent before.
        created: bool,
    },
    /// To `Delete`.
    Deleted {
        /// Revision after the deletion.
        revision: u64,
        /// Whether the key was there.
        existed: bool,
    },
    /// To `List`.
    Entries {
        /// The entries.
        entries: Vec<KvEntry>,
        /// Whether more keys follow after the last one.
        more: bool,
        /// Revision of the store at which this was. A watch can go on from there.
        revision: u64,
    },
    /// To `Txn`.
    Txn(TxnReply),
    /// To an append in a transaction.
    Appended(Vec<OffsetRange>),
    /// To a commit in a transaction.
    Committed,
    /// To `Grant`: the lease.
    Granted(u64),
    /// To `Watch`.
    Changes {
        /// Oldest first; may be empty.
        changes: Vec<KvChange>,
        /// Whether changes up to `revision` may be missing.
        gap: bool,
        /// The watch goes on after this revision.
        revision: u64,
    },
}

/// A change of one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvChange {
    /// It was written.
    Put(KvEntry),
    /// It was deleted.
    Delete {
        /// The key.
        key: String,
        /// Revision of the deletion.
        revision: u64,
        /// The lease that it had.
        lease: Option<u64>,
    },
}
