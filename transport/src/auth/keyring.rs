//! A client's secret and a cache of the keys derived from it.
//!
//! A secret that was loaded from a file is reloaded when the file changes, so rotation needs no restart.

use super::scram::Keys;
use super::secret::Secret;
use crate::files::Reload;
use longshore_wire::credential::Verifier;
use longshore_wire::{Digest, Role};
use sha2::{Digest as _, Sha256};
use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// Maximum number of cached key derivations. All servers of a cluster use the same salt and iteration count, but a
/// control node that has not reached its cluster yet has its own salt.
const MAX_CACHED_KEYS: usize = 8;
/// After a derivation for an unauthenticated inbound server, the next one is delayed by this multiple of its duration.
const COOLDOWN_FACTOR: u32 = 9;

/// A credential's name and secret. Clones share both.
#[derive(Clone)]
pub struct Keyring(Arc<Shared>);

/// The secret and the key cache that all clones of a `Keyring` share.
struct Shared {
    credential: String,
    secret: RwLock<Secret>,
    /// Incremented whenever the secret changes.
    generation: watch::Sender<u64>,
    /// The cache of key derivations, which avoids running PBKDF2 for every handshake. Newest first.
    cache: Mutex<VecDeque<Arc<DerivedKeys>>>,
    /// The keys for the last server that dialed this node. A slow CPU finishes the derivation only after that server
    /// has timed out, so the keys are retained for its next attempt.
    last_inbound_keys: Mutex<Option<Arc<DerivedKeys>>>,
    /// Serializes the key derivations for servers that this node dialed.
    outbound_lock: DerivationLock,
    /// Serializes and rate-limits the key derivations for servers that dialed this node.
    inbound_lock: DerivationLock,
}

/// Serializes key derivations. The guarded value is the earliest time at which the next one may start.
type DerivationLock = Arc<tokio::sync::Mutex<Instant>>;

/// Which side opened the connection to the server that supplied the salt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// This node dialed the server.
    Outbound,
    /// The server dialed this node and is not authenticated yet. Such derivations use at most a tenth of a CPU, do not
    /// delay outbound ones, and evict cached keys only after the server has authenticated.
    Inbound,
}

/// Derived keys and the parameters of their derivation.
pub(crate) struct DerivedKeys {
    /// The generation of the secret that was used.
    generation: u64,
    /// The PBKDF2 salt.
    salt: Vec<u8>,
    /// The PBKDF2 iteration count.
    iterations: u32,
    pub(crate) keys: Keys,
}

impl Keyring {
    pub fn new(secret: Secret, credential: String) -> Self {
        Self(Arc::new(Shared {
            credential,
            secret: RwLock::new(secret),
            generation: watch::Sender::new(0),
            cache: Mutex::default(),
            last_inbound_keys: Mutex::default(),
            outbound_lock: derivation_lock(),
            inbound_lock: derivation_lock(),
        }))
    }

    /// Returns the name of the credential.
    pub fn credential(&self) -> &str {
        &self.0.credential
    }

    /// Returns the current secret.
    pub fn secret(&self) -> Secret {
        self.0.secret()
    }

    /// Returns a hash that identifies the current secret in local files. The hash is cheap to compute, so it must not
    /// be sent to a peer if the secret is guessable.
    pub fn fingerprint(&self) -> Digest {
        let hash = Sha256::new_with_prefix(b"longshore fingerprint\0").chain_update(&self.0.credential);
        Digest(hash.chain_update([0]).chain_update(self.0.secret().as_bytes()).finalize().into())
    }

    /// Reloads the secret file if it has changed. If the new content is invalid, logs that and keeps the old secret.
    pub async fn refresh(&self) {
        if self.0.secret().file.is_some() {
            let shared = Arc::clone(&self.0);
            // Joining fails only when the runtime is shutting down.
            let _ = longshore_spawn::spawn_blocking(move || shared.refresh()).await;
        }
    }

