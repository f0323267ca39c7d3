//! Apps in Troy on a cluster.

mod deployment;
mod outage;
mod scene;
mod variables;
mod vnodes;
