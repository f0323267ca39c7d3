//! Detects archives that were corrupted on this node's disk, and removes them so that replication fetches them again.

use super::Blobs;
use crate::resources::upload::CHUNK_BYTES;
use longshore_archive::Hashing;
use longshore_wire::Digest;
use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A verified file is not hashed again for this long, unless its metadata changes.
const VERIFY_CACHE_TTL: Duration = Duration::from_secs(600);
/// The shorter TTL after a worker has reported corruption. It prevents workers from forcing constant hashing.
const MIN_REVERIFY_INTERVAL: Duration = Duration::from_secs(10);

/// Inode, size, and ctime in seconds and nanoseconds.
type FileStamp = (u64, u64, i64, i64);

/// The archives that recently passed verification.
#[derive(Debug, Default)]
pub(super) struct VerifyCache {
    /// Each archive's file metadata at its last successful verification, and the time of that verification.
    stamps: Mutex<HashMap<Digest, (FileStamp, Instant)>>,
    /// Serializes hashing, because a thousand workers may request the same archive at once.
    hash_lock: tokio::sync::Mutex<()>,
}

impl Blobs {
    /// Returns the size of an archive, if this node has an intact copy.
    pub(crate) async fn verify(&self, digest: Digest) -> Option<u64> {
        let metadata = fs::metadata(self.path(&digest)).ok()?;
        let is_cached = || {
            self.stamps().get(&digest).is_some_and(|(cached, verified_at)| {
                *cached == file_stamp(&metadata) && verified_at.elapsed() < VERIFY_CACHE_TTL
            })
        };
        if !is_cached() {
            let blobs = self.clone();
            let _guard = self.inner.verify_cache.hash_lock.lock().await;
            if !is_cached() {
                return longshore_spawn::spawn_blocking(move || blobs.verify_or_remove(digest)).await.ok()?;
            }
        }
        Some(metadata.len())
    }

    /// Forces the archive to be hashed again, because a receiver has reported it as corrupt.
    pub(crate) fn invalidate(&self, digest: Digest) {
        self.stamps()
            .retain(|cached, (_, verified_at)| *cached != digest || verified_at.elapsed() < MIN_REVERIFY_INTERVAL);
    }

    /// Hashes an archive, and returns its size if it is intact. Removes it if it is corrupt. Blocks.
    fn verify_or_remove(&self, digest: Digest) -> Option<u64> {
        let path = self.path(&digest);
        let file = File::open(&path).ok()?;
        let metadata = file.metadata().ok()?;
        let mut hasher = Hashing::new(io::sink());
        if io::copy(&mut BufReader::with_capacity(CHUNK_BYTES, &file), &mut hasher).is_ok()
            && hasher.finish().0 == digest
        {
            self.record_verified(digest, &metadata);
            return Some(metadata.len());
        }
        let _guard = self.lock_dir();
        // An intact copy may have replaced the file in the meantime.
        if fs::metadata(&path).is_ok_and(|current| current.ino() == metadata.ino()) {
            let removed = fs::remove_file(&path);
            tracing::error!(%digest, ?removed, "an archive on this node's disk is corrupt; fetching it from another control node");
        }
        None
    }

    pub(super) fn record_verified(&self, digest: Digest, metadata: &Metadata) {
        let mut stamps = self.stamps();
        stamps.retain(|_, (_, verified_at)| verified_at.elapsed() < VERIFY_CACHE_TTL);
        stamps.insert(digest, (file_stamp(metadata), Instant::now()));
    }

    /// Locks the cache of verified archives, which holds each file's metadata and when it was verified.
    fn stamps(&self) -> MutexGuard<'_, HashMap<Digest, (FileStamp, Instant)>> {
        self.inner.verify_cache.stamps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn file_stamp(metadata: &Metadata) -> FileStamp {
    (metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec())
}
