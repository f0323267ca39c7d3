//! The keys that seal secrets and webhooks: this node's copies, and their way between control nodes.
//!
//! The state names keys by id. A key is used only after a majority of the voters has synced it, and every other node fetches it.
//! Between nodes it travels sealed with the session key. It must never enter the log, a snapshot or a message.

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

/// Time for another control node to sync or send a key.
const REQUEST: Duration = Duration::from_secs(4);
/// How often a missing key is asked for. Another node may have been given it meanwhile.
const RETRY: Duration = Duration::from_secs(2);

/// This node's keys. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct SecretKeys(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    me: NodeId,
    group: Group,
    peers: Peers,
    folder: PathBuf,
    /// The keys that are on this node's disk.
    synced: RwLock<BTreeMap<u64, SecretKey>>,
    /// Held while the file is written.
    writing: Arc<Mutex<()>>,
    /// Used if the cluster needs a new key. Failed attempts share it, so that they do not fill the file.
    spare: SecretKey,
    /// A full disk fails every retry.
    has_warned: AtomicBool,
}

impl SecretKeys {
    /// Reads the file. A node that cannot runs on without keys, and says so. Blocks.
    pub(crate) fn open(me: NodeId, group: Group, peers: Peers, folder: PathBuf) -> Self {
        let keys = SecretKey::read_all(&folder)
            .inspect_err(|error| tracing::error!(%error, "secret.key in the data directory cannot be read"));
        let synced = RwLock::new(keys.into_iter().flatten().map(|key| (key.id(), key)).collect());
        let (writing, spare) = (Arc::default(), SecretKey(rand::random()));
        Self(Arc::new(Inner { me, group, peers, folder, synced, writing, spare, has_warned: AtomicBool::new(false) }))
    }

    /// A key, if this node has it.
    pub(crate) fn get(&self, id: u64) -> Option<SecretKey> {
        self.0.synced.read().unwrap_or_else(PoisonError::into_inner).get(&id).cloned()
    }

    /// Decrypts; `None` if this node lacks the key.
    pub(crate) fn unseal(&self, sealed: &Sealed) -> Option<Vec<u8>> {
        Some(SessionKey::new(self.get(sealed.key)?.0).open(&sealed.bytes)?.to_vec())
    }

    /// Encrypts with the cluster's key, which a majority has synced when this returns. Creates a key if there is none, or if no
    /// node in reach has it. The old one opens its values again as soon as it turns up.
    ///
    /// # Errors
    /// [`Code::NoQuorum`], or the feature level is too low.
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
                // Whatever became of the key, the caller's own write has not been made.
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

    /// Whether the cluster can store sealed values, or is about to get that level.
    ///
    /// # Errors
    /// What keeps the level too low.
    pub(crate) fn check_level(&self) -> Result<(), Failure> {
        let checked =
            self.0.group.state().check_command(&Command::Secret(SecretCommand::UseKey { key: 0, replaces: None }));
        checked.or_else(|failure| if failure.code == Code::Unsupported { Err(failure) } else { Ok(()) })
    }

    /// Has a majority of the voters sync a key, and this node too.
    ///
    /// # Errors
    /// [`Code::NoQuorum`] when too few take it.
    pub(crate) async fn replicate(&self, key: &SecretKey) -> Result<(), Failure> {
        self.store(key.clone()).await?;
        let voters = self.0.group.status().voters;
        let (needed, mut holders) = (voters.len() / 2 + 1, usize::from(voters.contains(&self.0.me)));
        let others = voters.into_iter().filter(|voter| *voter != self.0.me);
        let (mut sending, mut reason): (FuturesUnordered<_>, _) =
            (others.map(|peer| self.send(peer, key)).collect(), String::new());
        while holders < needed {
            match sending.next().await {
                Some(Ok(())) => holders += 1,
                Some(Err(failure)) => reason = format!(" ({})", failure.message),
                None => {
                    let why = format!("the secret key is on {holders} of the {needed} control nodes that must hold it");
                    return Err(Failure::new(Code::NoQuorum, why + &reason));
                }
            }
        }
        Ok(())
    }

    /// Fetches the keys that the state names and this node lacks, from the nodes in reach.
    pub(crate) async fn fetch_missing(&self) {
        for id in self.missing() {
            if let Err(failure) = self.find(Some(id)).await
                && !self.0.has_warned.swap(true, Ordering::Relaxed)
            {
                tracing::warn!(%failure, "a secret key was not fetched; trying again");
            }
        }
    }

    /// Keeps this node's keys complete.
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

    /// Answers [`class::SECRET_KEY_PUT`].
    ///
    /// # Errors
    /// When it is not sealed for this session, or cannot be synced.
    pub(crate) async fn serve_put(&self, session: &SessionKey, sealed: &[u8]) -> Result<(), Failure> {
        let wrong = || Failure::new(Code::Invalid, "this key was not sealed with the key of this session");
        self.store(unseal_key(session, sealed).ok_or_else(wrong)?).await
    }

    /// Answers [`class::SECRET_KEY_GET`].
    ///
    /// # Errors
    /// [`Code::NotFound`].
    pub(crate) fn serve_get(&self, session: &SessionKey, id: &[u8]) -> Result<Vec<u8>, Failure> {
        let key = decode(id).ok().and_then(|id| self.get(id));
        let key = key.ok_or_else(|| Failure::new(Code::NotFound, "this control node does not have that secret key"))?;
        Ok(session.seal(&key.0))
    }

    fn missing(&self) -> Vec<u64> {
        self.0.group.state().secrets().keys().iter().copied().filter(|id| self.get(*id).is_none()).collect()
    }

    /// This node's copy of a key, fetched first if necessary.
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
        // The lock goes with the blocking work, which outlives a caller that is cancelled.
        let (lock, this) = (Arc::clone(&self.0.writing).lock_owned().await, self.clone());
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
        stored.map_err(|error| Failure::new(Code::Unavailable, format!("secret.key cannot be written: {error}")))
    }
}

fn unseal_key(session: &SessionKey, sealed: &[u8]) -> Option<SecretKey> {
    Some(SecretKey(session.open(sealed)?.as_slice().try_into().ok()?))
}
