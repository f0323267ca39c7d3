//! End-to-end tests of the key-value store.

mod cached_reads;
mod commands;
mod counter_failover;
pub(crate) mod linearizability;
