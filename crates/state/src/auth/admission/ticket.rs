//! Tickets: what the cluster knows of a worker's secret, in a form that the worker can bring back. Control nodes seal them.

use crate::auth::Auth;
use crate::auth::credentials::{Credential, Holder, MAX_VALID};
use crate::nodes::record::StoredSecret;
use longshore_wire::credential::Verifier;
use longshore_wire::{NodeId, Role};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// The key that seals tickets. It is in snapshots, so a restored cluster can open later tickets.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketKey(pub [u8; 32]);

impl fmt::Debug for TicketKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TicketKey(..)")
    }
}

/// The content of a ticket. Workers keep tickets for months: add fields with defaults, and change none.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The worker; `None` for a machine that has joined but has not connected yet.
    pub node: Option<NodeId>,
    /// Its name.
    pub name: String,
    /// The secret of its credential.
    pub secret: StoredSecret,
    /// The secret that it has made in place of that one.
    pub own: Option<Verifier>,
    /// Whether the credential is for this worker only.
    pub bound: bool,
}

impl Auth {
    /// The key of tickets, once a ticket was issued or a snapshot saved.
    pub const fn ticket_key(&self) -> Option<TicketKey> {
        self.ticket_key
    }

    /// The ticket for a worker that uses this secret, if the secret is valid.
    pub fn ticket(&self, node: Option<NodeId>, credential: &str, number: u32) -> Option<Ticket> {
        let credential = self.credential(credential).filter(|each| each.role == Role::Worker)?;
        let secret = credential.valid().find(|secret| secret.number == number)?.clone();
        let (name, own) = match (node, &credential.holder) {
            (Some(node), _) => (self.node_name(node), self.own_secrets(credential, node)),
            (None, Some(Holder::Awaited(name))) => (name.clone(), Vec::new()),
            (None, _) => return None,
        };
        let own = own.into_iter().find(|own| own.number == number).map(|own| own.verifier.clone());
        Some(Ticket { node, name, secret, own, bound: credential.holder.is_some() })
    }

    /// The verifiers of a ticket that the cluster does not know, but would accept from this node after `node admit`.
    pub fn unadmitted(&self, node: NodeId, ticket: &Ticket) -> Vec<Verifier> {
        if !self.honours(node, ticket) {
            return Vec::new();
        }
        let mut known = Vec::new();
        if let Some(credential) = self.credential(&ticket.secret.verifier.credential) {
            known.extend(self.own_secrets(credential, node).into_iter().chain(&credential.secrets));
        }
        let verifiers = ticket.own.iter().chain([&ticket.secret.verifier]);
        verifiers.filter(|verifier| known.iter().all(|secret| secret.verifier != **verifier)).cloned().collect()
    }

    /// Whether a ticket is this node's, and no revocation or retirement that the cluster knows covers its secret.
    pub(super) fn honours(&self, node: NodeId, ticket: &Ticket) -> bool {
        if !ticket.node.map_or_else(|| self.node(node).is_none(), |named| named == node) {
            return false;
        }
        let secret = &ticket.secret;
        let Some(credential) = self.credential(&secret.verifier.credential) else { return true };
        if credential.role != Role::Worker || matches!(credential.holder, Some(Holder::Node(other)) if other != node) {
            return false;
        }
        if let Some(same) = credential.secrets.iter().find(|each| each.verifier == secret.verifier) {
            return credential.accepts(same.number);
        }
        match credential.valid().next() {
            // Revoked: only a credential that was created under the same name afterwards counts.
            None => !has_salt(credential, secret) && is_newer(secret, credential.next_number(), credential.revoked_ms),
            Some(oldest) => {
                let none_ended = credential.valid().count() == credential.secrets.len();
                // A listed number with another verifier comes from a history that a restore has lost, so only its time counts.
                let first_listed = credential.secrets.first().unwrap_or(oldest).number;
                (none_ended && has_salt(credential, secret)) || is_newer(secret, first_listed, Some(oldest.created_ms))
            }
        }
    }

    /// Repeats the lost creation or rotation of the ticket's credential. Returns the secret that the worker may use.
    pub(super) fn redeem(&mut self, node: NodeId, ticket: &Ticket) -> StoredSecret {
        let (secret, name) = (&ticket.secret, &ticket.secret.verifier.credential);
        let known = self.credential(name);
        let next = known.map_or(1, Credential::next_number).max(secret.number);
        let mut credential = known.filter(|known| has_salt(known, secret)).cloned().unwrap_or_else(|| Credential {
            secrets: Vec::new(),
            ..Credential::of_verifier(&secret.verifier, secret.created_ms)
        });
        let is_newest = credential.secrets.iter().all(|each| each.created_ms < secret.created_ms);
        if is_newest && credential.valid().count() < MAX_VALID {
            credential.secrets.push(StoredSecret { number: next, ..secret.clone() });
        }
        if ticket.bound {
            credential.holder = Some(Holder::Node(node));
        }
        // A secret that finds no place of its own ends with the valid one before it.
        let before = credential.valid().filter(|each| each.created_ms <= secret.created_ms).last();
        let number = before.or(credential.valid().next()).map_or(next, |each| each.number);
        if known != Some(&credential) {
            self.credentials.insert(name.clone(), Arc::new(credential));
        }
        StoredSecret { number, verifier: ticket.own.as_ref().unwrap_or(&secret.verifier).clone(), ..secret.clone() }
    }
}

/// A credential that is revoked and created again has another salt.
fn has_salt(credential: &Credential, secret: &StoredSecret) -> bool {
    credential.secrets.last().is_some_and(|each| each.verifier.salt == secret.verifier.salt)
}

/// Numbers are exact within one history, but a restore reuses them. Times survive a restore, but come from several clocks.
fn is_newer(secret: &StoredSecret, least_number: u32, after_ms: Option<u64>) -> bool {
    secret.number >= least_number && Some(secret.created_ms) > after_ms
}
