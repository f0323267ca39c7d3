//! The key-value store.

mod commands;
mod counter_failover;
pub(crate) mod linearizability;
