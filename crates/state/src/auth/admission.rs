//! Admission of workers that were removed, or whose secret the cluster lost in a restore or holds back (`hold`).
//!
//! ```text
//! removed by an operator ─▶ Removed ──┐ proves its secret
//! unknown or held, has a ticket ──────┴─▶ Waiting ── `node admit` ──▶ Admitted ── registers ──▶ a node
//! ephemeral, expired ────────────────────────────────────────────────────▲
//! ```
//!
//! A removed worker whose secret is still known gets a session, but only to be told to stop its tasks.

#[cfg(test)]
mod tests;
mod ticket;

pub use ticket::{Ticket, TicketKey};

use crate::auth::Auth;
use crate::auth::hold::Naming;
use crate::nodes::record::StoredSecret;
use crate::nodes::settings::check_set_labels;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::level::{DURABLE_WORKERS, SAFE_DEFAULTS};
use longshore_wire::{Code, Failure, Labels, NodeId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Maximum number of admission entries: enough for a whole fleet, in about 12 MiB.
const MAX_ADMISSIONS: usize = 16_384;

/// The record of a worker that was removed, or lost in a restore, and that may be admitted to the cluster again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub node: NodeId,
    /// The worker's admission ticket: its identity and secret as the cluster last knew them.
    pub ticket: Ticket,
    pub status: AdmissionStatus,
    /// When the status was set, in Unix milliseconds.
    pub since_ms: u64,
}

/// How far a removed or lost worker is on its way back into the cluster. The module documentation shows the
/// transitions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdmissionStatus {
    /// An operator removed the worker, and it has not connected since.
    Removed,
    /// The worker has proven that it holds the secret, and is waiting for `node admit`.
    Waiting {
        /// Whether an operator had removed the worker.
        removed: bool,
        /// The remote address of the worker's connection.
        address: Option<String>,
    },
    /// The worker may register with this secret.
    Admitted(StoredSecret),
}

/// A Raft command that changes the admissions or the ticket key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdmissionCommand {
    /// Sets the key that encrypts workers' admission tickets, unless one exists.
    CreateKey(TicketKey),
    /// Replaces the key that encrypts workers' admission tickets, which invalidates all tickets.
    ReplaceKey(TicketKey),
    /// Puts a worker on the waiting list after it has proven that it holds the ticket's secret.
    Wait {
        node: NodeId,
        /// The decrypted admission ticket that the worker presented.
        ticket: Box<Ticket>,
        /// The remote address of the worker's connection.
        address: Option<String>,
    },
    /// Allows a worker to register again.
    Admit(NodeId),
    /// Allows a worker to register again, with these labels in addition to those in its ticket.
    AdmitWithLabels { node: NodeId, labels: Labels },
    /// Allows a held machine to register under a name that an operator has chosen, with these additional labels.
    AdmitAs { node: NodeId, labels: Labels, naming: Naming },
    /// Takes a worker off the waiting list, or withdraws its admission.
    Remove(NodeId),
}

impl Admission {
    /// Whether the worker is waiting for `node admit`.
    pub const fn is_waiting(&self) -> bool {
        matches!(self.status, AdmissionStatus::Waiting { .. })
    }

    /// Whether an operator has removed the worker, and has not admitted it since.
    pub const fn is_removed(&self) -> bool {
        matches!(self.status, AdmissionStatus::Removed | AdmissionStatus::Waiting { removed: true, .. })
    }

    /// The secret with which the worker may register; `None` unless the worker is admitted.
    pub(crate) const fn secret(&self) -> Option<&StoredSecret> {
        match &self.status {
            AdmissionStatus::Admitted(secret) => Some(secret),
            _ => None,
        }
    }
}

impl Auth {
    /// Looks up the readmission state of a worker.
    pub fn admission(&self, node: NodeId) -> Option<&Admission> {
        self.admissions.get(&node).map(Arc::as_ref)
    }

    /// The entry of a worker that must not register with any secret, because it was removed.
    pub fn removal(&self, node: NodeId) -> Option<&Admission> {
        let is_kept_out = self.nodes.level() >= SAFE_DEFAULTS && self.nodes.node(node).is_none();
        self.admission(node).filter(|entry| is_kept_out && entry.is_removed())
    }

    /// Iterates over the admissions whose secret has not been revoked or retired.
    pub fn admissions(&self) -> impl Iterator<Item = &Admission> {
        self.admissions.values().map(Arc::as_ref).filter(|entry| self.is_ticket_valid(entry.node, &entry.ticket))
    }

    /// Whether a worker is on the waiting list with this ticket or a newer one. Workers also try their older secrets.
    pub fn is_waiting(&self, node: NodeId, ticket: &Ticket) -> bool {
        let Some(entry) = self.admission(node) else { return false };
        entry.is_waiting()
            && self.is_ticket_valid(node, &entry.ticket)
            && (entry.ticket.has_same_identity(ticket) || entry.ticket.secret.created_ms > ticket.secret.created_ms)
    }

