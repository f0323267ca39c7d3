//! The follow-up to a restore: the report that the operator must review, and a marker for the node's first start.

use crate::durable;
use crate::secret_keys::{SecretKey, WrappedKeys};
use longshore_state::{Scope, Sealed, State, StoredTarget};
use longshore_wire::{NodeId, Role};
use serde::Serialize;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

/// File that holds the id of the restored node until the cluster accepts the node's configured secret.
const MARKER_FILE: &str = "restored";

/// What the operator must review after a restore or recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RestoreReview {
    /// The valid tokens, including any that were revoked after the restored state was saved.
    pub tokens: Vec<ValidToken>,
    /// The valid credentials, including any that were revoked after the restored state was saved.
    pub credentials: Vec<ValidCredential>,
    /// The instances that the restore has suspended: their tasks run only on workers that still report them, until the
    /// operator starts the instances again.
    pub held_instances: Vec<String>,
    /// Whether exclusive tasks are prevented from running twice. False if the cluster's feature level is too low.
    pub protects_exclusive_tasks: bool,
    /// Whether the state has the key for admission tickets, without which workers with newer secrets cannot rejoin.
    pub has_ticket_key: bool,
    /// The secrets whose encryption key is not in the data directory, named as in `secret put`.
    pub secrets_without_key: Vec<String>,
    /// The webhooks whose encryption key is not in the data directory.
    pub webhooks_without_key: Vec<String>,
}

/// A token in a [`RestoreReview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ValidToken {
    pub name: String,
    pub scope: Scope,
}

/// A credential in a [`RestoreReview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ValidCredential {
    pub name: String,
    /// The role that may use the credential.
    pub role: Role,
    /// The numbers of the credential's valid secrets.
    pub secrets: Vec<u32>,
}

impl RestoreReview {
    pub(crate) fn from_state(state: &State, dir: &Path, now_ms: u64) -> Self {
        let mut key_ids: Vec<u64> = SecretKey::read_all(dir).iter().flatten().map(SecretKey::id).collect();
        let staged = WrappedKeys::staged(dir).ok().flatten().unwrap_or_default();
        key_ids.extend(staged.iter().flat_map(|wrapped| &wrapped.ids));
        let lacks_key = |sealed: &Sealed| !key_ids.contains(&sealed.key);
        let secrets = state.flows().secrets().iter().filter(|secret| secret.value.as_ref().is_some_and(lacks_key));
        let webhooks = state
            .webhooks()
            .iter()
            .filter(|webhook| matches!(&webhook.target, StoredTarget::Sealed(sealed) if lacks_key(sealed)));
        let tokens = state.auth().tokens().filter(|token| {
            token.expires_ms.is_none_or(|expires| expires > now_ms)
                || token.join.as_ref().is_some_and(|grant| state.auth().outlives_expiry(grant))
        });
        let unrevoked = state.auth().credentials().filter(|credential| credential.revoked_ms.is_none());
        let credentials = unrevoked.map(|credential| ValidCredential {
            name: credential.name.clone(),
            role: credential.role,
            secrets: credential.valid_secrets().map(|secret| secret.number).collect(),
        });
        let held = state.flows().instances().iter().filter(|instance| instance.adopt_after.is_some());
        Self {
            tokens: tokens.map(|token| ValidToken { name: token.name.clone(), scope: token.scope }).collect(),
            credentials: credentials.collect(),
            held_instances: held.map(|instance| instance.name.clone()).collect(),
            protects_exclusive_tasks: state.flows().nodes().is_waiting_for_old_leases(),
            has_ticket_key: state.auth().ticket_key().is_some(),
            secrets_without_key: secrets.map(|record| record.secret.to_string()).collect(),
            webhooks_without_key: webhooks.map(|webhook| webhook.name.clone()).collect(),
        }
    }
}

/// Writes the marker file which records that a restore created `node`.
pub(crate) fn write_marker(dir: &Path, node: NodeId) -> io::Result<()> {
    durable::replace_file(dir, MARKER_FILE, |file| writeln!(file, "{node}"))
}

/// Whether a restore created this node and [`finish_restore`] has not been called yet.
pub fn is_restored(dir: &Path, node: NodeId) -> bool {
    fs::read_to_string(dir.join(MARKER_FILE)).is_ok_and(|text| text.trim() == node.to_string())
}

/// Removes the restore marker.
///
/// # Errors
/// On an I/O error.
pub fn finish_restore(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(MARKER_FILE))?;
    durable::sync(dir)
}
