//! The worker: finds the control node that owns it, runs the tasks that are ordered, and lets them use the cluster.
//!
//! ```text
//!            ┌── link: discovery → dial → handshake → attach ─────────────┐
//! owner ◀──▶ │  orders ─▶ tasks ─▶ processes      reports ◀─ changes      │
//!            │  archives ─▶ tasks/archives        requests ─▶ services    │
//!            └── socket/uplink ◀── app sockets ◀── processes ─────────────┘
//! ```
//!
//! It owns the worker's data directory, its processes and its session. It listens only where the configuration says so. It never
//! obeys an owner with a lower epoch than it has seen. Tasks run on when the worker is killed, and the next start finds them.
//!
//! The rooms, from top to bottom: `worker`, `link`, `services`, `tasks`, `socket`; then `status`, `users`, `fence`, `data_folder`,
//! `reserve`, `background`, `options` and `error`, which all may use.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod background;
mod data_folder;
mod download;
mod error;
mod fence;
mod link;
mod log_index;
mod options;
mod reserve;
mod services;
mod socket;
mod status;
mod tasks;
#[cfg(test)]
mod testing;
mod users;
mod worker;

pub use data_folder::identity::stored_node_id;
pub use error::StartError;
pub use link::{Tickets, own_secrets};
pub use options::{Listen, OnStop, Options};
pub use tasks::run_guard;
pub use worker::Worker;
