//! Tickets: the cluster's record of a worker's secret, which control nodes seal and the worker stores and presents.

use crate::auth::Auth;
use crate::auth::credentials::{Credential, Holder, MAX_VALID_SECRETS};
use crate::auth::hold::Hold;
use crate::auth::replacements::Succession;
use crate::nodes::record::StoredSecret;
use longshore_wire::credential::Verifier;
use longshore_wire::level::SAFE_CHANGES;
use longshore_wire::{Labels, NodeId, Role};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The key that encrypts admission tickets, with which workers prove their earlier membership. Snapshots include it, so
/// a restored cluster can decrypt tickets issued after the snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketKey(pub [u8; 32]);

impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketKey(..)")
    }
}

/// The contents of an admission ticket, with which a worker proves its membership to a cluster that has lost its
/// record. Workers store tickets for months: only add fields with defaults, and never change one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The worker; `None` for a machine that has joined but has not connected yet.
    pub node: Option<NodeId>,
    /// The worker's name.
    pub name: String,
    /// The secret of the worker's credential.
    pub secret: StoredSecret,
    /// The verifier of the secret that the worker generated to replace `secret`, if any.
    pub own: Option<Verifier>,
    /// Whether the credential is bound to this worker.
    pub bound: bool,
    /// The labels that the cluster had set on the worker. `None` in a ticket from below feature level 9.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Labels>,
    /// The configured labels that the cluster had accepted for good. From feature level 14.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configured_labels: Option<Labels>,
    /// Set if the worker has replaced another machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// Set if the worker has joined with a token that has `--hold`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Hold>,
}

impl Ticket {
    /// Whether two tickets are for the same worker and secret.
    pub(super) fn has_same_identity(&self, other: &Self) -> bool {
        let Self { node, name, secret, own, bound, labels: _, configured_labels: _, succession: _, hold: _ } = self;
        (node, name, secret, own, bound) == (&other.node, &other.name, &other.secret, &other.own, &other.bound)
    }
}

impl Auth {
    /// The key that seals admission tickets; `None` until the first ticket is issued or a snapshot is saved.
    pub const fn ticket_key(&self) -> Option<TicketKey> {
        self.ticket_key
    }

    /// Builds the admission ticket for a worker that uses secret `number` of `credential`; `None` if that secret is not
    /// valid.
    pub fn ticket(&self, node: Option<NodeId>, credential: &str, number: u32) -> Option<Ticket> {
        let credential = self.credential(credential).filter(|entry| entry.role == Role::Worker)?;
        let secret = credential.valid_secrets().find(|secret| secret.number == number)?.clone();
        let (name, own) = match (node, &credential.holder) {
            (Some(node), _) => (self.nodes.node_name(node), self.own_secrets(credential, node)),
            (None, Some(Holder::Awaited(name))) => (name.clone(), Vec::new()),
            (None, _) => return None,
        };
        let own = own.into_iter().find(|own| own.number == number).map(|own| own.verifier.clone());
        let labels = self.ticket_labels(node, &credential.name).cloned();
        let succession = self.ticket_succession(node, &credential.name);
        let bound = credential.holder.is_some();
        let configured_labels = self.fixed_labels(node, &credential.name).cloned();
        Some(Ticket { node, name, secret, own, bound, labels, configured_labels, succession, hold: credential.hold })
    }

    /// The labels that a worker's ticket records: those that the cluster has set, or that its join token is about to
    /// set. `None` if the feature level does not allow labels in tickets.
    pub fn ticket_labels(&self, node: Option<NodeId>, credential: &str) -> Option<&Labels> {
        if self.nodes.level() < SAFE_CHANGES {
            return None;
        }
        match node.and_then(|id| self.nodes.node(id)) {
            Some(worker) => Some(&worker.set_labels),
            None => Some(&self.credential(credential)?.labels),
        }
    }

    /// The ticket's verifiers that the cluster does not have, but would accept from this node after `node admit`.
    pub fn unadmitted_verifiers(&self, node: NodeId, ticket: &Ticket) -> Vec<Verifier> {
        if !self.is_ticket_valid(node, ticket) {
            return Vec::new();
        }
        let mut known = Vec::new();
        if let Some(credential) = self.credential(&ticket.secret.verifier.credential)
            && !credential.is_held()
        {
            known.extend(self.own_secrets(credential, node).into_iter().chain(&credential.secrets));
        }
        let verifiers = ticket.own.iter().chain([&ticket.secret.verifier]);
        verifiers.filter(|verifier| known.iter().all(|secret| secret.verifier != **verifier)).cloned().collect()
    }

