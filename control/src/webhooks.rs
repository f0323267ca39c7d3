//! Webhook messages: composing, signing and posting one. `leader/webhooks` decides when.
//!
//! Any part of a URL may be a secret, so no error or log line contains one.

mod batch;
mod post;
mod text;
mod url;

pub(crate) use batch::{Batch, MAX_BYTES, Message, wants};
pub(crate) use post::{Undelivered, post};
pub(crate) use url::Url;
