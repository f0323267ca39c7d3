//! The keys that encrypt secrets and webhooks: this node's copies, and their replication between control nodes.
//!
//! The replicated state refers to keys by id. A key is used only after a majority of the voters has synced it to disk,
//! and all other nodes fetch it. Between nodes it is encrypted with the session key. It must never appear in the Raft
//! log, a snapshot, or a log or error message.

use crate::consensus::Group;
use crate::peers::Peers;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use longshore_state::{Command, Sealed, SecretCommand};
use longshore_storage::SecretKey;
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
const REQUEST: Duration = Duration::from_secs(4);
/// Interval between attempts to fetch a missing key, which may have been loaded on another node in the meantime.
const RETRY: Duration = Duration::from_secs(2);

/// This node's secret keys. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct SecretKeys(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    me: NodeId,
    group: Group,
    peers: Peers,
    folder: PathBuf,
    /// The keys that are synced to this node's disk, by id.
    synced: RwLock<BTreeMap<u64, SecretKey>>,
    /// Held while the key file is being written.
    writing: Arc<Mutex<()>>,
    /// Becomes the cluster's key if it needs a new one. All attempts use the same candidate, so that failed ones do not
    /// fill the key file.
    spare: SecretKey,
    /// Limits the warning about a failed fetch to one, because a full disk makes every retry fail.
    has_warned: AtomicBool,
}

impl SecretKeys {
    /// Reads the key file, blocking. If that fails, logs an error and continues without keys.
    pub(crate) fn open(me: NodeId, group: Group, peers: Peers, folder: PathBuf) -> Self {
        let keys = SecretKey::read_all(&folder)
            .inspect_err(|error| tracing::error!(%error, "cannot read secret.key in the data directory"));
        let synced = RwLock::new(keys.into_iter().flatten().map(|key| (key.id(), key)).collect());
        let writing = Arc::default();
        let spare = SecretKey(rand::random());
        Self(Arc::new(Inner { me, group, peers, folder, synced, writing, spare, has_warned: AtomicBool::new(false) }))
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
        let Inner { group, spare, .. } = &*self.0;
        group.read_index().await?;
        self.check_level()?;
        let current = group.state().secrets().key();
        let creation = Command::Secret(SecretCommand::UseKey { key: spare.id(), replaces: current });
        let key = match self.find(current).await? {
            Some(key) => key,
            None => {
                self.replicate(spare).await?;
                // Whether or not the key was committed, the caller's own write was not, so report "not done".
                group.propose_one(creation).await.map_err(|failure| Failure::new(failure.code, failure.message))?;
                group.read_index().await?;
                let lost =
                    || Failure::new(Code::Unavailable, "the new secret key has not reached this node; try again");
                self.find(group.state().secrets().key()).await?.ok_or_else(lost)?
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
        let mut holders = usize::from(voters.contains(&self.0.me));
        let others = voters.into_iter().filter(|voter| *voter != self.0.me);
        let mut sending: FuturesUnordered<_> = others.map(|peer| self.send(peer, key)).collect();
        let mut reason = String::new();
        while holders < needed {
            match sending.next().await {
                Some(Ok(())) => holders += 1,
                Some(Err(failure)) => reason = format!(" ({})", failure.message),
                None => {
                    let why =
                        format!("the secret key is stored on only {holders} of the required {needed} control nodes");
                    return Err(Failure::new(Code::NoQuorum, why + &reason));
                }
            }
        }
        Ok(())
    }

    /// Fetches the keys that the state refers to and this node lacks from the connected control nodes.
    pub(crate) async fn fetch_missing(&self) {
        for id in self.missing() {
            if let Err(failure) = self.find(Some(id)).await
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
            if self.missing().is_empty() {
                let _ = timeout(RETRY, changed.changed()).await;
            } else {
                sleep(RETRY).await;
            }
        }
    }

    /// Handles [`class::SECRET_KEY_PUT`].
    ///
    /// # Errors
    /// Fails if the key is not encrypted with this session's key, or cannot be written to disk.
    pub(crate) async fn serve_put(&self, session: &SessionKey, sealed: &[u8]) -> Result<(), Failure> {
        let wrong = || Failure::new(Code::Invalid, "the secret key was not encrypted with this session's key");
        self.store(unseal_key(session, sealed).ok_or_else(wrong)?).await
    }

    /// Handles [`class::SECRET_KEY_GET`].
    ///
    /// # Errors
    /// [`Code::NotFound`] if this node lacks the key.
    pub(crate) fn serve_get(&self, session: &SessionKey, id: &[u8]) -> Result<Vec<u8>, Failure> {
        let key = decode(id).ok().and_then(|id| self.get(id));
        let key = key.ok_or_else(|| Failure::new(Code::NotFound, "this control node does not have that secret key"))?;
        Ok(session.seal(&key.0))
    }

    fn missing(&self) -> Vec<u64> {
        self.0.group.state().secrets().keys().iter().copied().filter(|id| self.get(*id).is_none()).collect()
    }

    /// Returns this node's copy of a key, after fetching it from another node if necessary.
    async fn find(&self, id: Option<u64>) -> Result<Option<SecretKey>, Failure> {
        let Some(id) = id else { return Ok(None) };
        if self.get(id).is_none() {
            let asked = self.0.peers.sessions().into_iter().map(|session| async move {
                let sealed = session.request(class::SECRET_KEY_GET, encode(&id), REQUEST).await.ok()?;
                unseal_key(&session.peer().key, &sealed).filter(|key| key.id() == id)
            });
            if let Some(key) = join_all(asked).await.into_iter().flatten().next() {
                self.store(key).await?;
            }
        }
        Ok(self.get(id))
    }

    async fn send(&self, peer: NodeId, key: &SecretKey) -> Result<(), Failure> {
        let away = || Failure::new(Code::Unavailable, format!("control node {peer} is not connected"));
        let session = self.0.peers.session(peer).ok_or_else(away)?;
        session.request(class::SECRET_KEY_PUT, session.peer().key.seal(&key.0), REQUEST).await.map(drop)
    }

    async fn store(&self, key: SecretKey) -> Result<(), Failure> {
        // Move the lock guard into the blocking task, which keeps running if the caller is cancelled.
        let lock = Arc::clone(&self.0.writing).lock_owned().await;
        let this = self.clone();
        let storing = tokio::task::spawn_blocking(move || {
            if this.get(key.id()).is_none() {
                key.store(&this.0.folder)?;
                tracing::info!(id = format!("{:016x}", key.id()), "stored a secret key");
                this.0.synced.write().unwrap_or_else(PoisonError::into_inner).insert(key.id(), key);
            }
            drop(lock);
            Ok(())
        });
        let stored = storing.await.unwrap_or_else(|error| Err(std::io::Error::other(error)));
        stored.map_err(|error| Failure::new(Code::Unavailable, format!("cannot write secret.key: {error}")))
    }
}

fn unseal_key(session: &SessionKey, sealed: &[u8]) -> Option<SecretKey> {
    Some(SecretKey(session.open(sealed)?.as_slice().try_into().ok()?))
}
