//! Rebuilds the index of services after the state has changed, and wakes the proxies and connections that are affected.

use super::Services;
use crate::secret_keys::SecretKeys;
use crate::workers::CatalogSnapshot;
use longshore_spawn::{JoinSet, spawn_blocking};
use longshore_state::{ServiceIndex, State};
use longshore_wire::NodeId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The pause after a round is this multiple of its duration, which bounds the CPU share in a large cluster.
const PAUSE_FACTOR: u32 = 10;
/// The shortest and the longest pause after a round.
const PAUSE_LIMITS: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));
/// A round runs at least this often, because the secret key can arrive without a change of the state.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after an attempt to create the secret key.
const CREATE_KEY_INTERVAL: Duration = Duration::from_secs(5);

impl Services {
    /// Keeps the catalog up to date for as long as the node runs.
    pub(crate) async fn run(self, secret_keys: SecretKeys) {
        let group = &self.0.group;
        let catalog = self.0.proxies.catalog();
        let mut changed = group.changed();
        let mut indexed_state = Arc::new(State::default());
        let mut key_creation = JoinSet::new();
        loop {
            let started_at = Instant::now();
            let state = group.state();
            let previous = catalog.get();
            let is_unaffected = state.same_except_kv(&indexed_state)
                || (previous.index.workers().next().is_none() && !state.has_services());
            let (index, mut workers) = if is_unaffected {
                (Arc::clone(&previous.index), BTreeSet::new())
            } else {
                rebuild(Arc::clone(&state), previous.index).await
            };
            let key = state.flows().secrets().key().and_then(|id| secret_keys.get(id));
            if key != previous.key {
                workers.extend(index.workers());
            }
            key_creation.try_join_next();
            let lacks_key = state.flows().secrets().key().is_none() && index.needs_pair_secrets();
            if lacks_key && key_creation.is_empty() && group.leadership().borrow().is_leader {
                key_creation.spawn(create_key(secret_keys.clone()));
            }
            catalog.set(CatalogSnapshot { index, key }, state.applied());
            if !workers.is_empty() {
                self.0.proxies.mark_directories_outdated(&workers);
                self.0.access_changed.send_replace(());
            }
            indexed_state = state;

            sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_LIMITS.0, PAUSE_LIMITS.1)).await;
            if let Ok(Err(_)) = timeout(POLL_INTERVAL, changed.changed()).await {
                return;
            }
        }
    }
}

/// Builds the index of `state`. Also returns the workers whose directories may have changed since `previous`.
async fn rebuild(state: Arc<State>, previous: Arc<ServiceIndex>) -> (Arc<ServiceIndex>, BTreeSet<NodeId>) {
    let build = spawn_blocking(move || {
        let index = ServiceIndex::new(&state);
        let changed = index.changed_workers(&previous);
        (Arc::new(index), changed)
    });
    match build.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(built) => built,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops this task too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Creates the cluster's first secret key, from which pair secrets are derived.
async fn create_key(secret_keys: SecretKeys) {
    // Sealing creates the key as a side effect.
    if let Err(failure) = secret_keys.seal(&[]).await {
        tracing::warn!(%failure, "failed to create the secret key for direct connections within sites; retrying");
    }
    sleep(CREATE_KEY_INTERVAL).await;
}
