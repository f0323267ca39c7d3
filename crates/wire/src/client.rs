//! What a client sends: an operator's program that speaks the session protocol instead of HTTP.

use crate::kv::{KvRequest, WriteId};
use serde::{Deserialize, Serialize};

/// What a caller of the HTTP API names in `Upgrade` to go on with a session.
pub const UPGRADE: &str = "longshore/1";

/// An operation of the key-value store, asked for by a client.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ClientKv {
    /// Names a write, so that it can be repeated. A read needs none.
    pub write: Option<WriteId>,
    /// What.
    pub request: KvRequest,
}
