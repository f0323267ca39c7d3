//! Transactions: conditions, and the operations for either result.

use super::{Encoding, Entry, KeyDeleted, KeyWritten};
use crate::topics::{Appended, NewRecord, TopicCommitted};
use serde::{Deserialize, Serialize};

requests! {
    /// An atomic transaction.
    pub struct Txn {
        /// The conditions.
        #[serde(default, rename = "if")]
        pub compare: Vec<Compare>,
        /// Runs if all conditions hold.
        #[serde(default)]
        pub then: Vec<TxnOp>,
        /// Runs otherwise.
        #[serde(default, rename = "else")]
        pub otherwise: Vec<TxnOp>,
    }

    /// A condition. Set exactly one of `absent`, `exists`, `revision` and `value`.
    pub struct Compare {
        /// The key.
        pub key: String,
        /// `true`: the key does not exist.
        pub absent: Option<bool>,
        /// `true`: the key exists.
        pub exists: Option<bool>,
        /// The key was last written at this revision.
        pub revision: Option<u64>,
        /// The key has this value.
        pub value: Option<String>,
        /// The encoding of `value`.
        #[serde(default)]
        pub encoding: Encoding,
    }

    /// An operation. Set exactly one of the fields that name its target.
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
        /// The lease of the written key.
        pub lease: Option<u64>,
        /// The topic to append `value` or `records` to.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub append: Option<String>,
        /// The key of the appended value.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub key: Option<String>,
        /// The batch to append.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub records: Option<Vec<NewRecord>>,
        /// The topic in which to commit `offset`.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub commit: Option<String>,
        /// The consumer group that commits.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub group: Option<String>,
        /// The partition of the commit (0 by default), or of the appended value.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub partition: Option<u32>,
        /// The next offset that the group reads.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub offset: Option<u64>,
        /// Refuses the whole transaction unless the group is at this offset.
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
        /// The key.
        pub key: String,
        /// Always `true`.
        pub absent: bool,
    }
}

/// The result of one operation.
#[derive(Debug, Clone, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub enum TxnResult {
    /// Of `put`.
    Written(KeyWritten),
    /// Of `delete`.
    Deleted(KeyDeleted),
    /// Of `get`.
    Found(Entry),
    /// Of `get`.
    Absent(KeyAbsent),
    /// Of `append`.
    Appended(Appended),
    /// Of `commit`.
    Committed(TopicCommitted),
}