    /// Looks up an admission by worker name or node id.
    ///
    /// # Errors
    /// [`Code::NotFound`] if nothing matches, [`Code::Conflict`] if several admissions do.
    pub fn find_admission(&self, name_or_id: &str) -> Result<&Admission, Failure> {
        let id = name_or_id.parse::<NodeId>().ok();
        let named = self.admissions().filter(|entry| entry.ticket.name == name_or_id || Some(entry.node) == id);
        // Earlier machines of that name, which have not returned since their removal, make it no less clear.
        let (gone, listed): (Vec<_>, Vec<_>) = named.partition(|entry| entry.status == AdmissionStatus::Removed);
        let (code, reason) = match if listed.is_empty() { gone } else { listed }[..] {
            [only] => return Ok(only),
            [] => (Code::NotFound, format!("no worker '{name_or_id}' is waiting")),
            _ => (Code::Conflict, format!("several waiting workers are named '{name_or_id}', so specify the node id")),
        };
        Err(Failure::new(code, format!("{reason}; see `longshore node waiting`")))
    }

    pub(crate) fn apply_admission_command(&mut self, ctx: ApplyContext, command: &AdmissionCommand) -> Outcome {
        match command {
            AdmissionCommand::CreateKey(key) => self.ticket_key = self.ticket_key.or(Some(*key)),
            AdmissionCommand::ReplaceKey(key) => self.ticket_key = Some(*key),
            AdmissionCommand::Wait { node, ticket, address } => {
                self.add_to_waiting_list(ctx, *node, ticket, address.clone())
            }
            AdmissionCommand::Admit(node) => return self.admit(ctx, *node, None, None),
            AdmissionCommand::AdmitWithLabels { node, labels } => return self.admit(ctx, *node, Some(labels), None),
            AdmissionCommand::AdmitAs { node, labels, naming } => {
                return self.admit(ctx, *node, Some(labels), Some(naming));
            }
            AdmissionCommand::Remove(node) => {
                let ticket = self.valid_ticket(*node)?;
                self.modify_replaced(*node, |replaced| replaced.is_admitted = false);
                self.put_admission(ctx, *node, ticket, AdmissionStatus::Removed);
                self.hold_removed(*node);
            }
        }
        Ok(Reply::Done)
    }

    /// Lists a worker as waiting for `node admit`, unless it is already listed or needs no admission.
    fn add_to_waiting_list(&mut self, ctx: ApplyContext, node: NodeId, ticket: &Ticket, address: Option<String>) {
        if self.replaced_worker(node).is_some() {
            // Its secret is known, but it needs an admission all the same.
            let ticket = Ticket { labels: Some(Labels::default()), succession: None, ..ticket.clone() };
            return self.put_admission(ctx, node, ticket, AdmissionStatus::Waiting { removed: true, address });
        }
        let needs_admission = self.removal(node).is_some() || !self.unadmitted_verifiers(node, ticket).is_empty();
        if self.is_waiting(node, ticket) || !needs_admission {
            return;
        }
        let removal = self.admission(node).filter(|entry| entry.is_removed());
        let removed = removal.is_some();
        // A removed worker may have missed a change of its labels, or present an old ticket on purpose.
        let labels = removal.and_then(|entry| entry.ticket.labels.clone()).or_else(|| ticket.labels.clone());
        if ticket.node.is_none() {
            // A ticket from `join` has no node id. Keep one entry per ticket, so that a client cannot fill the list by
            // presenting it under many ids.
            let same_ticket =
                self.admissions.values().find(|entry| entry.ticket.has_same_identity(ticket)).map(|entry| entry.node);
            self.admissions.remove(&same_ticket.unwrap_or(node));
        }
        let ticket = Ticket { labels, ..ticket.clone() };
        self.put_admission(ctx, node, ticket, AdmissionStatus::Waiting { removed, address });
    }

    /// Allows a worker to register again with the secret in its admission ticket.
    fn admit(
        &mut self,
        ctx: ApplyContext,
        node: NodeId,
        extra_labels: Option<&Labels>,
        naming: Option<&Naming>,
    ) -> Outcome {
        let mut ticket = self.valid_ticket(node)?;
        let is_replaced = self.replaced_worker(node).is_some();
        if is_replaced {
            // Its labels have passed to its successor.
            ticket.labels = Some(Labels::default());
        }
        if let Some(extra_labels) = extra_labels {
            check_set_labels(extra_labels)?;
            let labels = ticket.labels.unwrap_or_default().with_changes(extra_labels, &[]);
            ticket.labels = Some(labels.map_err(|error| Failure::new(Code::TooLarge, error.to_string()))?);
        }
        ticket.name = self.admitted_name(&ticket, naming)?;
        if is_replaced {
            self.admit_replaced(node)?;
        }
        let secret = self.redeem(node, &ticket);
        if let Some(succession) = ticket.succession.clone() {
            self.record_succession(&ticket.secret.verifier.credential, &ticket.name, succession);
        }
        if ticket.is_held() || naming.is_some() {
            self.release_hold(&ticket, naming, ctx.now_ms);
        }
        if let Some(labels) = &ticket.labels
            && self.nodes.node(node).is_none()
        {
            self.retain_identity(node, &ticket.name, labels);
        }
        self.put_admission(ctx, node, ticket, AdmissionStatus::Admitted(secret));
        self.finish_admission(node);
        Ok(Reply::Done)
    }

