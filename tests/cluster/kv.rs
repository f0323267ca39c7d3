//! End-to-end tests of the key-value store.

mod cached_reads;
mod commands;
mod leases;
pub(crate) mod linearizability;
