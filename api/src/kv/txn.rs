//! Transactions: a list of conditions, and the operations to run on success or failure.

use super::{Encoding, Entry, KeyDeleted, KeyWritten};
use crate::Consistency;
use crate::topics::{Appended, NewRecord, TopicCommitted};
use serde::{Deserialize, Serialize};

requests! {
    /// An atomic transaction.
    pub struct Txn {
        /// The conditions to check.
        #[serde(default, rename = "if")]
        pub compare: Vec<Compare>,
        /// The operations to run if all conditions hold.
        #[serde(default)]
        pub then: Vec<TxnOp>,
        /// The operations to run if any condition fails.
        #[serde(default, rename = "else")]
        pub otherwise: Vec<TxnOp>,
        /// Only for a transaction that has nothing but `get` operations in `then`. It then reads all keys from one
        /// state with this consistency, and writes nothing to the log.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub consistency: Option<Consistency>,
    }

    /// A condition. Set exactly one of `absent`, `exists`, `revision` and `value`.
    pub struct Compare {
        /// The key to check.
        pub key: String,
        /// With `true`, requires that the key does not exist.
        pub absent: Option<bool>,
        /// With `true`, requires that the key exists.
        pub exists: Option<bool>,
        /// Requires that the key was last written at this revision.
        pub revision: Option<u64>,
        /// Requires that the key has this value.
        pub value: Option<String>,
        /// The encoding of `value`.
        #[serde(default)]
        pub encoding: Encoding,
    }

    /// An operation in a transaction. Set exactly one of `put`, `delete`, `get`, `append` and `commit`.
    pub struct TxnOp {
        /// The key to write.
        pub put: Option<String>,
        /// The key to delete.
        pub delete: Option<String>,
        /// The key to read.
        pub get: Option<String>,
        /// The value to write.
        pub value: Option<String>,
        /// The encoding of `value`.
        #[serde(default)]
        pub encoding: Encoding,
        /// The id of the lease to attach the written key to.
        pub lease: Option<u64>,
        /// The topic to append `value` or `records` to.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub append: Option<String>,
        /// The record key of the appended value.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub key: Option<String>,
        /// The batch of records to append.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub records: Option<Vec<NewRecord>>,
        /// The topic in which to commit `offset`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub commit: Option<String>,
        /// The consumer group whose offset is committed.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub group: Option<String>,
        /// The partition of the commit (0 by default), or of the appended value.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub partition: Option<u32>,
        /// The next offset that the group reads.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub offset: Option<u64>,
        /// Rejects the whole transaction unless the group's current offset equals this value.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub expect: Option<u64>,
    }
}

responses! {
    /// The result of a transaction.
    pub struct TxnResponse {
        /// Whether all conditions held.
        pub succeeded: bool,
        /// Describes the first condition that failed.
        pub unmet: Option<String>,
        /// The store's revision.
        pub revision: u64,
        /// One result for each operation that ran.
        pub results: Vec<TxnResult>,
    }

    /// A key that does not exist.
    pub struct KeyAbsent {
        /// The key that was read.
        pub key: String,
        /// Always `true`.
        pub absent: bool,
    }
}

/// The result of one operation.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum TxnResult {
    /// The result of `put`.
    Written(KeyWritten),
    /// The result of `delete`.
    Deleted(KeyDeleted),
    /// The result of `get` if the key exists.
    Found(Entry),
    /// The result of `get` if the key does not exist.
    Absent(KeyAbsent),
    /// The result of `append`.
    Appended(Appended),
    /// The result of `commit`.
    Committed(TopicCommitted),
}
