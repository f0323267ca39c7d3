//! Composes, signs and posts webhook messages. `leader/webhooks` decides when to send them.
//!
//! Any part of a webhook URL may be a secret, so errors and log lines never contain any of it.

mod batch;
mod message;
mod post;
mod service;
mod text;

pub(crate) use batch::{Batch, matches_kinds};
pub(crate) use message::Message;
pub(crate) use post::{PostError, post};

use longshore_http::client::Url;
use longshore_wire::{Code, Failure};

/// Parses a webhook's URL. The error does not quote it.
pub(crate) fn parse_url(text: &str) -> Result<Url, Failure> {
    Url::parse(text).map_err(|reason| Failure::new(Code::Invalid, format!("url: {reason}")))
}
