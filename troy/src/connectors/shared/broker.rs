//! What the message broker clients share.

mod publishes;

pub(crate) use publishes::{Published, Publishes, SEND_QUEUE_POLL_INTERVAL, SendQueue};

use super::net::parse_url;
use super::tls::{ClientTls, TlsSetting};
use crate::hub::Context;
use crate::prelude::*;
use anyhow::{Context as _, Result, ensure};

/// The address and TLS settings of a message broker.
pub(crate) struct Broker {
    /// The broker's host name or IP address. An IPv6 address includes its brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) tls: Option<ClientTls>,
}

impl Broker {
    /// Parses a broker URL. `schemes` has the URL scheme and default port for plain TCP, and then those for TLS.
    pub(crate) fn new(url: &str, tls: Option<&TlsSetting>, schemes: [(&str, u16); 2]) -> Result<Self> {
        let [(plain, plain_port), (secure, secure_port)] = schemes;
        let url = parse_url(url, plain)?;
        ensure!([plain, secure, "tcp"].contains(&url.scheme()), "the URL must start with {plain}:// or {secure}://");
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "the URL must not contain credentials; set `username` and `password` instead"
        );
        ensure!(url.path().len() <= 1 && url.query().is_none(), "the URL must contain only a host and a port");
        let tls = TlsSetting::for_scheme(tls, url.scheme(), secure)?;
        let port = url.port().unwrap_or(if tls.is_some() { secure_port } else { plain_port });
        Ok(Self { host: url.host_str().context("the URL has no host")?.to_owned(), port, tls })
    }

    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub(crate) fn origin(&self, scheme: &str) -> EventOriginUri {
        EventOriginUri { scheme: scheme.to_owned(), host: self.host.clone(), port: Some(self.port), path: Vec::new() }
    }
}

/// The name of the connector's session on a broker, which is stable across restarts and upgrades. Existing sessions
/// use it, so the format must never change.
pub(crate) fn durable_name(context: Context<'_>) -> String {
    let instance = std::env::var("LONGSHORE_INSTANCE").unwrap_or_else(|_| {
        let command = Vec::from_iter(std::env::args_os().skip(1)).join(std::ffi::OsStr::new(" "));
        let identity = std::env::current_dir().unwrap_or_default().join(command);
        format!("{:08x}", crc32fast::hash(identity.as_os_str().as_encoded_bytes()))
    });
    format!("longshore-{instance}-{}", context.connector().name())
        .replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}
