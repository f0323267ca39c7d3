//! Machines that have joined with a token that has `--hold`. Anyone may have that token, since it is part of an image,
//! so what a join normally decides (the name, the labels, the machine to replace) is left to an operator.
//!
//! ```text
//! join ─▶ Held ── `node admit` ──▶ Admitted ── registers ──▶ a node
//!          ▲                           │                      │
//!          └────── `node remove` ──────┴──────────────────────┘
//! ```
//!
//! A held credential opens no session. Its machine is listed like any worker that needs an admission.

use crate::auth::Auth;
use crate::auth::admission::Ticket;
use crate::auth::credentials::{Credential, Holder, is_valid_name};
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The state of a credential that came from a token with `--hold`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// The machine waits for its admission.
    Held,
    /// An operator has admitted the machine. It keeps the name that it got then, whatever it is configured with.
    Admitted,
}

/// The name with which a held machine is admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Naming {
    /// A name that no other machine has.
    Name(String),
    /// The name of this worker, whose labels and pins the machine takes over too.
    Replaces(NodeId),
}

impl Credential {
    /// Whether the holder waits for its admission, so that its secret must not open a session.
    pub fn is_held(&self) -> bool {
        self.hold == Some(Hold::Held) && self.revoked_ms.is_none()
    }
}

impl Ticket {
    /// Whether the machine had not been admitted when it got this ticket.
    pub fn is_held(&self) -> bool {
        self.hold == Some(Hold::Held)
    }
}

impl Auth {
    /// Checks that a worker may be admitted with `naming`, and returns the name that it gets.
    ///
    /// # Errors
    /// If the name is invalid or taken, the worker to replace is connected, or the worker cannot get a new name.
    pub fn admitted_name(&self, ticket: &Ticket, naming: Option<&Naming>) -> Result<String, Failure> {
        let name = match naming {
            None if !ticket.is_held() => return self.check_ticket_name(ticket).map(|()| ticket.name.clone()),
            None => &ticket.name,
            Some(_) if !self.takes_new_name(ticket) => {
                let message = format!(
                    "'{}' returns under its own name; --name and --replaces are for a machine that has joined with a token, and is neither registered nor replaced",
                    ticket.name
                );
                return Err(Failure::new(Code::Invalid, message));
            }
            Some(Naming::Name(name)) => name,
            Some(Naming::Replaces(old)) => {
                return self.check_replaceable(*old, &ticket.labels.clone().unwrap_or_default()).map(str::to_owned);
            }
        };
        if !is_valid_name(name) {
            let message = "a worker's name must have 1 to 64 characters: letters, digits, '-', '_' or '.'";
            return Err(Failure::new(Code::Invalid, message));
        }
        self.check_name_is_free(name, &ticket.secret.verifier.credential)?;
        Ok(name.clone())
    }

    /// Whether the cluster decides the machine's name, and the machine is neither registered nor replaced. A replaced one
    /// must be able to connect, to be told to stop its tasks.
    fn takes_new_name(&self, ticket: &Ticket) -> bool {
        let has_record = |node| self.nodes.node(node).is_some() || self.replaced_worker(node).is_some();
        let has_fixed_name = ticket.hold.is_some() || (ticket.bound && self.nodes.level() >= SAFE_DEFAULTS);
        has_fixed_name && !ticket.node.is_some_and(has_record)
    }

    /// Completes the join of a held machine, or the renaming of another. `ticket` has the name that it gets.
    pub(super) fn release_hold(&mut self, ticket: &Ticket, naming: Option<&Naming>, now_ms: u64) {
        let name = &ticket.secret.verifier.credential;
        self.cancel_replacement(name);
        if ticket.hold.is_some()
            && let Some(credential) = self.credentials.get_mut(name).map(Arc::make_mut)
        {
            credential.labels = ticket.labels.clone().unwrap_or_default();
            // The listed node id may be that of a repeated `join`, so the worker's first session binds the credential.
            credential.holder = Some(Holder::Awaited(ticket.name.clone()));
        }
        if let Some(Naming::Replaces(old)) = naming {
            self.begin_replacement(*old, name, now_ms);
        }
    }

    /// Makes a removed machine wait for its admission again, if it came from a token with `--hold`.
    pub(crate) fn hold_removed(&mut self, node: NodeId) {
        if let Some(entry) = self.admission(node).filter(|entry| entry.ticket.hold.is_some())
            && self.takes_new_name(&entry.ticket)
        {
            self.hold_again(&entry.ticket.secret.verifier.credential.clone());
        }
    }

    /// Cancels the admission of the machine with this credential.
    pub(super) fn hold_again(&mut self, credential: &str) {
        self.cancel_replacement(credential);
        if let Some(credential) = self.credentials.get_mut(credential) {
            Arc::make_mut(credential).hold = Some(Hold::Held);
        }
    }

    /// Lets the worker back in that the machine with this credential was to replace, unless that has happened.
    fn cancel_replacement(&mut self, credential: &str) {
        let succession = self.credential(credential).and_then(|entry| entry.succession.as_ref());
        let Some(&old) = succession.and_then(|succession| succession.predecessors.first()) else { return };
        if self.replaced_worker(old).is_none_or(|replaced| replaced.successor.is_some()) {
            return;
        }
        if self.nodes.node(old).is_some() {
            self.replaced_workers.remove(&old);
            self.admissions.remove(&old);
        }
        if let Some(credential) = self.credentials.get_mut(credential) {
            Arc::make_mut(credential).succession = None;
        }
    }
}

/// The error for a machine that was held or removed after its handshake.
pub(super) fn held_failure() -> Failure {
    Failure::new(Code::Forbidden, "this machine waits for `longshore node admit`")
}
