//! Composes, signs and posts webhook messages. `leader/webhooks` decides when to send them.
//!
//! Any part of a webhook URL may be a secret, so errors and log lines never contain any of it.

mod batch;
mod post;
mod text;
mod url;

pub(crate) use batch::{Batch, MAX_BYTES, Message, wants};
pub(crate) use post::{Undelivered, post};
pub(crate) use url::Url;
