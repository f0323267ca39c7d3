//! End-to-end tests: real processes of the built binary on loopback addresses, with a DNS server run by the test.

#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)]

mod acceptance;
mod api;
mod apps;
mod changes;
mod chaos;
mod cli;
mod compat;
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
mod services;
mod sessions;
mod storage;
mod topics;
mod troy;
