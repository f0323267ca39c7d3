//! The write modes of `file`. An event is acknowledged once it is synced.

use super::{File, Mode};
use crate::connectors::shared::disk::{replace_file, run_blocking, state_file, writable_path};
use crate::hub::{Context, UnackedEvents, attach_gauge};
use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use longshore_util::atomic_file::sync_parent;
use std::io::{self, SeekFrom};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, ready};
use std::time::Duration;
use tokio::fs;
use tokio::io::{AsyncSeekExt, AsyncWrite, AsyncWriteExt};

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
        // Terminate a line that a crash left incomplete, so that it does not corrupt the next one.
        if let Some((last, terminator)) = last_byte.await.zip(self.format.terminator())
            && last != terminator
        {
            file.write_all(&[terminator]).await?;
        }
        let handle = Arc::new(file.try_clone().await?.into_std().await);
        let unacked = UnackedEvents::new(context, None, Duration::MAX);
        context.input().write(context, SyncedFile { file, handle, pending_sync: None }, &self.format, unacked).await
    }

    /// Whether the file contains output from an earlier run of this task, which the sources will not replay.
    async fn has_earlier_output(&self, context: Context<'_>) -> Result<bool> {
        let Some(marker) = state_file(context, "written") else { return Ok(false) };
        let has_written = fs::read(&marker).await.is_ok_and(|path| path == self.config.path.as_bytes());
        if !has_written {
            replace_file(marker, self.config.path.clone().into()).await?;
        }
        context.hub.wait_until(|| context.hub.is_ready()).await;
        Ok(has_written && context.hub.is_resuming.get())
    }
}

/// A file whose `flush` also syncs it.
struct SyncedFile {
    file: fs::File,
    /// A second handle to the file, used to sync it on a blocking thread.
    handle: Arc<std::fs::File>,
    pending_sync: Option<LocalBoxFuture<'static, io::Result<()>>>,
}

impl AsyncWrite for SyncedFile {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.file).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.file).poll_flush(cx))?;
        let handle = self.handle.clone();
        let result = ready!(
            self.pending_sync
                .get_or_insert_with(|| Box::pin(run_blocking(move || handle.sync_data())))
                .as_mut()
                .poll(cx)
        );
        self.pending_sync = None;
        Poll::Ready(match result {
            // Files in /proc and /sys cannot be synced.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            result => result,
        })
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(cx)
    }
}
