//! Epoch fencing. Persists the highest epoch that the worker has accepted, the cluster id, and the worker's short id and
//! name.
//!
//! An epoch is written to disk before any command with that epoch is executed, so that a restarted worker still rejects
//! a replaced owner. The epoch is reset only if the worker joins a cluster with a different name, or if the file is
//! corrupt. The next owner then supplies all values again. It accepts the worker only after a read index has proven
//! that it is the current owner.

use crate::data_dir::identity::quarantine_file;
use crate::data_dir::replace_file;
use longshore_wire::worker::Accepted;
use longshore_wire::{ClusterId, Code, Digest, Epoch, Failure, ShortId, encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};
use tokio::sync::{Mutex, watch};

/// The version of the on-disk format of `FenceState`.
const FORMAT_VERSION: u32 = 1;

/// The worker's persistent record of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FenceState {
    /// The version of the file format.
    format: u32,
    /// The name of the cluster.
    cluster: String,
    /// The id of the cluster. `None` until the control node that owns this worker has sent it.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The highest ownership epoch that the worker has accepted. Commands with a lower epoch are rejected.
    pub(crate) epoch: Epoch,
    /// The short numeric id that the cluster has assigned to this worker. `None` before the first attach.
    pub(crate) short_id: Option<ShortId>,
    /// The name that the cluster has given this worker in place of the configured one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    name: Option<String>,
}

/// Displays the name under which the cluster knows this worker. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct WorkerName {
    configured: Arc<str>,
    fence: Option<watch::Receiver<FenceState>>,
}

impl fmt::Display for WorkerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let given = self.fence.as_ref().and_then(|fence| fence.borrow().name.clone());
        f.pad(given.as_deref().unwrap_or(&self.configured))
    }
}

#[cfg(test)]
impl From<&str> for WorkerName {
    fn from(name: &str) -> Self {
        Self { configured: name.into(), fence: None }
    }
}

/// The on-disk format. It has a checksum because one corrupt digit in the epoch or the cluster id would make the worker
/// reject every owner.
#[derive(Serialize, Deserialize)]
struct FenceFile {
    #[serde(flatten)]
    state: FenceState,
    /// Release 0.1.0 neither writes nor reads this field.
    checksum: Option<Digest>,
}

impl FenceState {
    fn checksum(&self) -> Digest {
        Digest(Sha256::digest(encode(&(self.cluster_id, self.epoch))).into())
    }
}

/// Persists the highest ownership epoch, and rejects commands from a control node that no longer owns this worker.
pub(crate) struct Fence {
    path: PathBuf,
    /// Held while the file is written, so that writes stay ordered even if a caller is cancelled.
    write_lock: Arc<Mutex<()>>,
    state: Arc<watch::Sender<FenceState>>,
}

