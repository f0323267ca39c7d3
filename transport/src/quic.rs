//! The QUIC carrier (RFC 9000).
//!
//! The dialer opens one bidirectional stream and writes [`STREAM_PREAMBLE`], followed by the same bytes that TCP would
//! carry. The dialer's address may change during the connection (see [`roam`]). No quinn type is used outside this
//! module. 0-RTT is disabled, and an unauthenticated peer is limited to one stream and a small receive window.

mod accept;
mod dial;
mod roam;
mod stream;

pub(crate) use accept::{IncomingConnection, Server};
pub(crate) use dial::{QuicError, dial};

use self::stream::QuicIo;
use crate::link::{Link, LinkInfo};
use quinn::{Connection, ConnectionError, IdleTimeout, TransportConfig, VarInt};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The ALPN protocol id that both sides must use in the TLS handshake.
const ALPN: &[u8] = b"longshore";
/// The first byte of the stream. A QUIC peer learns of a new stream only when data is sent on it.
const STREAM_PREAMBLE: u8 = 1;
/// Receive window in bytes once the session has started. Large enough for a fast intercontinental path.
const SESSION_RECEIVE_WINDOW: u32 = 16 * 1024 * 1024;
/// Receive window in bytes before the session has started.
const HANDSHAKE_RECEIVE_WINDOW: u32 = 256 * 1024;
/// Maximum unacknowledged bytes. Requests queue behind them, so the window is no larger than most paths need.
const SEND_WINDOW: u64 = 512 * 1024;
/// Sessions detect a dead peer much sooner. This timeout cleans up connections that have no session.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// RTT estimate before the first sample. With the RFC's 333 ms, losing the first packet would cost a second.
const INITIAL_RTT: Duration = Duration::from_millis(150);

/// Returns the transport parameters for either side, given the number of streams that the peer may open.
fn transport_config(max_peer_streams: u32) -> Arc<TransportConfig> {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(max_peer_streams))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(SESSION_RECEIVE_WINDOW))
        .receive_window(VarInt::from_u32(HANDSHAKE_RECEIVE_WINDOW))
        .send_window(SEND_WINDOW)
        .initial_rtt(INITIAL_RTT)
        .datagram_receive_buffer_size(None)
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(IDLE_TIMEOUT.as_millis() as u32))));
    Arc::new(config)
}

/// Wraps the connection's only stream in a link that enlarges the receive window when the session starts.
fn new_link(connection: Connection, io: QuicIo, info: LinkInfo) -> Link {
    let enlarge_window = move || connection.set_receive_window(VarInt::from_u32(SESSION_RECEIVE_WINDOW));
    Link { on_session_start: Some(Box::new(enlarge_window)), ..Link::new(io, info) }
}

/// Returns the `tls-exporter` channel binding (RFC 9266), as for TLS over TCP.
fn exporter(connection: &Connection) -> io::Result<[u8; 32]> {
    let mut key = [0; 32];
    connection
        .export_keying_material(&mut key, b"EXPORTER-Channel-Binding", b"")
        .map_err(|_| io::Error::other("cannot export TLS keying material"))?;
    Ok(key)
}

/// Maps a QUIC connection error to the IO error that a TCP stream would return.
fn to_io_error(error: ConnectionError) -> io::Error {
    let kind = match error {
        ConnectionError::TimedOut => io::ErrorKind::TimedOut,
        ConnectionError::ApplicationClosed(_) | ConnectionError::ConnectionClosed(_) | ConnectionError::Reset => {
            io::ErrorKind::ConnectionReset
        }
        ConnectionError::LocallyClosed => io::ErrorKind::BrokenPipe,
        ConnectionError::VersionMismatch | ConnectionError::TransportError(_) | ConnectionError::CidsExhausted => {
            io::ErrorKind::Other
        }
    };
    io::Error::new(kind, error)
}
