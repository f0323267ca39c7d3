//! Requests and replies of the key-value store.

use crate::RequestId;
use crate::topic::{Append, Commit, OffsetRange};
use serde::{Deserialize, Serialize};

/// Maximum length of a key, as UTF-8.
pub const MAX_KEY_BYTES: usize = 1024;
/// Maximum size of one value in the key-value store.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024;
/// Maximum number of entries in one list reply.
pub const MAX_LIST_ENTRIES: u32 = 1000;
/// Maximum number of comparisons in a transaction, and of operations in each of its branches.
pub const MAX_TXN_OPS: usize = 1024;
/// That limit below level 14.
pub const MAX_TXN_OPS_BEFORE_14: usize = 128;
/// Maximum total size of the keys and values in a transaction, and in its reply.
pub const MAX_TXN_BYTES: usize = 1024 * 1024;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Consistency {
    /// The read sees every write that was acknowledged before it started.
    #[default]
    Linearizable,
    /// The read is served from this node's applied state, which may be stale.
    Local,
}

/// The idempotency key of a write, which ensures that it takes effect at most once. The sender generates it once, and
/// reuses it in every retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteId {
    /// Unique to this write.
    pub id: RequestId,
    /// A log index from any earlier response of the cluster, so the write cannot have been applied before it. Once the
    /// cluster has evicted an outcome newer than this index, it rejects the write, and the outcome is unknown.
    pub since: u64,
}

/// The response to a [`KvRequest`] from a worker or a client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvResponse {
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
    pub reply: KvReply,
}

/// An operation on the key-value store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvRequest {
    /// Reads a key.
    Get { key: String, consistency: Consistency },
    /// Reads up to [`MAX_TXN_OPS`] keys from one state, without the log. Reply: [`KvReply::Txn`]. From level 14.
    GetMany { keys: Vec<String>, consistency: Consistency },
    /// Writes a key. Rejected with [`crate::Code::Conflict`] if `expect` does not hold.
    Put {
        key: String,
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// The lease to attach the key to; `None` detaches the key from its lease.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u64>,
        /// A precondition on the key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expect: Option<Condition>,
    },
    /// Deletes a key; a missing key is not an error. Rejected with [`crate::Code::Conflict`] if `expect` does not hold.
    Delete {
        key: String,
        /// A precondition on the key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        expect: Option<Condition>,
    },
    /// Lists keys by prefix, in byte order.
    List {
        /// The key prefix; empty for all keys.
        prefix: String,
        /// Starts after this key.
        after: Option<String>,
        /// Maximum number of entries, up to [`MAX_LIST_ENTRIES`].
        limit: u32,
        consistency: Consistency,
    },
    /// Executes a transaction.
    Txn(Txn),
    /// Creates a lease.
    Grant {
        /// The time to live, in milliseconds.
        ttl_ms: u64,
    },
    /// Renews a lease.
    Renew { lease: u64 },
    /// Revokes a lease, and deletes its keys.
    Revoke { lease: u64 },
    /// Waits up to 10 s for keys to change.
    Watch {
        /// The key prefix; empty for all keys.
        prefix: String,
        /// The first revision to return. If `None`, the reply is immediate and carries the current revision.
        from: Option<u64>,
        consistency: Consistency,
    },
}

impl KvRequest {
    /// Creates an unconditional put.
    pub fn put(key: impl Into<String>, value: impl Into<Vec<u8>>) -> Self {
        Self::Put { key: key.into(), value: value.into(), lease: None, expect: None }
    }

    /// Creates an unconditional delete.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::Delete { key: key.into(), expect: None }
    }
}

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvEntry {
    pub key: String,
    #[serde(with = "serde_bytes")]
    pub value: Vec<u8>,
    /// The revision of the last write to this key. Revisions count all writes in the cluster.
    pub revision: u64,
    /// The revision of the write that created the key.
    pub created_revision: u64,
    /// The lease that the key is attached to. The key is deleted with the lease.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
}

