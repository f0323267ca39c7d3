//! Tests of the Raft group: openraft's storage suite, bootstrap, a three-node group over real sessions, leadership
//! confirmation and snapshot transfer.

mod bootstrap;
mod cluster;
mod confirm;
mod follow;
mod leader_transfer;
mod snapshot_transfer;
mod suite;
