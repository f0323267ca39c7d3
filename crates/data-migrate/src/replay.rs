//! Replays log entries under the rules of build 650837d, and records their effects as [`Edit`]s.
//!
//! The edits of an entry depend only on the preceding entries. Raft guarantees that those are identical on every node
//! that has the entry, so all nodes translate it identically, committed or not. Commands whose rules have not changed
//! run in the current state machine, which preserves the behaviour of the first feature level.

mod dedup;
mod flows;

use crate::command::{Command, Fields, KvWrite, Proposal};
use crate::records;
use dedup::{Dedup, read_bytes};
use longshore_state::snapshot::{Edit, pack_edits};
use longshore_state::{Holder, Outcome, Reply, State};
use longshore_wire::kv::{Condition, KvRequest, Txn};
use longshore_wire::{Code, Failure, NodeId, decode, encode};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeMap;
use std::io;

/// The format version in the first byte of a Raft log entry's payload.
const ENTRY_FORMAT: u8 = 1;
/// How many bytes the transactions of one entry may read in total.
const MAX_ENTRY_READ_BYTES: usize = longshore_wire::kv::MAX_TXN_BYTES;

/// The state after the entries that have been replayed so far.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) state: State,
    /// The old build's cache of request ids, which decides whether a retried command runs.
    pub(crate) dedup: Dedup,
    /// The last revision or lease id that was issued.
    pub(crate) stamp: u64,
    /// The log index of the entry being replayed.
    index: u64,
    /// The time of the proposal being replayed, in Unix milliseconds.
    now_ms: u64,
    /// How many bytes the transactions of the current entry may still read.
    read_budget: usize,
    /// The effects of the current entry so far, which become its new payload.
    edits: Vec<Edit>,
}

/// The result of a command that was accepted and has nothing to return.
const SUCCESS: io::Result<Outcome> = Ok(Ok(Reply::Done));

/// Rejects a command. The message is never displayed, but its length affects eviction in [`Dedup`], so do not reword
/// it.
fn reject(message: impl Into<String>) -> io::Result<Outcome> {
    Ok(Err(Failure::new(Code::Conflict, message)))
}

/// Returns an edit that stores the record `{kind: fields}`.
pub(crate) fn put_record(kind: &str, fields: &impl Serialize) -> Edit {
    Edit::Put(encode(&BTreeMap::from([(kind, fields)])))
}

impl Replay {
    /// Applies the next entry and returns its payload in the current format.
    pub(crate) fn translate_entry(&mut self, index: u64, payload: &[u8]) -> io::Result<Vec<u8>> {
        let [ENTRY_FORMAT, body @ ..] = payload else { return Err(io::Error::other("unknown entry format")) };
        self.index = index;
        self.read_budget = MAX_ENTRY_READ_BYTES;
        for Proposal { request_id, now_ms, command } in decode::<Vec<_>>(body).map_err(io::Error::other)? {
            self.now_ms = now_ms;
            if let Some(cached_read_bytes) = self.dedup.find(request_id) {
                self.read_budget = self.read_budget.checked_sub(cached_read_bytes).unwrap_or(self.read_budget);
                continue;
            }
            let outcome = match command {
                Command::Again(_) if self.dedup.may_have_evicted(request_id) => continue,
                Command::Again(retried) => self.execute(*retried)?,
                command => self.execute(command)?,
            };
            self.read_budget = self.read_budget.saturating_sub(read_bytes(&outcome));
            if !matches!(&outcome, Err(failure) if failure.code == Code::Busy) {
                self.dedup.insert(request_id, &outcome);
            }
        }
        Ok(pack_edits(&std::mem::take(&mut self.edits)))
    }

    /// Runs a command under the old rules. A rejection is an `Ok` outcome; `Err` aborts the migration.
    fn execute(&mut self, command: Command) -> io::Result<Outcome> {
        match command {
            Command::InitCluster { cluster_id, name, verifiers } => {
                self.run(&Command::InitCluster { cluster_id, name: records::sanitize_name(&name), verifiers })
            }
            _ if self.state.cluster().is_none() => reject("no cluster yet"),
            Command::Again(_) => reject("a retry of a retry"),
            Command::RegisterControl(node) | Command::RegisterWorker(node)
                if !node.get("name").and_then(|name| name.as_str()).is_some_and(records::is_valid_old_name) =>
            {
                reject("invalid name")
            }
            Command::RegisterControl(node) => {
                self.run(&json!({"register_control": records::convert_control(node.into())}))
            }
            Command::RegisterWorker(node) => self.register_worker(node),
            Command::SetConnected(fields) => {
                self.run(&json!({"set_connected": records::with_fields(fields, json!({"since_ms": self.now_ms}))}))
            }
            Command::RemoveNode { node } => self.remove_node(node),
            Command::Kv(write) => self.write_key(write),
            Command::Txn(txn) => self.txn(txn),
            Command::GrantLease(_) => {
                let outcome = self.run(&command);
                // A rejected grant also consumes an id.
                self.next_stamp()?;
                outcome
            }
            Command::SetBrake(fields) => self.run(&json!({"set_write_limit": fields})),
            Command::InstallApp { manifest, digest, size } => self.install_app(&manifest, digest, size),
            Command::RemoveApp { app } => self.remove_app(app),
            Command::StartInstance(start) => self.start_instance(start),
            Command::StopInstance { instance } => self.stop_instance(&instance),
            Command::Assign(assign) => self.assign(assign),
            Command::ReportTasks(report) => self.report_tasks(&report),
            Command::BindCredential { credential, node } => self.bind_credential(credential, node),
            Command::SetAlive(_)
            | Command::SetRing(_)
            | Command::SetVoters(_)
            | Command::KeepLease(_)
            | Command::RevokeLease(_)
            | Command::SetQuota(_)
            | Command::CreateCredential { .. }
            | Command::AddSecret { .. }
            | Command::RetireSecret(_)
            | Command::RevokeCredential(_)
            | Command::CreateToken(_)
            | Command::RevokeToken(_) => self.run(&command),
        }
    }

