//! Accepts QUIC connections on one UDP socket.
//!
//! Under load, a client must first echo a Retry token (RFC 9000 §8.1.2). A packet with a spoofed source address then
//! costs one response packet and no memory.

use super::stream::QuicIo;
use super::{ALPN, STREAM_PREAMBLE, exporter, new_link, to_io_error, transport_config};
use crate::link::{Carrier, Link, LinkInfo};
use crate::tls::ServerTls;
use longshore_spawn::JoinSet;
use quinn::crypto::rustls::QuicServerConfig;
use quinn::{Endpoint, EndpointConfig, Incoming, ServerConfig, TokioRuntime, ValidationTokenConfig};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

/// Maximum number of connections waiting to be accepted. Further ones are refused.
const MAX_QUEUED_CONNECTIONS: usize = 4096;
/// Maximum bytes buffered for one waiting connection.
const MAX_QUEUED_BYTES_PER_CONNECTION: u64 = 16 * 1024;
/// Maximum bytes buffered for all waiting connections.
const MAX_QUEUED_BYTES: u64 = 8 * 1024 * 1024;
/// Number of streams that a dialer may open.
const MAX_DIALER_STREAMS: u32 = 1;

/// A listening QUIC endpoint.
#[derive(Debug)]
pub(crate) struct Server {
    endpoint: Endpoint,
}

/// An incoming connection whose handshake has not started yet.
#[derive(Debug)]
pub(crate) struct IncomingConnection(Incoming);

impl Server {
    pub(crate) fn bind(bind: SocketAddr, tls: &ServerTls) -> io::Result<Self> {
        let config = server_config(tls)?;
        let socket = UdpSocket::bind(bind)?;
        let endpoint = Endpoint::new(EndpointConfig::default(), Some(config), socket, Arc::new(TokioRuntime))?;
        Ok(Self { endpoint })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Returns the next connection. While `is_under_load` returns `true`, clients need a Retry token. Cancel safe.
    pub(crate) async fn accept(&self, is_under_load: impl Fn() -> bool) -> io::Result<IncomingConnection> {
        loop {
            let Some(incoming) = self.endpoint.accept().await else {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "the listener's UDP socket is closed"));
            };
            if is_under_load() && incoming.may_retry() && !incoming.remote_address_validated() {
                // Cannot fail after `may_retry`.
                let _ = incoming.retry();
                continue;
            }
            return Ok(IncomingConnection(incoming));
        }
    }
}

impl IncomingConnection {
    pub(crate) fn remote_addr(&self) -> SocketAddr {
        self.0.remote_address()
    }

    /// Refuses the connection, which costs one packet.
    pub(crate) fn reject(self) {
        self.0.refuse();
    }

    /// Completes the TLS handshake and accepts the dialer's stream. Updates `stage` for the caller's timeout error.
    pub(crate) async fn open(self, stage: &mut &'static str) -> io::Result<Link> {
        let connection = self.0.accept().map_err(to_io_error)?.await.map_err(to_io_error)?;
        *stage = "the first stream";
        let exporter = exporter(&connection)?;
        let (send, mut recv) = connection.accept_bi().await.map_err(to_io_error)?;
        let mut preamble = [0];
        recv.read_exact(&mut preamble).await.map_err(io::Error::other)?;
        if preamble != [STREAM_PREAMBLE] {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "unexpected first byte on the QUIC stream: expected the Longshore preamble",
            ));
        }
        let remote_addr = Some(connection.remote_address());
        let info =
            LinkInfo { carrier: Carrier::Quic, remote: remote_addr, exporter: Some(exporter), cert_verified: false };
        Ok(new_link(connection, QuicIo::new(send, recv, JoinSet::new()), info))
    }
}

fn server_config(tls: &ServerTls) -> io::Result<ServerConfig> {
    let crypto = QuicServerConfig::try_from(tls.for_quic(ALPN)).map_err(io::Error::other)?;
    let mut config = ServerConfig::with_crypto(Arc::new(crypto));
    // Send no address validation tokens. No client would use them, because each dial creates a new endpoint.
    let mut tokens = ValidationTokenConfig::default();
    tokens.sent(0);
    config
        .transport_config(transport_config(MAX_DIALER_STREAMS))
        .validation_token_config(tokens)
        .migration(true)
        .max_incoming(MAX_QUEUED_CONNECTIONS)
        .incoming_buffer_size(MAX_QUEUED_BYTES_PER_CONNECTION)
        .incoming_buffer_size_total(MAX_QUEUED_BYTES);
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::{ClientTls, ClientTlsOptions};
    use longshore_wire::{Endpoint, Transport};

    async fn connect(remote_addr: SocketAddr, protocol: &[u8]) -> Result<quinn::Connection, super::super::QuicError> {
        let host = "localhost".to_owned();
        let endpoint =
            Endpoint { transport: Transport::Quic, address: remote_addr, host, path: String::new(), tls_verify: None };
        let connector = ClientTls::new(ClientTlsOptions::default()).unwrap().connector(&endpoint).unwrap();
        let (config, name, _) = connector.for_quic(protocol);
        super::super::dial::connect(remote_addr, config, &name).await.map(|(_, connection)| connection)
    }

    fn server() -> (Server, SocketAddr) {
        let tls = ServerTls::self_signed(&["localhost".to_owned()], None).unwrap();
        let server = Server::bind("127.0.0.1:0".parse().unwrap(), &tls).unwrap();
        let address = server.local_addr().unwrap();
        (server, address)
    }

    #[tokio::test]
    async fn a_listener_under_load_requires_a_retry_token() {
        for is_under_load in [false, true] {
            let (server, address) = server();
            let accept = async {
                let incoming = server.accept(|| is_under_load).await.unwrap();
                assert_eq!(incoming.0.remote_address_validated(), is_under_load);
                incoming.0.accept().unwrap().await.unwrap()
            };
            let (dialed, _accepted) = tokio::join!(connect(address, ALPN), accept);
            dialed.unwrap();
        }
    }

    #[tokio::test]
    async fn a_different_alpn_protocol_is_rejected() {
        let (server, address) = server();
        let open = async { server.accept(|| false).await.unwrap().open(&mut "").await };
        let (dialed, opened) = tokio::join!(connect(address, b"h3"), open);
        assert!(matches!(dialed, Err(super::super::QuicError::Tls(_))) && opened.is_err());
    }

    #[tokio::test]
    async fn a_dialer_gets_one_stream_and_must_send_the_preamble() {
        let (server, address) = server();
        let client = async {
            let connection = connect(address, ALPN).await.unwrap();
            let (mut send, recv) = connection.open_bi().await.unwrap();
            let second = tokio::time::timeout(std::time::Duration::from_millis(200), connection.open_bi()).await;
            assert!(second.is_err(), "a second stream must not open");
            send.write_all(b"?").await.unwrap();
            connection.closed().await;
            drop((send, recv));
        };
        let mut stage = "";
        let open = async { server.accept(|| false).await.unwrap().open(&mut stage).await };
        let (error, ()) = tokio::join!(open, client);
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::InvalidData);
        assert_eq!(stage, "the first stream");
    }
}
