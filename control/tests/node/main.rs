//! Integration tests of whole control nodes in one process, over real sockets: the API, a fake worker, and failover.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod api;
mod credentials;
mod failover;
mod harness;
mod kv;
mod redirect;
mod states;
mod worker;
