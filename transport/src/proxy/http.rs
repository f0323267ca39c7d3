//! HTTP CONNECT (RFC 9110 §9.3.6) with Basic authentication (RFC 7617).

use super::{ProxyError, Target};
use crate::link::Io;
use http::HeaderValue;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use zeroize::Zeroizing;

/// Maximum size of the response headers. Large enough for proxies that put long policy texts in them.
const MAX_HEADER_BYTES: usize = 16 * 1024;

/// Requests a tunnel to `target`. On success, the next byte of the stream comes from the peer. `auth_header` is the
/// value of the `Proxy-Authorization` header.
pub(super) async fn connect<S: Io>(
    stream: &mut S,
    target: &Target,
    auth_header: Option<&HeaderValue>,
) -> Result<(), ProxyError> {
    let request = build_request(target, auth_header);
    stream.write_all(request.as_bytes()).await.map_err(ProxyError::ConnectionClosed)?;
    stream.flush().await.map_err(ProxyError::ConnectionClosed)?;
    let mut remaining_bytes = MAX_HEADER_BYTES;
    loop {
        let head = read_head(stream, &mut remaining_bytes).await?;
        // Interim responses (RFC 9110 §15.2) may precede the final one.
        match parse_status(&head).ok_or(ProxyError::NotHttp)? {
            100..=199 => {}
            200..=299 => return Ok(()),
            status => return Err(status_error(status, &head, target, auth_header.is_some())),
        }
    }
}

fn build_request(target: &Target, auth_header: Option<&HeaderValue>) -> Zeroizing<String> {
    let release = env!("CARGO_PKG_VERSION");
    let mut request =
        Zeroizing::new(format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: longshore/{release}\r\n"));
    if let Some(auth_header) = auth_header.and_then(|auth_header| auth_header.to_str().ok()) {
        request.push_str("Proxy-Authorization: ");
        request.push_str(auth_header);
        request.push_str("\r\n");
    }
    request.push_str("\r\n");
    request
}

/// Reads the response headers through the empty line and no further, because the following bytes are the peer's. Reads
/// byte by byte, since a buffered reader would have to stay in place for the lifetime of the connection.
async fn read_head<S: Io>(stream: &mut S, remaining_bytes: &mut usize) -> Result<Vec<u8>, ProxyError> {
    let mut head = Vec::with_capacity(256);
    while !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") {
        *remaining_bytes = remaining_bytes.checked_sub(1).ok_or(ProxyError::ResponseTooLong(MAX_HEADER_BYTES))?;
        head.push(stream.read_u8().await.map_err(ProxyError::ConnectionClosed)?);
        if !b"HTTP/1.".starts_with(&head[..head.len().min(7)]) {
            return Err(ProxyError::NotHttp);
        }
    }
    Ok(head)
}

/// Parses the status code from a status line of the form `HTTP/1.x NNN …`.
fn parse_status(head: &[u8]) -> Option<u16> {
    let line = head.split(|byte| *byte == b'\r' || *byte == b'\n').next()?;
    if line.get(8) != Some(&b' ') {
        return None;
    }
    let digits = line.get(9..12)?;
    if !digits.iter().all(u8::is_ascii_digit) || line.get(12).is_some_and(|byte| *byte != b' ') {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Maps an unsuccessful HTTP status in the proxy's CONNECT response to an error.
fn status_error(status: u16, head: &[u8], target: &Target, sent_credentials: bool) -> ProxyError {
    match status {
        // 401 is meant for origin servers, but tinyproxy returns it for a wrong password.
        401 if sent_credentials => ProxyError::AuthRejected(" (HTTP 401)"),
        407 => match unsupported_auth_schemes(head) {
            Some(schemes) => ProxyError::UnsupportedAuthScheme(schemes),
            None if sent_credentials => ProxyError::AuthRejected(" (HTTP 407)"),
            None => ProxyError::AuthRequired(" (HTTP 407)"),
        },
        403 => ProxyError::Forbidden { target: target.to_string(), code: " (HTTP 403)" },
        500 | 502..=504 => ProxyError::Unreachable { target: target.to_string(), response: format!("HTTP {status}") },
        status => ProxyError::Status(status),
    }
}

/// Returns the authentication schemes that a 407 response offers, unless it offers none or Basic is among them.
fn unsupported_auth_schemes(head: &[u8]) -> Option<String> {
    const HEADER_PREFIX: &str = "proxy-authenticate:";
    let text = String::from_utf8_lossy(head);
    let schemes: Vec<&str> = text
        .lines()
        .filter(|line| line.get(..HEADER_PREFIX.len()).is_some_and(|name| name.eq_ignore_ascii_case(HEADER_PREFIX)))
        .filter_map(|line| line[HEADER_PREFIX.len()..].split_whitespace().next())
        .filter(|scheme| scheme.len() <= 32 && scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'))
        .collect();
    if schemes.is_empty() || schemes.iter().any(|scheme| scheme.eq_ignore_ascii_case("basic")) {
        return None;
    }
    Some(schemes.join(", "))
}
