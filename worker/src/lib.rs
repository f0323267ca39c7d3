//! The worker role: connects to the control node that owns it, runs the tasks assigned to it, and gives them access to
//! the cluster.
//!
//! ```text
//!            ┌── link: discovery → dial → handshake → attach ─────────────┐
//! owner ◀──▶ │  commands ─▶ tasks ─▶ processes    reports ◀─ changes      │
//!            │  archives ─▶ tasks/archives        requests ─▶ handlers    │
//!            └── socket/uplink ◀── app sockets ◀── processes ─────────────┘
//! ```
//!
//! This crate manages the worker's data directory, its processes and its session. A worker listens only on configured
//! addresses. It rejects any owner whose epoch is lower than the highest that it has seen. Tasks keep running when the
//! worker is killed, and the next worker process adopts them.
//!
//! The modules, from top to bottom: `worker`, `local`, `link`, `handlers`, `tasks`, `services`, `download`, `socket`.
//! Any module may use `status`, `users`, `fence`, `data_dir`, `descriptors`, `budget`, `reserve`, `log_index`, `background`,
//! `options` and `error`.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod api_relay;
mod background;
mod budget;
mod clock;
mod data_dir;
mod descriptors;
mod download;
mod error;
mod fence;
mod handlers;
mod hot_file;
mod link;
mod local;
mod log_index;
mod options;
mod reserve;
mod services;
mod socket;
mod status;
mod tasks;
#[cfg(test)]
mod testing;
mod uplink_addresses;
mod users;
mod worker;

pub use data_dir::create_private_dir;
pub use data_dir::identity::stored_node_id;
pub use error::StartError;
pub use link::{Tickets, generated_secrets};
pub use options::{Listen, OnStop, Options, RestartCheck, SettingsOptions, SettingsRequest};
pub use reserve::{OVERLAY_DIR, replace_file};
pub use tasks::{Export, Exported, compose_obstacles, run_guard};
pub use worker::Worker;
