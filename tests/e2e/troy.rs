//! Apps in Troy on a cluster.

mod deployment;
mod last_known;
mod outage;
mod scene;
mod variables;
mod vnodes;
