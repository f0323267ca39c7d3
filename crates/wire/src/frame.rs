//! Frames of a session: a 9-byte header and a payload. All numbers are big-endian.
//!
//! ```text
//! kind 1 │ id 4 │ length 4 │ payload
//! ```
//!
//! The id identifies a request or stream, and is 0 for other frames. Ids increase; the dialer's are odd, the acceptor's
//! even.

use crate::{ClusterUri, Failure, NodeId, RequestId};
use serde::{Deserialize, Serialize};

/// The size of a frame header: kind, id and payload length.
pub const HEADER_BYTES: usize = 9;
/// Maximum payload of a message. It fits a KV value of 1 MiB with its envelope.
pub const MAX_MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// Maximum payload of a data frame. It is small to limit head-of-line blocking of requests.
pub const MAX_DATA_BYTES: usize = 64 * 1024;
/// The initial credit of a stream, unless both sides have announced [`StreamLimits`].
pub const INITIAL_WINDOW_BYTES: u32 = 1024 * 1024;
/// The smallest initial credit that [`StreamLimits`] may announce.
pub const MIN_WINDOW_BYTES: u32 = 64 * 1024;
/// A data frame consumes at least this much of the window, so that tiny frames cannot exhaust the reader's memory.
pub const MIN_FRAME_COST_BYTES: u32 = 256;

/// The type of a frame. Each variant's documentation gives its payload.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// A request: timeout in milliseconds (4 bytes), [`Head`], body.
    Request = 1,
    /// The body of a reply.
    Reply = 2,
    /// A [`Failure`] in place of a reply.
    Failed = 3,
    /// A one-way notification: [`Head`], body.
    Notify = 4,
    /// Opens a stream: [`Head`], body.
    Open = 5,
    /// Stream data.
    Data = 6,
    /// Grants the sender of a stream more bytes (4 bytes).
    Credit = 7,
    /// Cancels a request.
    Cancel = 8,
    /// Half-closes a stream: the sender has no more data.
    Finish = 9,
    /// Aborts a stream in both directions: a [`Failure`].
    Reset = 10,
    /// Requests a [`Pong`](Self::Pong) with the same 8 bytes.
    Ping = 11,
    /// The response to a ping.
    Pong = 12,
    /// Closes the session: id of the last accepted request (4 bytes, 0 for none), [`Goodbye`].
    Goodbye = 13,
}

impl Kind {
    /// All kinds, in numeric order.
    pub const ALL: [Self; 13] = [
        Self::Request,
        Self::Reply,
        Self::Failed,
        Self::Notify,
        Self::Open,
        Self::Data,
        Self::Credit,
        Self::Cancel,
        Self::Finish,
        Self::Reset,
        Self::Ping,
        Self::Pong,
        Self::Goodbye,
    ];

    /// Maximum payload size for this kind, in bytes.
    pub const fn max_payload(self) -> usize {
        match self {
            Self::Cancel | Self::Finish => 0,
            Self::Credit => 4,
            Self::Ping | Self::Pong => 8,
            Self::Reset | Self::Goodbye => 4096,
            Self::Data => MAX_DATA_BYTES,
            Self::Request | Self::Reply | Self::Failed | Self::Notify | Self::Open => MAX_MESSAGE_BYTES,
        }
    }
}

/// An error from decoding a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The frame header has this kind byte, which matches no known frame type.
    #[error("received a frame of unknown kind {0}")]
    UnknownKind(u8),
    /// The payload length in the header exceeds the limit for this kind.
    #[error("{kind:?} frame of {length} bytes is too large; the limit is {}", kind.max_payload())]
    TooLong { kind: Kind, length: u32 },
    /// The message head is truncated, or its class is empty or not UTF-8.
    #[error("incomplete message head")]
    InvalidHead,
}

/// A frame's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    pub kind: Kind,
    /// The request or stream that the frame belongs to; 0 if none.
    pub id: u32,
    /// Payload size in bytes.
    pub length: u32,
}

impl Header {
    pub fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[0] = self.kind as u8;
        bytes[1..5].copy_from_slice(&self.id.to_be_bytes());
        bytes[5..].copy_from_slice(&self.length.to_be_bytes());
        bytes
    }

    /// Decodes a header and validates its length, so that an invalid length never causes an allocation.
    ///
    /// # Errors
    /// Fails if the kind is unknown or the length exceeds the kind's limit.
    #[inline]
    pub fn decode(bytes: [u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let [number, i0, i1, i2, i3, l0, l1, l2, l3] = bytes;
        let kind = Kind::ALL.get(usize::from(number).wrapping_sub(1)).copied();
        let kind = kind.ok_or(FrameError::UnknownKind(number))?;
        let length = u32::from_be_bytes([l0, l1, l2, l3]);
        if length as usize > kind.max_payload() {
            return Err(FrameError::TooLong { kind, length });
        }
        Ok(Self { kind, id: u32::from_be_bytes([i0, i1, i2, i3]), length })
    }
}

