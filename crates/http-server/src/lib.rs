//! The HTTP code shared by a control node's API and a task's app socket: the server with its limits, the error format,
//! the typed router, streaming responses, and the routes for keys and topics.
//!
//! This crate knows nothing about control nodes or workers. A [`kv::Store`] or [`topics::Store`] executes the requests
//! that the routes have parsed.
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

/// A committed log index, set on every response. A write that may be retried sends it back as `X-Longshore-Since`.
pub const INDEX: HeaderName = HeaderName::from_static("x-longshore-index");
