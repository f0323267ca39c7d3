//! Validates health check addresses: literal ones during packing, and templated ones on the worker after rendering.

use http::Uri;
use http::uri::Authority;
use longshore_wire::app::is_template;
use longshore_wire::health::Probe;

/// Why a health check cannot be run. It omits the address, which may hold credentials.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error("expected a URL such as \"http://127.0.0.1:8080/health\"")]
    InvalidUrl,
    #[error("HTTP checks do not support TLS or credentials; use a command check, for example with curl")]
    UnsupportedUrl,
    #[error("the port is not a number from 1 to 65535")]
    InvalidPort,
    #[error("expected HOST:PORT, for example \"127.0.0.1:5432\"")]
    InvalidAddress,
    #[error("the command must not be empty; for example, use command = [\"./check.sh\"]")]
    EmptyCommand,
}

/// Parses the URL of an HTTP check. Returns it with the `HOST:PORT` to connect to.
///
/// # Errors
/// Fails if the URL is invalid or unsupported.
pub fn http_target(url: &str) -> Result<(Uri, String), ProbeError> {
    let uri: Uri = url.parse().map_err(|_| ProbeError::InvalidUrl)?;
    let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or(ProbeError::InvalidUrl)?;
    if uri.scheme_str() == Some("https") || authority.as_str().contains('@') {
        return Err(ProbeError::UnsupportedUrl);
    }
    if uri.scheme_str() != Some("http") {
        return Err(ProbeError::InvalidUrl);
    }
    let address = if authority == authority.host() { format!("{authority}:80") } else { authority.to_string() };
    check_address(&address).map_err(|_| ProbeError::InvalidPort)?;
    Ok((uri, address))
}

/// Validates the address of a TCP check.
///
/// # Errors
/// Fails if the address is not `HOST:PORT`.
pub fn check_address(address: &str) -> Result<(), ProbeError> {
    let parsed = address.parse::<Authority>().ok().filter(|parsed| !parsed.host().is_empty() && !address.contains('@'));
    match parsed.and_then(|parsed| parsed.port_u16()) {
        Some(1..) => Ok(()),
        _ => Err(ProbeError::InvalidAddress),
    }
}

/// Validates a health check probe. Templated addresses are skipped, and validated after rendering.
pub(crate) fn check(probe: &Probe) -> Result<(), ProbeError> {
    match probe {
        Probe::Http(text) | Probe::Tcp(text) if is_template(text) => Ok(()),
        Probe::Http(url) => http_target(url).map(drop),
        Probe::Tcp(address) => check_address(address),
        Probe::Command(words) if words.first().is_none_or(String::is_empty) => Err(ProbeError::EmptyCommand),
        Probe::Command(_) => Ok(()),
    }
}
