//! Epoch fencing. Persists the highest epoch that the worker has accepted, the cluster id and the worker's short id.
//!
//! An epoch is written to disk before any command with that epoch is executed, so that a restarted worker still rejects
//! a replaced owner. The epoch is reset only if the worker joins a cluster with a different name, or if the file is
//! corrupt. The next owner then supplies all values again. It accepts the worker only after a read index has proven
//! that it is the current owner.

use crate::data_folder::identity::set_aside;
use crate::data_folder::replace;
use longshore_wire::{ClusterId, Code, Digest, Epoch, Failure, ShortId, encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

const FORMAT: u32 = 1;

/// The worker's persistent record of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remembered {
    format: u32,
    cluster: String,
    /// `None` until an owner has sent it.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The highest epoch that the worker has accepted.
    pub(crate) epoch: Epoch,
    /// `None` until an owner has assigned it.
    pub(crate) short_id: Option<ShortId>,
}

/// The on-disk format. It has a checksum because one corrupt digit in the epoch or the cluster id would make the worker
/// reject every owner.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    known: Remembered,
    /// Release 0.1.0 neither writes nor reads this field.
    checksum: Option<Digest>,
}

impl Remembered {
    fn checksum(&self) -> Digest {
        Digest(Sha256::digest(encode(&(self.cluster_id, self.epoch))).into())
    }
}

/// Rejects commands from an owner that has been replaced.
pub(crate) struct Fence {
    path: PathBuf,
    /// Held while the file is written, so that writes stay ordered even if a caller is cancelled.
    writing: Arc<Mutex<()>>,
    known: Arc<watch::Sender<Remembered>>,
}

impl Fence {
    /// Loads the state from `path`. Starts from epoch 0 if the file is missing, corrupt or from another cluster.
    pub(crate) fn open(path: &Path, cluster: &str) -> Self {
        let fresh = Remembered {
            format: FORMAT,
            cluster: cluster.to_owned(),
            cluster_id: None,
            epoch: Epoch(0),
            short_id: None,
        };
        let known = match read(path) {
            Ok(known) if known.cluster == cluster => known,
            Ok(known) => {
                tracing::warn!(
                    before = known.cluster,
                    now = cluster,
                    "the cluster name has changed; resetting the stored epoch and ids"
                );
                fresh
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => fresh,
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "cluster state file is corrupt; it will be rebuilt when the worker connects");
                set_aside(path);
                fresh
            }
        };
        Self { path: path.to_owned(), writing: Arc::default(), known: Arc::new(watch::channel(known).0) }
    }

    /// Returns a copy of the current state.
    pub(crate) fn known(&self) -> Remembered {
        self.known.borrow().clone()
    }

    /// Checks and persists an owner's epoch. Call this before executing a command with that epoch.
    ///
    /// # Errors
    /// [`Code::StaleEpoch`] if a higher epoch has been accepted; [`Code::Internal`] if the file cannot be written.
    pub(crate) async fn admit(&self, epoch: Epoch) -> Result<(), Failure> {
        self.update(epoch, |_| ()).await
    }

    /// Like [`Fence::admit`], but also persists the ids that the cluster has assigned.
    ///
    /// # Errors
    /// See [`Fence::admit`].
    pub(crate) async fn accept(
        &self,
        epoch: Epoch,
        short_id: ShortId,
        cluster_id: Option<ClusterId>,
    ) -> Result<(), Failure> {
        self.update(epoch, |known| {
            known.short_id = Some(short_id);
            known.cluster_id = cluster_id.or(known.cluster_id);
        })
        .await
    }

    async fn update(&self, epoch: Epoch, change: impl FnOnce(&mut Remembered)) -> Result<(), Failure> {
        let order = Arc::clone(&self.writing).lock_owned().await;
        let before = self.known();
        if epoch < before.epoch {
            let message =
                format!("the owner with epoch {epoch} was replaced: this worker is at epoch {}", before.epoch);
            return Err(Failure::new(Code::StaleEpoch, message));
        }
        let mut after = Remembered { epoch, ..before.clone() };
        change(&mut after);
        if after == before {
            return Ok(());
        }
        let stored = Stored { checksum: Some(after.checksum()), known: after.clone() };
        let bytes = serde_json::to_vec_pretty(&stored).expect("the fence state always serializes to JSON");
        let path = self.path.clone();
        let known = Arc::clone(&self.known);
        let written = tokio::task::spawn_blocking(move || {
            let _write_guard = order;
            replace(&path, &bytes)?;
            known.send_replace(after);
            Ok(())
        });
        match written.await.map_err(io::Error::other).flatten() {
            Ok(()) => Ok(()),
            Err(error) => Err(Failure::new(
                Code::Internal,
                format!("cannot persist the owner's epoch to {}: {error}", self.path.display()),
            )),
        }
    }
}

fn read(path: &Path) -> io::Result<Remembered> {
    let Stored { known, checksum } = serde_json::from_slice(&std::fs::read(path)?)?;
    if known.format != FORMAT {
        return Err(io::Error::other(format!("unknown format version {}", known.format)));
    }
    if checksum.is_some_and(|checksum| checksum != known.checksum()) {
        return Err(io::Error::other("checksum mismatch"));
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lower_epoch_is_rejected_even_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        let fence = Fence::open(&path, "prod");
        fence.accept(Epoch(7), ShortId(3), Some(ClusterId::from_u128(1))).await.unwrap();
        fence.admit(Epoch(7)).await.unwrap();
        assert_eq!(fence.admit(Epoch(6)).await.unwrap_err().code, Code::StaleEpoch);
        let again = Fence::open(&path, "prod");
        assert_eq!(again.admit(Epoch(6)).await.unwrap_err().code, Code::StaleEpoch);
        assert_eq!(again.known().short_id, Some(ShortId(3)));
        assert_eq!(Fence::open(&path, "other").known().epoch, Epoch(0));
    }

    #[tokio::test]
    async fn corrupt_file_is_rebuilt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        Fence::open(&path, "prod").admit(Epoch(7)).await.unwrap();
        let changed = std::fs::read_to_string(&path).unwrap().replace(": 7", ": 9");
        for damage in ["", "{", "\0\0\0", &changed] {
            std::fs::write(&path, damage).unwrap();
            Fence::open(&path, "prod").admit(Epoch(8)).await.unwrap();
            assert_eq!(Fence::open(&path, "prod").known().epoch, Epoch(8));
        }
    }
}