    /// Re-decodes `command` as a command of the current state machine, and runs it.
    fn run(&mut self, command: &impl Serialize) -> io::Result<Outcome> {
        let command = decode(&encode(command)).map_err(io::Error::other)?;
        let edit = Edit::Run { now_ms: self.now_ms, reply_budget: self.read_budget, command };
        let outcome = self.state.edit(self.index, &edit).map_err(io::Error::other)?;
        if outcome.is_ok() {
            self.edits.push(edit);
        }
        Ok(outcome)
    }

    /// Runs a command that build 650837d accepted, so that a rejection is a migration error.
    fn must_run(&mut self, command: &impl Serialize) -> io::Result<Reply> {
        self.run(command)?.map_err(io::Error::other)
    }

    /// Applies an edit that must succeed, and adds it to the current entry's payload.
    fn apply_edit(&mut self, apply_edit: Edit) -> io::Result<()> {
        self.state.edit(self.index, &apply_edit).map_err(io::Error::other)?.map_err(io::Error::other)?;
        self.edits.push(apply_edit);
        Ok(())
    }

    /// Issues the next revision or lease id, which is never less than the current log index.
    fn next_stamp(&mut self) -> io::Result<u64> {
        self.stamp = self.index.max(self.stamp + 1);
        self.apply_edit(Edit::LastRevision(self.stamp))?;
        Ok(self.stamp)
    }

    /// Replays an old worker registration, bypassing the current limit on the number of workers.
    fn register_worker(&mut self, node: Fields) -> io::Result<Outcome> {
        let command = json!({"register_worker": records::convert_worker(node.into())});
        if self.run(&command)?.is_err() {
            // The old build did not limit the number of workers, so lift the limit for this registration.
            self.must_run(&json!({"set_worker_limit": {"workers": u32::MAX}}))?;
            self.must_run(&command)?;
            self.must_run(&json!({"set_worker_limit": {}}))?;
        }
        SUCCESS
    }

    /// Replays the old command that removes a node from the cluster.
    fn remove_node(&mut self, node: NodeId) -> io::Result<Outcome> {
        if self.state.nodes().ring().owners() != [node] {
            // Remove the tasks first. Otherwise the current rules would count completed tasks in their instances.
            let removals: Vec<Edit> =
                self.state.flows().tasks().on(node).map(|task| Edit::RemoveTask(task.instance.clone(), node)).collect();
            for edit in removals {
                self.apply_edit(edit)?;
            }
        }
        self.run(&Command::RemoveNode { node })
    }

    /// Binds a credential to a node under the old rules, which also let an already registered worker claim an unbound
    /// credential.
    fn bind_credential(&mut self, name: String, node: NodeId) -> io::Result<Outcome> {
        match self.state.auth().credential(&name).filter(|credential| credential.revoked_ms.is_none()).cloned() {
            Some(mut credential) if matches!(credential.holder, Some(Holder::Awaited(_))) => {
                credential.holder = Some(Holder::Node(node));
                self.apply_edit(put_record("credential", &credential))?;
                SUCCESS
            }
            _ => self.run(&Command::BindCredential { credential: name, node }),
        }
    }

    /// Replays an old put, delete or compare-and-swap on the key-value store.
    fn write_key(&mut self, write_key: KvWrite) -> io::Result<Outcome> {
        if let KvWrite::Cas { key, expect, .. } = &write_key
            && let Some(message) = self.unmet_condition(key, expect)
        {
            return reject(message);
        }
        self.run(&longshore_state::Command::Kv(match write_key {
            KvWrite::Put { key, value } | KvWrite::Cas { key, value, .. } => KvRequest::put(key, value.into_vec()),
            KvWrite::Delete { key } => KvRequest::delete(key),
        }))
    }

    /// Runs a transaction, and restores the old wording of its unmet condition.
    fn txn(&mut self, txn: Txn) -> io::Result<Outcome> {
        let unmet = txn.compare.iter().find_map(|compare| self.unmet_condition(&compare.key, &compare.condition));
        let mut outcome = self.run(&Command::Txn(txn))?;
        if let Ok(Reply::Txn(reply)) = &mut outcome {
            reply.unmet = unmet;
        }
        Ok(outcome)
    }

    /// Explains why a condition fails. The wording is that of build 650837d, because its length counts in [`Dedup`].
    fn unmet_condition(&self, key: &str, condition: &Condition) -> Option<String> {
        let current = self.state.kv_get(key).map(|entry| (entry.revision, entry.value));
        let reason = match (condition, current) {
            (Condition::Absent, Some((revision, _))) => {
                format!("exists at revision {revision}; it was expected to be absent")
            }
            (Condition::Exists, None) => "is absent; it was expected to exist".to_owned(),
            (Condition::Revision(expected), None) => format!("is absent; it was expected at revision {expected}"),
            (Condition::Revision(expected), Some((revision, _))) if *expected != revision => {
                format!("is at revision {revision}; it was expected at {expected}")
            }
            (Condition::Value(_), None) => "is absent; it was expected with another value".to_owned(),
            (Condition::Value(expected), Some((revision, value))) if *expected != value => {
                format!("has another value than expected since revision {revision}")
            }
            _ => return None,
        };
        Some(format!("'{key}' {reason}"))
    }
}
