//! Decompresses a tar in the format that its first bytes indicate.

use flate2::bufread::GzDecoder;
use lzma_rust2::XzReader;
use std::io::{self, BufRead, BufReader, Cursor, Read};

const MAGIC_BYTES: u64 = 5;
const BUFFER_BYTES: usize = 64 * 1024;
/// Four times what `xz -9` needs.
const XZ_MEMORY_KIB: u32 = 256 * 1024;

/// Decompresses gzip, xz or Zstandard. Any other input is passed through.
///
/// # Errors
/// Fails if the input cannot be read.
pub fn decompress<'a>(mut input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut magic = Vec::new();
    input.by_ref().take(MAGIC_BYTES).read_to_end(&mut magic)?;
    let input = BufReader::with_capacity(BUFFER_BYTES, Cursor::new(magic.clone()).chain(input));
    Ok(match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(Frames::new(input, |input| Ok(GzDecoder::new(input)), GzDecoder::into_inner)?),
        [0xfd, b'7', b'z', b'X', b'Z'] => Box::new(XzReader::new_mem_limit(input, true, XZ_MEMORY_KIB)),
        // `pzstd` starts with a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50, 0x2a, 0x4d, 0x18, ..] => {
            let open = |input| zstd::Decoder::with_buffer(input).map(zstd::Decoder::single_frame);
            Box::new(Frames::new(input, open, zstd::Decoder::finish)?)
        }
        _ => Box::new(input),
    })
}

/// Consumes zero bytes. Returns whether anything else follows.
pub(super) fn skip_zeros(input: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let bytes = input.fill_buf()?;
        match bytes.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!bytes.is_empty()),
            count => input.consume(count),
        }
    }
}

/// Decodes consecutive frames. Unlike the libraries' own readers, it accepts the zeros with which bsdtar pads
/// compressed output to a pipe.
struct Frames<R, D> {
    /// `None` after the last frame.
    decoder: Option<D>,
    open: fn(R) -> io::Result<D>,
    close: fn(D) -> R,
}

impl<R, D> Frames<R, D> {
    fn new(input: R, open: fn(R) -> io::Result<D>, close: fn(D) -> R) -> io::Result<Self> {
        Ok(Self { decoder: Some(open(input)?), open, close })
    }
}

impl<R: BufRead, D: Read> Read for Frames<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let count = decoder.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            if let Some(mut input) = self.decoder.take().map(self.close)
                && skip_zeros(&mut input)?
            {
                self.decoder = Some((self.open)(input)?);
            }
        }
        Ok(0)
    }
}
