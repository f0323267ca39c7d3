//! Apps in Troy on a cluster.

mod bad_lines;
mod cached_reads;
mod deployment;
mod helpers;
mod outage;
mod positions;
mod variables;
mod vnodes;