impl Fence {
    /// Loads the state from `path`. Starts from epoch 0 if the file is missing, corrupt or from another cluster.
    pub(crate) fn open(path: &Path, cluster: &str) -> Self {
        let initial = FenceState {
            format: FORMAT_VERSION,
            cluster: cluster.to_owned(),
            cluster_id: None,
            epoch: Epoch(0),
            short_id: None,
            name: None,
        };
        let state = match read_state(path) {
            Ok(state) if state.cluster == cluster => state,
            Ok(state) => {
                tracing::warn!(
                    before = state.cluster,
                    now = cluster,
                    "the cluster name has changed; resetting the stored epoch and ids"
                );
                initial
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => initial,
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "cluster state file is corrupt; it will be rebuilt when the worker connects");
                quarantine_file(path);
                initial
            }
        };
        Self { path: path.to_owned(), write_lock: Arc::default(), state: Arc::new(watch::channel(state).0) }
    }

    /// Returns a copy of the current state.
    pub(crate) fn state(&self) -> FenceState {
        self.state.borrow().clone()
    }

    /// Returns a name that follows the cluster's, and is `configured` unless the cluster has another.
    pub(crate) fn worker_name(&self, configured: &str) -> WorkerName {
        WorkerName { configured: configured.into(), fence: Some(self.state.subscribe()) }
    }

    /// Checks and persists an owner's epoch. Call this before executing a command with that epoch.
    ///
    /// # Errors
    /// [`Code::StaleEpoch`] if a higher epoch has been accepted; [`Code::Internal`] if the file cannot be written.
    pub(crate) async fn admit(&self, epoch: Epoch) -> Result<(), Failure> {
        self.update(epoch, |_| ()).await
    }

    /// Like [`Fence::admit`], but also persists the ids and the name that the cluster has assigned.
    ///
    /// # Errors
    /// See [`Fence::admit`].
    pub(crate) async fn admit_with_ids(
        &self,
        accepted: &Accepted,
        cluster_id: Option<ClusterId>,
    ) -> Result<(), Failure> {
        self.update(accepted.epoch, |state| {
            state.short_id = Some(accepted.short_id);
            state.name.clone_from(&accepted.name);
            state.cluster_id = cluster_id.or(state.cluster_id);
        })
        .await
    }

    /// Checks the epoch, applies `change` to the state, and persists the result if it differs.
    async fn update(&self, epoch: Epoch, change: impl FnOnce(&mut FenceState)) -> Result<(), Failure> {
        let write_guard = Arc::clone(&self.write_lock).lock_owned().await;
        let before = self.state();
        if epoch < before.epoch {
            let message = format!(
                "stale epoch: the control node with epoch {epoch} was replaced as owner; this worker is at epoch {}",
                before.epoch
            );
            return Err(Failure::new(Code::StaleEpoch, message));
        }
        let mut after = FenceState { epoch, ..before.clone() };
        change(&mut after);
        if after == before {
            return Ok(());
        }
        let stored = FenceFile { checksum: Some(after.checksum()), state: after.clone() };
        let bytes = serde_json::to_vec_pretty(&stored).expect("the fence state always serializes to JSON");
        let path = self.path.clone();
        let state = Arc::clone(&self.state);
        let write_task = longshore_spawn::spawn_blocking(move || {
            let _write_guard = write_guard;
            match replace_file(&path, &bytes) {
                // An operator must still reach the machine. After a restart, this is no worse than a corrupt file.
                Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => {
                    tracing::warn!(file = %path.display(), %error, "keeping the owner's epoch only in memory");
                }
                result => result?,
            }
            state.send_replace(after);
            Ok(())
        });
        match write_task.await.map_err(io::Error::other).flatten() {
            Ok(()) => Ok(()),
            Err(error) => Err(Failure::new(
                Code::Internal,
                format!("cannot persist the owner's epoch to {}: {error}", self.path.display()),
            )),
        }
    }
}

fn read_state(path: &Path) -> io::Result<FenceState> {
    let FenceFile { state, checksum } = serde_json::from_slice(&std::fs::read(path)?)?;
    if state.format != FORMAT_VERSION {
        return Err(io::Error::other(format!("unknown format version {}", state.format)));
    }
    if checksum.is_some_and(|checksum| checksum != state.checksum()) {
        return Err(io::Error::other("checksum mismatch"));
    }
    Ok(state)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn lower_epoch_is_rejected_even_after_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        let fence = Fence::open(&path, "prod");
        fence.admit_with_ids(&crate::testing::accepted(7), Some(ClusterId::from_u128(1))).await.unwrap();
        fence.admit(Epoch(7)).await.unwrap();
        assert_eq!(fence.admit(Epoch(6)).await.unwrap_err().code, Code::StaleEpoch);
        let reopened = Fence::open(&path, "prod");
        assert_eq!(reopened.admit(Epoch(6)).await.unwrap_err().code, Code::StaleEpoch);
        assert_eq!(reopened.state().short_id, Some(ShortId(3)));
        assert_eq!(Fence::open(&path, "other").state().epoch, Epoch(0));
    }

    #[tokio::test]
    async fn corrupt_file_is_rebuilt() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        Fence::open(&path, "prod").admit(Epoch(7)).await.unwrap();
        let tampered = std::fs::read_to_string(&path).unwrap().replace(": 7", ": 9");
        for content in ["", "{", "\0\0\0", &tampered] {
            std::fs::write(&path, content).unwrap();
            Fence::open(&path, "prod").admit(Epoch(8)).await.unwrap();
            assert_eq!(Fence::open(&path, "prod").state().epoch, Epoch(8));
        }
    }
}
