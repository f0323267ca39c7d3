//! Acceptance tests of the Raft group. They treat the built binary as a black box, and use only its status, keys,
//! events and signals.

mod churn;
mod clocks;
mod departures;
mod failover;
mod forwarding;
mod joining;
mod memory;
mod snapshots;
mod streams;
mod unauthenticated;
mod voters;
