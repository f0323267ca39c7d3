//! Writes audit records for fan-out requests: one before the request is sent, and one with the workers' outcomes.
//!
//! Every job passes through here, and is recorded unless its handler is listed as read-only.

use super::FanOutRequest;
use crate::consensus::Group;
use crate::consensus::audit::mark_audited;
use longshore_state::{Category, MAX_NODES_PER_COMMAND, NewEvent};
use longshore_wire::data::{DataFilter, DataRequest};
use longshore_wire::data_transfer::{DataLoad, DataTransfer};
use longshore_wire::file::FileWrite;
use longshore_wire::job::{AppRequest, ExecRequest, handler};
use longshore_wire::{Failure, NodeId, Outcome, decode, shorten};
use std::collections::BTreeMap;
use ulid::Ulid;

/// A recorded command or path is truncated to this length.
const MAX_TEXT_BYTES: usize = 16 * 1024;

/// Collects the workers' outcomes, and records them when the last one has arrived or the caller has disconnected.
pub(super) struct OutcomeRecorder {
    group: Group,
    caller: String,
    /// The kind of the request's audit event, such as `exec`.
    kind: String,
    /// Links the record of the outcomes to the record of the request.
    action_id: String,
    worker_count: usize,
    /// The number of workers that have not responded yet.
    pending_count: usize,
    /// The workers that have not confirmed success. A worker's outcome is `Unknown` until it responds.
    not_done: BTreeMap<NodeId, Outcome>,
}

/// Records a request, and returns the recorder for its outcomes. Requests to apps are frequent, so their outcomes are
/// not recorded.
pub(super) fn record_start(group: &Group, request: &FanOutRequest) -> Option<OutcomeRecorder> {
    mark_audited();
    let FanOutRequest { workers, handler, body, caller, .. } = request;
    let event = match *handler {
        // The API records upgrades, which include control nodes.
        handler::ECHO | handler::NODE | handler::OUTCOME | handler::UPGRADE => return None,
        handler::APP => {
            let AppRequest { app, name, .. } = decode(body).ok()?;
            record_app_request(group, caller, (&app, &name), workers);
            return None;
        }
        handler::EXEC | handler::EXEC_WITH_INPUT => exec_event(decode(body).ok()?),
        handler::FILE | handler::FILE_AS => file_event(decode(body).ok()?)?,
        handler::DATA => match decode(body).ok()? {
            // `Apply` only carries out a removal that `app.removed` has already recorded.
            DataRequest::List | DataRequest::Apply(_) => return None,
            DataRequest::Remove(filter) => data_event("remove", filter),
            DataRequest::Restore { filter, .. } => data_event("restore", filter),
        },
        handler::DATA_TRANSFER => transfer_event(decode(body).ok()?)?,
        other => NewEvent::action("request", format!("sent a request to the worker handler {other}")),
    };
    let kind = event.kind().to_owned();
    let action_id = Ulid::generate().to_string();
    group.record_request(caller, &event.with("action", &action_id), workers);
    let not_done: BTreeMap<_, _> = workers.iter().map(|worker| (*worker, Outcome::Unknown)).collect();
    let count = not_done.len();
    Some(OutcomeRecorder {
        group: group.clone(),
        caller: caller.clone(),
        kind,
        action_id,
        worker_count: count,
        pending_count: count,
        not_done,
    })
}

/// Records a request to an app, or a whole map.
pub(crate) fn record_app_request(group: &Group, caller: &str, (app, name): (&str, &str), workers: &[NodeId]) {
    mark_audited();
    let budgets = &group.audit().budgets;
    let class = shorten(format!("{app}/{name}"), 256);
    if !budgets.try_take(caller, "request") {
        return budgets.count_unrecorded(caller, "request", vec![class]);
    }
    let event = NewEvent::new(Category::Data, "request", format!("requested {class}"));
    group.record_request(caller, &event.with("app", app).with("class", class), workers);
}

