//! The latest service directory from the cluster. It is stored, so that services work after a boot without a
//! connection to the control nodes.

use crate::background::Background;
use crate::data_dir::replace_file;
use longshore_wire::service::ServiceDirectory;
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

/// Publishes the worker's service directory. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Directory(watch::Sender<Arc<ServiceDirectory>>);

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
        let directory = Self(watch::Sender::new(Arc::new(stored)));
        background.spawn("service directory", directory.clone().store(directory.subscribe(), file, background.clone()));
        directory
    }

    /// Creates an empty directory that is not stored.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self(watch::Sender::default())
    }

    pub(crate) fn get(&self) -> Arc<ServiceDirectory> {
        Arc::clone(&self.0.borrow())
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<ServiceDirectory>> {
        self.0.subscribe()
    }

    /// Replaces the directory, whatever its index, which is lower after a restore. A peer that comes without a secret
    /// keeps its previous one, unless the site has changed.
    pub(crate) fn set(&self, mut next: ServiceDirectory) {
        self.0.send_if_modified(|current| {
            if next.site == current.site {
                for peer in next.peers.iter_mut().filter(|peer| peer.secret.is_none()) {
                    let previous = current.peers.iter().find(|previous| previous.node == peer.node);
                    peer.secret = previous.and_then(|previous| previous.secret.clone());
                }
            }
            // A new index alone is not worth a write to the disk.
            let index = std::mem::replace(&mut next.index, current.index);
            let has_changed = next != **current;
            *current = Arc::new(ServiceDirectory { index, ..next });
            has_changed
        });
    }

    /// Writes the directory to `file` after each change.
    async fn store(self, mut changes: watch::Receiver<Arc<ServiceDirectory>>, file: PathBuf, background: Background) {
        while changes.changed().await.is_ok() {
            let (directory, path) = (self.get(), file.clone());
            let write = move || replace_file(&path, &Zeroizing::new(serde_json::to_vec(&*directory)?));
            let result = background.tracker.spawn_blocking(write).await;
            if let Err(error) = result.unwrap_or_else(|error| Err(io::Error::other(error))) {
                tracing::warn!(file = %file.display(), %error, "cannot store the service directory; trying again");
                sleep(RETRY_DELAY).await;
                changes.mark_changed();
            }
        }
    }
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
    use longshore_wire::NodeId;
    use longshore_wire::service::{PairSecret, SitePeer};
    use std::collections::BTreeSet;
    use std::os::unix::fs::PermissionsExt as _;

    fn with_peer(index: u64, site: &str, secret: Option<PairSecret>) -> ServiceDirectory {
        let peer = SitePeer {
            node: NodeId::from_u128(2),
            name: "store".to_owned(),
            addresses: vec!["longshore://127.0.0.1:8141;transport=tls".parse().unwrap()],
            secret,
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
