//! The write modes of `file`. An event is acknowledged once it is synced.

use super::{File, Mode};
use crate::connectors::shared::disk::{blocking, replace, state_file, writable};
use crate::hub::{Context, Unacked, measure};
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
    pub(super) async fn write(&self, context: Context<'_>) -> Result<()> {
        let path = writable(&self.config.path);
        let mode = self.config.mode;
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).append(mode == Mode::Append);
        let mut file = context.open(async || Ok(options.open(&path).await?)).await?;
        context.ready();
        if !file.metadata().await?.is_file() {
            let (file, gauge) = measure(file);
            return context.input().write(context, file, &self.format, Unacked::of_output(context.hub, gauge)).await;
        }
        let appends = mode == Mode::Append || self.continues(context).await?;
        if !appends && mode == Mode::Truncate {
            file.set_len(0).await?;
        }
        let end = if appends { file.seek(SeekFrom::End(0)).await? } else { 0 };
        let last_byte = blocking(move || {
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
        let unacked = Unacked::new(context.hub, None, Duration::MAX);
        context.input().write(context, Synced { file, handle, syncing: None }, &self.format, unacked).await
    }

    /// Whether the file contains output from an earlier run of this task, which the sources will not replay.
    async fn continues(&self, context: Context<'_>) -> Result<bool> {
        let Some(marker) = state_file(context, "written") else { return Ok(false) };
        let has_written = fs::read(&marker).await.is_ok_and(|path| path == self.config.path.as_bytes());
        if !has_written {
            replace(marker, self.config.path.clone().into()).await?;
        }
        context.hub.until(|| context.hub.is_ready()).await;
        Ok(has_written && context.hub.is_resuming.get())
    }
}

/// A file whose `flush` also syncs it.
struct Synced {
    file: fs::File,
    handle: Arc<std::fs::File>,
    syncing: Option<LocalBoxFuture<'static, io::Result<()>>>,
}

impl AsyncWrite for Synced {
    fn poll_write(mut self: Pin<&mut Self>, task: &mut task::Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.file).poll_write(task, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, task: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.file).poll_flush(task))?;
        let handle = self.handle.clone();
        let result = ready!(
            self.syncing.get_or_insert_with(|| Box::pin(blocking(move || handle.sync_data()))).as_mut().poll(task)
        );
        self.syncing = None;
        Poll::Ready(match result {
            // Files in /proc and /sys cannot be synced.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
            result => result,
        })
    }

    fn poll_shutdown(self: Pin<&mut Self>, task: &mut task::Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(task)
    }
}
