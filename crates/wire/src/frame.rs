//! Frames of a session: a 9-byte header and a payload. All numbers are big-endian.
//!
//! ```text
//! kind 1 │ id 4 │ length 4 │ payload
//! ```
//!
//! The id is a request's or a stream's, and 0 where there is none. The dialler's ids are odd, the acceptor's even; they rise.

use crate::{ClusterUri, Failure, NodeId, RequestId};
use serde::{Deserialize, Serialize};

/// Bytes of a frame's header.
pub const HEADER: usize = 9;
/// Largest payload of a message, in bytes: a KV value of 1 MiB with its envelope.
pub const MAX_MESSAGE: usize = 2 * 1024 * 1024;
/// Largest payload of a data frame, in bytes: small, so that a request never waits long behind one.
pub const MAX_DATA: usize = 64 * 1024;
/// Bytes that may be sent on a new stream before the reader grants more.
pub const WINDOW: u32 = 1024 * 1024;
/// A data frame uses up at least this many bytes of the window, so that tiny frames cannot fill the reader's memory.
pub const MIN_COST: u32 = 256;

/// What a frame is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Kind {
    /// Asks for a reply: timeout in milliseconds (4 bytes), [`Head`], body.
    Request = 1,
    /// The body of a reply.
    Reply = 2,
    /// A [`Failure`] in place of a reply.
    Failed = 3,
    /// A message without reply: [`Head`], body.
    Notify = 4,
    /// Opens a stream: [`Head`], body.
    Open = 5,
    /// Bytes of a stream.
    Data = 6,
    /// Grants the sender of a stream more bytes (4 bytes).
    Credit = 7,
    /// The requester no longer waits.
    Cancel = 8,
    /// No more bytes of a stream follow from this side.
    Finish = 9,
    /// A stream ends at once in both directions: a [`Failure`].
    Reset = 10,
    /// Asks for a [`Pong`](Self::Pong) with the same 8 bytes.
    Ping = 11,
    /// Answers a ping.
    Pong = 12,
    /// The session ends: id of the last request that was accepted (4 bytes, 0 for none), [`Goodbye`].
    Goodbye = 13,
}

impl Kind {
    /// All kinds, in the order of their numbers.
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

    /// Largest payload of this kind, in bytes.
    pub const fn max_payload(self) -> usize {
        match self {
            Self::Cancel | Self::Finish => 0,
            Self::Credit => 4,
            Self::Ping | Self::Pong => 8,
            Self::Reset | Self::Goodbye => 4096,
            Self::Data => MAX_DATA,
            Self::Request | Self::Reply | Self::Failed | Self::Notify | Self::Open => MAX_MESSAGE,
        }
    }
}

/// Bytes that are not a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// A kind that this version does not know.
    #[error("frame of unknown kind {0}")]
    UnknownKind(u8),
    /// Longer than the kind allows.
    #[error("{kind:?} frame of {length} bytes; the limit is {}", kind.max_payload())]
    TooLong {
        /// The frame's kind.
        kind: Kind,
        /// The length that its header announces.
        length: u32,
    },
    /// The payload ends before the head does, or the class is not text.
    #[error("incomplete head of a message")]
    Head,
}

/// A frame's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// What the frame is.
    pub kind: Kind,
    /// Which request or stream it belongs to; 0 where there is none.
    pub id: u32,
    /// Bytes of payload that follow.
    pub length: u32,
}

impl Header {
    /// The header as bytes.
    pub fn encode(self) -> [u8; HEADER] {
        let mut bytes = [0; HEADER];
        bytes[0] = self.kind as u8;
        bytes[1..5].copy_from_slice(&self.id.to_be_bytes());
        bytes[5..].copy_from_slice(&self.length.to_be_bytes());
        bytes
    }

