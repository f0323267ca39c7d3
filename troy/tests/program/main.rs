//! Tests of the `longshore-flow` binary without a cluster. Tests that need one are in the workspace's `tests/e2e/troy`.
#![allow(clippy::unwrap_used)]

mod brokers;
mod delivery;
mod files;
mod harness;
mod lifecycle;
mod limits;
mod network;
mod queries;
mod sockets;
mod streams;
mod validation;
