//! Sends one HTTP request to an outside service, such as a webhook's receiver or an identity provider.
//!
//! Any part of a URL may be a secret, so errors contain none of it. Redirects are not followed. The caller sets the
//! deadline.

mod url;

pub use url::Url;

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{HeaderMap, StatusCode, header, request};
use futures_util::future::select_ok;
use hyper_util::rt::TokioIo;
use longshore_spawn::JoinSet;
use longshore_transport::{DialError, DialOptions, Link, dial};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Endpoint, Transport};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

/// Timeout for the DNS lookup. It allows for two name servers that do not respond.
const DNS_TIMEOUT: Duration = Duration::from_secs(11);
/// Replaces [`DNS_TIMEOUT`] if a proxy can resolve the name instead, which leaves the caller's deadline for that.
const DNS_TIMEOUT_WITH_PROXY: Duration = Duration::from_secs(2);
/// Delay before the host's next address is tried in parallel (Happy Eyeballs, RFC 8305).
const CONNECT_STAGGER_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of a host's addresses that are tried.
const MAX_ADDRESSES: u32 = 16;

/// A response whose body has not been read. Dropping it closes the connection.
pub struct Response {
    pub status: StatusCode,
    pub headers: HeaderMap,
    body: Body,
    _connection: JoinSet<()>,
}

impl Response {
    /// Reads the body.
    ///
    /// # Errors
    /// Fails if it is incomplete, or has more than `max_bytes`.
    pub async fn bytes(self, max_bytes: usize) -> Result<Bytes, String> {
        to_bytes(self.body, max_bytes).await.map_err(|error| format!("cannot read the response: {error}"))
    }
}

/// Describes an unexpected status, for an error message.
pub fn describe_status(status: StatusCode) -> String {
    let hint = if status.is_redirection() { "; redirects are not followed" } else { "" };
    format!("HTTP {status}{hint}")
}

/// Sends a request to `url` on a new connection. `request` has the method and any further headers.
///
/// # Errors
/// Fails if there is no HTTP response.
pub async fn send(
    options: &DialOptions,
    url: &Url,
    request: request::Builder,
    body: Vec<u8>,
) -> Result<Response, String> {
    let mut request = request
        .uri(&url.target)
        .header(header::HOST, &url.authority)
        .header(header::USER_AGENT, concat!("longshore/", env!("CARGO_PKG_VERSION")));
    if let Some(value) = &url.authorization {
        request = request.header(header::AUTHORIZATION, value);
    }
    let request = request.body(Body::from(body)).map_err(|error| error.to_string())?;
    let link = connect(options, url).await?;
    let describe_error = |error: hyper::Error| format!("no HTTP response: {error}");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(link.io)).await.map_err(describe_error)?;
    let mut task = JoinSet::new();
    // An error of the connection also fails the request or the body.
    task.spawn(async { drop(connection.await) });
    let (head, body) = sender.send_request(request).await.map_err(describe_error)?.into_parts();
    Ok(Response { status: head.status, headers: head.headers, body: Body::new(body), _connection: task })
}

/// Resolves the URL's host, and returns the first connection that succeeds. Errors do not contain the host name.
async fn connect(options: &DialOptions, url: &Url) -> Result<Link, String> {
    // The unspecified address marks the name as unresolved. Only a proxy can then connect to it.
    let unresolved = (Ipv4Addr::UNSPECIFIED, url.port).into();
    let by_name = endpoint(url, unresolved, TlsVerify::System);
    let has_proxy = options.proxy.as_ref().is_some_and(|proxy| proxy.resolves_names() && proxy.applies_to(&by_name));
    let limit = if has_proxy { DNS_TIMEOUT_WITH_PROXY } else { DNS_TIMEOUT };
    let resolved = timeout(limit, lookup_host((url.host.as_str(), url.port))).await;
    let mut addresses: Vec<SocketAddr> = resolved.into_iter().flatten().flatten().collect();
    if addresses.is_empty() {
        addresses.push(unresolved);
    }
    let attempts = (0..MAX_ADDRESSES).zip(addresses).map(|(number, address)| {
        Box::pin(async move {
            sleep(CONNECT_STAGGER_DELAY * number).await;
            connect_to(options, url, address).await
        })
    });
    select_ok(attempts).await.map(|(link, _)| link).map_err(|error| match error {
        DialError::Tls { .. } => {
            let reason = error.reason_without_advice().replace(url.host.trim_end_matches('.'), "HOST");
            format!("TLS failed: {reason:.200}")
        }
        DialError::Proxy { .. } => {
            format!("proxy: {:.200}", error.reason().replace(url.host.trim_end_matches('.'), "HOST"))
        }
        _ => format!("cannot connect: {:.200}", error.reason()),
    })
}

/// Connects to one address. Accepts a certificate from the system's CAs or from `tls.ca_file`, regardless of the
/// `tls.verify` setting for nodes.
async fn connect_to(options: &DialOptions, url: &Url, address: SocketAddr) -> Result<Link, DialError> {
    let system_ca_error = match dial(&endpoint(url, address, TlsVerify::System), options).await {
        Err(error @ (DialError::Tls { .. } | DialError::TlsSettings { .. })) => error,
        other => return other,
    };
    // If `tls.ca_file` is unset or does not contain the issuer, the first error is more informative.
    let result = dial(&endpoint(url, address, TlsVerify::Ca), options).await;
    result.map_err(|error| if error.is_missing_ca() { system_ca_error } else { error })
}

fn endpoint(url: &Url, address: SocketAddr, verify: TlsVerify) -> Endpoint {
    let transport = if url.is_tls { Transport::Tls } else { Transport::Tcp };
    Endpoint { transport, address, host: url.host.clone(), path: String::new(), tls_verify: Some(verify) }
}
