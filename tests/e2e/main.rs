//! End to end: real processes of the built program, on loopback, with a DNS server of the test's own.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod acceptance;
mod api;
mod apps;
mod chaos;
mod cli;
mod dashboard;
mod events;
mod fleet;
mod flows;
mod harness;
mod kv;
mod limits;
mod network;
mod releases;
mod security;
mod sessions;
mod storage;
mod topics;
mod troy;
