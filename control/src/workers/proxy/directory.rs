//! Decides when a proxy sends its worker a service directory, and which site addresses it records for the worker.

use super::connection::ConnectionView;
use crate::workers::ServiceCatalog;
use longshore_state::{Command, State};
use longshore_wire::service::ServiceDirectory;
use longshore_wire::{NodeId, encode};
use sha2::{Digest as _, Sha256};
use std::time::Duration;
use tokio::time::Instant;

/// A worker that has announced no site address within this time of attaching no longer listens. Until then, the
/// recorded addresses stay, so that a restart does not remove them from the directories of its peers.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(15);
/// How often a new session checks whether the catalog has caught up with the state.
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What a worker has been told about services in its current session.
#[derive(Debug)]
pub(super) struct DirectorySync {
    started_at: Instant,
    /// The log index that the catalog must reach first. An older one could undo what the previous owner has sent.
    min_index: u64,
    /// Whether the directory must be computed again.
    is_outdated: bool,
    /// The fingerprint of the directory that the worker has; `None` if it is unknown.
    known: Option<[u8; 32]>,
}

impl DirectorySync {
    /// Starts with a new session.
    pub(super) fn new(state: &State, view: &ConnectionView) -> Self {
        let mut reported = view.report.iter().flat_map(|report| &report.tasks);
        // An unknown task may belong to an app with services that was removed while the worker was offline.
        let may_hold_directory =
            state.has_services() || reported.any(|status| state.flows().task(&status.task).is_none());
        Self {
            started_at: Instant::now(),
            min_index: if may_hold_directory { state.applied() } else { 0 },
            is_outdated: may_hold_directory,
            known: (!may_hold_directory).then(|| fingerprint(ServiceDirectory::default())),
        }
    }

    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Returns the sealed directory to send now, if it has changed. The caller must send it: a notification fails only
    /// if its session closes.
    pub(super) fn next(&mut self, catalog: &ServiceCatalog, view: &ConnectionView) -> Option<Vec<u8>> {
        let attached = view.attached.as_ref()?;
        if !self.is_outdated || !catalog.has_reached(self.min_index) {
            return None;
        }
        self.is_outdated = false;
        let peer = attached.session.peer();
        let directory = catalog.get().directory(peer.node, &peer.credential);
        self.record(&directory).then(|| peer.key.seal(&encode(&directory)))
    }

    /// When to call [`Self::next`] again, if it had to wait.
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.is_outdated.then(|| Instant::now() + CATALOG_POLL_INTERVAL)
    }

    /// The command that records the worker's site addresses, if they differ from the state.
    pub(super) fn addresses_update(&self, state: &State, worker: NodeId, view: &ConnectionView) -> Option<Command> {
        let is_silent = || self.started_at.elapsed() >= ANNOUNCE_TIMEOUT;
        let addresses = view.site_addresses.as_deref().or_else(|| is_silent().then_some(&[]))?;
        state.site_addresses_update(worker, addresses)
    }

    /// Records that the worker has this directory. Returns whether it differs from the previous one.
    fn record(&mut self, directory: &ServiceDirectory) -> bool {
        let new = fingerprint(directory.clone());
        self.known.replace(new) != Some(new)
    }
}

/// A hash of a directory's content, without its log index.
fn fingerprint(directory: ServiceDirectory) -> [u8; 32] {
    Sha256::digest(encode(&ServiceDirectory { index: 0, ..directory })).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workers::WorkerConnection;

    #[tokio::test]
    async fn only_a_changed_directory_is_sent() {
        let view = WorkerConnection::new(NodeId::from_u128(1)).view();
        let mut sync = DirectorySync::new(&State::default(), &view);
        assert_eq!(sync.retry_at(), None, "a cluster without services has nothing to send");

        let empty = ServiceDirectory { index: 5, ..ServiceDirectory::default() };
        let with_site = ServiceDirectory { site: Some("a".to_owned()), ..empty.clone() };
        assert!(!sync.record(&empty));
        assert!(sync.record(&with_site));
        assert!(!sync.record(&ServiceDirectory { index: 6, ..with_site }));
        assert!(sync.record(&empty));
    }
}