    /// Whether the ticket belongs to this node, and its secret has not been revoked or retired in the known history.
    pub(super) fn is_ticket_valid(&self, node: NodeId, ticket: &Ticket) -> bool {
        let belongs_to_node = match ticket.node {
            Some(ticket_node) => ticket_node == node,
            None => self.nodes.node(node).is_none(),
        };
        if !belongs_to_node {
            return false;
        }
        let secret = &ticket.secret;
        let Some(credential) = self.credential(&secret.verifier.credential) else { return true };
        if credential.role != Role::Worker || matches!(credential.holder, Some(Holder::Node(other)) if other != node) {
            return false;
        }
        if let Some(listed) = credential.secrets.iter().find(|listed| listed.verifier == secret.verifier) {
            return credential.accepts(listed.number);
        }
        match credential.valid_secrets().next() {
            // The credential is revoked. Only a secret of a later credential with the same name is valid.
            None => {
                !shares_salt(credential, secret)
                    && is_newer(secret, credential.next_secret_number(), credential.revoked_ms)
            }
            Some(oldest) => {
                let none_retired = credential.valid_secrets().count() == credential.secrets.len();
                // If the number is listed with another verifier, the secret comes from a history that was lost in a
                // restore. In that case only its creation time can be compared.
                let first_listed = credential.secrets.first().unwrap_or(oldest).number;
                (none_retired && shares_salt(credential, secret))
                    || is_newer(secret, first_listed, Some(oldest.created_ms))
            }
        }
    }

    /// Reapplies the creation or rotation of a credential that a snapshot restore has lost, using a worker's admission
    /// ticket (its proof of earlier membership). Returns the secret that the worker may use.
    pub(super) fn redeem(&mut self, node: NodeId, ticket: &Ticket) -> StoredSecret {
        let secret = &ticket.secret;
        let name = &secret.verifier.credential;
        let existing = self.credential(name);
        let next = existing.map_or(1, Credential::next_secret_number).max(secret.number);
        let mut credential = existing.filter(|existing| shares_salt(existing, secret)).cloned().unwrap_or_else(|| {
            Credential { secrets: Vec::new(), ..Credential::from_verifier(&secret.verifier, secret.created_ms) }
        });
        let is_newest = credential.secrets.iter().all(|listed| listed.created_ms < secret.created_ms);
        if is_newest && credential.valid_secrets().count() < MAX_VALID_SECRETS {
            credential.secrets.push(StoredSecret { number: next, ..secret.clone() });
        }
        if ticket.bound {
            credential.holder = Some(Holder::Node(node));
        }
        credential.hold = ticket.hold.and(Some(Hold::Admitted));
        if ticket.bound && credential.configured_labels.is_none() {
            credential.configured_labels.clone_from(&ticket.configured_labels);
        }
        // A secret that was not added above takes the number of the preceding valid one, and is retired with it.
        let preceding = credential.valid_secrets().filter(|valid| valid.created_ms <= secret.created_ms).last();
        let number = preceding.or(credential.valid_secrets().next()).map_or(next, |valid| valid.number);
        if existing != Some(&credential) {
            self.credentials.insert(name.clone(), Arc::new(credential));
        }
        StoredSecret { number, verifier: ticket.own.as_ref().unwrap_or(&secret.verifier).clone(), ..secret.clone() }
    }
}

/// Whether the secret uses the credential's salt. A credential that was revoked and recreated has a different salt.
fn shares_salt(credential: &Credential, secret: &StoredSecret) -> bool {
    credential.secrets.last().is_some_and(|last| last.verifier.salt == secret.verifier.salt)
}

/// Whether a secret has a number of at least `min_number`, and was created after `after_ms`. Both are compared because
/// numbers are exact within one history, but are reused after a restore.
/// Times are not reused, but come from different clocks.
fn is_newer(secret: &StoredSecret, min_number: u32, after_ms: Option<u64>) -> bool {
    secret.number >= min_number && Some(secret.created_ms) > after_ms
}