    /// Reads a header, and checks the length, so that no memory is taken for a wrong one.
    ///
    /// # Errors
    /// When the kind is unknown or the length is over the kind's limit.
    pub fn decode(bytes: [u8; HEADER]) -> Result<Self, FrameError> {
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

/// What a request, a notice or a stream is for.
///
/// ```text
/// request id 16 │ worker 16 │ class length 1 │ class
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head<'a> {
    /// Names the kind of message, in 1 to 255 bytes: `attach`, `raft.append`, an app's `echo`.
    pub class: &'a str,
    /// The worker whose apps shall answer; `None` for the peer itself. On the wire `None` is zero.
    pub worker: Option<NodeId>,
    /// Names the request in all its repeats; zero where its outcome is not asked for later.
    pub id: RequestId,
}

impl<'a> From<&'a str> for Head<'a> {
    /// This class for the peer itself.
    fn from(class: &'a str) -> Self {
        Self { class, worker: None, id: RequestId::default() }
    }
}

impl<'a> Head<'a> {
    const FIXED: usize = 33;

    /// Bytes of the encoded head.
    pub const fn length(&self) -> usize {
        Self::FIXED + self.class.len()
    }

    /// Appends the head. A class of more than 255 bytes is cut: callers refuse it before.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let class = self.class.as_bytes();
        let length = u8::try_from(class.len()).unwrap_or(u8::MAX);
        bytes.extend_from_slice(&self.id.as_u128().to_be_bytes());
        bytes.extend_from_slice(&self.worker.unwrap_or_default().as_u128().to_be_bytes());
        bytes.push(length);
        bytes.extend_from_slice(&class[..length.into()]);
    }

    /// Reads the head that `bytes` begin with.
    ///
    /// # Errors
    /// When the bytes end before the head does, or the class is empty or not UTF-8.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, FrameError> {
        let (id, rest) = bytes.split_first_chunk().ok_or(FrameError::Head)?;
        let (worker, rest) = rest.split_first_chunk().ok_or(FrameError::Head)?;
        let (length, rest) = rest.split_first().ok_or(FrameError::Head)?;
        let class = rest.get(..usize::from(*length)).and_then(|class| std::str::from_utf8(class).ok());
        let class = class.filter(|class| !class.is_empty()).ok_or(FrameError::Head)?;
        let worker = Some(NodeId::from_u128(u128::from_be_bytes(*worker))).filter(|id| *id != NodeId::default());
        Ok(Self { class, worker, id: RequestId::from_u128(u128::from_be_bytes(*id)) })
    }
}

/// Why a session ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goodbye {
    /// Why.
    pub reason: Failure,
    /// The dialler should not come back before so many milliseconds.
    pub retry_after_ms: Option<u64>,
    /// Where the dialler should go instead; empty for nowhere in particular.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub go_to: Vec<ClusterUri>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_has_a_kind_an_id_and_a_length() {
        let header = Header { kind: Kind::Data, id: 0x0102_0304, length: 0x0001_0000 };
        assert_eq!(header.encode(), [6, 1, 2, 3, 4, 0, 1, 0, 0]);
        for kind in Kind::ALL {
            let header = Header { kind, id: 7, length: 0 };
            assert_eq!(Header::decode(header.encode()), Ok(header));
        }
    }

    #[test]
    fn a_header_with_a_wrong_kind_or_length_is_refused() {
        for kind in [0, 14, 255] {
            assert_eq!(Header::decode([kind, 0, 0, 0, 0, 0, 0, 0, 0]), Err(FrameError::UnknownKind(kind)));
        }
        let long = Header::decode([6, 0, 0, 0, 1, 0xff, 0xff, 0xff, 0xff]);
        assert_eq!(long, Err(FrameError::TooLong { kind: Kind::Data, length: u32::MAX }));
    }

    #[test]
    fn a_head_survives_the_wire_and_a_cut_one_is_refused() {
        let named = Head { class: "echo", worker: Some(NodeId::from(9)), id: RequestId::from_u128(7) };
        for head in [named, Head::from("attach")] {
            let mut bytes = Vec::new();
            head.encode(&mut bytes);
            assert_eq!(bytes.len(), head.length());
            for end in 0..bytes.len() {
                assert_eq!(Head::decode(&bytes[..end]), Err(FrameError::Head), "cut at {end}");
            }
            bytes.extend_from_slice(b"body");
            assert_eq!(Head::decode(&bytes), Ok(head));
        }
        assert_eq!(Head::decode(&[0; 40]), Err(FrameError::Head), "a class has a name");
    }
}
