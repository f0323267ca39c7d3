//! Implements openraft's log, state machine and network traits, and declares its type configuration.

pub(super) mod convert;
pub(super) mod linger;
pub(super) mod log_store;
pub(super) mod machine_store;
pub(super) mod network;
pub(super) mod types;
