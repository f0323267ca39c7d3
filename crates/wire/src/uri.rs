//! Cluster URIs and the endpoints that they resolve to.
//!
//! `longshore://host[:port][;transport=tcp|tls|ws|wss|quic][;path=/..][;tls_verify=binding|system|ca|pin]`

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

/// The WebSocket path if the URI specifies none.
pub const DEFAULT_WS_PATH: &str = "/longshore";
pub const MAX_URI_BYTES: usize = 2048;

/// The transport protocol between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transport {
    /// Plain TCP. Used only if explicitly requested.
    Tcp,
    /// TLS over TCP.
    Tls,
    /// WebSocket over plain TCP (RFC 6455). Used only if explicitly requested.
    Ws,
    /// WebSocket over TLS.
    Wss,
    /// QUIC (RFC 9000) over UDP. Used only if a URI or the DNS zone specifies it.
    Quic,
}

impl Transport {
    pub const ALL: [Self; 5] = [Self::Tcp, Self::Tls, Self::Ws, Self::Wss, Self::Quic];

    /// The name in URIs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ws => "ws",
            Self::Wss => "wss",
            Self::Quic => "quic",
        }
    }

    /// The port to use if neither the URI nor DNS specifies one.
    pub const fn default_port(self) -> u16 {
        match self {
            // These can share a port number, because TLS uses TCP and QUIC uses UDP.
            Self::Tls | Self::Quic => 8139,
            Self::Tcp => 8140,
            Self::Wss => 8143,
            Self::Ws => 8180,
        }
    }

    /// Whether the transport encrypts traffic.
    pub const fn is_encrypted(self) -> bool {
        matches!(self, Self::Tls | Self::Wss | Self::Quic)
    }

    pub const fn is_websocket(self) -> bool {
        matches!(self, Self::Ws | Self::Wss)
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Transport {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        Self::ALL
            .into_iter()
            .find(|transport| transport.name() == text)
            .ok_or_else(|| UriError::new(text, "unknown transport; expected tcp, tls, ws, wss or quic"))
    }
}

/// How a TLS peer is authenticated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TlsVerify {
    /// The handshake's proof is bound to this TLS connection (RFC 9266), so it fails with a man in the middle.
    #[default]
    Binding,
    /// The certificate must chain to the system's roots and match the host name.
    System,
    /// The certificate must chain to the configured `ca_file` and match the host name.
    Ca,
    /// The certificate must equal the pinned one.
    Pin,
}

impl TlsVerify {
    const ALL: [Self; 4] = [Self::Binding, Self::System, Self::Ca, Self::Pin];

    /// The name in URIs and configuration.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Binding => "binding",
            Self::System => "system",
            Self::Ca => "ca",
            Self::Pin => "pin",
        }
    }
}

impl FromStr for TlsVerify {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        Self::ALL
            .into_iter()
            .find(|verify| verify.name() == text)
            .ok_or_else(|| UriError::new(text, "tls_verify must be binding, system, ca or pin"))
    }
}

/// An error from parsing a cluster URI.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("'{text}': {reason}")]
pub struct UriError {
    /// The invalid input, truncated to 120 characters.
    text: String,
    /// Why the URI is invalid.
    reason: &'static str,
}

impl UriError {
    fn new(text: &str, reason: &'static str) -> Self {
        Self { text: text.chars().take(120).collect(), reason }
    }
}

/// The address of a cluster, as written by an operator.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ClusterUri {
    /// A DNS name, or an IP address without brackets.
    pub host: String,
    /// The port; `None` if the URI specifies none.
    pub port: Option<u16>,
    /// The transport from the `;transport=` option; `None` if the URI specifies none.
    pub transport: Option<Transport>,
    /// The WebSocket path, which starts with `/`.
    pub path: Option<String>,
    /// How the TLS peer is authenticated; `None` to use the node's configuration.
    pub tls_verify: Option<TlsVerify>,
}

impl ClusterUri {
    /// The host as an IP address, if it is one.
    pub fn ip(&self) -> Option<IpAddr> {
        self.host.parse().ok()
    }
}

impl FromStr for ClusterUri {
    type Err = UriError;

    fn from_str(text: &str) -> Result<Self, UriError> {
        let fail = |reason| UriError::new(text, reason);
        if text.len() > MAX_URI_BYTES {
            return Err(fail("the URI is longer than 2048 bytes"));
        }
        let rest =
            text.trim().strip_prefix("longshore://").ok_or_else(|| fail("a cluster URI starts with longshore://"))?;
        let mut parts = rest.split(';');
        let (host, port) = parse_authority(parts.next().unwrap_or_default()).map_err(fail)?;
        let mut uri = Self { host, port, transport: None, path: None, tls_verify: None };
        for part in parts {
            let (key, value) = part.split_once('=').ok_or_else(|| fail("URI options must have the form ;key=value"))?;
            match key.trim() {
                "transport" if uri.transport.is_none() => uri.transport = Some(value.trim().parse()?),
                "path" if uri.path.is_none() => uri.path = Some(parse_path(value.trim()).map_err(fail)?),
                "tls_verify" if uri.tls_verify.is_none() => uri.tls_verify = Some(value.trim().parse()?),
                "transport" | "path" | "tls_verify" => return Err(fail("a URI option is specified twice")),
                _ => return Err(fail("unknown URI option; expected transport, path or tls_verify")),
            }
        }
        Ok(uri)
    }
}