/// A condition on a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists, with any value.
    Exists,
    /// The key was last written at this revision.
    Revision(u64),
    /// The key has this value.
    Value(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// One comparison of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    pub key: String,
    pub condition: Condition,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxnOp {
    /// Writes a key. Reply: [`KvReply::Written`].
    Put {
        key: String,
        #[serde(with = "serde_bytes")]
        value: Vec<u8>,
        /// The lease to attach the key to; `None` detaches the key from its lease.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lease: Option<u64>,
    },
    /// Deletes a key; a missing key is not an error. Reply: [`KvReply::Deleted`].
    Delete { key: String },
    /// Reads a key, and sees the preceding operations of the transaction. Reply: [`KvReply::Entry`].
    Get { key: String },
    /// Appends to a topic. Reply: [`KvReply::Appended`].
    Append(Append),
    /// Sets offsets of a consumer group. Reply: [`KvReply::Committed`].
    Commit(Commit),
}

impl TxnOp {
    /// The key that the operation accesses, if any.
    pub fn key(&self) -> Option<&str> {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Get { key } => Some(key),
            Self::Append(_) | Self::Commit(_) => None,
        }
    }

    /// The topic that the operation accesses, if any.
    pub fn topic(&self) -> Option<&str> {
        match self {
            Self::Put { .. } | Self::Delete { .. } | Self::Get { .. } => None,
            Self::Append(Append { topic, .. }) | Self::Commit(Commit { topic, .. }) => Some(topic),
        }
    }
}

/// A transaction: executes `then` if all comparisons hold, and `otherwise` if not. A branch is applied atomically.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Txn {
    /// The conditions. An empty list always holds.
    pub compare: Vec<Compare>,
    /// The operations to execute if all comparisons hold.
    pub then: Vec<TxnOp>,
    /// The operations to execute if any comparison fails.
    pub otherwise: Vec<TxnOp>,
}

impl Txn {
    /// The number of entries in the longest of the three lists.
    pub fn longest_list(&self) -> usize {
        self.compare.len().max(self.then.len()).max(self.otherwise.len())
    }

    /// The operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &TxnOp> {
        self.then.iter().chain(&self.otherwise)
    }
}

/// The reply to a [`Txn`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// The revision of the store after the transaction.
    pub revision: u64,
    /// A description of the first failed comparison. If set, the `otherwise` branch was executed.
    pub unmet: Option<String>,
    /// One reply for each operation of the executed branch, in order.
    pub results: Vec<KvReply>,
}

/// The result of a [`KvRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvReply {
    /// Reply to `Get`: the entry, or `None` if the key does not exist.
    Entry(Option<KvEntry>),
    /// Reply to `Put`.
    Written {
        /// Revision of this write.
        revision: u64,
        /// Whether the key was absent before.
        created: bool,
    },
    /// Reply to `Delete`.
    Deleted {
        /// Revision after the deletion.
        revision: u64,
        /// Whether the key existed.
        existed: bool,
    },
    /// Reply to `List`.
    Entries {
        entries: Vec<KvEntry>,
        /// Whether more keys follow after the last one.
        more: bool,
        /// The revision of the store at the time of the read. A watch can continue from it.
        revision: u64,
    },
    /// Reply to `Txn`.
    Txn(TxnReply),
    /// Reply to an append in a transaction.
    Appended(Vec<OffsetRange>),
    /// Reply to a commit in a transaction.
    Committed,
    /// Reply to `Grant`: the lease id.
    Granted(u64),
    /// Reply to `Renew`.
    Renewed { ttl_ms: u64 },
    /// Reply to `Revoke`.
    Revoked,
    /// Reply to `Watch`.
    Changes {
        /// Oldest first; may be empty.
        changes: Vec<KvChange>,
        /// Whether changes up to `revision` may be missing.
        gap: bool,
        /// The watch continues after this revision.
        revision: u64,
    },
}

/// A change to one key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KvChange {
    Put(KvEntry),
    Delete {
        key: String,
        /// Revision of the deletion.
        revision: u64,
        /// The lease that the key was attached to.
        lease: Option<u64>,
    },
}
