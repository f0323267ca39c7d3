//! The key-value store.

mod commands;
mod counter_failover;
mod last_known;
pub(crate) mod linearizability;
