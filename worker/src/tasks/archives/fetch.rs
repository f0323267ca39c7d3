//! Downloads an archive and unpacks it.

use super::Archives;
use crate::clock::boot_ms;
use crate::data_dir::create_traversable_dir;
use crate::download::{DownloadSource, PartialDownload, disk_failure, run_blocking};
use longshore_archive::{ArchiveError, Fingerprint, Hashing, Limits, peek, repair, unpack, unpacked_size};
use longshore_wire::{Code, Digest, Failure};
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::sleep;

/// A download is paused after it has had no waiter for this long. The owner polls more often than that.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the failure of a download is remembered. The tasks that await the archive poll more often than that.
const FAILURE_RETENTION_MS: u64 = 3000;

/// Broadcasts the result of a download to all its waiters.
type FetchResultSender = watch::Sender<Option<Result<(), Failure>>>;

/// A download in progress.
pub(super) struct Fetch {
    outcome: FetchResultSender,
    /// The archive's size in bytes, if it is known.
    size: Option<u64>,
}

impl Archives {
    /// Downloads an archive unless it is cached and intact. Concurrent callers share one download, which continues for
    /// [`IDLE_TIMEOUT`] after the last caller has left.
    ///
    /// # Errors
    /// [`Code::NoSpace`], [`Code::Corrupt`], [`Code::Unsupported`] if this release cannot unpack the archive, or the
    /// error of the transfer.
    pub(crate) async fn fetch(self: &Arc<Self>, digest: Digest, size: Option<u64>) -> Result<(), Failure> {
        if self.check(digest).await {
            return Ok(());
        }
        let start_fetch = || {
            let outcome = FetchResultSender::default();
            let fetch = Arc::clone(self).run_fetch(digest, size, outcome.clone());
            self.background.spawn_task(fetch);
            Fetch { outcome, size }
        };
        let mut outcome = self.state().fetches.entry(digest).or_insert_with(start_fetch).outcome.subscribe();
        let result = outcome.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result
            .unwrap_or_else(|| Err(Failure::new(Code::Unavailable, "the archive download was interrupted; try again")))
    }

    /// Returns the bytes received so far and the archive's size, if it is being downloaded.
    pub(crate) fn download_progress(&self, digest: Digest) -> Option<(u64, u64)> {
        let size = self.state().fetches.get(&digest)?.size?;
        Some((self.downloader.spool.received_bytes(digest), size))
    }

    /// Returns the bytes on the line for an archive that this worker process has recently downloaded.
    pub(crate) fn downloaded_bytes(&self, digest: Digest) -> Option<u64> {
        self.downloader.meter.bytes(digest)
    }

    /// Returns when and why a download has just failed, if this worker cannot store or unpack the archive.
    pub(crate) fn recent_download_failure(&self, digest: Digest) -> Option<(u64, String)> {
        let (failed_at, reason) = self.state().failed_fetches.get(&digest)?.clone();
        (boot_ms() < failed_at + FAILURE_RETENTION_MS).then_some((failed_at, reason))
    }

    /// Installs an archive as if these bytes had been downloaded.
    #[cfg(test)]
    pub(crate) async fn insert(self: &Arc<Self>, digest: Digest, bytes: &[u8]) -> Result<(), Failure> {
        let partial = self.downloader.spool.claim(digest).await;
        io::Write::write_all(&mut partial.open()?, bytes).map_err(disk_failure)?;
        self.install(digest, partial).await
    }

    /// Runs a download and broadcasts its result, or `None` if all waiters have left.
    async fn run_fetch(self: Arc<Self>, digest: Digest, size: Option<u64>, outcome: FetchResultSender) {
        let abandoned = async {
            loop {
                outcome.closed().await;
                sleep(IDLE_TIMEOUT).await;
                if outcome.is_closed() {
                    return;
                }
            }
        };
        let result = tokio::select! {
            result = self.download(digest, size) => Some(result),
            () = abandoned => None,
        };
        let mut state = self.state();
        state.fetches.remove(&digest);
        let now = boot_ms();
        state.failed_fetches.retain(|_, (failed_at, _)| now < *failed_at + FAILURE_RETENTION_MS);
        if let Some(Err(Failure { code: Code::NoSpace | Code::Unsupported, message, .. })) = &result {
            state.failed_fetches.insert(digest, (now, message.to_string()));
        }
        outcome.send_replace(result);
    }

