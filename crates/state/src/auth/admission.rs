//! Workers whose secret the cluster once accepted, but has lost by a restore or dropped with their record.
//!
//! ```text
//! removed by an operator ─▶ Removed ──┐ proves its secret
//! unknown, shows a ticket ────────────┴─▶ Waiting ── `node admit` ──▶ Admitted ── registers ──▶ a node
//! ephemeral, expired ────────────────────────────────────────────────────▲
//! ```
//!
//! Only `Admitted` lets a worker in. So an entry that is evicted never opens the door.

#[cfg(test)]
mod tests;
mod ticket;

pub use ticket::{Ticket, TicketKey};

use crate::auth::Auth;
use crate::nodes::record::StoredSecret;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::{Code, Failure, NodeId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Most entries: a whole fleet, in about 12 MiB.
const MAX_ADMISSIONS: usize = 16_384;

/// A worker on its way back into the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The worker.
    pub node: NodeId,
    /// What the cluster knew of it.
    pub ticket: Ticket,
    /// How far it has come.
    pub status: AdmissionStatus,
    /// Since when, in Unix milliseconds.
    pub since_ms: u64,
}

/// See the diagram of this module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdmissionStatus {
    /// An operator removed it, and it has not dialled since.
    Removed,
    /// It has proven its secret.
    Waiting {
        /// Whether an operator had removed it.
        removed: bool,
        /// Where it dialled from.
        address: Option<String>,
    },
    /// It may register with this secret.
    Admitted(StoredSecret),
}

/// A change of the admissions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AdmissionCommand {
    /// Sets the key of tickets, unless there is one.
    CreateKey(TicketKey),
    /// Replaces the key, which invalidates all tickets.
    ReplaceKey(TicketKey),
    /// A worker has proven the secret of this ticket.
    Wait {
        /// The worker.
        node: NodeId,
        /// Its ticket.
        ticket: Box<Ticket>,
        /// Where it dialled from.
        address: Option<String>,
    },
    /// Lets a worker in.
    Admit(NodeId),
    /// Takes a worker off the waiting list, or withdraws its admission.
    Remove(NodeId),
}

impl Admission {
    /// Whether it waits for `node admit`.
    pub const fn is_waiting(&self) -> bool {
        matches!(self.status, AdmissionStatus::Waiting { .. })
    }

    pub(crate) const fn secret(&self) -> Option<&StoredSecret> {
        match &self.status {
            AdmissionStatus::Admitted(secret) => Some(secret),
            _ => None,
        }
    }
}

impl Auth {
    /// The entry of a worker.
    pub fn admission(&self, node: NodeId) -> Option<&Admission> {
        self.admissions.get(&node).map(Arc::as_ref)
    }

    /// All entries whose secret has not been revoked or retired since.
    pub fn admissions(&self) -> impl Iterator<Item = &Admission> {
        self.admissions.values().map(Arc::as_ref).filter(|each| self.honours(each.node, &each.ticket))
    }

    /// Whether a worker is listed as waiting with this ticket, or with a newer one: it tries its older secrets too.
    pub fn is_waiting(&self, node: NodeId, ticket: &Ticket) -> bool {
        let listed = self.admission(node).filter(|each| each.is_waiting() && self.honours(node, &each.ticket));
        listed.is_some_and(|each| each.ticket == *ticket || each.ticket.secret.created_ms > ticket.secret.created_ms)
    }

    /// The entry that an operator means by a name or node id.
    ///
    /// # Errors
    /// [`Code::NotFound`] when there is none, [`Code::Conflict`] when there are several.
    pub fn find_admission(&self, text: &str) -> Result<&Admission, Failure> {
        let id = text.parse::<NodeId>().ok();
        let mut found = self.admissions().filter(|each| each.ticket.name == text || Some(each.node) == id);
        let (code, why) = match (found.next(), found.next()) {
            (Some(only), None) => return Ok(only),
            (None, _) => (Code::NotFound, format!("no worker '{text}' is waiting")),
            _ => (Code::Conflict, format!("several waiting workers are called '{text}', so give the id")),
        };
        Err(Failure::new(code, format!("{why}; see `longshore node waiting`")))
    }

