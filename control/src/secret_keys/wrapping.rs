//! Wraps the secret keys for a saved snapshot, and unwraps them after a restore (docs/internals/decisions/0067).
//!
//! Each control node wraps them with its own secret, so the configuration of any node restores the snapshot.

use super::{PEER_REQUEST_TIMEOUT, SecretKeys};
use bytes::Bytes;
use futures_util::future::join_all;
use longshore_storage::{SecretKey, WrappedKeys};
use longshore_transport::{Secret, SessionKey, make_verifier_with_salt};
use longshore_wire::credential::{DEFAULT_ITERATIONS, MAX_ITERATIONS, MIN_ITERATIONS};
use longshore_wire::{Code, Failure, Role, class, decode};

impl SecretKeys {
    /// Returns the keys as this node and every connected control node wrap them. Call it after taking the state for the
    /// snapshot, so that it covers every key of that state.
    pub(crate) async fn wrap_on_all_nodes(&self) -> Result<Vec<WrappedKeys>, Failure> {
        if self.0.group.state().flows().secrets().keys().is_empty() {
            return Ok(Vec::new());
        }
        self.fetch_missing().await;
        let requests = self.0.peers.sessions().into_iter().map(|session| async move {
            decode(&session.request(class::SECRET_KEY_WRAP, Bytes::new(), PEER_REQUEST_TIMEOUT).await.ok()?).ok()
        });
        let (own, others) = tokio::join!(self.wrap(), join_all(requests));
        Ok([own?].into_iter().chain(others.into_iter().flatten()).collect())
    }

    /// Encrypts this node's keys with its secret, at the cost per guess that its verifier in the snapshot has.
    pub(crate) async fn wrap(&self) -> Result<WrappedKeys, Failure> {
        let keyring = self.0.peers.keyring();
        keyring.refresh().await;
        let secret = keyring.secret();
        let state = self.0.group.state();
        let stored = state.auth().credential(keyring.credential()).and_then(|credential| credential.secrets.last());
        let keys: Vec<SecretKey> = state.flows().secrets().keys().iter().filter_map(|id| self.get(*id)).collect();
        let mut wrapped = WrappedKeys {
            node: state.nodes().node_name(self.0.node_id),
            ids: keys.iter().map(SecretKey::id).collect(),
            salt: rand::random::<[u8; 16]>().to_vec(),
            iterations: stored.map_or(DEFAULT_ITERATIONS, |stored| stored.verifier.iterations),
            sealed: Vec::new(),
        };
        let task = longshore_spawn::spawn_blocking(move || {
            let text: String = keys.iter().map(SecretKey::to_line).collect();
            wrapped.sealed = wrapping_key(&secret, &wrapped).seal(text.as_bytes());
            wrapped
        });
        task.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))
    }
}

/// Returns the keys that a control node's secret carries or unwraps. Blocks while it derives keys.
pub fn unwrap_keys(all: &[WrappedKeys], secret: &Secret) -> Vec<SecretKey> {
    let mut keys = SecretKey::carried_by(secret.text());
    for wrapped in all {
        let is_known = |id: &u64| keys.iter().any(|key| key.id() == *id);
        if !wrapped.ids.iter().all(is_known)
            && let Some(text) = wrapping_key(secret, wrapped).open(&wrapped.sealed)
        {
            keys.extend(SecretKey::parse_all(&String::from_utf8_lossy(&text)));
        }
    }
    keys
}

/// Derives the key as for a verifier. No stored verifier reveals it, because the salt is used only here.
fn wrapping_key(secret: &Secret, wrapped: &WrappedKeys) -> SessionKey {
    let iterations = wrapped.iterations.clamp(MIN_ITERATIONS, MAX_ITERATIONS);
    let derived = make_verifier_with_salt(secret, "", Role::Control, wrapped.salt.clone(), iterations);
    SessionKey::new(derived.server_key.try_into().expect("a server key has 32 bytes"))
}
