//! The postprocessors `compress`, which compresses each message separately, and `streaming-compress`.

use super::Postprocessor;
use anyhow::{Result, bail, ensure};
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use serde::Deserialize;
use std::io::{self, Write};
use std::mem::take;
use xz2::write::XzEncoder;

/// The highest level of gzip, zlib and xz.
const MAX_LEVEL: u32 = 9;
/// The default level of gzip, zlib and xz. At the highest level xz needs 674 MiB.
const DEFAULT_LEVEL: u32 = 6;

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Algorithm {
    #[default]
    Gzip,
    Zlib,
    #[serde(alias = "xz")]
    Xz2,
    Zstd,
    Lz4,
    Snappy,
}

/// The `compress` postprocessor, which compresses each message separately.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Compress {
    #[serde(default)]
    algorithm: Algorithm,
    level: Option<i32>,
}

impl Compress {
    pub(super) fn validated(self) -> Result<Self> {
        match (self.algorithm, self.level) {
            (_, None) => {}
            (Algorithm::Lz4 | Algorithm::Snappy, _) => bail!("lz4 and snappy have no compression level"),
            (Algorithm::Zstd, Some(level)) => ensure!((-7..=22).contains(&level), "the zstd level must be -7 to 22"),
            (_, Some(level)) => ensure!(level >= 0, "the compression level must be 0 to {MAX_LEVEL}"),
        }
        Ok(self)
    }

    pub(super) fn compressor(&self) -> Result<Compressor> {
        let level = self.level.map_or(DEFAULT_LEVEL, i32::unsigned_abs).min(MAX_LEVEL);
        let out = Vec::new();
        Ok(match self.algorithm {
            Algorithm::Gzip => Compressor::Gzip(GzEncoder::new(out, Compression::new(level))),
            Algorithm::Zlib => Compressor::Zlib(ZlibEncoder::new(out, Compression::new(level))),
            Algorithm::Xz2 => Compressor::Xz(XzEncoder::new(out, level)),
            Algorithm::Zstd => Compressor::Zstd(zstd::Encoder::new(out, self.level.unwrap_or_default())?),
            Algorithm::Lz4 => Compressor::Lz4(lz4_flex::frame::FrameEncoder::new(out)),
            Algorithm::Snappy => Compressor::Snappy(Box::new(snap::write::FrameEncoder::new(out))),
        })
    }
}

impl Postprocessor for Compress {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        let mut compressor = self.compressor()?;
        compressor.write(message, out)?;
        out.extend(compressor.finish()?);
        Ok(())
    }
}

/// Compresses all messages of a stream together.
pub(super) enum Compressor {
    Gzip(GzEncoder<Vec<u8>>),
    Zlib(ZlibEncoder<Vec<u8>>),
    Xz(XzEncoder<Vec<u8>>),
    Zstd(zstd::Encoder<'static, Vec<u8>>),
    Lz4(lz4_flex::frame::FrameEncoder<Vec<u8>>),
    Snappy(Box<snap::write::FrameEncoder<Vec<u8>>>),
}

impl Compressor {
    /// Runs `action` on the encoder, and takes the compressed bytes produced so far.
    fn take_output(&mut self, action: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> Result<Vec<u8>> {
        Ok(take(match self {
            Self::Gzip(gzip) => action(gzip).map(|()| gzip.get_mut())?,
            Self::Zlib(zlib) => action(zlib).map(|()| zlib.get_mut())?,
            Self::Xz(xz) => action(xz).map(|()| xz.get_mut())?,
            Self::Zstd(zstd) => action(zstd).map(|()| zstd.get_mut())?,
            Self::Lz4(lz4) => action(lz4).map(|()| lz4.get_mut())?,
            Self::Snappy(snappy) => action(snappy).map(|()| snappy.get_mut())?,
        }))
    }
}

impl Postprocessor for Compressor {
    fn write(&mut self, message: &[u8], out: &mut Vec<u8>) -> Result<()> {
        out.extend(self.take_output(|writer| writer.write_all(message))?);
        Ok(())
    }

    fn flush(&mut self) -> Result<Vec<u8>> {
        // xz2 outputs the end of a flush only on the next call.
        let calls = if matches!(self, Self::Xz(_)) { 2 } else { 1 };
        self.take_output(|writer| (0..calls).try_for_each(|_| writer.flush()))
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        match self {
            Self::Gzip(gzip) => gzip.try_finish()?,
            Self::Zlib(zlib) => zlib.try_finish()?,
            Self::Xz(xz) => xz.try_finish()?,
            Self::Zstd(zstd) => zstd.do_finish()?,
            Self::Lz4(lz4) => lz4.try_finish()?,
            Self::Snappy(snappy) => snappy.flush()?,
        }
        self.take_output(|_| Ok(()))
    }
}
