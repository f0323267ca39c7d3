//! The write modes of `file`. An event is acknowledged once it is synced. A full disk blocks the sink.

use super::{File, Mode};
use crate::connectors::shared::disk::{
    Blocking, is_disk_full, replace_file, retry_while_full, run_blocking, state_file, writable_path,
};
use crate::hub::{Context, UnackedEvents, attach_gauge};
use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use longshore_util::atomic_file::sync_parent;
use rustix::fs::{FallocateFlags, fallocate};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{self, Poll, ready};
use std::time::Duration;
use tokio::fs;
use tokio::io::{AsyncSeekExt, AsyncWrite};

impl File {
    /// Runs the sink: writes input events to the file until the input queue closes.
    pub(super) async fn write(&self, context: Context<'_>) -> Result<()> {
        let path = writable_path(&self.config.path);
        let mode = self.config.mode;
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).append(mode == Mode::Append);
        let mut file = context.open_with_retry(async || Ok(options.open(&path).await?)).await?;
        context.mark_ready();
        if !file.metadata().await?.is_file() {
            let (file, gauge) = attach_gauge(file);
            return context.input().write(context, file, &self.format, UnackedEvents::for_output(context, gauge)).await;
        }
        let should_append = mode == Mode::Append || self.has_earlier_output(context).await?;
        if !should_append && mode == Mode::Truncate {
            file.set_len(0).await?;
        }
        let end = if should_append { file.seek(SeekFrom::End(0)).await? } else { 0 };
        let last_byte = run_blocking(move || {
            // A user may be allowed to write the file, but not to read it or its directory.
            let _ = sync_parent(&path);
            let mut byte = [0];
            std::fs::File::open(path).ok()?.read_exact_at(&mut byte, end.checked_sub(1)?).ok().map(|()| byte[0])
        });
        let mut buffer = Vec::new();
        // Terminate a line that a crash left incomplete, so that it does not corrupt the next one.
        if let Some((last, terminator)) = last_byte.await.zip(self.format.terminator())
            && last != terminator
        {
            buffer.push(terminator);
        }
        let writer = Rc::new(Blocking::new(BatchWriter { file: file.into_std().await, interrupted_at: None }));
        let file = SyncedFile { context, path: &self.config.path, writer, buffer, pending_flush: None };
        let unacked = UnackedEvents::new(context, None, Duration::MAX);
        context.input().write(context, file, &self.format, unacked).await
    }

    /// Whether the file contains output from an earlier run of this task, which the sources will not replay.
    async fn has_earlier_output(&self, context: Context<'_>) -> Result<bool> {
        let Some(marker) = state_file(context, "written") else { return Ok(false) };
        let has_written = fs::read(&marker).await.is_ok_and(|path| path == self.config.path.as_bytes());
        if !has_written {
            let write = async || replace_file(marker.clone(), self.config.path.clone().into()).await;
            retry_while_full(context, "the data directory", write).await?;
        }
        context.hub.wait_until(|| context.hub.is_ready()).await;
        Ok(has_written && context.hub.is_resuming.get())
    }
}

/// A file that buffers writes. Its `flush` writes and syncs them, and waits while the disk is full.
struct SyncedFile<'a> {
    context: Context<'a>,
    path: &'a str,
    writer: Rc<Blocking<BatchWriter>>,
    buffer: Vec<u8>,
    pending_flush: Option<LocalBoxFuture<'a, io::Result<()>>>,
}

impl AsyncWrite for SyncedFile<'_> {
    fn poll_write(mut self: Pin<&mut Self>, _: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.buffer.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        let Self { context, path, writer, buffer, pending_flush } = &mut *self;
        let flush = pending_flush.get_or_insert_with(|| {
            Box::pin(write_batch(*context, path, writer.clone(), Arc::new(std::mem::take(buffer))))
        });
        let result = ready!(flush.as_mut().poll(cx));
        *pending_flush = None;
        Poll::Ready(result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}

async fn write_batch(
    context: Context<'_>,
    path: &str,
    writer: Rc<Blocking<BatchWriter>>,
    batch: Arc<Vec<u8>>,
) -> io::Result<()> {
    let write = async || {
        let batch = batch.clone();
        writer.call(move |writer| writer.write(&batch)).await
    };
    retry_while_full(context, path, write).await
}

/// Writes batches so that a full disk leaves neither a part of one nor a duplicate in the file. All calls block.
struct BatchWriter {
    file: std::fs::File,
    /// After a failed write, how many bytes of its batch remain in the file.
    interrupted_at: Option<usize>,
}

impl BatchWriter {
    /// Writes and syncs a batch. After an error, it must be called with the same batch.
    fn write(&mut self, batch: &[u8]) -> io::Result<()> {
        let mut written = self.interrupted_at.unwrap_or(0);
        if self.interrupted_at.is_some() {
            self.reserve((batch.len() - written) as u64)?;
        }
        let result = self.write_and_sync(batch, &mut written);
        self.interrupted_at = None;
        if result.as_ref().is_err_and(is_disk_full) {
            let is_removed = self.remove_tail(written as u64).unwrap_or(false);
            if !is_removed && written == batch.len() {
                // After a failed sync the bytes may be lost, although the next sync succeeds.
                return result.map_err(io::Error::other);
            }
            self.interrupted_at = Some(if is_removed { 0 } else { written });
        }
        result
    }

    fn write_and_sync(&mut self, batch: &[u8], written: &mut usize) -> io::Result<()> {
        while *written < batch.len() {
            match self.file.write(&batch[*written..])? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                length => *written += length,
            }
        }
        match self.file.sync_data() {
            // Files in /proc and /sys cannot be synced.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            result => result,
        }
    }

    /// Allocates the space for a retry, so that readers do not see the file grow and shrink with each attempt.
    fn reserve(&mut self, length: u64) -> io::Result<()> {
        let offset = self.file.stream_position()?;
        match fallocate(&self.file, FallocateFlags::KEEP_SIZE, offset, length).map_err(io::Error::from) {
            Err(error) if is_disk_full(&error) => Err(error),
            // Not every file system supports this.
            _ => Ok(()),
        }
    }

    /// Removes the last `length` bytes that were written. Returns false if other data follows them.
    fn remove_tail(&mut self, length: u64) -> io::Result<bool> {
        let end = self.file.stream_position()?;
        if length == 0 || self.file.metadata()?.len() != end {
            return Ok(length == 0);
        }
        self.file.set_len(end - length)?;
        self.file.seek(SeekFrom::Start(end - length))?;
        Ok(true)
    }
}
