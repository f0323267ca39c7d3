//! Rejects a connection that exceeds the admission limits. Best effort: one non-blocking write, no retry.

use super::{RawConnection, Upgrader};
use longshore_wire::handshake::{Message, Reject, RejectCode};
use std::io::{Read as _, Write as _};
use std::net::Shutdown;
use tokio::net::TcpStream;

/// The retry delay sent to the client. By then, the current connections have authenticated or been closed.
const RETRY_AFTER_SECS: u64 = 5;
/// Maximum number of bytes read and discarded. Closing with unread data resets the connection, which could discard
/// the rejection.
const MAX_DRAIN_BYTES: usize = 4096;

impl Upgrader {
    /// Closes a connection that exceeds the admission limits, telling the client so if the transport makes that cheap.
    pub(super) fn reject(&self, connection: RawConnection) {
        match connection {
            RawConnection::Tcp(tcp) => self.reject_tcp(tcp),
            RawConnection::Quic(incoming) => incoming.reject(),
        }
    }

    fn reject_tcp(&self, tcp: TcpStream) {
        let rejection = match (&self.tls, &self.path) {
            // Sending a rejection over TLS would cost a TLS handshake per connection.
            (Some(_), _) => return,
            (None, None) => handshake_rejection(),
            (None, Some(_)) => http_rejection(),
        };
        // On any failure the client just sees the connection close.
        let Ok(mut tcp) = tcp.into_std() else { return };
        if tcp.write_all(&rejection).is_ok() {
            let _ = tcp.shutdown(Shutdown::Write);
            let _ = tcp.read(&mut [0; MAX_DRAIN_BYTES]);
        }
    }
}

/// Encodes a `busy` rejection as a length-prefixed handshake message.
fn handshake_rejection() -> Vec<u8> {
    let body = longshore_wire::encode(&Message::Reject(Reject {
        code: RejectCode::Busy,
        message: "this node is busy with other handshakes; try again later".to_owned(),
        retry_after_ms: Some(RETRY_AFTER_SECS * 1000),
    }));
    let length = u32::try_from(body.len()).expect("the length of a rejection fits in a u32");
    [&length.to_be_bytes(), body.as_slice()].concat()
}

/// Builds the HTTP 503 response that rejects a WebSocket client.
fn http_rejection() -> Vec<u8> {
    format!(
        "HTTP/1.1 503 Service Unavailable\r\nRetry-After: {RETRY_AFTER_SECS}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    )
    .into_bytes()
}
