//! The settings that the clients of message brokers share.

use super::net::parse_url;
use super::tls::{ClientTls, TlsChoice};
use crate::hub::Context;
use crate::prelude::*;
use anyhow::{Context as _, Result, ensure};

pub(crate) struct Broker {
    /// An IPv6 address has its brackets.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) tls: Option<ClientTls>,
}

impl Broker {
    /// `schemes` are the URL scheme and default port without TLS, and with it.
    pub(crate) fn new(url: &str, tls: Option<&TlsChoice>, schemes: [(&str, u16); 2]) -> Result<Self> {
        let [(plain, plain_port), (secure, secure_port)] = schemes;
        let url = parse_url(url, plain)?;
        ensure!([plain, secure, "tcp"].contains(&url.scheme()), "the url must begin with {plain}:// or {secure}://");
        ensure!(
            url.username().is_empty() && url.password().is_none(),
            "give `username` and `password` outside the url"
        );
        ensure!(url.path().len() <= 1 && url.query().is_none(), "the url takes only a host and a port");
        let tls = TlsChoice::for_scheme(tls, url.scheme(), secure)?;
        let port = url.port().unwrap_or(if tls.is_some() { secure_port } else { plain_port });
        Ok(Self { host: url.host_str().context("the url needs a host")?.to_owned(), port, tls })
    }

    pub(crate) fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    pub(crate) fn origin(&self, scheme: &str) -> EventOriginUri {
        EventOriginUri { scheme: scheme.to_owned(), host: self.host.clone(), port: Some(self.port), path: Vec::new() }
    }
}

/// A name for the connector's state on a broker, which lasts through restarts and upgrades. Users' sessions have it: never change it.
pub(crate) fn durable_name(context: Context<'_>) -> String {
    let instance = std::env::var("LONGSHORE_INSTANCE").unwrap_or_else(|_| {
        let command = Vec::from_iter(std::env::args_os().skip(1)).join(std::ffi::OsStr::new(" "));
        let identity = std::env::current_dir().unwrap_or_default().join(command);
        format!("{:08x}", crc32fast::hash(identity.as_os_str().as_encoded_bytes()))
    });
    format!("longshore-{instance}-{}", context.own().name())
        .replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
}
