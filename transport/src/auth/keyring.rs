//! A client's secret, and the keys derived from it.
//!
//! A secret that came from a file is read again when the file has changed, so that a rotation needs no restart.

use super::scram::Keys;
use super::secret::Secret;
use crate::files::Reload;
use longshore_wire::Digest;
use longshore_wire::credential::Verifier;
use sha2::{Digest as _, Sha256};
use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Derived keys that are kept. All servers of a cluster use the same salt and rounds, but a control node that is still joining
/// has a salt of its own.
const MAX_DERIVED: usize = 8;
/// After a derivation for a server that may be anybody, the next one waits this many times as long as it took.
const REST: u32 = 9;

/// A credential's name and secret. Clones share both.
#[derive(Clone)]
pub struct Keyring(Arc<Shared>);

struct Shared {
    credential: String,
    secret: RwLock<Secret>,
    /// Counts the changes of the secret.
    changes: watch::Sender<u64>,
    /// The keys that were derived last, newest first.
    derived: Mutex<VecDeque<Arc<Derived>>>,
    /// The keys for the last server that has dialled this node. A slow CPU has them only after that server has given up.
    unproven: Mutex<Option<Arc<Derived>>>,
    dialled: Lane,
    accepted: Lane,
}

/// One derivation at a time, and the next not before this moment.
type Lane = Arc<tokio::sync::Mutex<Instant>>;

/// Who asks for a derivation with its salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Server {
    /// A server that this node has dialled.
    Dialled,
    /// One that has dialled this node, and may be anybody. It gets a tenth of a core, delays no other derivation, and its keys
    /// displace others only once it has proven itself.
    Accepted,
}

/// Keys, and what they were derived from.
pub(crate) struct Derived {
    /// How often the secret had changed.
    changes: u64,
    salt: Vec<u8>,
    iterations: u32,
    pub(crate) keys: Keys,
}

impl Keyring {
    /// The keyring of one credential.
    pub fn new(secret: Secret, credential: String) -> Self {
        Self(Arc::new(Shared {
            credential,
            secret: RwLock::new(secret),
            changes: watch::Sender::new(0),
            derived: Mutex::default(),
            unproven: Mutex::default(),
            dialled: lane(),
            accepted: lane(),
        }))
    }

    /// Name of the credential.
    pub fn credential(&self) -> &str {
        &self.0.credential
    }

    /// Identifies the present secret in local files. It is quick to compute, so it must not be sent for a secret that can be guessed.
    pub fn fingerprint(&self) -> Digest {
        let hash = Sha256::new_with_prefix(b"longshore fingerprint\0").chain_update(&self.0.credential);
        Digest(hash.chain_update([0]).chain_update(self.0.secret().as_bytes()).finalize().into())
    }

    /// Reads the secret's file again if it has changed. If the new content is unusable, that is logged and the secret stays.
    pub async fn refresh(&self) {
        if self.0.secret().file.is_some() {
            let shared = Arc::clone(&self.0);
            // It fails only when the runtime shuts down.
            let _ = tokio::task::spawn_blocking(move || shared.refresh()).await;
        }
    }

    /// Counts the changes of the secret.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Whether the verifier was made from the present secret. May derive keys.
    pub async fn fits(&self, verifier: &Verifier) -> bool {
        let derived = self.derive(&verifier.salt, verifier.iterations, Server::Dialled).await;
        derived.is_some_and(|derived| *derived.keys.stored == *verifier.stored_key)
    }

    /// The keys for this salt and this number of rounds, derived on a blocking thread unless they are known. If the caller
    /// stops waiting, they are still derived, and kept: so a slow machine succeeds at its next attempt. `None`
    /// when the runtime shuts down.
    pub(crate) async fn derive(&self, salt: &[u8], iterations: u32, server: Server) -> Option<Arc<Derived>> {
        if let Some(known) = self.0.find(salt, iterations) {
            return Some(known);
        }
        let lane = if server == Server::Dialled { &self.0.dialled } else { &self.0.accepted };
        let mut free_at = Arc::clone(lane).lock_owned().await;
        sleep_until(*free_at).await;
        if let Some(known) = self.0.find(salt, iterations) {
            return Some(known);
        }
        let (shared, salt, changes) = (Arc::clone(&self.0), salt.to_vec(), *self.0.changes.borrow());
        let deriving = tokio::task::spawn_blocking(move || {
            let begun = Instant::now();
            let keys = Keys::derive(shared.secret().as_bytes(), &salt, iterations);
            let derived = Arc::new(Derived { changes, salt, iterations, keys });
            match server {
                Server::Dialled => shared.keep(&derived),
                Server::Accepted => {
                    *shared.unproven.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::clone(&derived));
                    *free_at = Instant::now() + begun.elapsed() * REST;
                }
            }
            derived
        });
        deriving.await.ok()
    }

    /// Keeps the keys for a server that has proven itself.
    pub(crate) fn keep(&self, derived: &Arc<Derived>) {
        self.0.keep(derived);
    }
}

