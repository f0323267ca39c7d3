//! Receives new binaries while the node runs, and signals when the node must restart with one.

use crate::inspect::{VersionInfo, inspect, troy_release};
use crate::store::BinaryStore;
use crate::troy::{self, TroyStore};
use longshore_wire::upgrade::{UpgradeState, wrong_binary};
use longshore_wire::{Code, Digest, Failure};
use rustix::fs::statvfs;
use std::fs;
use std::future::pending;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::fs::File;
use tokio::sync::Notify;
use ulid::Ulid;

/// The handle through which request handlers upgrade the node. Cheap to clone, and shared by both roles of a node.
#[derive(Debug, Clone)]
pub struct Upgrader(Result<Arc<Inner>, &'static str>);

/// The state that all clones of an enabled `Upgrader` share.
#[derive(Debug)]
struct Inner {
    store: BinaryStore,
    /// The upgraded binaries of the Troy runtime (`longshore-flow`).
    troy: TroyStore,
    /// Notified when the node must restart with a newly received and verified binary.
    restart_requested: Notify,
}

/// Whether a binary still has to be transferred to this node.
#[derive(Debug)]
pub enum Transfer {
    /// The node already has the binary, whose upgrade is in this state.
    NotNeeded(UpgradeState),
    /// The caller must write the binary to this file, and then call [`Upgrader::stage`].
    Needed(IncomingBinary),
}

/// A binary that is being received. The file is removed on drop, unless it has been staged.
#[derive(Debug)]
pub struct IncomingBinary {
    sha256: Digest,
    path: PathBuf,
    /// The file to write the binary to. It is initially empty.
    pub file: File,
}

impl Upgrader {
    /// Creates the handle for a node that allows remote upgrades.
    pub fn new(store: BinaryStore) -> Self {
        Self(Ok(Arc::new(Inner { troy: TroyStore::new(store.data_dir()), store, restart_requested: Notify::new() })))
    }

    /// Creates a handle that rejects every upgrade. `reason` completes "the node cannot be upgraded remotely: …".
    pub const fn disabled(reason: &'static str) -> Self {
        Self(Err(reason))
    }

    /// Why the node must not be changed from afar, if that is so.
    pub fn disabled_reason(&self) -> Option<&'static str> {
        self.0.as_ref().err().copied()
    }

    /// Whether a new binary has been started, but has not yet been accepted or rolled back.
    pub fn is_trial_in_progress(&self) -> bool {
        self.0.as_ref().is_ok_and(|inner| inner.store.is_trial_in_progress())
    }

    /// Resolves when the node must stop and restart with the new binary.
    pub async fn restart_requested(&self) {
        match &self.0 {
            Ok(inner) => inner.restart_requested.notified().await,
            Err(_) => pending().await,
        }
    }

    /// The path of the `longshore-flow` binary that new tasks use.
    pub fn troy_runtime(&self) -> Option<PathBuf> {
        let upgraded = self.require_enabled().ok().and_then(|inner| inner.troy.upgraded_binary());
        upgraded.or_else(troy::find_installed)
    }

    /// The binaries that this node runs: this process's, even if a package has replaced it since, and the Troy runtime.
    pub fn current_binaries(&self) -> Vec<PathBuf> {
        std::iter::once(PathBuf::from("/proc/self/exe")).chain(self.troy_runtime()).collect()
    }

    /// Returns the shared state, or a `Forbidden` failure if remote upgrades are disabled.
    fn require_enabled(&self) -> Result<&Inner, Failure> {
        self.0
            .as_deref()
            .map_err(|reason| Failure::new(Code::Forbidden, format!("the node cannot be upgraded remotely: {reason}")))
    }

    /// Prepares to receive a binary of `size` bytes, unless the node already has it.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if upgrades are disabled, [`Code::Busy`] while another binary is on trial,
    /// [`Code::NoSpace`], or an I/O failure.
    pub async fn prepare_transfer(&self, sha256: Digest, size: u64) -> Result<Transfer, Failure> {
        let Inner { store, troy, .. } = self.require_enabled()?;
        match troy.state(sha256).or_else(|| store.state(sha256)) {
            None | Some(UpgradeState::RolledBack(_) | UpgradeState::Received(_)) => {}
            Some(state) => return Ok(Transfer::NotNeeded(state)),
        }
        if store.is_trial_in_progress() {
            return Err(Failure::new(Code::Busy, "another upgrade is in progress; try again later"));
        }
        let dir = store.ensure_dir().map_err(|error| write_failure(&error))?;
        let disk = statvfs(dir).map_err(|error| write_failure(&error.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < size {
            let free_mib = free >> 20;
            let size_mib = size.div_ceil(1 << 20);
            let message = format!("{} has {free_mib} MiB free, but the binary needs {size_mib} MiB", dir.display());
            return Err(Failure::new(Code::NoSpace, message));
        }
        let path = dir.join(format!("arriving-{}", Ulid::generate()));
        let file = File::create_new(&path).await.map_err(|error| write_failure(&error))?;
        Ok(Transfer::Needed(IncomingBinary { sha256, path, file }))
    }

    /// Verifies that the binary runs on this machine, and stages it. The caller must already have verified its digest.
    /// `check` can reject the binary based on its version.
    ///
    /// # Errors
    /// [`Code::Unsupported`] if the binary does not run here, the error of `check`, or an I/O failure.
    pub async fn stage(
        &self,
        mut incoming: IncomingBinary,
        check: impl FnOnce(&VersionInfo) -> Result<(), Failure>,
    ) -> Result<UpgradeState, Failure> {
        let Inner { store, troy, .. } = self.require_enabled()?;
        incoming.close().await.map_err(|error| write_failure(&error))?;
        let version = inspect(&incoming.path).await;
        if version.is_err()
            && let Some(release) = troy_release(&incoming.path).await
        {
            troy.add(&incoming.path, incoming.sha256, &release).map_err(|error| write_failure(&error))?;
            return troy.state(incoming.sha256).ok_or_else(|| write_failure(&io::ErrorKind::NotFound.into()));
        }
        let version = version.map_err(|cause| wrong_binary(std::env::consts::ARCH, cause))?;
        check(&version)?;
        let sha256 = incoming.sha256;
        let state = UpgradeState::Ready(version.release);
        fs::rename(&incoming.path, store.staged_path(sha256)).map_err(|error| write_failure(&error))?;
        store.save_state(sha256, state.clone()).map_err(|error| write_failure(&error))?;
        Ok(state)
    }

    /// Starts the upgrade to this binary, unless it has already started, and returns its state.
    ///
    /// # Errors
    /// [`Code::NotFound`] if the node does not have the binary.
    pub fn start(&self, sha256: Digest) -> Result<UpgradeState, Failure> {
        let Inner { store, troy, restart_requested } = self.require_enabled()?;
        if let Some(UpgradeState::Ready(release)) = troy.state(sha256) {
            troy.activate(sha256).map_err(|error| write_failure(&error))?;
            tracing::info!(release, "switched to the new Troy runtime");
            return Ok(UpgradeState::Running(release));
        }
        match troy.state(sha256).or_else(|| store.state(sha256)) {
            Some(UpgradeState::Ready(release)) => {
                tracing::info!(release, "restarting with the new binary");
                let state = UpgradeState::Trying(release);
                store.save_state(sha256, state.clone()).map_err(|error| write_failure(&error))?;
                restart_requested.notify_one();
                Ok(state)
            }
            Some(state) => Ok(state),
            None => Err(Failure::new(Code::NotFound, "the new binary was not found on the node; send it again")),
        }
    }
}

impl IncomingBinary {
    /// Makes the file executable, syncs it and closes it. A file cannot be executed while it is open for writing.
    async fn close(&mut self) -> io::Result<()> {
        self.file.set_permissions(fs::Permissions::from_mode(0o700)).await?;
        self.file.sync_all().await?;
        self.file = File::open("/dev/null").await?;
        Ok(())
    }
}

impl Drop for IncomingBinary {
    fn drop(&mut self) {
        // The file no longer exists if it was staged. If the removal fails, the next start cleans it up.
        let _ = fs::remove_file(&self.path);
    }
}

/// Converts an error from writing the new binary to the failure that the caller receives.
fn write_failure(error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("failed to write the new binary to node.data_dir: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::timeout;

    /// Transfers a file with the content `binary` to the upgrader and stages it, unless the upgrader already has it.
    async fn send(upgrader: &Upgrader, sha256: Digest, binary: &str) -> Result<UpgradeState, Failure> {
        match upgrader.prepare_transfer(sha256, 100).await? {
            Transfer::NotNeeded(state) => Ok(state),
            Transfer::Needed(mut incoming) => {
                incoming.file.write_all(binary.as_bytes()).await.unwrap();
                upgrader.stage(incoming, |_| Ok(())).await
            }
        }
    }

    #[tokio::test]
    async fn only_a_valid_longshore_binary_is_staged_and_started() {
        let dir = tempfile::tempdir().unwrap();
        let upgrader = Upgrader::new(BinaryStore::new(dir.path()));
        let good = Digest([1; 32]);
        let wrong = Digest([2; 32]);
        for binary in ["#!/bin/sh\necho 'no cluster' >&2; exit 3\n", "#!/bin/sh\nyes\n", "\u{7f}ELF", "#!/no/such\n"] {
            let failure = send(&upgrader, wrong, binary).await.unwrap_err();
            assert_eq!(failure.code, Code::Unsupported, "{failure}");
        }
        assert_eq!(upgrader.start(wrong).unwrap_err().code, Code::NotFound);

        let binary = "#!/bin/sh\necho '{\"release\":\"9\",\"protocol\":1,\"feature_level\":2}'\n";
        let ready = UpgradeState::Ready("9".into());
        assert_eq!(send(&upgrader, good, binary).await, Ok(ready.clone()));
        assert_eq!(send(&upgrader, good, "ignored because the binary is already staged").await, Ok(ready));
        assert!(timeout(Duration::from_millis(10), upgrader.restart_requested()).await.is_err());
        for _ in 0..2 {
            assert_eq!(upgrader.start(good), Ok(UpgradeState::Trying("9".into())));
        }
        upgrader.restart_requested().await;
        assert_eq!(send(&upgrader, wrong, binary).await.unwrap_err().code, Code::Busy);
        let files: Vec<_> = fs::read_dir(dir.path().join("program")).unwrap().flatten().collect();
        assert_eq!(files.len(), 2, "{files:?}");

        let failure = Upgrader::disabled("no").start(good).unwrap_err();
        assert_eq!(failure.code, Code::Forbidden);
    }
}
