//! The first tier of the end-to-end tests: the main job, and the main path of every other subject.
//!
//! These run the built binary on loopback addresses. `cargo test` runs them, so each must be quick. A test of a rare
//! case belongs in the target of its subject.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod api;
mod apply;
mod bad_archives;
mod canaries;
mod catching_up;
mod client;
mod cluster_restart;
mod compose;
mod conventions;
mod counter;
mod dashboard;
mod drain;
mod events;
mod exec;
mod first_steps;
#[path = "../harness/lib.rs"]
mod harness;
mod init;
mod join_tokens;
mod last_release;
mod leader_pause;
mod lifecycle;
mod logs;
mod lost_workers;
mod man;
mod metrics;
mod old_workers;
mod placement;
mod queue;
mod rejected_nodes;
mod rollout;
mod secrets;
mod services;
mod templates;
mod topics;
mod troy;
mod tunnel;
mod update;