    /// Returns the ticket of a worker's admission entry. Fails if there is no entry, or its ticket is no longer valid.
    fn valid_ticket(&self, node: NodeId) -> Result<Ticket, Failure> {
        match self.admission(node) {
            Some(entry) if self.is_ticket_valid(node, &entry.ticket) => Ok(entry.ticket.clone()),
            _ => {
                let message = format!("worker {node} is no longer waiting, or its secret was revoked or retired");
                Err(Failure::new(Code::NotFound, message))
            }
        }
    }

    /// Removes the admission of a registered worker, and moves the admitted secret and labels, if any, to the worker's
    /// record.
    pub(crate) fn finish_admission(&mut self, node: NodeId) {
        let Some(admission) = self.admissions.get(&node).cloned() else { return };
        let Ok(worker) = self.nodes.worker_mut(node) else { return };
        if let Some(secret) = admission.secret() {
            let others = worker.own_secrets.iter().filter(|own| own.number != secret.number);
            worker.own_secrets = others.chain([secret]).cloned().collect();
            if let Some(labels) = &admission.ticket.labels {
                // If both sets do not fit, the ticket's win: the worker's tasks were placed by them.
                let merged = worker.set_labels.with_changes(labels, &[]).unwrap_or_else(|_| labels.clone());
                worker.set_labels = Arc::new(merged);
            }
        }
        self.admissions.remove(&node);
    }

    /// Records that a worker is about to be removed, with its own secret if it has one. Below feature level 14, only
    /// such a worker needs an admission.
    pub(crate) fn record_removal(&mut self, ctx: ApplyContext, id: NodeId) {
        if self.nodes.level() < DURABLE_WORKERS {
            return;
        }
        let Some(node) = self.nodes.node(id) else { return };
        let newest = node.own_secrets.iter().map(|own| own.number).max();
        let ticket = |number| self.ticket(Some(id), &node.credential, number);
        let mut saved = newest.and_then(ticket);
        // A replaced worker has a record of its own that keeps it out.
        if saved.is_none() && self.nodes.level() >= SAFE_DEFAULTS && self.replaced_worker(id).is_none() {
            let valid = self.credential(&node.credential).and_then(|credential| credential.valid_secrets().last());
            saved = ticket(node.secret).or_else(|| ticket(valid?.number));
        }
        if let Some(ticket) = saved {
            self.put_admission(ctx, id, ticket, AdmissionStatus::Removed);
        }
    }

    /// Admits an expired ephemeral worker in advance. No operator removed it, so it may return without `node admit`.
    pub(crate) fn admit_expired(&mut self, ctx: ApplyContext, node: NodeId) {
        if self.removal(node).is_some_and(|entry| entry.ticket.own.is_none() && entry.ticket.hold.is_none()) {
            // It has no secret that only this entry knows.
            self.admissions.remove(&node);
        } else if self.admission(node).is_some_and(|entry| entry.status == AdmissionStatus::Removed) {
            // Fails only if the worker's secret was revoked or retired.
            let _ = self.admit(ctx, node, None, None);
        }
    }

    /// Stores a worker's admission entry. At the limit, evicts the oldest entry, preferring those that are not waiting.
    fn put_admission(&mut self, ctx: ApplyContext, node: NodeId, ticket: Ticket, status: AdmissionStatus) {
        if self.admissions.len() >= MAX_ADMISSIONS && !self.admissions.contains_key(&node) {
            let oldest = self.admissions.values().min_by_key(|entry| (entry.is_waiting(), entry.since_ms));
            let oldest = oldest.map_or(node, |entry| entry.node);
            // An eviction must not let a removed machine back in.
            if let Some(entry) =
                self.removal(oldest).filter(|it| it.ticket.bound && self.is_ticket_valid(oldest, &it.ticket))
            {
                self.hold_again(&entry.ticket.secret.verifier.credential.clone());
            }
            self.admissions.remove(&oldest);
        }
        self.admissions.insert(node, Arc::new(Admission { node, ticket, status, since_ms: ctx.now_ms }));
    }
}
