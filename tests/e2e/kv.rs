//! End-to-end tests of the key-value store.

mod commands;
mod counter_failover;
mod last_known;
pub(crate) mod linearizability;
