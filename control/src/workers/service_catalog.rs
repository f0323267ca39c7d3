//! The latest index of services, which all proxies and relayed connections of this node share. `services` updates it.

use hmac::{Hmac, KeyInit as _, Mac as _};
use longshore_state::ServiceIndex;
use longshore_storage::SecretKey;
use longshore_wire::NodeId;
use longshore_wire::service::{PairSecret, ServiceDirectory};
use sha2::Sha256;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

/// Holds the current [`CatalogSnapshot`].
#[derive(Debug, Default)]
pub(crate) struct ServiceCatalog {
    current: RwLock<CatalogSnapshot>,
    /// The log index up to which `current` is known to match the state.
    valid_up_to: AtomicU64,
}

/// Everything from which directories are computed. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct CatalogSnapshot {
    pub(crate) index: Arc<ServiceIndex>,
    /// The cluster's current secret key; `None` if there is none, or this node lacks it.
    pub(crate) key: Option<SecretKey>,
}

impl ServiceCatalog {
    pub(crate) fn get(&self) -> CatalogSnapshot {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the snapshot with one that matches the state at the log index `applied`.
    pub(crate) fn set(&self, snapshot: CatalogSnapshot, applied: u64) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = snapshot;
        self.valid_up_to.store(applied, Ordering::Release);
    }

    /// Whether the snapshot reflects all log entries up to `index`.
    pub(super) fn has_reached(&self, index: u64) -> bool {
        self.valid_up_to.load(Ordering::Acquire) >= index
    }
}

impl CatalogSnapshot {
    /// The directory of a worker whose session has authenticated with `credential`.
    pub(super) fn directory(&self, worker: NodeId, credential: &str) -> ServiceDirectory {
        self.index.directory(worker, credential, |pair| self.key.as_ref().map(|key| pair_secret(key, pair)))
    }
}

/// Derives the secret of a pair of workers. Every control node derives the same one, so it is never stored.
fn pair_secret(key: &SecretKey, pair: &[u8]) -> PairSecret {
    let mac = Hmac::<Sha256>::new_from_slice(&key.0).expect("HMAC takes keys of any length");
    PairSecret(mac.chain_update(pair).finalize().into_bytes().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_secret_depends_on_the_key_and_the_pair() {
        let secret = |key: u8, pair: &[u8]| pair_secret(&SecretKey([key; 32]), pair);
        assert_eq!(secret(1, b"ab"), secret(1, b"ab"));
        assert_ne!(secret(1, b"ab"), secret(2, b"ab"));
        assert_ne!(secret(1, b"ab"), secret(1, b"ac"));
    }
}
