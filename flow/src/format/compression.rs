//! gzip and xz, of single messages or of a whole stream.

use super::{MAX_MESSAGE, Message, Postprocessor, Preprocessor};
use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::{GzEncoder, MultiGzDecoder};
use serde::Deserialize;
use std::io::{self, Write};
use std::mem::take;
use xz2::write::{XzDecoder, XzEncoder};

/// The most that one read may unpack to. gzip makes at most 1,032 bytes of one, so a read of 64 KiB always fits.
const MAX_UNPACKED: usize = 5 * MAX_MESSAGE;
/// The highest level of both algorithms.
const BEST: u32 = 9;
/// The default of both. At the highest level xz takes 674 MiB.
const USUAL: u32 = 6;

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Algorithm {
    #[default]
    Gzip,
    #[serde(alias = "xz")]
    Xz2,
}

/// Compresses each message by itself.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Compress {
    #[serde(default)]
    algorithm: Algorithm,
    level: Option<u32>,
}

impl Compress {
    pub(super) fn stream(&self) -> Packer {
        let level = self.level.unwrap_or(USUAL).min(BEST);
        match self.algorithm {
            Algorithm::Gzip => Packer::Gzip(GzEncoder::new(Vec::new(), Compression::new(level))),
            Algorithm::Xz2 => Packer::Xz(XzEncoder::new(Vec::new(), level)),
        }
    }
}

impl Postprocessor for Compress {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let mut packer = self.stream();
        packer.write(message, out)?;
        out.extend(packer.finish()?);
        Ok(())
    }
}

/// Compresses all messages of a stream together.
pub(super) enum Packer {
    Gzip(GzEncoder<Vec<u8>>),
    Xz(XzEncoder<Vec<u8>>),
}

impl Postprocessor for Packer {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.append(match self {
            Self::Gzip(gzip) => gzip.write_all(message).map(|()| gzip.get_mut())?,
            Self::Xz(xz) => xz.write_all(message).map(|()| xz.get_mut())?,
        });
        Ok(())
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(take(match self {
            Self::Gzip(gzip) => gzip.try_finish().map(|()| gzip.get_mut())?,
            Self::Xz(xz) => xz.try_finish().map(|()| xz.get_mut())?,
        }))
    }
}

/// Takes compressed messages, or a compressed stream in any pieces.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Decompress {
    /// If there is none, the first byte tells.
    algorithm: Option<Algorithm>,
    #[serde(skip)]
    unpacker: Option<Unpacker>,
}

enum Unpacker {
    Gzip(Box<MultiGzDecoder<Bounded>>),
    Xz(XzDecoder<Bounded>),
}

impl Decompress {
    pub(super) fn new(algorithm: Algorithm) -> Self {
        Self { algorithm: Some(algorithm), unpacker: None }
    }

    fn unpack(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        // Taken out, so that the message after a broken one gets a new unpacker.
        let mut unpacker = self.unpacker.take().unwrap_or_else(|| match (self.algorithm, bytes) {
            (Some(Algorithm::Xz2), _) | (None, [0xfd, ..]) => {
                Unpacker::Xz(XzDecoder::new_multi_decoder(Bounded::default()))
            }
            _ => Unpacker::Gzip(Box::new(MultiGzDecoder::new(Bounded::default()))),
        });
        let unpacked = take(match &mut unpacker {
            Unpacker::Gzip(gzip) => gzip.write_all(bytes).and_then(|()| gzip.flush()).map(|()| gzip.get_mut())?,
            Unpacker::Xz(xz) => xz.write_all(bytes).and_then(|()| xz.flush()).map(|()| xz.get_mut())?,
        });
        self.unpacker = Some(unpacker);
        Ok(unpacked.0)
    }
}

impl Preprocessor for Decompress {
    fn read(&mut self, bytes: Vec<u8>) -> Option<Message> {
        message(self.unpack(&bytes))
    }

    fn finish(&mut self) -> Option<Message> {
        let rest = match self.unpacker.take()? {
            Unpacker::Gzip(gzip) => gzip.finish(),
            Unpacker::Xz(mut xz) => xz.finish(),
        };
        message(rest.map(|rest| rest.0))
    }
}

fn message(unpacked: io::Result<Vec<u8>>) -> Option<Message> {
    (!unpacked.as_ref().is_ok_and(Vec::is_empty)).then(|| unpacked.context("cannot decompress"))
}

#[derive(Default)]
struct Bounded(Vec<u8>);

impl Write for Bounded {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_UNPACKED {
            return Err(io::Error::other(format!("the result has more than {MAX_UNPACKED} bytes")));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
