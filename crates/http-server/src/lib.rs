//! What the HTTP API of a control node and a task's own socket have in common: the server with its limits, how an error looks,
//! and the routes of the key-value store.
//!
//! It knows neither the cluster nor a worker: a [`kv::Store`] carries out the requests that the routes have read.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod caller;
pub mod convert;
pub mod follow;
mod input;
mod json;
pub mod kv;
mod problem;
mod reply;
mod routes;
mod serve;
pub mod topics;
mod upgrade;

pub use caller::Caller;
pub use input::{FromBody, Input};
pub use json::json;
pub use problem::{Problem, problem_from};
pub use reply::{Reply, Responds, Streamed, page};
pub use routes::{Endpoint, Received, Routes};
pub use serve::{Server, Socket};
pub use upgrade::upgrade;

use axum::http::HeaderName;

/// A committed log index. Every answer has it; a write that may be repeated sends it as `X-Longshore-Since`.
pub const INDEX: HeaderName = HeaderName::from_static("x-longshore-index");