    /// Subscribes to a counter that is incremented whenever the secret changes.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.generation.subscribe()
    }

    /// Returns a verifier of the current secret with the salt of the last server, unless no keys are cached.
    pub fn cached_verifier(&self, role: Role) -> Option<Verifier> {
        let generation = *self.0.generation.borrow();
        let newest = self.0.lock_cache().iter().find(|cached| cached.generation == generation).cloned()?;
        Some(Verifier {
            credential: self.0.credential.clone(),
            role,
            salt: newest.salt.clone(),
            iterations: newest.iterations,
            stored_key: newest.keys.stored.to_vec(),
            server_key: newest.keys.server.to_vec(),
        })
    }

    /// Whether keys are being derived for a server that this node has dialed. They are cached when that ends.
    pub fn is_deriving(&self) -> bool {
        self.0.outbound_lock.try_lock().is_err()
    }

    /// Whether `verifier` was created from the current secret. May run a key derivation.
    pub async fn matches_verifier(&self, verifier: &Verifier) -> bool {
        let derived = self.derive(&verifier.salt, verifier.iterations, Direction::Outbound).await;
        derived.is_some_and(|derived| *derived.keys.stored == *verifier.stored_key)
    }

    /// Returns the keys for this salt and iteration count, deriving them on a blocking thread unless they are cached.
    /// A derivation that has started completes and is cached even if the future is dropped, so a slow machine succeeds
    /// on its next attempt. Returns `None` if the runtime is shutting down.
    pub(crate) async fn derive(&self, salt: &[u8], iterations: u32, direction: Direction) -> Option<Arc<DerivedKeys>> {
        if let Some(cached) = self.0.find(salt, iterations) {
            return Some(cached);
        }
        let lock = if direction == Direction::Outbound { &self.0.outbound_lock } else { &self.0.inbound_lock };
        let mut next_allowed_at = Arc::clone(lock).lock_owned().await;
        sleep_until(*next_allowed_at).await;
        if let Some(cached) = self.0.find(salt, iterations) {
            return Some(cached);
        }
        let shared = Arc::clone(&self.0);
        let salt = salt.to_vec();
        let generation = *self.0.generation.borrow();
        let task = longshore_spawn::spawn_blocking(move || {
            let started = Instant::now();
            let keys = Keys::derive(shared.secret().as_bytes(), &salt, iterations);
            let derived = Arc::new(DerivedKeys { generation, salt, iterations, keys });
            match direction {
                Direction::Outbound => shared.cache_keys(&derived),
                Direction::Inbound => {
                    *shared.last_inbound_keys.lock().unwrap_or_else(PoisonError::into_inner) =
                        Some(Arc::clone(&derived));
                    *next_allowed_at = Instant::now() + started.elapsed() * COOLDOWN_FACTOR;
                }
            }
            derived
        });
        task.await.ok()
    }

    /// Caches the keys for a server that has authenticated.
    pub(crate) fn cache_keys(&self, derived: &Arc<DerivedKeys>) {
        self.0.cache_keys(derived);
    }
}

fn derivation_lock() -> DerivationLock {
    Arc::new(tokio::sync::Mutex::new(Instant::now()))
}

impl Shared {
    fn lock_cache(&self) -> MutexGuard<'_, VecDeque<Arc<DerivedKeys>>> {
        self.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the cached keys that were derived from the current secret with this salt and iteration count.
    fn find(&self, salt: &[u8], iterations: u32) -> Option<Arc<DerivedKeys>> {
        let generation = *self.generation.borrow();
        let is_match = |cached: &&Arc<DerivedKeys>| {
            cached.generation == generation && cached.iterations == iterations && cached.salt == salt
        };
        let unauthenticated = self.last_inbound_keys.lock().unwrap_or_else(PoisonError::into_inner).clone();
        self.lock_cache().iter().chain(&unauthenticated).find(is_match).cloned()
    }

