//! The `decompress` preprocessor: detects the algorithm, and limits the output size against decompression bombs.

use super::compression::Algorithm;
use super::decompressor::{SNAPPY_MAGIC, Unpacker};
use super::{MAX_MESSAGE_BYTES, Message, Neighbours, Preprocessor};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Buf, BytesMut};
use serde::Deserialize;
use std::mem::take;

/// Applies if no later step splits the output. gzip expands at most 1,032-fold, so a read of 64 KiB always fits.
const MAX_UNPACKED: usize = 5 * MAX_MESSAGE_BYTES;
const MAGIC: &[(&[u8], Algorithm)] = &[
    (b"\x1f\x8b", Algorithm::Gzip),
    (b"\x78\x01", Algorithm::Zlib),
    (b"\x78\x5e", Algorithm::Zlib),
    (b"\x78\x9c", Algorithm::Zlib),
    (b"\x78\xda", Algorithm::Zlib),
    (b"\xfd7zXZ\0", Algorithm::Xz2),
    (b"\x28\xb5\x2f\xfd", Algorithm::Zstd),
    // The skippable frame that pzstd output starts with.
    (b"\x50\x2a\x4d\x18", Algorithm::Zstd),
    (b"\x04\x22\x4d\x18", Algorithm::Lz4),
    (SNAPPY_MAGIC, Algorithm::Snappy),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Config {
    algorithm: Option<String>,
}

impl Config {
    /// `None` means that the algorithm is detected from the first bytes.
    pub(super) fn algorithm(self) -> Result<Option<Algorithm>> {
        let name = self.algorithm.filter(|name| name != "autodetect");
        name.map(|name| serde_json::from_value(name.into())).transpose().context("decompress")
    }
}

/// Accepts compressed messages, or a compressed stream in arbitrary chunks.
pub(super) struct Decompress {
    algorithm: Option<Algorithm>,
    neighbours: Neighbours,
    unread: BytesMut,
    content: Content,
    /// `Some` while a frame is being decompressed.
    unpacker: Option<Unpacker>,
}

#[derive(PartialEq, Eq)]
enum Content {
    Unknown,
    Plain,
    Compressed,
}

impl Decompress {
    pub(super) fn new(algorithm: Option<Algorithm>, neighbours: Neighbours) -> Self {
        Self { algorithm, neighbours, unread: BytesMut::new(), content: Content::Unknown, unpacker: None }
    }

    /// Starts the next frame, if enough of its header has arrived.
    fn begin(&mut self) -> Result<()> {
        if self.content == Content::Compressed {
            // Frames may be padded with zeros.
            self.unread.advance(self.unread.iter().take_while(|byte| **byte == 0).count());
        }
        if self.unread.is_empty() || self.content == Content::Plain {
            return Ok(());
        }
        let detected = MAGIC.iter().find(|(magic, _)| self.unread.starts_with(magic));
        match self.algorithm.or(detected.map(|(_, algorithm)| *algorithm)) {
            Some(algorithm) => {
                self.unpacker = Some(Unpacker::new(algorithm)?);
                self.content = Content::Compressed;
            }
            None if !self.neighbours.split_before && MAGIC.iter().any(|(magic, _)| magic.starts_with(&self.unread)) => {
            }
            None if self.content == Content::Compressed => bail!("unexpected data after the compressed data"),
            None => self.content = Content::Plain,
        }
        Ok(())
    }

    /// Returns the next chunk of output, which is empty if more input is needed.
    fn unpack(&mut self) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        while out.is_empty() || !self.neighbours.split_after {
            if self.unpacker.is_none() {
                self.begin()?;
            }
            if self.content == Content::Plain {
                return Ok(take(&mut self.unread).into());
            }
            let Some(unpacker) = &mut self.unpacker else { break };
            let before = (self.unread.len(), out.len());
            if unpacker.step(&mut self.unread, &mut out)? {
                self.unpacker = None;
            } else if before == (self.unread.len(), out.len()) {
                break;
            }
            ensure!(out.len() <= MAX_UNPACKED, "the output exceeds {MAX_UNPACKED} bytes");
        }
        // Events retain this buffer, so release its spare capacity.
        out.shrink_to_fit();
        Ok(out)
    }

    fn is_between_frames(&self) -> bool {
        // Snappy has no end-of-frame marker.
        self.unread.is_empty() && matches!(self.unpacker, None | Some(Unpacker::Snappy))
    }
}

impl Preprocessor for Decompress {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        let continues_snappy = self.unpacker.is_some() && matches!(bytes.first(), Some(0 | 1));
        if self.neighbours.split_before && self.is_between_frames() && !continues_snappy {
            self.content = Content::Unknown;
            self.unpacker = None;
        }
        self.unread.extend_from_slice(&bytes);
        self.next_buffered()
    }

    fn next_buffered(&mut self) -> Option<Message> {
        let unpacked = self.unpack().context("cannot decompress");
        if unpacked.is_err() {
            self.unread = BytesMut::new();
            self.unpacker = None;
        }
        if unpacked.as_ref().is_ok_and(Vec::is_empty) { None } else { Some(unpacked) }
    }

    fn finish(&mut self) -> Option<Message> {
        if self.is_between_frames() {
            return None;
        }
        let rest = take(&mut self.unread);
        self.unpacker = None;
        Some(match self.content {
            Content::Compressed => Err(anyhow!("cannot decompress: the data is truncated")),
            _ => Ok(rest.into()),
        })
    }
}
