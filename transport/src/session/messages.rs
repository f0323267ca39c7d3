//! Typed messages on a stream. Each is a 4-byte big-endian length, followed by that many bytes of MessagePack.

use super::Stream;
use super::splice::{closed_failure, to_failure};
use futures_util::{SinkExt as _, StreamExt as _};
use longshore_wire::{Code, Failure, decode, encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::marker::PhantomData;
use std::time::Duration;
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

const MAX_MESSAGE_BYTES: usize = 128 * 1024;
/// How often a stream that is not being read is checked for a reset.
const RESET_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Stream {
    /// Splits the stream into a reader and a writer of messages, which can be used concurrently.
    pub fn messages<In, Out>(&mut self) -> (MessageReader<'_, In>, MessageWriter<'_, Out>) {
        let codec = LengthDelimitedCodec::builder().max_frame_length(MAX_MESSAGE_BYTES).new_codec();
        let writer = MessageWriter { frames: FramedWrite::new(self.sender(), codec.clone()), message: PhantomData };
        (MessageReader { frames: FramedRead::new(self, codec), message: PhantomData }, writer)
    }
}

/// The receiving half of [`Stream::messages`].
pub struct MessageReader<'a, T> {
    frames: FramedRead<&'a mut Stream, LengthDelimitedCodec>,
    message: PhantomData<T>,
}

impl<T: DeserializeOwned> MessageReader<'_, T> {
    /// Returns the next message. Cancel safe.
    ///
    /// # Errors
    /// Fails if the stream has ended or broken, or the message is invalid.
    pub async fn recv(&mut self) -> Result<T, Failure> {
        let frame = self.frames.next().await.ok_or_else(closed_failure)?.map_err(io_failure)?;
        decode(&frame).map_err(|error| Failure::unknown(Code::Unsupported, error.to_string()))
    }

    /// Discards messages until the stream ends. Dropping a stream earlier could discard what was sent on it.
    pub async fn discard_until_closed(&mut self) {
        while let Some(Ok(_)) = self.frames.next().await {}
    }

    /// Resolves when the stream was reset or its session has closed, even if messages are unread.
    pub async fn broken(&mut self) -> Failure {
        loop {
            tokio::time::sleep(RESET_POLL_INTERVAL).await;
            match self.frames.get_ref().is_peer_closed() {
                Ok(false) => {}
                Ok(true) => return closed_failure(),
                Err(error) => return io_failure(error),
            }
        }
    }
}

/// The sending half of [`Stream::messages`].
pub struct MessageWriter<'a, T> {
    frames: FramedWrite<Stream, LengthDelimitedCodec>,
    message: PhantomData<&'a T>,
}

impl<T: Serialize> MessageWriter<'_, T> {
    /// Sends a message, and waits while the peer's window is full.
    ///
    /// # Errors
    /// Fails if the stream has broken, or the message is too large.
    pub async fn send(&mut self, message: &T) -> Result<(), Failure> {
        self.frames.send(bytes::Bytes::from(encode(message))).await.map_err(io_failure)
    }
}

fn io_failure(error: io::Error) -> Failure {
    to_failure(&error, "the stream failed")
}
