//! The HTTP code shared by a control node's API and a task's app socket: the server with its limits, the error format,
//! the typed router, streaming responses, and the routes for keys and topics. It also has the [`client`] for
//! outside services.
//!
//! This crate knows nothing about control nodes or workers. A [`kv::Store`] or [`topics::Store`] executes the requests
//! that the routes have parsed.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod array;
pub mod client;
mod connection;
pub mod convert;
pub mod follow;
mod input;
mod json;
pub mod kv;
pub mod logs;
mod problem;
mod reply;
mod routes;
mod serve;
pub mod topics;
mod upgrade;

pub use array::WantsArray;
pub use connection::ClientConnection;
pub use input::{FromBody, Input};
pub use json::json;
pub use problem::{Problem, convert_rejection};
pub use reply::{IntoReply, Reply, Streamed, paginate};
pub use routes::{BufferedRequest, Endpoint, Routes, openapi_document};
pub use serve::{RelayedBy, RelayedConnection, Server, Socket};
pub use upgrade::upgrade;

use axum::http::HeaderName;

/// A committed log index, set on every response. A write that may be retried sends it back as `X-Longshore-Since`.
pub const INDEX: HeaderName = HeaderName::from_static("x-longshore-index");
