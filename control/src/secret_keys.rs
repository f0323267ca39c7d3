//! The keys that encrypt secrets and webhooks: this node's copies, and their replication between control nodes.
//!
//! The replicated state refers to keys by id. A key is used only after a majority of the voters has synced it to disk,
//! and all other nodes fetch it. Between nodes it is encrypted with the session key. It must never appear in the Raft
//! log, or in a log or error message. A saved snapshot has it only wrapped.

mod rotation;
mod wrapping;

pub use wrapping::unwrap_keys;

use crate::consensus::Group;
use crate::peers::Peers;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use longshore_state::{Command, Sealed, SecretCommand};
use longshore_storage::{SecretKey, WrappedKeys};
use longshore_transport::SessionKey;
use longshore_wire::{Code, Failure, NodeId, class, decode, encode};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

/// Timeout for another control node to store or send a key.
const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval between attempts to fetch a missing key, which may have been loaded on another node in the meantime.
const FETCH_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The keys with which this node encrypts and decrypts the secret values in the cluster's state. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct SecretKeys(Arc<Inner>);

/// The state that all clones of `SecretKeys` share.
#[derive(Debug)]
struct Inner {
    node_id: NodeId,
    group: Group,
    peers: Peers,
    /// The data directory, which contains `secret.key`.
    dir: PathBuf,
    /// The keys that are synced to this node's disk, by id.
    synced: RwLock<BTreeMap<u64, SecretKey>>,
    /// Held while the key file is being written.
    write_lock: Arc<Mutex<()>>,
    /// A pregenerated key that becomes the cluster's encryption key if a new one is needed. All attempts use the same
    /// candidate, so that failed attempts do not fill the key file.
    candidate_key: RwLock<SecretKey>,
    /// Limits the warning about a failed fetch to one, because a full disk makes every retry fail.
    has_warned: AtomicBool,
}

impl SecretKeys {
    /// Reads the key file, blocking. If that fails, logs an error and continues without keys.
    pub(crate) fn open(node_id: NodeId, group: Group, peers: Peers, dir: PathBuf) -> Self {
        if let Err(error) = WrappedKeys::install(&dir, |wrapped| unwrap_keys(wrapped, &peers.keyring().secret())) {
            tracing::error!(%error, "cannot store the secret keys of the restored snapshot");
        }
        let keys = SecretKey::read_all(&dir)
            .inspect_err(|error| tracing::error!(%error, "cannot read secret.key in the data directory"));
        let synced = RwLock::new(keys.into_iter().flatten().map(|key| (key.id(), key)).collect());
        let write_lock = Arc::default();
        let candidate_key = RwLock::new(SecretKey(rand::random()));
        Self(Arc::new(Inner {
            node_id,
            group,
            peers,
            dir,
            synced,
            write_lock,
            candidate_key,
            has_warned: AtomicBool::new(false),
        }))
    }

    /// Returns the key with this id, if this node has it.
    pub(crate) fn get(&self, id: u64) -> Option<SecretKey> {
        self.0.synced.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// Decrypts a value. Returns `None` if this node lacks the key or the value is corrupt.
    pub(crate) fn unseal(&self, sealed: &Sealed) -> Option<Vec<u8>> {
        Some(SessionKey::new(self.get(sealed.key)?.0).open(&sealed.bytes)?.to_vec())
    }

    /// Encrypts a value with the cluster's key, which a majority has synced when this returns.
    ///
    /// Creates a key if there is none, or if no reachable node has the current one. Values under the old key become
    /// readable again as soon as that key is available.
    ///
    /// # Errors
    /// [`Code::NoQuorum`], or [`Code::Unsupported`] if the feature level is too low.
    pub(crate) async fn seal(&self, plain: &[u8]) -> Result<Sealed, Failure> {
        let group = &self.0.group;
        group.read_index().await?;
        self.check_level()?;
        let current = group.state().flows().secrets().key();
        let candidate_key = self.candidate_key();
        let create_key = Command::Secret(SecretCommand::UseKey { key: candidate_key.id(), replaces: current });
        let key = match self.get_or_fetch(current).await? {
            Some(key) => key,
            None => {
                self.replicate(&candidate_key).await?;
                // Whether or not the key was committed, the caller's own write was not, so report "not done".
                group.propose_one(create_key).await.map_err(|failure| Failure::new(failure.code, failure.message))?;
                group.read_index().await?;
                let not_received =
                    || Failure::new(Code::Unavailable, "the new secret key has not reached this node; try again");
                self.get_or_fetch(group.state().flows().secrets().key()).await?.ok_or_else(not_received)?
            }
        };
        self.replicate(&key).await?;
        Ok(Sealed { key: key.id(), bytes: SessionKey::new(key.0).seal(plain) })
    }

    /// Checks that the feature level allows encrypted values, or is about to.
    ///
    /// # Errors
    /// [`Code::Unsupported`], with the reason why the level is too low.
    pub(crate) fn check_level(&self) -> Result<(), Failure> {
        let command = Command::Secret(SecretCommand::UseKey { key: 0, replaces: None });
        match self.0.group.state().check_command(&command) {
            Err(failure) if failure.code == Code::Unsupported => Err(failure),
            _ => Ok(()),
        }
    }

    /// Stores a key on this node's disk and on those of a majority of the voters.
    ///
    /// # Errors
    /// [`Code::NoQuorum`] if too few voters store it.
    pub(crate) async fn replicate(&self, key: &SecretKey) -> Result<(), Failure> {
        self.store(key.clone()).await?;
        let voters = self.0.group.status().voters;
        let needed = voters.len() / 2 + 1;
        let mut holders = usize::from(voters.contains(&self.0.node_id));
        let others = voters.into_iter().filter(|voter| *voter != self.0.node_id);
        let mut pending_sends: FuturesUnordered<_> = others.map(|peer| self.send(peer, key)).collect();
        let mut reason = String::new();
        while holders < needed {
            match pending_sends.next().await {
                Some(Ok(())) => holders += 1,
                Some(Err(failure)) => reason = format!(" ({})", failure.message),
                None => {
                    let message = format!(
                        "the secret key was replicated to only {holders} of the required {needed} control nodes"
                    );
                    return Err(Failure::new(Code::NoQuorum, message + &reason));
                }
            }
        }
        Ok(())
    }

    /// Fetches the keys that the state refers to and this node lacks from the connected control nodes.
    pub(crate) async fn fetch_missing(&self) {
        for id in self.missing_ids() {
            if let Err(failure) = self.get_or_fetch(Some(id)).await
                && !self.0.has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(%failure, "failed to fetch a secret key; retrying");
            }
        }
    }

