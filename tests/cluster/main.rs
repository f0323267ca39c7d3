//! The control nodes: the Raft group, its storage and limits, keys, topics, events and sessions.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod acceptance;
mod clients;
mod events;
#[path = "../harness/lib.rs"]
mod harness;
mod kv;
mod limits;
mod sessions;
mod storage;
mod topics;
