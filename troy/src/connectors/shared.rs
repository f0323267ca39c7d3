//! Code that several connectors share.

pub(super) mod broker;
pub(super) mod client;
pub(super) mod dial;
pub(super) mod disk;
pub(super) mod http;
mod journal;
pub(super) mod messages;
pub(super) mod net;
pub(super) mod peers;
pub(super) mod tls;
pub(super) mod ws;

use crate::format::MAX_MESSAGE_BYTES;
use crate::hub::{Context, READ_BUFFER_BYTES};
use crate::socket::is_transient;
use anyhow::Result;
use std::num::NonZeroUsize;
use tremor_script::EventOriginUri;

/// The origin of events that are created on this machine.
pub(super) fn local_origin(scheme: &str, path: Option<String>) -> EventOriginUri {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    EventOriginUri { scheme: scheme.to_owned(), host, port: None, path: path.into_iter().collect() }
}

/// The size of one read in bytes: the configured size, capped at the message size limit, or else the default.
pub(super) fn read_size(configured: Option<NonZeroUsize>) -> usize {
    configured.map_or(READ_BUFFER_BYTES, |size| size.get().min(MAX_MESSAGE_BYTES))
}

/// Retries an app socket call on transient errors, as far as the `reconnect` policy allows.
pub(super) async fn retry_transient<T>(context: Context<'_>, call: impl AsyncFn() -> Result<T>) -> Result<T> {
    let mut retry = context.retry();
    loop {
        match call().await {
            Err(error) if is_transient(&error) => retry.back_off(error).await?,
            result => return result,
        }
    }
}
