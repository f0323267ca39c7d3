//! The packed data directories that wait for their download, in `exports/ID`.
//!
//! An export does not change, so its download can resume at any offset, even while the task is running or after the
//! worker has restarted. Its modification time is the time of its last use.

use crate::data_dir::create_private_dir;
use crate::download::run_blocking;
use crate::tasks::transfer_failure;
use longshore_transport::Stream;
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::data_transfer::ExportRead;
use longshore_wire::{Code, Failure, RequestId};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tempfile::TempPath;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, sleep_until};

/// An export that is not read for this long is removed.
const RETENTION: Duration = Duration::from_secs(24 * 3600);
/// A new export replaces those that have been idle for this long. The worker is evidently reachable, so their callers
/// have given up.
const MIN_IDLE_BEFORE_EVICTION: Duration = Duration::from_secs(300);
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
const READ_BUFFER_BYTES: usize = 64 * 1024;

#[derive(Clone)]
pub(super) struct Exports {
    pub(super) dir: PathBuf,
}

impl Exports {
    /// Creates an empty export, which is removed on drop unless the caller keeps it.
    pub(super) async fn create(&self, id: RequestId) -> Result<TempPath, Failure> {
        self.remove_idle(MIN_IDLE_BEFORE_EVICTION).await;
        let dir = self.dir.clone();
        let path = self.path(id);
        let create = move || {
            create_private_dir(&dir)?;
            atomic_file::create(&path, PRIVATE_MODE)?;
            TempPath::try_from_path(path)
        };
        run_blocking(|| create().map_err(transfer_failure)).await
    }

    pub(super) async fn delete(&self, id: RequestId) -> Result<(), Failure> {
        match tokio::fs::remove_file(self.path(id)).await {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(transfer_failure(error)),
            _ => Ok(()),
        }
    }

    /// Streams an export to a caller.
    pub(super) async fn read(&self, request: ExportRead, mut stream: Stream) {
        if let Err(failure) = self.send(request, &mut stream).await {
            stream.reset(failure);
        }
    }

    /// Periodically removes abandoned exports.
    pub(super) async fn sweep_loop(self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.remove_idle(RETENTION).await;
        }
    }

    async fn send(&self, ExportRead { id, mut offset, rate }: ExportRead, stream: &mut Stream) -> Result<(), Failure> {
        let file = tokio::fs::File::open(self.path(id)).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound => Failure::new(Code::NotFound, "the worker has no such export; save the data again"),
            _ => transfer_failure(error),
        })?;
        let file = Arc::new(file.into_std().await);
        let disconnected = |error| Failure::new(Code::Unavailable, format!("the caller disconnected: {error}"));
        let rate = rate.unwrap_or(u64::MAX).max(1);
        // At most a second's worth, so that the caller sees progress.
        let block_bytes = READ_BUFFER_BYTES.min(usize::try_from(rate).unwrap_or(usize::MAX));
        let mut due = Instant::now();
        loop {
            let file = Arc::clone(&file);
            let block = run_blocking(move || read_block(&file, offset, block_bytes).map_err(transfer_failure)).await?;
            if block.is_empty() {
                return stream.shutdown().await.map_err(disconnected);
            }
            offset += block.len() as u64;
            due += Duration::from_secs_f64(block.len() as f64 / rate as f64);
            stream.send(block.into()).await.map_err(disconnected)?;
            sleep_until(due).await;
        }
    }

    async fn remove_idle(&self, min_idle: Duration) {
        let dir = self.dir.clone();
        let removed = run_blocking(move || {
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let last_used = entry.metadata().and_then(|metadata| metadata.modified());
                if last_used.is_ok_and(|time| time.elapsed().unwrap_or_default() >= min_idle) {
                    fs::remove_file(entry.path()).map_err(transfer_failure)?;
                }
            }
            Ok(())
        });
        if let Err(failure) = removed.await {
            tracing::warn!(%failure, "cannot remove an abandoned export");
        }
    }

    fn path(&self, id: RequestId) -> PathBuf {
        self.dir.join(id.to_string())
    }
}

fn read_block(file: &File, offset: u64, max_bytes: usize) -> io::Result<Vec<u8>> {
    // A disk that has become read-only must not stop the download.
    let _ = file.set_modified(SystemTime::now());
    let mut block = vec![0; max_bytes];
    let count = file.read_at(&mut block, offset)?;
    block.truncate(count);
    Ok(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn new_export_evicts_only_those_that_nobody_reads() {
        let dir = tempfile::tempdir().unwrap();
        let exports = Exports { dir: dir.path().to_owned() };
        let ids = [1, 2, 3].map(RequestId::from_u128);
        let old_files = [ids[0], ids[1]].map(|id| File::create_new(exports.path(id)).unwrap());
        for file in &old_files {
            file.set_modified(SystemTime::now() - 2 * MIN_IDLE_BEFORE_EVICTION).unwrap();
        }
        read_block(&old_files[1], 0, 1).unwrap();
        let _new = exports.create(ids[2]).await.unwrap();
        assert_eq!(ids.map(|id| exports.path(id).exists()), [false, true, true]);
    }
}
