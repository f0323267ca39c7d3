//! Tests of the built `longshore-flow`, without a cluster. Those with one are in the workspace's `tests/e2e/troy`.
#![allow(clippy::unwrap_used)]

mod delivery;
mod life;
mod mistakes;
mod network;
mod queries;
mod running;
