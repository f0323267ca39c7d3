//! Credentials: which secrets are accepted, for which role and node.
//!
//! A credential has one valid secret, or two during a rotation. All its secrets share the salt and iteration count,
//! because the server must send the salt in its challenge before it knows which secret the client holds. Only verifiers
//! are stored; secrets never enter the log. Revoked credentials are retained, so that their holders learn why they are
//! rejected.

use crate::auth::Auth;
use crate::auth::hold::{Hold, held_failure};
use crate::auth::replacements::Succession;
use crate::nodes::record::StoredSecret;
use crate::outcome::{ApplyContext, Outcome, Reply};
use imbl::OrdMap;
use longshore_wire::credential::{MAX_ITERATIONS, MIN_ITERATIONS, Verifier};
use longshore_wire::level::IDENTITY;
use longshore_wire::{Code, Failure, Labels, NodeId, Role};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of credentials: one per node of a large cluster, in a few tens of MiB.
pub const MAX_CREDENTIALS: usize = 65_536;
/// Maximum number of a credential's secrets that are valid at the same time.
pub const MAX_VALID_SECRETS: usize = 2;
/// Retired secrets to retain per credential, so that a node that still uses one learns why it is rejected.
const MAX_RETIRED_SECRETS: usize = 4;
/// Length limit of the name of a credential, a token, or a node that has yet to join.
const MAX_NAME_BYTES: usize = 64;
/// The allowed lengths of a salt.
const SALT_BYTES: std::ops::RangeInclusive<usize> = 8..=64;
/// The length of a verifier's stored key and server key.
const KEY_BYTES: usize = 32;

/// A named identity. A peer authenticates by proving that it knows one of the valid secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    /// The name that a client sends in the handshake. Unique in the cluster.
    pub name: String,
    /// The role in which the credential may be used.
    pub role: Role,
    /// The only node that may use the credential; `None` if any node of its role may.
    pub holder: Option<Holder>,
    /// Retired secrets first, then valid ones, each oldest first.
    pub secrets: Vec<StoredSecret>,
    /// Creation time in Unix milliseconds.
    pub created_ms: u64,
    /// Revocation time in Unix milliseconds.
    pub revoked_ms: Option<u64>,
    /// The name with which the holder joined, or that it had when it was removed (workers).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worker_name: Option<String>,
    /// Labels from the join token, or from the holder's removed record. They move to the worker when it registers.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The configured labels with which the holder registers: those from its join, or from its removed record. `None`
    /// if it can still choose them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configured_labels: Option<Labels>,
    /// The name with which the holder joined, if its token had `--hold`. From feature level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_name: Option<String>,
    /// Set if the holder has joined to replace another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// Set if the holder has joined with a token that has `--hold`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Hold>,
    /// The lineage of the token that has made each valid secret, by the secret's number. From feature level 12.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub made_by: BTreeMap<u32, Vec<String>>,
}

impl Credential {
    /// Iterates over the secrets that are currently accepted, oldest first.
    pub fn valid_secrets(&self) -> impl Iterator<Item = &StoredSecret> {
        let revoked = self.revoked_ms.is_some();
        self.secrets.iter().filter(move |secret| !revoked && secret.retired_ms.is_none())
    }

    /// Whether a session that authenticated with this secret number may continue. Pass 0 if the number is unknown, as
    /// it is on the dialing side.
    pub fn accepts(&self, secret: u32) -> bool {
        if secret == 0 { self.revoked_ms.is_none() } else { self.valid_secrets().any(|valid| valid.number == secret) }
    }

    /// Creates a credential whose first secret is `verifier`, optionally restricted to the node `holder`.
    fn new(ctx: ApplyContext, verifier: &Verifier, holder: Option<Holder>) -> Self {
        let secret = StoredSecret { number: 1, verifier: verifier.clone(), created_ms: ctx.now_ms, retired_ms: None };
        Self {
            name: verifier.credential.clone(),
            role: verifier.role,
            holder,
            secrets: vec![secret],
            created_ms: ctx.now_ms,
            revoked_ms: None,
            worker_name: None,
            labels: Labels::default(),
            configured_labels: None,
            image_name: None,
            succession: None,
            hold: None,
            made_by: BTreeMap::new(),
        }
    }

