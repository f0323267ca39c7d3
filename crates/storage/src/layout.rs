//! The file and directory names in a control node's data directory.

/// File that holds the node id as text.
pub(crate) const NODE_ID_FILE: &str = "node-id";
/// File that is locked while a process uses the directory.
pub(crate) const LOCK_FILE: &str = "lock";
/// File that lists the last known members of the group, one id per line. It stays readable if the log is corrupt.
pub(crate) const MEMBERS_FILE: &str = "members";
/// File that lists how far each member has stored the log, as one id and index per line.
pub(crate) const PROGRESS_FILE: &str = "progress";
/// File that keeps the node from starting. It holds the node id, and on the next line the reason.
pub const RETIRED_FILE: &str = "retired";
/// Directory of the Raft log.
pub const LOG_DIR: &str = "log";
/// Directory of the snapshots.
pub const SNAPSHOT_DIR: &str = "snapshots";
/// Directory of the topics' older records.
pub const TOPIC_DIR: &str = "topics";
