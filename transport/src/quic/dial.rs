//! Dials QUIC connections. Each has its own UDP socket, so that it can migrate to a new address independently.

use super::stream::QuicIo;
use super::{ALPN, STREAM_PREAMBLE, exporter, new_link, roam, to_io_error, transport_config};
use crate::link::{Carrier, Link, LinkInfo};
use crate::tls::Connector;
use longshore_spawn::JoinSet;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, ConnectError, Connection, ConnectionError, Endpoint, EndpointConfig, TokioRuntime};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

/// Number of streams that the accepting side may open.
const MAX_ACCEPTOR_STREAMS: u32 = 0;

/// The reason why a QUIC dial failed.
#[derive(Debug)]
pub(crate) enum QuicError {
    /// No packet could be sent, or the peer refused the connection.
    Connect(io::Error),
    /// The TLS handshake failed.
    Tls(io::Error),
}

/// Connects, completes the TLS handshake and opens the stream. The caller applies the timeout.
pub(crate) async fn dial(remote: SocketAddr, connector: Connector) -> Result<Link, QuicError> {
    let (config, name, cert_verified) = connector.for_quic(ALPN);
    // Read the source address before sending the first packet, so that no change is missed.
    let source = roam::source_address(remote);
    let (endpoint, connection) = connect(remote, config, &name).await?;
    let exporter = exporter(&connection).map_err(QuicError::Tls)?;
    let (mut send, recv) = connection.open_bi().await.map_err(connection_error)?;
    send.write_all(&[STREAM_PREAMBLE]).await.map_err(|error| QuicError::Connect(error.into()))?;
    // The stream owns this task and aborts it when it is released.
    let mut roaming = JoinSet::new();
    roaming.spawn(roam::run(endpoint, remote, source));
    let info = LinkInfo { carrier: Carrier::Quic, remote: Some(remote), exporter: Some(exporter), cert_verified };
    Ok(new_link(connection, QuicIo::new(send, recv, roaming), info))
}

/// Binds a new socket and completes the QUIC handshake over it.
pub(super) async fn connect(
    remote: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
    name: &str,
) -> Result<(Endpoint, Connection), QuicError> {
    let crypto = QuicClientConfig::try_from(tls).map_err(|error| QuicError::Tls(io::Error::other(error)))?;
    let mut config = ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport_config(MAX_ACCEPTOR_STREAMS));
    let endpoint = roam::bind_wildcard(remote)
        .and_then(|socket| Endpoint::new(EndpointConfig::default(), None, socket, Arc::new(TokioRuntime)))
        .map_err(QuicError::Connect)?;
    let connecting = endpoint.connect_with(config, remote, name).map_err(connect_error)?;
    let connection = connecting.await.map_err(connection_error)?;
    Ok((endpoint, connection))
}

fn connect_error(error: ConnectError) -> QuicError {
    QuicError::Connect(io::Error::other(error))
}

/// Classifies a connection error. TLS alerts are transport errors with codes 0x100 to 0x1ff (RFC 9001 §4.8).
fn connection_error(error: ConnectionError) -> QuicError {
    let tls_failed = match &error {
        ConnectionError::TransportError(error) => is_tls_alert(error.code),
        ConnectionError::ConnectionClosed(close) => is_tls_alert(close.error_code),
        _ => false,
    };
    if tls_failed { QuicError::Tls(io::Error::other(error)) } else { QuicError::Connect(to_io_error(error)) }
}

fn is_tls_alert(code: quinn::TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}
