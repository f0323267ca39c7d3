//! Divides the file descriptor limit of this process among its uses.
//!
//! ```text
//! 0                                          limit
//! ├─ sessions ────────────┬─ API ─┬─ reserved ┤
//! ```
//!
//! The reserved descriptors are for the Raft log, snapshots, archives and outbound connections. The node would exit if
//! it ran out of them.

use rustix::process::{Resource, getrlimit};

/// Maximum number of descriptors reserved for the node's own files and connections.
const MAX_RESERVED: u64 = 512;
/// Maximum number of connections to the HTTP API. More would not fit into its memory budget.
const MAX_API_CONNECTIONS: u64 = 4096;

/// Returns the number of connections that the HTTP API may have open.
pub fn for_api() -> usize {
    usize::try_from(getrlimit(Resource::Nofile).current.map_or(MAX_API_CONNECTIONS, api_share)).unwrap_or(usize::MAX)
}

/// Returns the lowest descriptor number that sessions may not use, or `None` if there is no limit. The kernel allocates
/// the lowest free descriptor, so the number of a new one indicates how many are in use.
pub(crate) fn session_fd_limit() -> Option<u64> {
    getrlimit(Resource::Nofile).current.map(|limit| limit - api_share(limit) - reserved_share(limit))
}

/// The number of file descriptors for HTTP API connections, given the process limit.
fn api_share(limit: u64) -> u64 {
    MAX_API_CONNECTIONS.min(limit / 4)
}

/// The number of file descriptors reserved for the node's own files and connections, given the process limit.
fn reserved_share(limit: u64) -> u64 {
    MAX_RESERVED.min(limit / 4)
}
