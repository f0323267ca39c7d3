//! What the worker remembers of its cluster: the highest epoch that it has obeyed, the cluster's id, its own short id.
//!
//! An epoch is on disk before an order of it is carried out, so that a restarted worker still refuses an owner that was
//! replaced. An epoch is forgotten only when the worker joins a cluster with another name, or when the file is damaged. The next
//! owner supplies all of it again, and accepts the worker only after a read index has proven that it is the current owner.

use crate::data_folder::identity::set_aside;
use crate::data_folder::replace;
use longshore_wire::{ClusterId, Code, Digest, Epoch, Failure, ShortId, encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// Version of the file's format.
const FORMAT: u32 = 1;

/// The content of the file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Remembered {
    format: u32,
    cluster: String,
    /// The cluster's id, once known.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The highest epoch obeyed.
    pub(crate) epoch: Epoch,
    /// The short id, once known.
    pub(crate) short_id: Option<ShortId>,
}

/// The file. With a changed digit in the epoch or the cluster's id, the worker would refuse every owner.
#[derive(Serialize, Deserialize)]
struct Stored {
    #[serde(flatten)]
    known: Remembered,
    /// Release 0.1.0 neither writes nor reads it.
    checksum: Option<Digest>,
}

impl Remembered {
    fn checksum(&self) -> Digest {
        Digest(Sha256::digest(encode(&(self.cluster_id, self.epoch))).into())
    }
}

/// Refuses orders of a replaced owner.
pub(crate) struct Fence {
    path: PathBuf,
    /// Held while the file is written, so that writes keep their order, also when the caller no longer waits.
    writing: Arc<Mutex<()>>,
    known: Arc<watch::Sender<Remembered>>,
}

impl Fence {
    /// Reads the file, if there is one.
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
                tracing::warn!(before = known.cluster, now = cluster, "this worker now belongs to another cluster");
                fresh
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => fresh,
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "this file is damaged; it is rebuilt when the worker connects");
                set_aside(path);
                fresh
            }
        };
        Self { path: path.to_owned(), writing: Arc::default(), known: Arc::new(watch::channel(known).0) }
    }

    /// The present content.
    pub(crate) fn known(&self) -> Remembered {
        self.known.borrow().clone()
    }

    /// Writes down an owner's epoch, before an order of it is carried out.
    ///
    /// # Errors
    /// [`Code::StaleEpoch`] for a lower epoch than the highest one; [`Code::Internal`] when the file cannot be written.
    pub(crate) async fn admit(&self, epoch: Epoch) -> Result<(), Failure> {
        self.update(epoch, |_| ()).await
    }

    /// As [`Fence::admit`]; also writes down the ids that the cluster has given.
    ///
    /// # Errors
    /// As [`Fence::admit`].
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
            let text = format!("the owner with epoch {epoch} was replaced: this worker obeys epoch {}", before.epoch);
            return Err(Failure::new(Code::StaleEpoch, text));
        }
        let mut after = Remembered { epoch, ..before.clone() };
        change(&mut after);
        if after == before {
            return Ok(());
        }
        let stored = Stored { checksum: Some(after.checksum()), known: after.clone() };
        let bytes = serde_json::to_vec_pretty(&stored).expect("plain values are JSON");
        let (path, known) = (self.path.clone(), Arc::clone(&self.known));
        let written = tokio::task::spawn_blocking(move || {
            let _order = order;
            replace(&path, &bytes)?;
            known.send_replace(after);
            Ok(())
        });
        match written.await.map_err(io::Error::other).flatten() {
            Ok(()) => Ok(()),
            Err(error) => Err(Failure::new(
                Code::Internal,
                format!("{}: {error}; the worker cannot write down its owner's epoch", self.path.display()),
            )),
        }
    }
}

fn read(path: &Path) -> io::Result<Remembered> {
    let Stored { known, checksum } = serde_json::from_slice(&std::fs::read(path)?)?;
    if known.format != FORMAT {
        return Err(io::Error::other(format!("format {} is unknown", known.format)));
    }
    if checksum.is_some_and(|checksum| checksum != known.checksum()) {
        return Err(io::Error::other("its checksum is wrong"));
    }
    Ok(known)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lower_epoch_is_refused_also_after_a_restart() {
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
    async fn a_damaged_file_is_rebuilt() {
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
