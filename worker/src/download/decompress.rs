//! Decompresses a download, which is either a sequence of Zstandard frames or, for a binary, one xz stream.

use async_compression::tokio::bufread::ZstdDecoder;
use lzma_rust2::{Action, Status, XzStream};
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncRead, BufReader, ReadBuf};
use tokio_util::either::Either;

/// The first byte of an xz stream. No Zstandard frame starts with it.
const XZ_MAGIC_BYTE: u8 = 0xfd;
/// Memory limit of the xz decoder. Control nodes compress with a 16 MiB dictionary.
const MAX_MEMORY_KIB: u32 = 24 * 1024;

/// Wraps `stream` in a decoder. Waits for the first byte, which identifies the format.
pub(super) async fn decompress(stream: impl AsyncRead + Unpin) -> io::Result<impl AsyncRead + Unpin> {
    let mut input = BufReader::new(stream);
    if input.fill_buf().await?.first() == Some(&XZ_MAGIC_BYTE) {
        let decoder = Box::new(XzStream::new_mem_limit(true, MAX_MEMORY_KIB));
        return Ok(Either::Left(XzDecoder { input, decoder }));
    }
    let mut decoder = ZstdDecoder::new(input);
    decoder.multiple_members(true);
    Ok(Either::Right(decoder))
}

struct XzDecoder<R> {
    input: R,
    decoder: Box<XzStream>,
}

impl<R: AsyncBufRead + Unpin> AsyncRead for XzDecoder<R> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, out: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { input, decoder } = self.get_mut();
        // Return already decoded bytes before reading more input, because the connection may have failed by now.
        let mut progress = decoder.process(&[], out.initialize_unfilled(), Action::Run)?;
        while progress.bytes_produced == 0 && progress.status != Status::StreamEnd && out.remaining() > 0 {
            let bytes = ready!(Pin::new(&mut *input).poll_fill_buf(context))?;
            let action = if bytes.is_empty() { Action::Finish } else { Action::Run };
            progress = decoder.process(bytes, out.initialize_unfilled(), action)?;
            Pin::new(&mut *input).consume(progress.bytes_consumed);
            if progress.bytes_consumed + progress.bytes_produced == 0 && progress.status != Status::StreamEnd {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the xz stream is incomplete")));
            }
        }
        out.advance(progress.bytes_produced);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lzma_rust2::{FilterType, XzOptions, XzWriter};
    use std::io::Write as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    fn compress_xz(binary: &[u8], dict_size: u32) -> Vec<u8> {
        let mut options = XzOptions::with_preset(0);
        options.lzma_options.dict_size = dict_size;
        options.prepend_pre_filter(FilterType::BcjX86, 0);
        let mut writer = XzWriter::new(Vec::new(), options).unwrap();
        writer.write_all(binary).unwrap();
        writer.finish().unwrap()
    }

    /// Decompresses `bytes` delivered in chunks of the given size. Returns the output so far and the final result.
    async fn decompress_in_chunks(bytes: &[u8], chunk_size: usize) -> (Vec<u8>, io::Result<usize>) {
        let (mut writer, reader) = tokio::io::duplex(chunk_size);
        let mut out = Vec::new();
        let send = async move { drop(writer.write_all(bytes).await) };
        let ((), result) = tokio::join!(send, async { decompress(reader).await?.read_to_end(&mut out).await });
        (out, result)
    }

    #[tokio::test]
    async fn xz_stream_decodes_with_any_chunk_size() {
        let binary = std::fs::read("/bin/ls").unwrap();
        for chunk_size in [1, 1000, 1 << 20] {
            let (out, result) = decompress_in_chunks(&compress_xz(&binary, 16 << 20), chunk_size).await;
            assert!(result.unwrap() == binary.len() && out == binary);
        }
    }

    /// Otherwise a download over a slow link that fails often would never make progress.
    #[tokio::test]
    async fn truncated_stream_yields_received_bytes_before_failing() {
        let binary = std::fs::read("/bin/ls").unwrap();
        let (out, result) = decompress_in_chunks(&compress_xz(&binary, 16 << 20)[..4096], 1000).await;
        assert!(result.is_err() && out.len() >= 4096 && binary.starts_with(&out), "{} bytes", out.len());
    }

    #[tokio::test]
    async fn oversized_dictionary_is_rejected() {
        let (out, result) = decompress_in_chunks(&compress_xz(b"small", 32 << 20), 1000).await;
        assert!(result.is_err() && out.is_empty());
    }
}
