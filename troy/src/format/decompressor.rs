//! Wraps the decompression libraries in one incremental interface, with bounded output per step.

use super::compression::Algorithm;
use anyhow::{Result, ensure};
use bytes::{Buf, BytesMut};
use flate2::{Crc, FlushDecompress};
use std::collections::VecDeque;
use std::io::{BufRead as _, ErrorKind, Read};
use zstd::stream::raw::{InBuffer, Operation, OutBuffer};

pub(super) const SNAPPY_MAGIC: &[u8] = b"\xff\x06\0\0sNaPpY";
/// The memory limit of an xz decoder. It is enough for `xz -9`, and equal to zstd's default limit.
pub(super) const MAX_WINDOW_BYTES: u64 = 128 << 20;
/// The output size of one step.
const CHUNK_BYTES: usize = 64 << 10;
/// The largest block of the lz4 frame format.
const MAX_LZ4_BLOCK_BYTES: usize = 4 << 20;

/// Decompresses one frame.
pub(super) enum Decompressor {
    GzipHeader,
    /// Inside a gzip body: the deflate decoder, and the checksum of the output so far.
    GzipBody(flate2::Decompress, Crc),
    /// The checksum and length that the gzip trailer must contain.
    GzipTrailer([u32; 2]),
    Zlib(flate2::Decompress),
    Xz(xz2::stream::Stream),
    Zstd(zstd::stream::raw::Decoder<'static>),
    Lz4(Box<Lz4>),
    Snappy,
}

impl Decompressor {
    pub(super) fn new(algorithm: Algorithm) -> Result<Self> {
        Ok(match algorithm {
            Algorithm::Gzip => Self::GzipHeader,
            Algorithm::Zlib => Self::Zlib(flate2::Decompress::new(true)),
            Algorithm::Xz2 => Self::Xz(xz2::stream::Stream::new_stream_decoder(MAX_WINDOW_BYTES, 0)?),
            Algorithm::Zstd => Self::Zstd(zstd::stream::raw::Decoder::new()?),
            Algorithm::Lz4 => {
                Self::Lz4(Box::new(Lz4 { decoder: lz4_flex::frame::FrameDecoder::new(VecDeque::new()), flags: None }))
            }
            Algorithm::Snappy => Self::Snappy,
        })
    }

    /// Consumes input or appends output, unless more input is needed. Returns whether the frame is complete.
    pub(super) fn step(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<bool> {
        out.reserve(CHUNK_BYTES);
        let start = out.len();
        match self {
            Self::GzipHeader => {
                if let Some(length) = gzip_header_len(input)? {
                    input.advance(length);
                    *self = Self::GzipBody(flate2::Decompress::new(false), Crc::new());
                }
                Ok(false)
            }
            Self::GzipBody(stream, crc) => {
                let is_finished = inflate(stream, input, out)?;
                crc.update(&out[start..]);
                if is_finished {
                    *self = Self::GzipTrailer([crc.sum(), crc.amount()]);
                }
                Ok(is_finished && self.step(input, out)?)
            }
            Self::GzipTrailer(expected) if input.len() < size_of_val(expected) => Ok(false),
            Self::GzipTrailer(expected) => {
                ensure!([input.get_u32_le(), input.get_u32_le()] == *expected, "gzip checksum mismatch");
                Ok(true)
            }
            Self::Zlib(stream) => inflate(stream, input, out),
            Self::Xz(stream) => {
                let before = stream.total_in();
                let status = stream.process_vec(input, out, xz2::stream::Action::Run)?;
                input.advance((stream.total_in() - before) as usize);
                Ok(status == xz2::stream::Status::StreamEnd)
            }
            Self::Zstd(stream) => {
                let mut source = InBuffer::around(input);
                let size_hint = stream.run(&mut source, &mut OutBuffer::around_pos(out, start))?;
                let consumed = source.pos();
                input.advance(consumed);
                Ok(size_hint == 0)
            }
            Self::Lz4(frame) => frame.step(input, out),
            Self::Snappy => {
                let length = peek_u32_le(input).map(|header| 4 + (header >> 8));
                if let Some(length) = length.filter(|length| *length <= input.len()) {
                    let chunk = input.split_to(length);
                    snap::read::FrameDecoder::new(Read::chain(SNAPPY_MAGIC, &chunk[..])).read_to_end(out)?;
                }
                Ok(false)
            }
        }
    }
}

/// The length of the header, once it is complete.
fn gzip_header_len(input: &[u8]) -> Result<Option<usize>> {
    let mut decoder = flate2::bufread::GzDecoder::new(input);
    if decoder.header().is_some() {
        return Ok(Some(input.len() - decoder.get_ref().len()));
    }
    match decoder.read_exact(&mut [0]) {
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error.into()),
        _ => Ok(None),
    }
}

/// Decompresses one chunk of deflate data into `out`. Returns whether the stream has ended.
fn inflate(stream: &mut flate2::Decompress, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<bool> {
    let before = stream.total_in();
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    // flate2 zeroes all spare capacity at each call, and `out` can have megabytes of it.
    let status = stream.decompress_vec(input, &mut chunk, FlushDecompress::None)?;
    out.append(&mut chunk);
    input.advance((stream.total_in() - before) as usize);
    Ok(status == flate2::Status::StreamEnd)
}

fn peek_u32_le(input: &[u8]) -> Option<usize> {
    input.first_chunk().map(|word| u32::from_le_bytes(*word) as usize)
}

/// The state of one lz4 frame. The library cannot resume in the middle of a block, so it gets only complete blocks.
pub(super) struct Lz4 {
    decoder: lz4_flex::frame::FrameDecoder<VecDeque<u8>>,
    /// The header's FLG byte.
    flags: Option<u8>,
}

impl Lz4 {
    const CONTENT_CHECKSUM: u8 = 1 << 2;
    const CONTENT_SIZE: u8 = 1 << 3;
    const BLOCK_CHECKSUM: u8 = 1 << 4;
    /// The bit of a block's size field that marks the block as uncompressed.
    const UNCOMPRESSED: usize = 1 << 31;

    fn step(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<bool> {
        let Some((flags, word)) = self.flags.or(input.get(4).copied()).zip(peek_u32_le(input)) else {
            return Ok(false);
        };
        let optional = |flag: u8, length: usize| if flags & flag == 0 { 0 } else { length };
        let length = match (self.flags, word) {
            (None, _) => 7 + optional(Self::CONTENT_SIZE, 8),
            (_, 0) => 4 + optional(Self::CONTENT_CHECKSUM, 4),
            _ => 4 + (word & !Self::UNCOMPRESSED) + optional(Self::BLOCK_CHECKSUM, 4),
        };
        ensure!(length <= MAX_LZ4_BLOCK_BYTES + 8, "an lz4 block exceeds {MAX_LZ4_BLOCK_BYTES} bytes");
        if input.len() < length {
            return Ok(false);
        }
        self.decoder.get_mut().extend(&input.split_to(length)[..]);
        // The library reads the header together with the first block.
        if self.flags.replace(flags).is_some() {
            let start = out.len();
            out.extend_from_slice(self.decoder.fill_buf()?);
            self.decoder.consume(out.len() - start);
        }
        Ok(word == 0)
    }
}
