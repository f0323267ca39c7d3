//! Apps in Troy on a cluster.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod bad_lines;
mod cached_reads;
mod deployment;
mod exactly_once;
#[path = "../harness/lib.rs"]
mod harness;
mod outage;
mod positions;
mod vnodes;
