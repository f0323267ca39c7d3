//! Takes new programs while the node runs, and says when the node shall go on with one.

use crate::inspect::{About, inspect, troy_release};
use crate::programs::Programs;
use crate::troy::{self, Troy};
use longshore_wire::upgrade::UpgradeState;
use longshore_wire::{Code, Digest, Failure, legacy};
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

/// What the services of a node need for an upgrade. Cheap to clone; both roles of a node share it.
#[derive(Debug, Clone)]
pub struct Upgrades(Result<Arc<Inner>, &'static str>);

#[derive(Debug)]
struct Inner {
    programs: Programs,
    troy: Troy,
    wanted: Notify,
}

/// Whether a program must still be sent.
#[derive(Debug)]
pub enum Delivery {
    /// It is here.
    Here(UpgradeState),
    /// Its bytes go into this file. Then [`Upgrades::keep`] follows.
    Missing(Arriving),
}

/// A program that arrives. Removed when dropped, unless it was kept.
#[derive(Debug)]
pub struct Arriving {
    sha256: Digest,
    path: PathBuf,
    /// Empty at first.
    pub file: File,
}

impl Upgrades {
    /// For a node that can be upgraded.
    pub fn new(programs: Programs) -> Self {
        Self(Ok(Arc::new(Inner { troy: Troy::new(programs.data_dir()), programs, wanted: Notify::new() })))
    }

    /// For one that cannot; `why` completes "this node cannot be upgraded from afar: …".
    pub const fn refused(why: &'static str) -> Self {
        Self(Err(why))
    }

    /// Resolves when the node shall stop, and go on with the new program.
    pub async fn wanted(&self) {
        match &self.0 {
            Ok(inner) => inner.wanted.notified().await,
            Err(_) => pending().await,
        }
    }

    /// The `longshore-flow` for a task that starts now.
    pub fn troy_runtime(&self) -> Option<PathBuf> {
        self.inner().ok().and_then(|inner| inner.troy.upgraded()).or_else(troy::installed)
    }

    fn inner(&self) -> Result<&Inner, Failure> {
        let refused = |why: &&str| Failure::new(Code::Forbidden, format!("it cannot be upgraded from afar: {why}"));
        self.0.as_deref().map_err(refused)
    }

    /// Makes room for a program of `size` bytes, unless it is here already.
    ///
    /// # Errors
    /// [`Code::Forbidden`], [`Code::Busy`] while another program is tried, [`Code::NoSpace`], or what the disk says.
    pub async fn expect(&self, sha256: Digest, size: u64) -> Result<Delivery, Failure> {
        let Inner { programs, troy, .. } = self.inner()?;
        match troy.state(sha256).or_else(|| programs.state(sha256)) {
            None | Some(UpgradeState::Returned(_) | UpgradeState::Received(_)) => {}
            Some(state) => return Ok(Delivery::Here(state)),
        }
        if programs.is_trying() {
            return Err(Failure::new(Code::Busy, "another new program is being tried; try again later"));
        }
        let folder = programs.create().map_err(|error| failed(&error))?;
        let disk = statvfs(folder).map_err(|error| failed(&error.into()))?;
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        if free < size {
            let (free, size) = (free >> 20, size.div_ceil(1 << 20));
            let message = format!("{} has {free} MiB free, and the program has {size} MiB", folder.display());
            return Err(Failure::new(Code::NoSpace, message));
        }
        let path = folder.join(format!("arriving-{}", Ulid::generate()));
        let file = File::create_new(&path).await.map_err(|error| failed(&error))?;
        Ok(Delivery::Missing(Arriving { sha256, path, file }))
    }

    /// Looks whether the program would run here, and keeps it. Its bytes must have been checked. `check` may have something
    /// against its release.
    ///
    /// # Errors
    /// [`Code::Unsupported`] when it would not run, or what `check` or the disk says.
    pub async fn keep(
        &self,
        mut arriving: Arriving,
        check: impl FnOnce(&About) -> Result<(), Failure>,
    ) -> Result<UpgradeState, Failure> {
        let Inner { programs, troy, .. } = self.inner()?;
        arriving.close().await.map_err(|error| failed(&error))?;
        let about = inspect(&arriving.path).await;
        if about.is_err()
            && let Some(release) = troy_release(&arriving.path).await
        {
            troy.keep(&arriving.path, arriving.sha256, &release).map_err(|error| failed(&error))?;
            return troy.state(arriving.sha256).ok_or_else(|| failed(&io::ErrorKind::NotFound.into()));
        }
        let about = about.map_err(|cause| legacy::wrong_binary(std::env::consts::ARCH, cause))?;
        check(&about)?;
        let (sha256, state) = (arriving.sha256, UpgradeState::Ready(about.release));
        let kept = fs::rename(&arriving.path, programs.new_program(sha256));
        kept.and_then(|()| programs.note(sha256, state.clone())).map_err(|error| failed(&error))?;
        Ok(state)
    }

    /// Has the node go on with this program, if it does not yet. Says how far that is.
    ///
    /// # Errors
    /// [`Code::NotFound`] when the program is not here.
    pub fn start(&self, sha256: Digest) -> Result<UpgradeState, Failure> {
        let Inner { programs, troy, wanted } = self.inner()?;
        if let Some(UpgradeState::Ready(release)) = troy.state(sha256) {
            troy.activate(sha256).map_err(|error| failed(&error))?;
            tracing::info!(release, "the Troy runtime is replaced");
            return Ok(UpgradeState::Running(release));
        }
        match troy.state(sha256).or_else(|| programs.state(sha256)) {
            Some(UpgradeState::Ready(release)) => {
                tracing::info!(release, "the node stops for a moment, and goes on with a new program");
                let state = UpgradeState::Trying(release);
                programs.note(sha256, state.clone()).map_err(|error| failed(&error))?;
                wanted.notify_one();
                Ok(state)
            }
            Some(state) => Ok(state),
            None => Err(Failure::new(Code::NotFound, "the new program is not here; send it again")),
        }
    }
}

impl Arriving {
    /// Makes the file a program that is safe on the disk. Nobody may have it open when it is started.
    async fn close(&mut self) -> io::Result<()> {
        self.file.set_permissions(fs::Permissions::from_mode(0o700)).await?;
        self.file.sync_all().await?;
        self.file = File::open("/dev/null").await?;
        Ok(())
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        // There is none after it was kept. Else the next start removes it, too.
        let _ = fs::remove_file(&self.path);
    }
}

fn failed(error: &io::Error) -> Failure {
    Failure::new(Code::Internal, format!("the new program cannot be written into node.data_dir: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::AsyncWriteExt as _;
    use tokio::time::timeout;

    async fn send(upgrades: &Upgrades, sha256: Digest, program: &str) -> Result<UpgradeState, Failure> {
        match upgrades.expect(sha256, 100).await? {
            Delivery::Here(state) => Ok(state),
            Delivery::Missing(mut arriving) => {
                arriving.file.write_all(program.as_bytes()).await.unwrap();
                upgrades.keep(arriving, |_| Ok(())).await
            }
        }
    }

    #[tokio::test]
    async fn only_a_longshore_is_kept_and_started() {
        let dir = tempfile::tempdir().unwrap();
        let upgrades = Upgrades::new(Programs::new(dir.path()));
        let (good, wrong) = (Digest([1; 32]), Digest([2; 32]));
        for program in ["#!/bin/sh\necho 'no cluster' >&2; exit 3\n", "#!/bin/sh\nyes\n", "\u{7f}ELF", "#!/no/such\n"] {
            let failure = send(&upgrades, wrong, program).await.unwrap_err();
            assert_eq!(failure.code, Code::Unsupported, "{failure}");
        }
        assert_eq!(upgrades.start(wrong).unwrap_err().code, Code::NotFound);

        let program = "#!/bin/sh\necho '{\"release\":\"9\",\"protocol\":1,\"feature_level\":2}'\n";
        let ready = UpgradeState::Ready("9".into());
        assert_eq!(send(&upgrades, good, program).await, Ok(ready.clone()));
        assert_eq!(send(&upgrades, good, "it is here already").await, Ok(ready));
        assert!(timeout(Duration::from_millis(10), upgrades.wanted()).await.is_err());
        for _ in 0..2 {
            assert_eq!(upgrades.start(good), Ok(UpgradeState::Trying("9".into())));
        }
        upgrades.wanted().await;
        assert_eq!(send(&upgrades, wrong, program).await.unwrap_err().code, Code::Busy);
        let left: Vec<_> = fs::read_dir(dir.path().join("program")).unwrap().flatten().collect();
        assert_eq!(left.len(), 2, "{left:?}");

        let refused = Upgrades::refused("no").start(good).unwrap_err();
        assert_eq!(refused.code, Code::Forbidden);
    }
}
