//! The latest service directory from the cluster. It is stored, so that services work after a boot without a
//! connection to the control nodes.
//!
//! The two workers of a pair get a new secret at different times, and either may lose power in between. So a worker
//! uses a new secret only once it has stored it, and keeps the previous ones until the peer has proved the new one.

use crate::background::Background;
use crate::data_dir::replace_file;
use longshore_wire::NodeId;
use longshore_wire::service::{PairSecret, ServiceDirectory, SitePeer};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;
use zeroize::Zeroizing;

/// The file in the data directory. It holds secrets, so only the worker's user can read it.
const FILE_NAME: &str = "service-directory.json";
/// The delay before a failed write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Limits the previous secrets of one peer. The oldest are kept, because those are what an absent peer has.
const MAX_PREVIOUS_SECRETS: usize = 4;

/// Publishes the worker's service directory. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Directory {
    current: watch::Sender<Arc<ServiceDirectory>>,
    /// What the file holds.
    stored: watch::Sender<Arc<ServiceDirectory>>,
}

impl Directory {
    /// Loads the stored directory, and spawns the loop that stores every change.
    pub(crate) async fn open(data_dir: &Path, background: &Background) -> Self {
        let file = data_dir.join(FILE_NAME);
        let stored = match read(&file).await {
            Ok(stored) => stored,
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(file = %file.display(), %error, "cannot read the service directory; services are unavailable until this worker connects to a control node");
                }
                ServiceDirectory::default()
            }
        };
        let stored = Arc::new(stored);
        let directory = Self { current: watch::Sender::new(Arc::clone(&stored)), stored: watch::Sender::new(stored) };
        background.spawn("service directory", directory.clone().store(directory.subscribe(), file, background.clone()));
        directory
    }

    /// Creates an empty directory that is not stored.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        let current = watch::Sender::default();
        Self { stored: current.clone(), current }
    }

    pub(crate) fn get(&self) -> Arc<ServiceDirectory> {
        Arc::clone(&self.current.borrow())
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<ServiceDirectory>> {
        self.current.subscribe()
    }

    /// Replaces the directory, whatever its index, which is lower after a restore. Its peers inherit their secrets,
    /// unless the site has changed.
    pub(crate) fn set(&self, mut next: ServiceDirectory) {
        self.current.send_if_modified(|current| {
            if next.site == current.site {
                for peer in &mut next.peers {
                    if let Some(previous) = find_entry(current, peer.node) {
                        inherit_secrets(peer, previous);
                    }
                }
            }
            // A new index alone is not worth a write to the disk.
            let index = std::mem::replace(&mut next.index, current.index);
            let has_changed = next != **current;
            *current = Arc::new(ServiceDirectory { index, ..next });
            has_changed
        });
    }

    /// Returns the secrets that may authenticate a session with a peer, newest first.
    pub(super) fn secrets(&self, node: NodeId) -> Vec<PairSecret> {
        let directory = self.get();
        let Some(peer) = find_entry(&directory, node) else { return Vec::new() };
        let mut secrets = peer.previous_secrets.clone();
        if secrets.is_empty()
            || find_entry(&self.stored.borrow(), node).is_some_and(|stored| stored.secret == peer.secret)
        {
            secrets.extend(peer.secret.clone());
        }
        secrets.reverse();
        secrets
    }

    /// Drops a peer's previous secrets if the one that it has `proved` is the current one. Returns whether it had any.
    pub(super) fn confirm_secret(&self, node: NodeId, proved: &PairSecret) -> bool {
        self.current.send_if_modified(|current| {
            let is_confirmed = |peer: &SitePeer| {
                peer.node == node && peer.secret.as_ref() == Some(proved) && !peer.previous_secrets.is_empty()
            };
            let Some(index) = current.peers.iter().position(is_confirmed) else { return false };
            Arc::make_mut(current).peers[index].previous_secrets.clear();
            true
        })
    }

    /// Writes the directory to `file` after each change.
    async fn store(self, mut changes: watch::Receiver<Arc<ServiceDirectory>>, file: PathBuf, background: Background) {
        while changes.changed().await.is_ok() {
            let directory = self.get();
            let (content, path) = (Arc::clone(&directory), file.clone());
            let write = move || replace_file(&path, &Zeroizing::new(serde_json::to_vec(&*content)?));
            let result = background.tracker.spawn_blocking(write).await;
            if let Err(error) = result.unwrap_or_else(|error| Err(io::Error::other(error))) {
                tracing::warn!(file = %file.display(), %error, "cannot store the service directory; trying again");
                sleep(RETRY_DELAY).await;
                changes.mark_changed();
            } else {
                self.stored.send_replace(directory);
            }
        }
    }
}