/// The routing prefix of a request, notification or stream.
///
/// ```text
/// request id 16 │ worker 16 │ class length 1 │ class
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head<'a> {
    /// The message class, 1 to 255 bytes, such as `attach`, `raft.append` or `echo`.
    pub class: &'a str,
    /// The worker that the message is addressed to; `None` for the peer itself. `None` is encoded as zero.
    pub worker: Option<NodeId>,
    /// Identifies the request across retries; zero if its outcome is never queried later.
    pub id: RequestId,
}

impl<'a> From<&'a str> for Head<'a> {
    /// Creates a head that is addressed to the peer itself.
    fn from(class: &'a str) -> Self {
        Self { class, worker: None, id: RequestId::default() }
    }
}

impl<'a> Head<'a> {
    /// The size of the head without the class name: request id, worker id and class length.
    const FIXED_BYTES: usize = 33;

    /// Size of the encoded head in bytes.
    pub const fn length(&self) -> usize {
        Self::FIXED_BYTES + self.class.len()
    }

    /// Appends the encoded head. A class of more than 255 bytes is truncated, so callers must reject it beforehand.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let class = self.class.as_bytes();
        let length = u8::try_from(class.len()).unwrap_or(u8::MAX);
        let mut fixed = [0; Head::FIXED_BYTES];
        fixed[..16].copy_from_slice(&self.id.as_u128().to_be_bytes());
        fixed[16..32].copy_from_slice(&self.worker.unwrap_or_default().as_u128().to_be_bytes());
        fixed[32] = length;
        bytes.extend_from_slice(&fixed);
        bytes.extend_from_slice(&class[..length.into()]);
    }

    /// Decodes the head at the start of `bytes`.
    ///
    /// # Errors
    /// Fails if the head is truncated, or the class is empty or not UTF-8.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, FrameError> {
        let (id, rest) = bytes.split_first_chunk().ok_or(FrameError::InvalidHead)?;
        let (worker, rest) = rest.split_first_chunk().ok_or(FrameError::InvalidHead)?;
        let (length, rest) = rest.split_first().ok_or(FrameError::InvalidHead)?;
        let class = rest.get(..usize::from(*length)).and_then(|class| std::str::from_utf8(class).ok());
        let class = class.filter(|class| !class.is_empty()).ok_or(FrameError::InvalidHead)?;
        let worker = NodeId::from_u128(u128::from_be_bytes(*worker));
        let worker = if worker == NodeId::default() { None } else { Some(worker) };
        Ok(Self { class, worker, id: RequestId::from_u128(u128::from_be_bytes(*id)) })
    }
}

/// What the sender accepts on the streams of a session. It applies only if it is the first frame of both sides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamLimits {
    /// The initial credit of each stream towards the sender, in bytes. At least [`MIN_WINDOW_BYTES`].
    pub window: u32,
    /// How many `forward` and `file.read` streams the receiver may have open, in addition to its other streams.
    pub max_connections: u32,
}

/// The payload of the frame that closes a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goodbye {
    /// Why the session is being closed.
    pub reason: Failure,
    /// The dialer should wait at least this many milliseconds before it reconnects.
    pub retry_after_ms: Option<u64>,
    /// Addresses that the dialer should connect to instead; empty for no preference.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "go_to")]
    pub redirect_to: Vec<ClusterUri>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_round_trips() {
        let header = Header { kind: Kind::Data, id: 0x0102_0304, length: 0x0001_0000 };
        assert_eq!(header.encode(), [6, 1, 2, 3, 4, 0, 1, 0, 0]);
        for kind in Kind::ALL {
            let header = Header { kind, id: 7, length: 0 };
            assert_eq!(Header::decode(header.encode()), Ok(header));
        }
    }

    #[test]
    fn header_with_invalid_kind_or_length_is_rejected() {
        for kind in [0, 14, 255] {
            assert_eq!(Header::decode([kind, 0, 0, 0, 0, 0, 0, 0, 0]), Err(FrameError::UnknownKind(kind)));
        }
        let long = Header::decode([6, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(long, Err(FrameError::TooLong { kind: Kind::Data, length: u32::MAX }));
    }

    #[test]
    fn head_round_trips_and_truncated_head_is_rejected() {
        let addressed = Head { class: "echo", worker: Some(NodeId::from(9)), id: RequestId::from_u128(7) };
        for head in [addressed, Head::from("attach")] {
            let mut bytes = Vec::new();
            head.encode(&mut bytes);
            assert_eq!(bytes.len(), head.length());
            for end in 0..bytes.len() {
                assert_eq!(Head::decode(&bytes[..end]), Err(FrameError::InvalidHead), "truncated at {end}");
            }
            bytes.extend_from_slice(b"body");
            assert_eq!(Head::decode(&bytes), Ok(head));
        }
        assert_eq!(Head::decode(&[0; 40]), Err(FrameError::InvalidHead), "an empty class is invalid");
    }
}
