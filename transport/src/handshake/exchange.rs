//! Sends and receives handshake messages: a 4-byte big-endian length, then the body.
//!
//! Reads are unbuffered, because the bytes after the last handshake message belong to the session.

use super::{HandshakeError, sanitize};
use crate::auth::ProofPermit;
use crate::link::{Link, STEP_TIMEOUT};
use longshore_wire::handshake::{MAX_MESSAGE_BYTES, Message};
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout, timeout_at};

/// A link on which a handshake is in progress.
pub(super) struct Exchange {
    pub(super) link: Link,
    /// The step that this side is waiting for, which is named in errors.
    pub(super) waiting_for: &'static str,
    /// Set if the client sent a wrong proof. The permit is held until the delayed rejection is sent.
    pub(super) wrong_proof_permit: Option<ProofPermit>,
}

impl Exchange {
    pub(super) fn new(link: Link) -> Self {
        Self { link, waiting_for: "", wrong_proof_permit: None }
    }

    /// Returns the link after successful authentication, and releases its admission permit.
    pub(super) fn finish(mut self) -> Link {
        self.link.admission = None;
        self.link
    }

    /// Sends a message and returns its encoded body for the transcript.
    pub(super) async fn send(&mut self, message: &Message) -> Result<Vec<u8>, HandshakeError> {
        let body = longshore_wire::encode(message);
        let length = match u32::try_from(body.len()) {
            Ok(length) if body.len() <= MAX_MESSAGE_BYTES => length,
            _ => return Err(HandshakeError::TooLong { length: body.len() }),
        };
        let write = async {
            self.link.io.write_all(&[&length.to_be_bytes(), body.as_slice()].concat()).await?;
            self.link.io.flush().await
        };
        let written = timeout(STEP_TIMEOUT, write).await.map_err(|_| self.timeout_error())?;
        written.map(|()| body).map_err(|error| self.io_error(error))
    }

    /// Receives a message and returns it with its encoded body for the transcript. A rejection is returned as an error.
    pub(super) async fn receive(&mut self, expected: &'static str) -> Result<(Message, Vec<u8>), HandshakeError> {
        self.waiting_for = expected;
        let deadline = Instant::now() + STEP_TIMEOUT;
        let mut length = [0; 4];
        self.read(&mut length, deadline).await?;
        // Check the length before allocating.
        let length = u32::from_be_bytes(length) as usize;
        if length > MAX_MESSAGE_BYTES {
            return Err(HandshakeError::TooLong { length });
        }
        let mut body = vec![0; length];
        self.read(&mut body, deadline).await?;
        match longshore_wire::decode_exact(&body)? {
            Message::Reject(reject) => {
                let retry_after = reject.retry_after_ms.map(Duration::from_millis);
                Err(HandshakeError::RejectedByPeer {
                    code: reject.code,
                    message: sanitize(&reject.message),
                    retry_after,
                })
            }
            message => Ok((message, body)),
        }
    }

    async fn read(&mut self, buffer: &mut [u8], deadline: Instant) -> Result<(), HandshakeError> {
        let read = timeout_at(deadline, self.link.io.read_exact(buffer)).await.map_err(|_| self.timeout_error())?;
        read.map(drop).map_err(|error| self.io_error(error))
    }

    fn io_error(&self, source: io::Error) -> HandshakeError {
        let waiting_for = self.waiting_for;
        match source.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
                HandshakeError::Closed { waiting_for }
            }
            _ => HandshakeError::Io { waiting_for, source },
        }
    }

    pub(super) fn unexpected_message(&self, message: &Message) -> HandshakeError {
        let got = match message {
            Message::Hello(_) => "a hello",
            Message::Challenge(_) => "a challenge",
            Message::Proof(_) => "the client's proof",
            Message::Welcome(_) => "the server's proof",
            Message::Reject(_) => "a rejection",
        };
        HandshakeError::OutOfOrder { expected: self.waiting_for, got }
    }

    pub(super) fn timeout_error(&self) -> HandshakeError {
        HandshakeError::Timeout { waiting_for: self.waiting_for, after: STEP_TIMEOUT }
    }
}
