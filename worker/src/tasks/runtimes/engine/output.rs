//! Splits the output of an attached container or command into stdout and stderr.
//!
//! A frame starts with eight bytes: the stream's number, three zeros, and the big-endian length. Podman sends the
//! output of a terminal without frames. This file imports nothing from its crate, because a fuzz target includes it.

use bytes::{Buf as _, BytesMut};
use longshore_wire::shell::ShellOutput;
use std::io;
use tokio_util::codec::Decoder;

const HEADER_BYTES: usize = 8;
const STDERR: u8 = 2;

/// Yields output as it arrives, without waiting for the end of its frame.
#[derive(Default)]
pub(crate) struct OutputDecoder {
    stream: u8,
    /// The bytes of the current frame that have not arrived yet.
    remaining: usize,
}

impl Decoder for OutputDecoder {
    type Item = ShellOutput;
    type Error = io::Error;

    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<ShellOutput>> {
        while self.remaining == 0 {
            match bytes[..] {
                [stream @ ..=STDERR, 0, 0, 0, a, b, c, d, ..] => {
                    *self = Self { stream, remaining: u32::from_be_bytes([a, b, c, d]) as usize };
                    bytes.advance(HEADER_BYTES);
                }
                [] | [..=STDERR, ..] if bytes.len() < HEADER_BYTES => return Ok(None),
                // Output that is not framed never changes to frames.
                _ => *self = Self { stream: 1, remaining: usize::MAX },
            }
        }
        if bytes.is_empty() {
            return Ok(None);
        }
        let chunk = bytes.split_to(self.remaining.min(bytes.len())).to_vec();
        self.remaining -= chunk.len();
        Ok(Some(if self.stream == STDERR { ShellOutput::Stderr(chunk) } else { ShellOutput::Stdout(chunk) }))
    }

    fn decode_eof(&mut self, bytes: &mut BytesMut) -> io::Result<Option<ShellOutput>> {
        match self.decode(bytes)? {
            None if !bytes.is_empty() => Ok(Some(ShellOutput::Stdout(bytes.split().to_vec()))),
            output => Ok(output),
        }
    }
}
