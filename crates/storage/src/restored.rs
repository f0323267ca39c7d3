//! What follows a restore: what the operator must review, and a marker for the first start of the node.

use crate::durable;
use crate::secret_keys::SecretKey;
use longshore_state::{Scope, Sealed, State, StoredTarget};
use longshore_wire::{NodeId, Role};
use serde::Serialize;
use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

/// Holds the id of the restored node until the cluster accepts its configured secret.
const MARKER: &str = "restored";

/// What a restored state brings back, and what waits for the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Review {
    /// The tokens that are valid, even if they were revoked in the lost history.
    pub tokens: Vec<ValidToken>,
    /// The same for credentials.
    pub credentials: Vec<ValidCredential>,
    /// Instances whose tasks start only where a worker reports them, or on command.
    pub held_instances: Vec<String>,
    /// Whether the cluster keeps exclusive tasks from running twice. It cannot at a feature level that is held too low.
    pub protects_exclusive_tasks: bool,
    /// Whether workers with newer secrets can be admitted.
    pub has_ticket_key: bool,
    /// The secrets whose key is not in the data directory, as `secret put` names them.
    pub secrets_without_key: Vec<String>,
    /// The same for webhooks.
    pub webhooks_without_key: Vec<String>,
}

/// A token in a [`Review`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ValidToken {
    /// Its name.
    pub name: String,
    /// What it allows.
    pub scope: Scope,
}

/// A credential in a [`Review`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ValidCredential {
    /// Its name.
    pub name: String,
    /// Who may use it.
    pub role: Role,
    /// Numbers of its valid secrets.
    pub secrets: Vec<u32>,
}

impl Review {
    pub(crate) fn of(state: &State, folder: &Path, now_ms: u64) -> Self {
        let keys: Vec<u64> = SecretKey::read_all(folder).iter().flatten().map(SecretKey::id).collect();
        let lacks_key = |sealed: &Sealed| !keys.contains(&sealed.key);
        let secrets = state.secrets().iter().filter(|each| each.value.as_ref().is_some_and(lacks_key));
        let webhooks =
            state.webhooks().iter().filter(|each| matches!(&each.target, StoredTarget::Sealed(it) if lacks_key(it)));
        let tokens = state.tokens().filter(|token| token.expires_ms.is_none_or(|expires| expires > now_ms));
        let credentials = state.credentials().filter(|each| each.revoked_ms.is_none()).map(|each| ValidCredential {
            name: each.name.clone(),
            role: each.role,
            secrets: each.valid().map(|secret| secret.number).collect(),
        });
        let held = state.instances().filter(|instance| instance.adopt_after.is_some());
        Self {
            tokens: tokens.map(|token| ValidToken { name: token.name.clone(), scope: token.scope }).collect(),
            credentials: credentials.collect(),
            held_instances: held.map(|instance| instance.name.clone()).collect(),
            protects_exclusive_tasks: state.waits_for_old_leases(),
            has_ticket_key: state.ticket_key().is_some(),
            secrets_without_key: secrets.map(|each| each.secret.to_string()).collect(),
            webhooks_without_key: webhooks.map(|each| each.name.clone()).collect(),
        }
    }
}

pub(crate) fn mark(folder: &Path, node: NodeId) -> io::Result<()> {
    durable::replace(folder, MARKER, |file| writeln!(file, "{node}"))
}

/// Whether a restore has created this node, and [`finish_restore`] was not called yet.
pub fn is_restored(folder: &Path, node: NodeId) -> bool {
    fs::read_to_string(folder.join(MARKER)).is_ok_and(|text| text.trim() == node.to_string())
}

/// Removes the marker.
///
/// # Errors
/// When the disk refuses.
pub fn finish_restore(folder: &Path) -> io::Result<()> {
    fs::remove_file(folder.join(MARKER))?;
    durable::sync(folder)
}
