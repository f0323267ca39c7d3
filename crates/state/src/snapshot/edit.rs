//! Edits: log entries that state their effects directly, for history that was decided under older rules.
//!
//! Edits are never proposed. A migration writes them into a stopped node's log, so that a node that replays the log and
//! one that starts from a converted snapshot reach the same state.

use super::record;
use crate::command::Command;
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::task::TaskStatus;
use longshore_wire::{DecodeError, NodeId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The first byte of a log entry of edits.
pub(crate) const EDITS_FORMAT: u8 = 2;

/// A direct change to the state. Stored in the Raft log.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Edit {
    /// Runs a command without deduplication.
    Run {
        /// The proposer's clock in Unix milliseconds.
        now_ms: u64,
        /// How many bytes a transaction may read.
        #[serde(rename = "room")]
        reply_budget: usize,
        command: Box<Command>,
    },
    /// Inserts or replaces an encoded snapshot record.
    Put(#[serde(with = "serde_bytes")] Vec<u8>),
    /// Sets the last number that was issued as a revision or lease id.
    #[serde(rename = "stamp")]
    LastRevision(u64),
    /// Sets or clears a task's reported status. The fields are the instance's name, the task's worker and the status.
    Status(String, NodeId, Option<Box<TaskStatus>>),
    /// Unassigns an instance's tasks on these workers.
    Unassign(String, Vec<NodeId>),
    /// Removes an instance's task on a worker.
    RemoveTask(String, NodeId),
    /// Removes a version of an app, given as app name and version number.
    RemoveVersion(String, u32),
    /// Removes an app and its instances, which must have no tasks.
    RemoveApp(String),
}

/// Encodes the edits of one log entry.
pub fn pack_edits(edits: &[Edit]) -> Vec<u8> {
    let mut bytes = vec![EDITS_FORMAT];
    longshore_wire::encode_into(&mut bytes, &edits);
    bytes
}

impl State {
    /// Applies one edit of the log entry `index`.
    ///
    /// # Errors
    /// If the edit holds a record that cannot be decoded.
    pub fn edit(&mut self, index: u64, edit: &Edit) -> Result<Outcome, DecodeError> {
        match edit {
            Edit::Run { now_ms, reply_budget, command } => {
                return Ok(self.execute(ApplyContext { index, now_ms: *now_ms, reply_budget: *reply_budget }, command));
            }
            Edit::Put(bytes) => record::restore(self, longshore_wire::decode(bytes)?),
            Edit::LastRevision(revision) => self.nodes_mut().last_revision = *revision,
            Edit::Status(instance, node, status) => {
                self.flows.tasks.modify(instance, *node, |task| task.status = status.as_deref().cloned())
            }
            Edit::Unassign(instance, nodes) => {
                for node in nodes {
                    self.flows.tasks.modify(instance, *node, |task| task.assigned = false);
                }
            }
            Edit::RemoveTask(instance, node) => self.flows.remove_task(instance, *node),
            Edit::RemoveVersion(app, version) => {
                if let Some(app) = self.flows.apps.by_name.get_mut(app) {
                    Arc::make_mut(app).versions.remove(version);
                }
            }
            Edit::RemoveApp(app) => {
                self.flows.instances.by_name = self
                    .flows
                    .instances
                    .by_name
                    .clone()
                    .into_iter()
                    .filter(|(_, instance)| instance.app != *app)
                    .collect();
                self.flows.apps.by_name.remove(app);
            }
        }
        Ok(Ok(Reply::Done))
    }

    /// Computes the derived fields. Call this once, after putting all records of a snapshot into an empty state.
    pub fn finish_records(&mut self) {
        record::finish(self);
    }

    pub(crate) fn apply_edits(&mut self, index: u64, body: &[u8]) -> Result<(), DecodeError> {
        self.nodes_mut().applied = index;
        // Edits cache no outcomes, so a retry of one of their requests, which has `since` 0, must be rejected.
        self.dedup = Arc::new(self.dedup.evicted_up_to(1));
        longshore_wire::decode::<Vec<Edit>>(body)?.iter().try_for_each(|edit| self.edit(index, edit).map(drop))
    }
}
