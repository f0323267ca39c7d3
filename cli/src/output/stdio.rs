//! The standard streams, for blocking and for async code.
//!
//! Any process that shares a pipe or a terminal can make it non-blocking, as Node.js and `ssh` do. These streams then
//! wait instead of failing. They leave the flag alone, because that process relies on it.

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use longshore_spawn::spawn_blocking;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, Join};
use tokio_util::io::StreamReader;

const READ_CHUNK_BYTES: usize = 64 * 1024;

pub fn stdin() -> Blocking<io::Stdin> {
    Blocking(io::stdin())
}

pub(crate) fn stdout() -> Blocking<io::StdoutLock<'static>> {
    Blocking(io::stdout().lock())
}

pub(crate) fn stderr() -> Blocking<io::StderrLock<'static>> {
    Blocking(io::stderr().lock())
}

pub(crate) fn async_stdin() -> impl AsyncRead + Send + Unpin {
    read_async(|chunk| stdin().read(chunk))
}

/// Calls a blocking `read` on another thread, until it returns 0.
pub(crate) fn read_async(
    read: impl FnMut(&mut [u8]) -> io::Result<usize> + Send + 'static,
) -> impl AsyncRead + Send + Unpin {
    let chunks = stream::try_unfold(read, |mut read| async {
        let read_chunk = move || -> io::Result<_> {
            let mut chunk = vec![0; READ_CHUNK_BYTES];
            let count = read(&mut chunk)?;
            chunk.truncate(count);
            Ok((count > 0).then_some((Bytes::from(chunk), read)))
        };
        spawn_blocking(read_chunk).await?
    });
    let chunks: BoxStream<'static, io::Result<Bytes>> = chunks.fuse().boxed();
    StreamReader::new(chunks)
}

/// Standard input and output as one bidirectional stream, as an SSH `ProxyCommand` needs.
pub(crate) fn stdio() -> Join<impl AsyncRead + Send + Unpin, AsyncStdout> {
    tokio::io::join(async_stdin(), AsyncStdout(None))
}

/// Writes and flushes on another thread, so that a slow reader does not block the caller's task.
pub(crate) async fn write_async<W: Write + 'static>(stream: fn() -> W, bytes: Vec<u8>) -> io::Result<()> {
    spawn_blocking(move || {
        let mut stream = stream();
        stream.write_all(&bytes).and_then(|()| stream.flush())
    })
    .await?
}

/// A stream that blocks even if its descriptor does not.
pub struct Blocking<T>(T);

impl<T: AsFd> Blocking<T> {
    fn retry<R>(&mut self, readiness: PollFlags, mut operation: impl FnMut(&mut T) -> io::Result<R>) -> io::Result<R> {
        loop {
            match operation(&mut self.0) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    retry_on_intr(|| poll(&mut [PollFd::new(&self.0, readiness)], None))?;
                }
                result => return result,
            }
        }
    }
}

impl<T: AsFd + Read> Read for Blocking<T> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(PollFlags::IN, |stream| stream.read(buffer))
    }
}

impl<T: AsFd + Write> Write for Blocking<T> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(PollFlags::OUT, |stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.retry(PollFlags::OUT, Write::flush)
    }
}

/// Standard output, with the write that is in progress.
pub(crate) struct AsyncStdout(Option<BoxFuture<'static, io::Result<()>>>);

impl AsyncWrite for AsyncStdout {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.as_mut().poll_flush(cx))?;
        self.0 = Some(Box::pin(write_async(stdout, bytes.to_vec())));
        // The first poll starts the write, which then continues without the caller.
        let _ = self.poll_flush(cx)?;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Some(writing) = &mut self.0 else { return Poll::Ready(Ok(())) };
        let written = ready!(writing.as_mut().poll(cx));
        self.0 = None;
        Poll::Ready(written)
    }

    /// Closes standard output by redirecting it to `/dev/null`, so that the reader sees EOF while this process still
    /// runs.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_flush(cx))?;
        let dev_null = File::options().write(true).open("/dev/null")?;
        Poll::Ready(rustix::stdio::dup2_stdout(dev_null).map_err(io::Error::from))
    }
}