fn lane() -> Lane {
    Arc::new(tokio::sync::Mutex::new(Instant::now()))
}

impl Shared {
    fn kept(&self) -> MutexGuard<'_, VecDeque<Arc<Derived>>> {
        self.derived.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find(&self, salt: &[u8], iterations: u32) -> Option<Arc<Derived>> {
        let wanted = (*self.changes.borrow(), iterations);
        let fits = |known: &&Arc<Derived>| (known.changes, known.iterations) == wanted && known.salt == salt;
        let unproven = self.unproven.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.kept().iter().chain(&unproven).find(fits).cloned()
    }

    fn keep(&self, derived: &Arc<Derived>) {
        let mut kept = self.kept();
        if !kept.iter().any(|known| Arc::ptr_eq(known, derived)) {
            kept.truncate(MAX_DERIVED - 1);
            kept.push_front(Arc::clone(derived));
        }
    }

    fn secret(&self) -> Secret {
        self.secret.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn refresh(&self) {
        let old = self.secret();
        let Some(file) = old.file.as_ref().filter(|file| file.seen.due(Reload::IfChanged)) else { return };
        match Secret::from_file(&file.path) {
            Ok(new) => {
                let changed = new.text() != old.text();
                *self.secret.write().unwrap_or_else(PoisonError::into_inner) = new;
                if changed {
                    self.changes.send_modify(|changes| *changes += 1);
                    tracing::info!(credential = self.credential, "the secret file has changed; using the new secret");
                }
            }
            Err(error) => {
                tracing::warn!(credential = self.credential, %error, "the secret file has changed but is unusable; keeping the old secret");
            }
        }
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keyring").field("credential", &self.0.credential).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn keys_are_derived_once_even_if_the_caller_stops_waiting() {
        let keyring = Keyring::new(Secret::generate(), "worker".to_owned());
        let salt = [7; 16];
        let derive = || keyring.derive(&salt, 50_000, Server::Dialled);
        assert!(tokio::time::timeout(Duration::ZERO, derive()).await.is_err());
        let (a, b) = tokio::join!(derive(), derive());
        assert!(Arc::ptr_eq(&a.unwrap(), &b.unwrap()));
    }

    #[tokio::test]
    async fn strangers_cannot_keep_a_core_busy() {
        const ITERATIONS: u32 = 200_000;
        let keyring = Keyring::new(Secret::generate(), "worker".to_owned());
        let derive = |salt: &'static [u8], server| keyring.derive(salt, ITERATIONS, server);
        let known = derive(b"stranger 1", Server::Accepted).await.unwrap();
        assert!(keyring.0.kept().is_empty(), "its keys would push out those of honest servers");
        assert!(keyring.0.find(b"stranger 1", ITERATIONS).is_some(), "a slow CPU needs them for the next attempt");
        tokio::select! {
            biased;
            _ = derive(b"stranger 2", Server::Accepted) => panic!("the next stranger must wait"),
            _ = derive(b"honest", Server::Dialled) => (),
        }
        keyring.keep(&known);
        let again = derive(b"stranger 1", Server::Accepted).await.unwrap();
        assert!(Arc::ptr_eq(&known, &again), "after its proof its keys are known");
    }

    #[tokio::test]
    async fn a_changed_secret_file_is_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("worker.secret");
        let replace = |text: &str| {
            std::fs::write(dir.path().join("new"), text).unwrap();
            std::fs::rename(dir.path().join("new"), &path).unwrap();
        };
        replace("the first secret of all");
        let keyring = Keyring::new(Secret::from_file(&path).unwrap(), "worker".to_owned());
        let changed = keyring.changed();
        let derive = || keyring.derive(b"salt", 4096, Server::Dialled);
        let first = derive().await.unwrap();
        keyring.refresh().await;
        replace("short");
        keyring.refresh().await;
        std::fs::remove_file(&path).unwrap();
        keyring.refresh().await;
        assert!(Arc::ptr_eq(&first, &derive().await.unwrap()), "an unusable file replaces nothing");
        assert!(!changed.has_changed().unwrap());
        replace("the second secret of all");
        keyring.refresh().await;
        assert!(changed.has_changed().unwrap());
        assert_ne!(*first.keys.stored, *derive().await.unwrap().keys.stored);
    }
}
