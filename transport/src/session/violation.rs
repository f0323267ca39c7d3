//! The ways in which a peer can violate the session protocol. Each one closes the session.

use longshore_wire::DecodeError;
use longshore_wire::frame::{FrameError, MIN_WINDOW_BYTES};

/// Continues "protocol violation by PEER: ". Unless it is a size, the number is the id of a request or stream.
#[derive(Debug, thiserror::Error)]
pub(super) enum Violation {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Payload(#[from] DecodeError),
    #[error("received a {frame} frame without {field}")]
    MissingField { frame: &'static str, field: &'static str },
    #[error("announced a window of {0} bytes; the minimum is {MIN_WINDOW_BYTES}")]
    WindowTooSmall(u32),
    #[error("request or stream id {0} is not valid for the peer: it is 0 or has the wrong parity")]
    InvalidId(u32),
    #[error("request or stream id {0} was reused")]
    ReusedId(u32),
    #[error("received a frame for an unknown id: no request or stream ever had the id {0}")]
    UnknownId(u32),
    #[error("received an empty data frame, or data after the end of stream {0}")]
    UnexpectedData(u32),
    #[error("received more data than stream {0} had credit for")]
    CreditExceeded(u32),
    #[error("credit overflows the window of stream {0}")]
    CreditOverflow(u32),
    #[error("stream {0} was finished twice")]
    FinishedTwice(u32),
}
