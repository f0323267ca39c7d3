//! Keys and transactions. On the app socket, keys are relative to the app's prefix.

mod txn;

pub use txn::*;

use crate::route::Headers;
use crate::{Consistency, Empty, ReadQuery};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};

/// The response header with the revision of the key, or of the whole store after a write or list.
pub const REVISION: &str = "x-longshore-revision";
/// The response header with the store revision at which the key was created.
pub const CREATED_REVISION: &str = "x-longshore-created-revision";
/// The response header with the id of the lease that the key is attached to.
pub const LEASE: &str = "x-longshore-lease";
/// Header: present if the response comes from the worker's cache. The value is the number of seconds since the cluster
/// last confirmed it.
pub const STALE: &str = "x-longshore-stale";

/// The name and OpenAPI description of the header that fences a write by partition.
const PARTITION_HEADER: (&str, &str) = (
    crate::socket::PARTITION,
    "App socket only: write only if the task holds partition `P`. Format: `P` or `P:FENCE`.",
);
/// The request headers that make a write conditional, with their OpenAPI descriptions.
const CONDITION_HEADERS: Headers = &[
    ("if-match", "Apply the request only if the key has this revision."),
    ("if-none-match", "With `*`, apply the request only if the key does not exist."),
    PARTITION_HEADER,
];
/// The response headers that carry a key's metadata, with their OpenAPI descriptions.
const METADATA_HEADERS: Headers = &[
    (REVISION, "The revision of the key's last write."),
    (CREATED_REVISION, "The revision that created the key."),
    (LEASE, "The key's lease, if it has one."),
    (STALE, "With `consistency=cached`, the age in seconds of a value from the worker's cache."),
];

routes! {
    /// Lists keys with their values.
    LIST: GET "/v1/kv", Read, (KeysQuery, ()) -> Json<KeyList>, app_socket();
    /// Returns a key's value.
    GET: GET "/v1/kv/{*key}", Read, (ReadQuery, ()) -> Raw, reply_headers(METADATA_HEADERS), app_socket();
    /// Sets a key.
    PUT: PUT "/v1/kv/{*key}", Operate, (PutQuery, Raw) -> Json<KeyWritten>, headers(CONDITION_HEADERS), dedup(), app_socket();
    /// Deletes a key.
    DELETE: DELETE "/v1/kv/{*key}", Operate, (Empty, ()) -> Json<KeyDeleted>, headers(CONDITION_HEADERS), dedup(), app_socket();
    /// Runs a transaction.
    TXN: POST "/v1/kv/txn", Operate, ((), Json<Txn>) -> Json<TxnResponse>, headers(&[PARTITION_HEADER]), dedup(), app_socket();
}

requests! {
    /// Selects the keys to list.
    pub struct KeysQuery {
        /// Only keys with this prefix.
        #[serde(default)]
        pub prefix: String,
        /// Only keys that sort after this key.
        pub after: Option<String>,
        /// The maximum number of keys.
        pub limit: Option<u32>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Options of a write.
    pub struct PutQuery {
        /// The lease to attach the key to: a lease id, or a duration such as `30s` to grant a new lease.
        pub lease: Option<String>,
    }
}

responses! {
    /// A key with its value.
    pub struct Entry {
        /// The key's name.
        pub key: String,
        /// The encoded value.
        pub value: String,
        /// The encoding of `value`.
        pub encoding: Encoding,
        /// The revision of the last write.
        pub revision: u64,
        /// The revision that created the key.
        pub created_revision: u64,
        /// The id of the attached lease. The key is deleted when the lease expires or is revoked.
        pub lease: Option<u64>,
    }

    /// A page of keys.
    pub struct KeyList {
        /// The entries, sorted by key.
        pub entries: Vec<Entry>,
        /// Whether more keys follow. Pass the last key as `after` to get them.
        pub more: bool,
        /// The store's revision.
        pub revision: u64,
    }

    /// The result of a write.
    pub struct KeyWritten {
        /// The key that was written.
        pub key: String,
        /// The revision of the write.
        pub revision: u64,
        /// Whether the write created the key.
        pub created: bool,
    }

    /// The result of a deletion.
    pub struct KeyDeleted {
        /// The key to which the deletion applied.
        pub key: String,
        /// The store's revision.
        pub revision: u64,
        /// Whether the key existed.
        pub existed: bool,
    }
}

/// How bytes are encoded in a JSON string.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(any(test, not(feature = "exhaustive")), derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Encoding {
    /// UTF-8 text.
    #[default]
    Utf8,
    /// Padded base64 (RFC 4648 §4).
    Base64,
}

impl Encoding {
    /// Encodes bytes as text if they are valid UTF-8, and otherwise as base64.
    pub fn encode(bytes: Vec<u8>) -> (String, Self) {
        match String::from_utf8(bytes) {
            Ok(text) => (text, Self::Utf8),
            Err(error) => (BASE64_STANDARD.encode(error.as_bytes()), Self::Base64),
        }
    }

    /// Decodes `text` to bytes. Returns `None` for malformed base64.
    pub fn decode(self, text: String) -> Option<Vec<u8>> {
        match self {
            Self::Utf8 => Some(text.into_bytes()),
            Self::Base64 => BASE64_STANDARD.decode(text).ok(),
        }
    }
}