pub(super) fn find_entry(directory: &ServiceDirectory, node: NodeId) -> Option<&SitePeer> {
    directory.peers.iter().find(|entry| entry.node == node)
}

/// Carries the secrets of a peer's `previous` entry over to its new one.
fn inherit_secrets(peer: &mut SitePeer, previous: &SitePeer) {
    if peer.secret.is_none() {
        peer.secret.clone_from(&previous.secret);
    }
    let known = previous.previous_secrets.iter().chain(&previous.secret);
    let replaced = known.filter(|secret| Some(*secret) != peer.secret.as_ref());
    peer.previous_secrets = replaced.take(MAX_PREVIOUS_SECRETS).cloned().collect();
}

async fn read(file: &Path) -> io::Result<ServiceDirectory> {
    let bytes = Zeroizing::new(tokio::fs::read(file).await?);
    // Discard the parser's message, because it might quote a secret.
    serde_json::from_slice(&bytes).map_err(|_| io::Error::other("the file is corrupt"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::eventually;
    use std::collections::BTreeSet;
    use std::os::unix::fs::PermissionsExt as _;

    fn with_peer(index: u64, site: &str, secret: Option<PairSecret>) -> ServiceDirectory {
        let peer = SitePeer {
            node: NodeId::from_u128(2),
            name: "store".to_owned(),
            addresses: vec!["longshore://127.0.0.1:8141;transport=tls".parse().unwrap()],
            secret,
            previous_secrets: Vec::new(),
            provides: [("db/sql".to_owned(), "db".to_owned())].into(),
            apps: BTreeSet::new(),
        };
        ServiceDirectory { index, site: Some(site.to_owned()), peers: vec![peer], ..ServiceDirectory::default() }
    }

    #[tokio::test]
    async fn the_directory_is_stored_privately_and_a_corrupt_file_counts_as_empty() {
        let (dir, background) = (tempfile::tempdir().unwrap(), Background::default());
        let file = dir.path().join(FILE_NAME);
        let sent = with_peer(9, "oslo", Some(PairSecret([1; 32])));
        Directory::open(dir.path(), &background).await.set(sent.clone());
        let metadata = eventually("the file", || file.metadata().ok()).await;
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
        assert_eq!(*Directory::open(dir.path(), &background).await.get(), sent);

        std::fs::write(&file, "{").unwrap();
        assert_eq!(*Directory::open(dir.path(), &background).await.get(), ServiceDirectory::default());
    }

    #[tokio::test]
    async fn a_new_secret_is_used_once_stored_and_previous_ones_until_it_is_confirmed() {
        let (dir, background) = (tempfile::tempdir().unwrap(), Background::default());
        let (peer, secret) = (NodeId::from_u128(2), |byte| PairSecret([byte; 32]));
        let directory = Directory::open(dir.path(), &background).await;
        for byte in 1..=3 {
            directory.set(with_peer(9, "oslo", Some(secret(byte))));
        }
        assert_eq!(directory.secrets(peer), [2, 1].map(secret));
        eventually("the write", || (directory.secrets(peer) == [3, 2, 1].map(secret)).then_some(())).await;

        let rebooted = Directory::open(dir.path(), &background).await;
        assert!(!rebooted.confirm_secret(peer, &secret(1)));
        assert_eq!(rebooted.secrets(peer), [3, 2, 1].map(secret));
        assert!(rebooted.confirm_secret(peer, &secret(3)));
        assert_eq!(rebooted.secrets(peer), [secret(3)]);

        directory.set(with_peer(9, "rome", Some(secret(4))));
        assert_eq!(directory.secrets(peer), [secret(4)]);
    }

    #[test]
    fn a_restored_cluster_without_its_key_keeps_the_secrets_of_the_same_site() {
        let directory = Directory::in_memory();
        directory.set(with_peer(9, "oslo", Some(PairSecret([1; 32]))));
        let changes = directory.subscribe();
        directory.set(with_peer(3, "oslo", None));
        assert_eq!(*directory.get(), with_peer(3, "oslo", Some(PairSecret([1; 32]))));
        assert!(!changes.has_changed().unwrap());

        directory.set(with_peer(2, "rome", None));
        assert_eq!(*directory.get(), with_peer(2, "rome", None));
        assert!(changes.has_changed().unwrap());
    }
}