    fn cache_keys(&self, derived: &Arc<DerivedKeys>) {
        let mut cache = self.lock_cache();
        if !cache.iter().any(|cached| Arc::ptr_eq(cached, derived)) {
            cache.truncate(MAX_CACHED_KEYS - 1);
            cache.push_front(Arc::clone(derived));
        }
    }

    fn secret(&self) -> Secret {
        self.secret.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reloads the secret file if it has changed, and increments the generation if the secret differs. Blocks.
    fn refresh(&self) {
        let old = self.secret();
        let Some(file) = &old.file else { return };
        if !file.watcher.should_reload(Reload::IfChanged) {
            return;
        }
        match Secret::from_file(&file.path) {
            Ok(new) => {
                let changed = new.text() != old.text();
                *self.secret.write().unwrap_or_else(PoisonError::into_inner) = new;
                if changed {
                    self.generation.send_modify(|generation| *generation += 1);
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
    async fn keys_are_derived_once_even_if_the_caller_cancels() {
        let keyring = Keyring::new(Secret::generate(), "worker".to_owned());
        let salt = [7; 16];
        let derive = || keyring.derive(&salt, 50_000, Direction::Outbound);
        assert!(tokio::time::timeout(Duration::ZERO, derive()).await.is_err());
        let (a, b) = tokio::join!(derive(), derive());
        assert!(Arc::ptr_eq(&a.unwrap(), &b.unwrap()));
    }

    #[tokio::test]
    async fn cached_verifier_equals_that_of_the_last_server() {
        let secret = Secret::generate();
        let of_server = crate::make_verifier(&secret, "control", Role::Control, 4096);
        let keyring = Keyring::new(secret, "control".to_owned());
        assert_eq!(keyring.cached_verifier(Role::Control), None);
        assert!(keyring.matches_verifier(&of_server).await);
        assert_eq!(keyring.cached_verifier(Role::Control), Some(of_server));
    }

    #[tokio::test]
    async fn inbound_key_derivations_are_rate_limited() {
        const ITERATIONS: u32 = 200_000;
        let keyring = Keyring::new(Secret::generate(), "worker".to_owned());
        let derive = |salt: &'static [u8], direction| keyring.derive(salt, ITERATIONS, direction);
        let cached = derive(b"inbound 1", Direction::Inbound).await.unwrap();
        assert!(keyring.0.lock_cache().is_empty(), "unauthenticated keys must not evict cached ones");
        assert!(keyring.0.find(b"inbound 1", ITERATIONS).is_some(), "a slow CPU needs the keys for the next attempt");
        tokio::select! {
            biased;
            _ = derive(b"inbound 2", Direction::Inbound) => panic!("the next inbound derivation must be delayed"),
            _ = derive(b"outbound", Direction::Outbound) => (),
        }
        keyring.cache_keys(&cached);
        let again = derive(b"inbound 1", Direction::Inbound).await.unwrap();
        assert!(Arc::ptr_eq(&cached, &again), "the keys are cached after authentication");
    }

    #[tokio::test]
    async fn a_changed_secret_file_is_reloaded() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("worker.secret");
        let replace = |text: &str| {
            std::fs::write(dir.path().join("new"), text).unwrap();
            std::fs::rename(dir.path().join("new"), &path).unwrap();
        };
        replace("the first secret of all");
        let keyring = Keyring::new(Secret::from_file(&path).unwrap(), "worker".to_owned());
        let changed = keyring.subscribe();
        let derive = || keyring.derive(b"salt", 4096, Direction::Outbound);
        let first = derive().await.unwrap();
        keyring.refresh().await;
        replace("short");
        keyring.refresh().await;
        std::fs::remove_file(&path).unwrap();
        keyring.refresh().await;
        assert!(Arc::ptr_eq(&first, &derive().await.unwrap()), "an invalid file keeps the old secret");
        assert!(!changed.has_changed().unwrap());
        replace("the second secret of all");
        keyring.refresh().await;
        assert!(changed.has_changed().unwrap());
        assert_ne!(*first.keys.stored, *derive().await.unwrap().keys.stored);
    }
}
