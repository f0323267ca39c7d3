//! `[[listen]]`: the address on which a node accepts connections, and the address that it advertises. A worker needs a
//! listener only if control nodes dial it.

use longshore_wire::uri::DEFAULT_WS_PATH;
use longshore_wire::{ClusterUri, Transport};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// A `[[listen]]` entry: an address on which the node accepts connections from other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawListen", into = "RawListen")]
pub struct Listen {
    pub transport: Transport,
    /// The local address to bind.
    pub bind: SocketAddr,
    /// The URL path for WebSocket transports.
    pub path: String,
    /// The address that other nodes dial. Defaults to the bind address, or to the node's name for a wildcard address.
    /// `None` if that name is not a valid DNS name.
    pub advertise: Option<ClusterUri>,
}

/// A listener as it is written in the configuration file.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawListen {
    uri: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    advertise: Option<String>,
}

impl TryFrom<RawListen> for Listen {
    type Error = String;

    fn try_from(entry: RawListen) -> Result<Self, String> {
        let uri: ClusterUri = entry.uri.parse().map_err(|error| format!("listen.uri: {error}"))?;
        let ip = uri.ip().ok_or_else(|| {
            format!("listen.uri: '{}' is not an IP address; use 0.0.0.0, [::] or a local address (host names are allowed only in listen.advertise)", uri.host)
        })?;
        if uri.tls_verify.is_some() {
            return Err("listen.uri: tls_verify applies only to URIs that are dialed, not to a listener".to_owned());
        }
        let transport = uri.transport.unwrap_or(Transport::Tls);
        let mut listen = Self {
            transport,
            bind: SocketAddr::new(ip, uri.port.unwrap_or_else(|| transport.default_port())),
            path: uri.path.unwrap_or_else(|| DEFAULT_WS_PATH.to_owned()),
            advertise: None,
        };
        if let Some(text) = entry.advertise {
            listen.advertise = Some(listen.parse_advertise(&text)?);
        }
        Ok(listen)
    }
}

impl From<Listen> for RawListen {
    fn from(listen: Listen) -> Self {
        let uri = listen.uri(listen.bind.ip().to_string(), listen.bind.port());
        Self { uri: uri.to_string(), advertise: listen.advertise.map(|uri| uri.to_string()) }
    }
}

impl Listen {
    /// The listener of a control node that has none configured.
    pub(crate) fn default_for_control() -> Self {
        let transport = Transport::Tls;
        let bind = SocketAddr::from(([0, 0, 0, 0], transport.default_port()));
        Self { transport, bind, path: DEFAULT_WS_PATH.to_owned(), advertise: None }
    }

    /// Whether the listener binds a UDP port, whose number a TCP listener may use too.
    pub(crate) fn is_udp(&self) -> bool {
        self.transport == Transport::Quic
    }

    /// Fills in the advertised address if none is configured.
    pub(crate) fn fill_advertise(&mut self, node_name: &str) {
        if self.advertise.is_none() {
            let host = if self.bind.ip().is_unspecified() { node_name.to_owned() } else { self.bind.ip().to_string() };
            // Go through the parser, because a node's name is not necessarily a valid DNS name.
            self.advertise = self.uri(host, self.bind.port()).to_string().parse().ok();
        }
    }

    /// Parses `host`, `host:port` or a full URI. Omitted parts default to those of the listener.
    fn parse_advertise(&self, text: &str) -> Result<ClusterUri, String> {
        let full_uri = if text.contains("://") { text.to_owned() } else { format!("longshore://{text}") };
        let uri: ClusterUri = full_uri.parse().map_err(|error| format!("listen.advertise: {error}"))?;
        if uri.ip().is_some_and(|ip| ip.is_unspecified()) {
            return Err(format!(
                "listen.advertise: no node can dial {}; specify an address that other nodes can reach",
                uri.host
            ));
        }
        let defaults = self.uri(String::new(), self.bind.port());
        Ok(ClusterUri {
            port: uri.port.or(defaults.port),
            transport: uri.transport.or(defaults.transport),
            path: uri.path.or(defaults.path),
            ..uri
        })
    }

    /// Builds a URI with this listener's transport and path.
    fn uri(&self, host: String, port: u16) -> ClusterUri {
        let has_custom_path = self.transport.is_websocket() && self.path != DEFAULT_WS_PATH;
        let path = has_custom_path.then(|| self.path.clone());
        ClusterUri { host, port: Some(port), transport: Some(self.transport), path, tls_verify: None }
    }
}
