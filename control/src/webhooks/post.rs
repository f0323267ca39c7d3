//! Makes one attempt to deliver a message, signed according to the Standard Webhooks specification.

use super::{Message, Url};
use crate::clock::now_ms;
use crate::secret_keys::SecretKeys;
use axum::body::Body;
use axum::http::{Request, StatusCode, header, response};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures_util::future::select_ok;
use hmac::{Hmac, KeyInit as _, Mac as _};
use hyper_util::rt::TokioIo;
use longshore_state::{StoredTarget, WebhookTarget};
use longshore_transport::{DialError, DialOptions, Link, dial};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Endpoint, Transport, decode};
use sha2::Sha256;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};

/// Timeout for a whole attempt. It is below the CLI's timeout, so that `webhook test` can report what failed.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for the DNS lookup. It leaves enough of the attempt for a proxy to resolve a name that this node cannot.
const DNS_TIMEOUT: Duration = Duration::from_secs(11);
/// Delay before the host's next address is tried in parallel (Happy Eyeballs, RFC 8305).
const CONNECT_STAGGER_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of a host's addresses that are tried.
const MAX_ADDRESSES: u32 = 16;

/// A failed delivery attempt. `status` is `None` if there was no HTTP response.
#[derive(Debug)]
pub(crate) struct DeliveryError {
    pub(crate) reason: String,
    pub(crate) status: Option<StatusCode>,
    /// The delay that the receiver requested with `Retry-After`.
    pub(crate) retry_after: Option<Duration>,
}

/// Posts a message. The response body is never read, because error pages often contain the URL.
pub(crate) async fn post(
    options: &DialOptions,
    keys: &SecretKeys,
    target: &StoredTarget,
    message: &Message,
) -> Result<StatusCode, DeliveryError> {
    let response =
        timeout(ATTEMPT_TIMEOUT, async { send_request(options, &unseal(keys, target).await?, message).await }).await;
    let response = response.unwrap_or_else(|_| Err(format!("no response within {ATTEMPT_TIMEOUT:?}")));
    let response::Parts { status, headers, .. } =
        response.map_err(|reason| DeliveryError { reason, status: None, retry_after: None })?;
    if status.is_success() {
        return Ok(status);
    }
    let seconds = headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let hint = if status.is_redirection() { "; redirects are not followed" } else { "" };
    Err(DeliveryError {
        reason: format!("HTTP {status}{hint}"),
        status: Some(status),
        retry_after: seconds.map(Duration::from_secs),
    })
}

/// Decrypts a webhook's URL and signing key, after fetching any missing secret keys.
async fn unseal(keys: &SecretKeys, target: &StoredTarget) -> Result<WebhookTarget, &'static str> {
    let sealed = match target {
        StoredTarget::Plain(target) => return Ok(target.clone()),
        StoredTarget::Sealed(sealed) => sealed,
    };
    keys.fetch_missing().await;
    let missing_key = "the webhook's secret key is missing; run `longshore secret key load FILE`, or \
                   remove the webhook and add it again";
    keys.unseal(sealed).and_then(|plain| decode(&plain).ok()).ok_or(missing_key)
}

async fn send_request(
    options: &DialOptions,
    target: &WebhookTarget,
    message: &Message,
) -> Result<response::Parts, String> {
    let url = Url::parse(&target.url)?;
    let link = connect(options, &url).await?;
    let timestamp = now_ms() / 1000;
    let mut request = Request::post(url.target)
        .header(header::HOST, url.authority)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, concat!("longshore/", env!("CARGO_PKG_VERSION")))
        .header("webhook-id", &message.id)
        .header("webhook-timestamp", timestamp)
        .header("webhook-signature", signature(&target.key, timestamp, message));
    if let Some(value) = url.authorization {
        request = request.header(header::AUTHORIZATION, value);
    }
    let request = request.body(Body::from(message.body.clone())).map_err(|error| error.to_string())?;
    let describe_error = |error: hyper::Error| format!("no HTTP response: {error}");
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(link.io)).await.map_err(describe_error)?;
    let mut response = std::pin::pin!(sender.send_request(request));
    let early = tokio::select! {
        response = &mut response => Some(response),
        _ = connection => None,
    };
    let response = match early {
        Some(response) => response,
        // The connection has closed. The response or its error is ready now.
        None => response.await,
    };
    Ok(response.map_err(describe_error)?.into_parts().0)
}

/// Computes the value of the `webhook-signature` header.
fn signature(key: &[u8], timestamp: u64, message: &Message) -> String {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of any length");
    mac.update(format!("{}.{timestamp}.", message.id).as_bytes());
    mac.update(&message.body);
    format!("v1,{}", BASE64_STANDARD.encode(mac.finalize().into_bytes()))
}

/// Resolves the URL's host, and returns the first connection that succeeds. Errors do not contain the host name.
async fn connect(options: &DialOptions, url: &Url) -> Result<Link, String> {
    let resolved = timeout(DNS_TIMEOUT, lookup_host((url.host.as_str(), url.port))).await;
    let mut addresses: Vec<SocketAddr> = resolved.into_iter().flatten().flatten().collect();
    if addresses.is_empty() {
        // The unspecified address marks the name as unresolved. Only a proxy can then connect to it.
        addresses.push((Ipv4Addr::UNSPECIFIED, url.port).into());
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
    let transport = if url.is_tls { Transport::Tls } else { Transport::Tcp };
    let endpoint =
        |verify| Endpoint { transport, address, host: url.host.clone(), path: String::new(), tls_verify: Some(verify) };
    let system_ca_error = match dial(&endpoint(TlsVerify::System), options).await {
        Err(error @ (DialError::Tls { .. } | DialError::TlsSettings { .. })) => error,
        other => return other,
    };
    // If `tls.ca_file` is unset or does not contain the issuer, the first error is more informative.
    let result = dial(&endpoint(TlsVerify::Ca), options).await;
    result.map_err(|error| if error.is_missing_ca() { system_ca_error } else { error })
}