    async fn download(self: &Arc<Self>, digest: Digest, size: Option<u64>) -> Result<(), Failure> {
        let partial = self.downloader.spool.claim(digest).await;
        let Some(file) = self.open_download(digest, &partial)? else { return Ok(()) };
        let source = DownloadSource::Archive(digest, size);
        let bases = self.bases(digest);
        // The download refers to these, even if their tasks stop meanwhile.
        let _pins = Vec::from_iter(bases.iter().filter(|base| base.is_in_use).map(|base| self.pin(base.digest)));
        let mut is_rebuilt = self.downloader.try_difference(source, bases, &file).await;
        self.remove_corrupt_copy(digest).await?;
        if is_rebuilt.as_ref().is_err_and(|failure| failure.code == Code::NoSpace) {
            // The download may fit now that the corrupt copy is gone.
            is_rebuilt = self.downloader.try_difference(source, self.bases(digest), &file).await;
        }
        // An open file would keep its room on the disk after it is discarded.
        drop(file);
        if !is_rebuilt? {
            return self.download_rest(digest, size, partial).await;
        }
        match self.install(digest, partial).await {
            Err(failure) if failure.code == Code::Corrupt => {
                tracing::warn!(%digest, %failure, "a difference gave a wrong archive; downloading the whole");
                self.download_rest(digest, size, self.downloader.spool.claim(digest).await).await
            }
            installed => installed,
        }
    }

    async fn download_rest(
        self: &Arc<Self>,
        digest: Digest,
        size: Option<u64>,
        partial: PartialDownload,
    ) -> Result<(), Failure> {
        let Some(file) = self.open_download(digest, &partial)? else { return Ok(()) };
        self.downloader.download_remaining(DownloadSource::Archive(digest, size), &file).await?;
        self.install(digest, partial).await
    }

    /// Opens the file to download into, or returns `None` if the archive has arrived in the meantime.
    fn open_download(&self, digest: Digest, partial: &PartialDownload) -> Result<Option<File>, Failure> {
        if self.find(digest).is_some() { Ok(None) } else { partial.open().map(Some) }
    }

    /// Removes any corrupt copy of an archive to free space, unless a running task uses it.
    async fn remove_corrupt_copy(self: &Arc<Self>, digest: Digest) -> Result<(), Failure> {
        if !self.state().running.contains(&digest) {
            let archives = Arc::clone(self);
            run_blocking(move || archives.remove(digest).map_err(disk_failure)).await?;
        }
        Ok(())
    }

    /// Unpacks a completed download into the cache, and deletes the downloaded file.
    async fn install(self: &Arc<Self>, digest: Digest, partial: PartialDownload) -> Result<(), Failure> {
        let archives = Arc::clone(self);
        run_blocking(move || {
            archives.unpack(digest, &partial)?;
            partial.discard();
            tracing::info!(%digest, "received archive");
            archives.state().claims.arrivals.insert(digest, Instant::now());
            archives.cached.send_if_modified(|held| held.insert(digest));
            Ok(())
        })
        .await
    }

    /// Unpacks a download and verifies its digest. If unpacking fails but the digest matches, the download is retained,
    /// so that it is not transferred again.
    fn unpack(&self, digest: Digest, partial: &PartialDownload) -> Result<(), Failure> {
        let limits = Limits::default();
        let dir = self.path(digest);
        let bases = self.bases(digest);
        let has_digest = || {
            let mut hash = Hashing::new(io::sink());
            partial.content(bases.clone()).is_ok_and(|mut it| io::copy(&mut it, &mut hash).is_ok())
                && hash.finish().0 == digest
        };
        let to_failure = |error| {
            let message = format!("archive {digest}: {error}");
            match error {
                ArchiveError::Io { source, .. } => disk_failure(source),
                _ if has_digest() => Failure::new(Code::Unsupported, message),
                _ => {
                    partial.discard();
                    Failure::new(Code::Corrupt, message)
                }
            }
        };
        let needed = unpacked_size(&peek(partial.content(bases.clone())?, &limits).map_err(to_failure)?);
        create_traversable_dir(&self.dir).map_err(disk_failure)?;
        let reader = partial.reader(bases.clone(), needed, &self.downloader.spool.budget)?;
        if dir.is_dir() {
            return repair(reader, digest, &limits, &dir).map_err(to_failure);
        }
        let manifest = unpack(reader, digest, &limits, &self.dir, &digest.to_string()).map_err(to_failure)?;
        // Every file has just been hashed, so the first start need not do that again.
        let fingerprint = Fingerprint::of(&dir, &manifest.files);
        self.state().verified.insert(digest, (fingerprint, Instant::now()));
        Ok(())
    }
}