fn parse_authority(text: &str) -> Result<(String, Option<u16>), &'static str> {
    let (host, port) = if let Some(rest) = text.strip_prefix('[') {
        let (host, tail) = rest.split_once(']').ok_or("the IPv6 address has no closing ]")?;
        if host.contains('%') {
            return Err(
                "an IPv6 address with a zone (%eth0) is valid on one machine only; use a global or unique local address, or a name",
            );
        }
        host.parse::<std::net::Ipv6Addr>().map_err(|_| "the host in square brackets is not a valid IPv6 address")?;
        match tail {
            "" => (host, None),
            tail => {
                (host, Some(tail.strip_prefix(':').ok_or("unexpected text after the IPv6 address; expected :PORT")?))
            }
        }
    } else {
        if text.parse::<std::net::Ipv6Addr>().is_ok() {
            return Err("an IPv6 address must be in brackets: [::1]");
        }
        match text.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        }
    };
    let port = port.map(parse_port).transpose()?;
    if host.parse::<IpAddr>().is_err() {
        check_host_name(host)?;
    }
    Ok((host.to_ascii_lowercase(), port))
}

fn parse_port(text: &str) -> Result<u16, &'static str> {
    match text.parse() {
        Ok(port) if port > 0 && text.bytes().all(|byte| byte.is_ascii_digit()) => Ok(port),
        _ => Err("the port is not a number from 1 to 65535"),
    }
}

/// Validates an RFC 1123 host name. Underscores are accepted, as in DNS.
fn check_host_name(host: &str) -> Result<(), &'static str> {
    let name = host.strip_suffix('.').unwrap_or(host);
    if name.is_empty() || name.len() > 253 {
        return Err("the host name is empty or longer than 253 characters");
    }
    let is_valid_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
    };
    if name.split('.').all(is_valid_label) { Ok(()) } else { Err("the host is neither a DNS name nor an IP address") }
}

fn parse_path(text: &str) -> Result<String, &'static str> {
    let is_valid =
        text.starts_with('/') && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"<>\\^`{|}#".contains(&byte));
    if is_valid { Ok(text.to_owned()) } else { Err("the path must start with / and contain only URI characters") }
}

/// Writes a host and a port, IPv6 in brackets.
fn write_authority(f: &mut fmt::Formatter<'_>, host: &str, port: Option<u16>) -> fmt::Result {
    if host.contains(':') {
        write!(f, "[{host}]")?;
    } else {
        f.write_str(host)?;
    }
    if let Some(port) = port {
        write!(f, ":{port}")?;
    }
    Ok(())
}

impl fmt::Display for ClusterUri {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("longshore://")?;
        write_authority(f, &self.host, self.port)?;
        if let Some(transport) = self.transport {
            write!(f, ";transport={transport}")?;
        }
        if let Some(path) = &self.path {
            write!(f, ";path={path}")?;
        }
        if let Some(verify) = self.tls_verify {
            write!(f, ";tls_verify={}", verify.name())?;
        }
        Ok(())
    }
}

impl Serialize for ClusterUri {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ClusterUri {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// A dialable address that results from resolving a cluster URI.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Endpoint {
    pub transport: Transport,
    pub address: SocketAddr,
    /// The name that resolved to the address, for SNI, certificate checks and the Host header. May be an IP address.
    pub host: String,
    /// Path of the WebSocket.
    pub path: String,
    /// How the TLS peer is authenticated; `None` to use the node's configuration.
    pub tls_verify: Option<TlsVerify>,
}

impl Endpoint {
    /// Whether DNS returned no address, so that only the name and port are known. `address` is then `0.0.0.0`, and an
    /// outbound proxy must resolve the name.
    pub fn is_unresolved(&self) -> bool {
        self.address.ip().is_unspecified() && self.host.parse::<IpAddr>().is_err()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let unresolved = self.is_unresolved();
        write!(f, "{}://", self.transport)?;
        if unresolved {
            write_authority(f, &self.host, Some(self.address.port()))?;
        } else {
            write!(f, "{}", self.address)?;
        }
        if self.transport.is_websocket() {
            f.write_str(&self.path)?;
        }
        if unresolved || self.host == self.address.ip().to_string() { Ok(()) } else { write!(f, " ({})", self.host) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uris_round_trip() {
        for text in [
            "longshore://cluster.example.com",
            "longshore://10.0.0.1:8143;transport=wss",
            "longshore://[::1]:443;transport=wss;path=/edge/a;tls_verify=system",
            "longshore://[fe80::1]",
            "longshore://edge.example.com:8139;transport=quic",
        ] {
            assert_eq!(text.parse::<ClusterUri>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_ipv6_address_errors_name_the_cause() {
        for (text, reason) in [
            ("longshore://[fe80::1%eth0]", "zone"),
            ("longshore://[fe80::1%25eth0]:8139", "zone"),
            ("longshore://fd00::1", "brackets"),
        ] {
            let error = text.parse::<ClusterUri>().unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn invalid_uris_are_rejected() {
        for text in [
            "",
            "http://a",
            "longshore://",
            "longshore://a:0",
            "longshore://a:99999",
            "longshore://a:+1",
            "longshore://::1",
            "longshore://[1.2.3.4]",
            "longshore://[::1]8",
            "longshore://a b",
            "longshore://-a",
            "longshore://a;transport=udp",
            "longshore://a;transport=tcp;transport=tls",
            "longshore://a;path=x",
            "longshore://a;colour=red",
            "longshore://a;path",
        ] {
            assert!(text.parse::<ClusterUri>().is_err(), "{text}");
        }
    }
}