    /// Creates a shared credential whose first secret is `verifier`.
    pub(crate) fn from_verifier(verifier: &Verifier, created_ms: u64) -> Self {
        Self::new(ApplyContext { index: 0, now_ms: created_ms, reply_budget: 0 }, verifier, None)
    }

    /// The number for the credential's next secret: one above the highest so far.
    pub(crate) fn next_secret_number(&self) -> u32 {
        self.secrets.iter().map(|secret| secret.number).max().unwrap_or(0).saturating_add(1)
    }

    /// Removes the oldest retired secrets beyond `MAX_RETIRED_SECRETS`.
    fn prune_retired_secrets(&mut self) {
        while self.secrets.len() - self.valid_secrets().count() > MAX_RETIRED_SECRETS {
            self.secrets.remove(0);
        }
    }
}

/// Builds the credentials with which a cluster is bootstrapped.
pub(crate) fn initial_credentials(verifiers: &[Verifier], created_ms: u64) -> OrdMap<String, Arc<Credential>> {
    let credential = |verifier: &Verifier| Arc::new(Credential::from_verifier(verifier, created_ms));
    verifiers.iter().map(|verifier| (verifier.credential.clone(), credential(verifier))).collect()
}

impl Auth {
    /// The names of the valid credentials that are bound to this node. They outlive its removal.
    pub fn valid_credentials_of(&self, node: NodeId) -> Vec<String> {
        // A held machine is listed under its node id before its credential is bound.
        let held = self.admission(node).map(|entry| &entry.ticket).filter(|ticket| ticket.hold.is_some());
        let bound = self.credentials().filter(|credential| match &credential.holder {
            Some(Holder::Node(holder)) => *holder == node,
            Some(Holder::Awaited(_)) => held.is_some_and(|ticket| ticket.secret.verifier.credential == credential.name),
            None => false,
        });
        bound.filter(|credential| credential.revoked_ms.is_none()).map(|credential| credential.name.clone()).collect()
    }