    pub(crate) fn change_admission(&mut self, at: At, command: &AdmissionCommand) -> Outcome {
        match command {
            AdmissionCommand::CreateKey(key) => self.ticket_key = self.ticket_key.or(Some(*key)),
            AdmissionCommand::ReplaceKey(key) => self.ticket_key = Some(*key),
            AdmissionCommand::Wait { node, ticket, address } => self.wait(at, *node, ticket, address.clone()),
            AdmissionCommand::Admit(node) => return self.admit(at, *node),
            AdmissionCommand::Remove(node) => {
                let ticket = self.valid_ticket(*node)?;
                self.put_admission(at, *node, ticket, AdmissionStatus::Removed);
            }
        }
        Ok(Reply::Done)
    }

    fn wait(&mut self, at: At, node: NodeId, ticket: &Ticket, address: Option<String>) {
        if self.is_waiting(node, ticket) || self.unadmitted(node, ticket).is_empty() {
            return;
        }
        let removed = self.admission(node).is_some_and(|each| {
            matches!(each.status, AdmissionStatus::Removed | AdmissionStatus::Waiting { removed: true, .. })
        });
        if ticket.node.is_none() {
            // The ticket of `join` names no node id, and must not fill the list under many.
            let twin = self.admissions.values().find(|each| each.ticket == *ticket).map(|each| each.node);
            self.admissions.remove(&twin.unwrap_or(node));
        }
        self.put_admission(at, node, ticket.clone(), AdmissionStatus::Waiting { removed, address });
    }

    fn admit(&mut self, at: At, node: NodeId) -> Outcome {
        let ticket = self.valid_ticket(node)?;
        let secret = self.redeem(node, &ticket);
        self.put_admission(at, node, ticket, AdmissionStatus::Admitted(secret));
        self.finish_admission(node);
        Ok(Reply::Done)
    }

    fn valid_ticket(&self, node: NodeId) -> Result<Ticket, Failure> {
        let valid = self.admission(node).filter(|each| self.honours(node, &each.ticket));
        let why = || format!("worker {node} is no longer waiting, or its secret was revoked or retired");
        valid.map(|each| each.ticket.clone()).ok_or_else(|| Failure::new(Code::NotFound, why()))
    }

    /// Drops the entry of a worker that has a record, and moves an admitted secret there.
    pub(crate) fn finish_admission(&mut self, node: NodeId) {
        let Some(admission) = self.admissions.get(&node).cloned() else { return };
        let Ok(worker) = self.worker_mut(node) else { return };
        if let Some(secret) = admission.secret() {
            let others = worker.own_secrets.iter().filter(|own| own.number != secret.number);
            worker.own_secrets = others.chain([secret]).cloned().collect();
        }
        self.admissions.remove(&node);
    }

    /// Keeps the own secret of a worker whose record is about to be removed. Workers of release 0.1.0 have no ticket to bring it back.
    pub(crate) fn keep_own_secret(&mut self, at: At, id: NodeId) {
        let Some(node) = self.node(id).filter(|_| self.level() >= DURABLE_WORKERS) else { return };
        let newest = node.own_secrets.iter().map(|own| own.number).max();
        if let Some(ticket) = newest.and_then(|number| self.ticket(Some(id), &node.credential, number)) {
            self.put_admission(at, id, ticket, AdmissionStatus::Removed);
        }
    }

    /// Nobody has evicted an ephemeral worker that expired, so it returns without `node admit`.
    pub(crate) fn admit_expired(&mut self, at: At, node: NodeId) {
        if self.admission(node).is_some_and(|each| each.status == AdmissionStatus::Removed) {
            // Refused only if its secret has ended.
            let _ = self.admit(at, node);
        }
    }

    fn put_admission(&mut self, at: At, node: NodeId, ticket: Ticket, status: AdmissionStatus) {
        if self.admissions.len() >= MAX_ADMISSIONS && !self.admissions.contains_key(&node) {
            let oldest = self.admissions.values().min_by_key(|each| (each.is_waiting(), each.since_ms));
            self.admissions.remove(&oldest.map_or(node, |each| each.node));
        }
        self.admissions.insert(node, Arc::new(Admission { node, ticket, status, since_ms: at.now_ms }));
    }
}