fn exec_event(ExecRequest { mut command, input, .. }: ExecRequest) -> NewEvent {
    let line = command.join(" ");
    let event = NewEvent::action("exec", format!("requested execution of `{line}`"));
    let truncated = line.len() > MAX_TEXT_BYTES;
    if truncated {
        command = vec![shorten(line, MAX_TEXT_BYTES)];
    }
    event.with("command", command).with("truncated", truncated.then_some(true)).with("input", input.map(|_| true))
}

/// Builds the audit event for writing a file to workers. Returns `None` for a request without content, which only
/// checks the path.
fn file_event(FileWrite { path, name, size, mode, owner, content, .. }: FileWrite) -> Option<NewEvent> {
    let [path, name] = [path, name].map(|text| shorten(text, MAX_TEXT_BYTES));
    let destination = if path.is_empty() { String::new() } else { format!(" to {path}") };
    let event = NewEvent::action("file.send", format!("requested an upload of {name}{destination}"));
    let event = event.with("path", path).with("name", name).with("size", size).with("sha256", content?.digest);
    Some(event.with("mode", format!("{mode:o}")).with("owner", owner.map(|owner| shorten(owner, MAX_TEXT_BYTES))))
}

/// Builds the audit event for a request that applies the action `verb` to an instance's data on workers.
fn data_event(verb: &str, DataFilter { instance, app, copy }: DataFilter) -> NewEvent {
    let instance = shorten(instance, MAX_TEXT_BYTES);
    let app = app.map(|app| shorten(app, MAX_TEXT_BYTES));
    let event = NewEvent::action(&format!("data.{verb}"), format!("sent a request to {verb} the data of {instance}"));
    event.with("instance", instance).with("app", app).with("copy", copy)
}

/// Builds the audit event for saving or loading data. Returns `None` for a mere check, and for the cleanup after a save.
fn transfer_event(request: DataTransfer) -> Option<NewEvent> {
    match request {
        DataTransfer::Save(save) => Some(data_event("save", save.filter)),
        DataTransfer::Load(DataLoad { instance, app, size, content, .. }) => {
            let event = data_event("load", DataFilter { instance, app: Some(app), copy: None });
            Some(event.with("size", size).with("sha256", content?.digest))
        }
        DataTransfer::DeleteExport(_) => None,
    }
}

impl OutcomeRecorder {
    /// Adds one worker's result. Writes the audit record once all workers have responded.
    pub(super) fn add<T>(&mut self, worker: NodeId, result: &Result<T, Failure>) {
        match result.as_ref().map_or_else(|failure| failure.outcome, |_| Outcome::Done) {
            Outcome::Done => self.not_done.remove(&worker),
            other => self.not_done.insert(worker, other),
        };
        if self.pending_count == 1 {
            self.record();
        }
        self.pending_count = self.pending_count.saturating_sub(1);
    }

    /// Writes the audit event that summarizes the workers' outcomes.
    fn record(&self) {
        let state = self.group.state();
        let [not_done, unknown] = [Outcome::NotDone, Outcome::Unknown].map(|selected| {
            let workers = self.not_done.iter().filter(|(_, outcome)| **outcome == selected);
            workers.map(|(worker, _)| state.nodes().node_name(*worker)).collect::<Vec<_>>()
        });
        let done = self.worker_count.saturating_sub(self.not_done.len());
        let text = format!("{}: {done} done, {} not done, {} unknown", self.kind, not_done.len(), unknown.len());
        let event = NewEvent::action("action.finished", text).with("action", &self.action_id).with("done", done);
        let event = event.with("not_done", not_done.len()).with("unknown", unknown.len());
        // List the workers on which the action may not have taken effect.
        let nodes: Vec<_> = not_done.iter().chain(&unknown).take(MAX_NODES_PER_COMMAND).collect();
        self.group.record(&self.caller, event.with("nodes", nodes));
    }
}

impl Drop for OutcomeRecorder {
    fn drop(&mut self) {
        if self.pending_count > 0 {
            self.record();
        }
    }
}