    /// Fetches missing keys for as long as the node runs.
    pub(crate) async fn run(self) {
        let mut changed = self.0.group.changed();
        loop {
            self.fetch_missing().await;
            if self.missing_ids().is_empty() {
                let _ = timeout(FETCH_RETRY_INTERVAL, changed.changed()).await;
            } else {
                sleep(FETCH_RETRY_INTERVAL).await;
            }
        }
    }

    /// Stores a key that another control node has sent with [`class::SECRET_KEY_PUT`].
    ///
    /// # Errors
    /// Fails if the key is not encrypted with this session's key, or cannot be written to disk.
    pub(crate) async fn serve_put(&self, session: &SessionKey, sealed: &[u8]) -> Result<(), Failure> {
        let invalid = || Failure::new(Code::Invalid, "the secret key was not encrypted with this session's key");
        self.store(unseal_key(session, sealed).ok_or_else(invalid)?).await
    }

    /// Returns the key that another control node requested with [`class::SECRET_KEY_GET`], encrypted for its session.
    ///
    /// # Errors
    /// [`Code::NotFound`] if this node lacks the key.
    pub(crate) fn serve_get(&self, session: &SessionKey, id: &[u8]) -> Result<Vec<u8>, Failure> {
        let key = decode(id).ok().and_then(|id| self.get(id));
        let key = key.ok_or_else(|| Failure::new(Code::NotFound, "this control node does not have that secret key"))?;
        Ok(session.seal(&key.0))
    }

    /// Returns the candidate for a new key. One that was in use is replaced, because it may have been rotated out.
    fn candidate_key(&self) -> SecretKey {
        let mut candidate = self.0.candidate_key.write().unwrap_or_else(PoisonError::into_inner);
        if self.0.group.state().flows().secrets().keys().contains(&candidate.id()) {
            *candidate = SecretKey(rand::random());
        }
        candidate.clone()
    }

    /// Returns the ids of the keys that the state refers to and this node lacks.
    pub(crate) fn missing_ids(&self) -> Vec<u64> {
        self.0.group.state().flows().secrets().keys().iter().copied().filter(|id| self.get(*id).is_none()).collect()
    }

    /// Returns this node's copy of a key, after fetching it from another node if necessary.
    async fn get_or_fetch(&self, id: Option<u64>) -> Result<Option<SecretKey>, Failure> {
        let Some(id) = id else { return Ok(None) };
        if self.get(id).is_none() {
            let requests = self.0.peers.sessions().into_iter().map(|session| async move {
                let sealed = session.request(class::SECRET_KEY_GET, encode(&id), PEER_REQUEST_TIMEOUT).await.ok()?;
                unseal_key(&session.peer().key, &sealed).filter(|key| key.id() == id)
            });
            if let Some(key) = join_all(requests).await.into_iter().flatten().next() {
                self.store(key).await?;
            }
        }
        Ok(self.get(id))
    }

    /// Sends a key to another control node, and waits until that node has stored it.
    async fn send(&self, peer: NodeId, key: &SecretKey) -> Result<(), Failure> {
        let not_connected = || Failure::new(Code::Unavailable, format!("control node {peer} is not connected"));
        let session = self.0.peers.session(peer).ok_or_else(not_connected)?;
        session.request(class::SECRET_KEY_PUT, session.peer().key.seal(&key.0), PEER_REQUEST_TIMEOUT).await.map(drop)
    }

    /// Syncs a key to this node's key file, unless the file already has it.
    async fn store(&self, key: SecretKey) -> Result<(), Failure> {
        // Move the lock guard into the blocking task, which keeps running if the caller is cancelled.
        let lock = Arc::clone(&self.0.write_lock).lock_owned().await;
        let this = self.clone();
        let task = longshore_spawn::spawn_blocking(move || {
            if this.get(key.id()).is_none() {
                key.store(&this.0.dir)?;
                tracing::info!(id = format!("{:016x}", key.id()), "stored a secret key");
                this.0.synced.write().unwrap_or_else(PoisonError::into_inner).insert(key.id(), key);
            }
            drop(lock);
            Ok(())
        });
        let stored = task.await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        stored.map_err(|error| Failure::new(Code::Unavailable, format!("cannot write secret.key: {error}")))
    }
}

/// Decrypts a key that was received over a session. Returns `None` if it is invalid.
fn unseal_key(session: &SessionKey, sealed: &[u8]) -> Option<SecretKey> {
    Some(SecretKey(session.open(sealed)?.as_slice().try_into().ok()?))
}
