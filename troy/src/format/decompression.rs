//! The `decompress` preprocessor: detects the algorithm, and limits the output size against decompression bombs.

use super::compression::Algorithm;
use super::decompressor::{Decompressor, SNAPPY_MAGIC};
use super::{FramingContext, MAX_MESSAGE_BYTES, Message, Preprocessor};
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use bytes::{Buf, BytesMut};
use serde::Deserialize;
use std::mem::take;

/// The output limit if no later step splits it. gzip expands at most 1,032-fold, so a read of 64 KiB always fits.
const MAX_DECOMPRESSED_BYTES: usize = 5 * MAX_MESSAGE_BYTES;
const MAGIC_NUMBERS: &[(&[u8], Algorithm)] = &[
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
    /// The configured algorithm, or `None` if it is to be detected from the first bytes.
    pub(super) fn algorithm(self) -> Result<Option<Algorithm>> {
        let name = self.algorithm.filter(|name| name != "autodetect");
        name.map(|name| serde_json::from_value(name.into())).transpose().context("decompress")
    }
}

/// The `decompress` preprocessor. It accepts compressed messages, or a compressed stream in arbitrary chunks.
pub(super) struct Decompress {
    algorithm: Option<Algorithm>,
    framing: FramingContext,
    /// Input that has not been decompressed yet.
    unread: BytesMut,
    /// Whether the input has been detected as compressed.
    content: Content,
    /// `Some` while a frame is being decompressed.
    decompressor: Option<Decompressor>,
}

/// Whether the input has been detected as compressed.
#[derive(PartialEq, Eq)]
enum Content {
    Unknown,
    Plain,
    Compressed,
}

impl Decompress {
    pub(super) fn new(algorithm: Option<Algorithm>, framing: FramingContext) -> Self {
        Self { algorithm, framing, unread: BytesMut::new(), content: Content::Unknown, decompressor: None }
    }

    /// Starts the next frame, if enough of its header has arrived.
    fn start_frame(&mut self) -> Result<()> {
        if self.content == Content::Compressed {
            // Frames may be padded with zeros.
            self.unread.advance(self.unread.iter().take_while(|byte| **byte == 0).count());
        }
        if self.unread.is_empty() || self.content == Content::Plain {
            return Ok(());
        }
        let detected = MAGIC_NUMBERS.iter().find(|(magic, _)| self.unread.starts_with(magic));
        match self.algorithm.or(detected.map(|(_, algorithm)| *algorithm)) {
            Some(algorithm) => {
                self.decompressor = Some(Decompressor::new(algorithm)?);
                self.content = Content::Compressed;
            }
            None if !self.framing.split_before
                && MAGIC_NUMBERS.iter().any(|(magic, _)| magic.starts_with(&self.unread)) => {}
            None if self.content == Content::Compressed => bail!("unexpected data after the compressed data"),
            None => self.content = Content::Plain,
        }
        Ok(())
    }

    /// Returns the next chunk of output, which is empty if more input is needed.
    fn decompress_chunk(&mut self) -> Result<Vec<u8>> {
        let mut out = Vec::new();
        while out.is_empty() || !self.framing.split_after {
            if self.decompressor.is_none() {
                self.start_frame()?;
            }
            if self.content == Content::Plain {
                return Ok(take(&mut self.unread).into());
            }
            let Some(decompressor) = &mut self.decompressor else { break };
            let before = (self.unread.len(), out.len());
            if decompressor.step(&mut self.unread, &mut out)? {
                self.decompressor = None;
            } else if before == (self.unread.len(), out.len()) {
                break;
            }
            ensure!(out.len() <= MAX_DECOMPRESSED_BYTES, "decompressed data exceeds {MAX_DECOMPRESSED_BYTES} bytes");
        }
        // Events retain this buffer, so release its spare capacity.
        out.shrink_to_fit();
        Ok(out)
    }

    fn is_between_frames(&self) -> bool {
        // Snappy has no end-of-frame marker.
        self.unread.is_empty() && matches!(self.decompressor, None | Some(Decompressor::Snappy))
    }
}

impl Preprocessor for Decompress {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        let continues_snappy = self.decompressor.is_some() && matches!(bytes.first(), Some(0 | 1));
        if self.framing.split_before && self.is_between_frames() && !continues_snappy {
            self.content = Content::Unknown;
            self.decompressor = None;
        }
        self.unread.extend_from_slice(&bytes);
        self.next_buffered()
    }

    fn next_buffered(&mut self) -> Option<Message> {
        let result = self.decompress_chunk().context("cannot decompress");
        if result.is_err() {
            self.unread = BytesMut::new();
            self.decompressor = None;
        }
        if result.as_ref().is_ok_and(Vec::is_empty) { None } else { Some(result) }
    }

    fn finish(&mut self) -> Option<Message> {
        if self.is_between_frames() {
            return None;
        }
        let rest = take(&mut self.unread);
        self.decompressor = None;
        Some(match self.content {
            Content::Compressed => Err(anyhow!("cannot decompress: the data is truncated")),
            _ => Ok(rest.into()),
        })
    }
}
