//! A byte stream to a peer over any carrier. The peer is not authenticated until the handshake completes.

use crate::admission::AdmissionPermit;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// How long a peer that is not authenticated yet may take for one step, such as TLS or a message of the handshake. A
/// line that a transfer has filled may need 5 s for a round trip.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(8);

/// An ordered, reliable, bidirectional byte stream. Do not rely on half-close: on some carriers (WebSocket), the peer
/// cannot send after `poll_shutdown` either.
///
/// TLS and the WebSocket take it boxed, so that each is compiled once and not for every stack of layers.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// The underlying transport of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Carrier {
    /// Plain TCP.
    Tcp,
    /// TLS over TCP.
    Tls,
    /// WebSocket over plain TCP.
    Ws,
    /// WebSocket over TLS.
    Wss,
    /// QUIC over UDP.
    Quic,
    /// An in-process pipe.
    Memory,
    /// A stream of another session.
    Tunnel,
}

impl Carrier {
    /// Whether others on the network can read the link.
    pub const fn is_plaintext(self) -> bool {
        matches!(self, Self::Tcp | Self::Ws)
    }

    /// Returns the carrier without its encryption if the other end has none, as behind a box that adds TLS.
    pub(crate) const fn weakest(self, is_other_end_plaintext: bool) -> Self {
        match self {
            Self::Tls | Self::Quic if is_other_end_plaintext => Self::Tcp,
            Self::Wss if is_other_end_plaintext => Self::Ws,
            _ => self,
        }
    }

    /// Returns the name used in logs and listings.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Tls => "tls",
            Self::Ws => "ws",
            Self::Wss => "wss",
            Self::Quic => "quic",
            Self::Memory => "memory",
            Self::Tunnel => "tunnel",
        }
    }
}

impl fmt::Display for Carrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl From<longshore_wire::Transport> for Carrier {
    fn from(transport: longshore_wire::Transport) -> Self {
        match transport {
            longshore_wire::Transport::Tcp => Self::Tcp,
            longshore_wire::Transport::Tls => Self::Tls,
            longshore_wire::Transport::Ws => Self::Ws,
            longshore_wire::Transport::Wss => Self::Wss,
            longshore_wire::Transport::Quic => Self::Quic,
        }
    }
}

/// The properties of a link that are known before the handshake.
#[derive(Clone)]
pub struct LinkInfo {
    pub carrier: Carrier,
    /// The remote address, which may be that of a proxy or load balancer. `None` if the link has no socket.
    pub remote: Option<SocketAddr>,
    /// The TLS exporter (RFC 9266), if the carrier uses TLS. A man in the middle cannot make it equal at both ends.
    pub exporter: Option<[u8; 32]>,
    /// Whether the peer's certificate was verified against a CA or a pin. Always `false` on the accepting side.
    pub cert_verified: bool,
}

impl fmt::Debug for LinkInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LinkInfo")
            .field("carrier", &self.carrier)
            .field("remote", &self.remote)
            .field("has_exporter", &self.exporter.is_some())
            .field("cert_verified", &self.cert_verified)
            .finish()
    }
}

/// A byte stream to a peer.
pub struct Link {
    pub io: Box<dyn Io>,
    pub info: LinkInfo,
    /// The admission permit of an inbound link. Released once the peer is authenticated.
    pub(crate) admission: Option<AdmissionPermit>,
    /// Called when the session starts. QUIC uses it to enlarge the receive window.
    pub(crate) on_session_start: Option<Box<dyn FnOnce() + Send>>,
}

impl Link {
    pub fn new(io: impl Io, info: LinkInfo) -> Self {
        Self::boxed(Box::new(io), info)
    }

    pub(crate) fn boxed(io: Box<dyn Io>, info: LinkInfo) -> Self {
        Self { io, info, admission: None, on_session_start: None }
    }

    /// Creates a link over a stream of another session. The link needs its own handshake, because the outer session
    /// may have a different peer.
    pub fn tunnel(io: impl Io) -> Self {
        Self::new(io, LinkInfo { carrier: Carrier::Tunnel, remote: None, exporter: None, cert_verified: false })
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").field("info", &self.info).finish_non_exhaustive()
    }
}
