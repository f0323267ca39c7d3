//! Messages from clients: operator tools that use the session protocol instead of HTTP.

use crate::kv::{KvRequest, WriteId};
use serde::{Deserialize, Serialize};

/// The value of the HTTP `Upgrade` header that switches an API connection to a session.
pub const UPGRADE_PROTOCOL: &str = "longshore/1";

/// A key-value operation from a client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientKv {
    /// The idempotency key of a write, which makes retries safe. `None` for a read.
    pub write: Option<WriteId>,
    pub request: KvRequest,
}