    /// The control nodes whose connections must be rejected, each with the message to send.
    pub fn banned_control_nodes(&self) -> BTreeMap<NodeId, &'static str> {
        const REVOKED_MESSAGE: &str = "this control node's own credential was revoked; create another one with `longshore credential create control --node`";
        const REPLACED_MESSAGE: &str = "this control node's data is from before the cluster was recovered; stop the node, move its data directory aside and start it again";
        let mut with_revoked = BTreeSet::new();
        let mut with_valid = BTreeSet::new();
        for credential in self.credentials().filter(|credential| credential.role == Role::Control) {
            let Some(Holder::Node(node)) = credential.holder else { continue };
            if credential.revoked_ms.is_some() {
                with_revoked.insert(node);
            } else {
                with_valid.insert(node);
            }
        }
        let mut banned: BTreeMap<_, _> =
            with_revoked.difference(&with_valid).map(|node| (*node, REVOKED_MESSAGE)).collect();
        if let Some(cluster) = self.nodes.cluster() {
            banned.extend(cluster.replaced.iter().map(|node| (*node, REPLACED_MESSAGE)));
        }
        banned
    }

    /// Creates a credential. If it reuses the name of a revoked one, secret numbers continue from there, so that
    /// sessions of the old credential are not mistaken for sessions of the new one.
    pub(crate) fn create_credential(
        &mut self,
        ctx: ApplyContext,
        verifier: &Verifier,
        holder: Option<&Holder>,
    ) -> Outcome {
        check_verifier(verifier)?;
        if holder.is_some() && verifier.role == Role::Client {
            return Err(Failure::new(Code::Invalid, "a client credential cannot be bound to a node; omit `--node`"));
        }
        if let Some(Holder::Node(node)) = holder {
            let has_role = self.nodes.node(*node).is_some_and(|node| node.roles.contains(&verifier.role));
            if !has_role {
                let message = format!("no {} node {node}; see `longshore node list`", verifier.role);
                return Err(Failure::new(Code::NotFound, message));
            }
        }
        let mut credential = Credential::new(ctx, verifier, holder.cloned());
        match self.credentials.get(&verifier.credential) {
            Some(existing) if existing.revoked_ms.is_none() => {
                let message = format!(
                    "credential '{0}' already exists; choose another name, or give it a new secret with `longshore credential rotate {0}`",
                    existing.name
                );
                return Err(Failure::new(Code::Conflict, message));
            }
            Some(existing) => credential.secrets[0].number = existing.next_secret_number(),
            None if self.credentials.len() >= MAX_CREDENTIALS => {
                let message = format!(
                    "cannot create the credential: the limit of {MAX_CREDENTIALS} is reached; share one between nodes"
                );
                return Err(Failure::new(Code::TooLarge, message));
            }
            None => (),
        }
        let reply = Reply::Secret { number: credential.secrets[0].number };
        self.credentials.insert(credential.name.clone(), Arc::new(credential));
        Ok(reply)
    }

    /// Starts a rotation by adding a second valid secret.
    pub(crate) fn add_secret(&mut self, ctx: ApplyContext, verifier: &Verifier) -> Outcome {
        check_verifier(verifier)?;
        let credential = self.active_credential_mut(&verifier.credential)?;
        let name = &credential.name;
        let valid_count = credential.valid_secrets().count();
        if valid_count >= MAX_VALID_SECRETS {
            let message = format!(
                "credential '{name}' has {valid_count} valid secrets; retire the older one first with `longshore credential rotate {name} --finish`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        if credential.role != verifier.role {
            let message = format!("credential '{name}' is for the role {}, not {}", credential.role, verifier.role);
            return Err(Failure::new(Code::Invalid, message));
        }
        let has_same_parameters = |secret: &StoredSecret| {
            secret.verifier.salt == verifier.salt && secret.verifier.iterations == verifier.iterations
        };
        if !credential.valid_secrets().all(has_same_parameters) {
            let message = format!(
                "the new secret of credential '{name}' must be derived with the credential's salt and iteration count"
            );
            return Err(Failure::new(Code::Invalid, message));
        }
        if credential.secrets.iter().any(|secret| secret.verifier.stored_key == verifier.stored_key) {
            let message = format!("credential '{name}' has already used this secret; generate another one");
            return Err(Failure::new(Code::Invalid, message));
        }
        let number = credential.next_secret_number();
        let secret = StoredSecret { number, verifier: verifier.clone(), created_ms: ctx.now_ms, retired_ms: None };
        credential.secrets.push(secret);
        Ok(Reply::Secret { number })
    }

    /// Retires one of two valid secrets. Idempotent.
    pub(crate) fn retire_secret(&mut self, ctx: ApplyContext, name: &str, number: u32) -> Outcome {
        let credential = self.active_credential_mut(name)?;
        let valid_count = credential.valid_secrets().count();
        let Some(secret) = credential.secrets.iter_mut().find(|secret| secret.number == number) else {
            return Err(Failure::new(Code::NotFound, format!("credential '{name}' has no secret {number}")));
        };
        if secret.retired_ms.is_some() {
            return Ok(Reply::Done);
        }
        if valid_count < MAX_VALID_SECRETS {
            let message = format!(
                "cannot retire secret {number}: it is the only secret of credential '{name}'; add another first with `longshore credential rotate {name}`"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        secret.retired_ms = Some(ctx.now_ms);
        credential.secrets.sort_by_key(|secret| (secret.retired_ms.is_none(), secret.number));
        credential.prune_retired_secrets();
        Ok(Reply::Done)
    }

    /// Revokes a credential permanently. Idempotent.
    pub(crate) fn revoke_credential(&mut self, ctx: ApplyContext, name: &str) -> Outcome {
        let target = self.find_credential(name)?;
        if target.revoked_ms.is_some() {
            return Ok(Reply::Done);
        }
        let is_shared_control =
            |credential: &Credential| credential.role == Role::Control && credential.holder.is_none();
        let is_alternative =
            |other: &Credential| is_shared_control(other) && other.name != name && other.revoked_ms.is_none();
        if is_shared_control(target) && !self.credentials().any(is_alternative) {
            let message = format!(
                "cannot revoke '{name}': it is the last credential that all control nodes may use to connect to each other; rotate it instead"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let credential = self.active_credential_mut(name)?;
        credential.revoked_ms = Some(ctx.now_ms);
        Ok(Reply::Done)
    }

    /// Binds a credential to the first new node that uses it. Idempotent for that node.
    ///
    /// A registered worker cannot become the holder. Otherwise any machine that has joined could impersonate a
    /// disconnected worker.
    pub(crate) fn bind_credential(&mut self, name: &str, node: NodeId) -> Outcome {
        let worker_name = self.nodes.node(node).filter(|node| node.is_worker()).map(|node| node.name.clone());
        let records_names = self.nodes.level() >= IDENTITY;
        let credential = self.active_credential_mut(name)?;
        if credential.is_held() {
            return Err(held_failure());
        }
        match &credential.holder {
            None => Err(Failure::new(
                Code::Conflict,
                format!("cannot bind credential '{name}': it is shared, not for a single node"),
            )),
            Some(Holder::Node(holder)) if *holder == node => Ok(Reply::Done),
            Some(Holder::Node(holder)) => Err(Failure::new(Code::Forbidden, wrong_holder_message(name, *holder, node))),
            Some(Holder::Awaited(awaited)) => match worker_name {
                None => {
                    if records_names && credential.role == Role::Worker {
                        credential.worker_name = Some(awaited.clone());
                    }
                    credential.holder = Some(Holder::Node(node));
                    // A new credential lets a removed machine back in, as an admission does.
                    if self.removal(node).is_some() {
                        self.admissions.remove(&node);
                    }
                    Ok(Reply::Done)
                }
                Some(worker_name) => {
                    let message = format!(
                        "credential '{name}' is for a new worker, but this is '{worker_name}' ({node}), which is already registered; use its own credential, or give it another node.data_dir to make it a new worker"
                    );
                    Err(Failure::new(Code::Forbidden, message))
                }
            },
        }
    }

    /// Looks up a credential by name, including revoked ones. Fails with `NotFound` if it does not exist.
    pub(crate) fn find_credential(&self, name: &str) -> Result<&Credential, Failure> {
        self.credential(name).ok_or_else(|| {
            let display_name: String =
                name.chars().take(MAX_NAME_BYTES).filter(|letter| !letter.is_control()).collect();
            Failure::new(Code::NotFound, format!("no credential '{display_name}'; see `longshore credential list`"))
        })
    }

    /// Looks up a credential for modification. Fails if it is revoked.
    fn active_credential_mut(&mut self, name: &str) -> Result<&mut Credential, Failure> {
        if self.find_credential(name)?.revoked_ms.is_some() {
            let message = format!("credential '{name}' is revoked; create a new one");
            return Err(Failure::new(Code::Conflict, message));
        }
        let credential = self.credentials.get_mut(name).expect("the credential was looked up above");
        Ok(Arc::make_mut(credential))
    }
}

/// The error message for a node that uses a credential bound to another node.
pub fn wrong_holder_message(name: &str, holder: NodeId, node: NodeId) -> String {
    format!(
        "credential '{name}' belongs to node {holder}, not to node {node}; give this node its own credential (`longshore credential create`)"
    )
}

/// Whether `text` is a valid name for a credential, a token, or a node that has yet to join.
pub(crate) fn is_valid_name(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_allowed)
}

/// Validates the properties of a verifier that the handshake relies on.
pub(crate) fn check_verifier(verifier: &Verifier) -> Result<(), Failure> {
    let message = if !is_valid_name(&verifier.credential) {
        format!("a credential name must have 1 to {MAX_NAME_BYTES} characters: letters, digits, '-', '_' or '.'")
    } else if verifier.role == Role::Joiner {
        "a credential's role must be control, worker or client; to let a machine join, use a join token".to_owned()
    } else if !SALT_BYTES.contains(&verifier.salt.len()) {
        format!(
            "the salt has {} bytes; {} to {} are allowed",
            verifier.salt.len(),
            SALT_BYTES.start(),
            SALT_BYTES.end()
        )
    } else if !(MIN_ITERATIONS..=MAX_ITERATIONS).contains(&verifier.iterations) {
        format!("the verifier uses {} rounds; {MIN_ITERATIONS} to {MAX_ITERATIONS} are allowed", verifier.iterations)
    } else if verifier.stored_key.len() != KEY_BYTES || verifier.server_key.len() != KEY_BYTES {
        format!("both keys of a verifier must have {KEY_BYTES} bytes")
    } else {
        return Ok(());
    };
    Err(Failure::new(Code::Invalid, message))
}

/// The only node that may use a credential.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// A node with a known id.
    Node(NodeId),
    /// A node with this name that has not connected yet. The first node that uses the credential becomes its holder.
    Awaited(String),
}
