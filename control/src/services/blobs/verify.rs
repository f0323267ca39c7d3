//! Finds archives that were damaged on this node's disk. They are removed, so replication fetches them again.

use super::Blobs;
use crate::services::incoming::CHUNK;
use longshore_archive::Hashing;
use longshore_wire::Digest;
use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// For this long, a file whose metadata has not changed is not hashed again.
const TRUST: Duration = Duration::from_secs(600);
/// The same after a worker has complained. Workers must not be able to keep this node hashing.
const DOUBT: Duration = Duration::from_secs(10);

/// Inode, size and time of the last change.
type Stamp = (u64, u64, i64, i64);

/// The archives that were found intact.
#[derive(Debug, Default)]
pub(super) struct Verified {
    stamps: Mutex<HashMap<Digest, (Stamp, Instant)>>,
    /// A thousand workers ask for the same archive at once.
    hashing: tokio::sync::Mutex<()>,
}

impl Blobs {
    /// The size of an archive, if it is here and intact.
    pub(crate) async fn verify(&self, digest: Digest) -> Option<u64> {
        let found = fs::metadata(self.path(&digest)).ok()?;
        let is_known =
            || self.stamps().get(&digest).is_some_and(|(known, at)| *known == stamp(&found) && at.elapsed() < TRUST);
        if !is_known() {
            let (blobs, _turn) = (self.clone(), self.inner.verified.hashing.lock().await);
            if !is_known() {
                return tokio::task::spawn_blocking(move || blobs.hash(digest)).await.ok()?;
            }
        }
        Some(found.len())
    }

    /// A receiver has found the archive damaged.
    pub(crate) fn distrust(&self, digest: Digest) {
        self.stamps().retain(|known, (_, at)| *known != digest || at.elapsed() < DOUBT);
    }

    fn hash(&self, digest: Digest) -> Option<u64> {
        let path = self.path(&digest);
        let file = File::open(&path).ok()?;
        let (found, mut hash) = (file.metadata().ok()?, Hashing::new(io::sink()));
        if io::copy(&mut BufReader::with_capacity(CHUNK, &file), &mut hash).is_ok() && hash.finish().0 == digest {
            let mut stamps = self.stamps();
            stamps.retain(|_, (_, at)| at.elapsed() < TRUST);
            stamps.insert(digest, (stamp(&found), Instant::now()));
            return Some(found.len());
        }
        let _naming = self.naming();
        // A good copy may have arrived meanwhile.
        if fs::metadata(&path).is_ok_and(|now| now.ino() == found.ino()) {
            let removed = fs::remove_file(&path);
            tracing::error!(%digest, ?removed, "an archive on this node's disk is damaged; asking the other control nodes for it");
        }
        None
    }

    fn stamps(&self) -> MutexGuard<'_, HashMap<Digest, (Stamp, Instant)>> {
        self.inner.verified.stamps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn stamp(file: &Metadata) -> Stamp {
    (file.ino(), file.len(), file.ctime(), file.ctime_nsec())
}
