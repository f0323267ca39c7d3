//! The events of the queue. Every reader sees them, so they contain neither arguments nor output.

use super::record::{Action, End, Entry, Request, TargetState};
use crate::event::{Category, NewEvent};
use crate::nodes::Nodes;
use longshore_wire::{NodeId, shorten};

const MAX_NAME_BYTES: usize = 128;

pub(super) fn added(request: &Request, workers: &[NodeId], nodes: &Nodes) -> NewEvent {
    let mut event = NewEvent::action("queue.added", format!("queued {}", subject(request))).with("entry", request.id);
    if let Action::File { write, .. } = &request.action {
        let digest = request.blob.map(|blob| blob.digest);
        event = event.with("path", &write.path).with("size", write.size).with("sha256", digest);
    }
    if let Action::Upgrade = &request.action {
        event = event.with("sha256", request.blob.map(|blob| blob.digest));
    }
    if let Action::Configure { .. } = &request.action {
        event = event.with("keys", request.action.keys());
    }
    let names: Vec<String> = workers.iter().map(|worker| nodes.node_name(*worker)).collect();
    event.on_nodes(&names).with_node_ids(workers)
}

/// The event for a job that did not succeed.
pub(super) fn failed(request: &Request, worker: NodeId, end: &End, nodes: &Nodes) -> Option<NewEvent> {
    let (reason, exit_code) = match end {
        End::Exited(code) if *code != 0 => (format!("exit code {code}"), Some(code)),
        End::Failed(failure) => (failure.message.clone(), None),
        _ => return None,
    };
    let name = nodes.node_name(worker);
    let text = format!("the queued {} ended as {} on {name}: {reason}", subject(request), end.state());
    let event = NewEvent::new(Category::Tasks, "queue.failed", text).with_node(worker, &name);
    Some(event.with("entry", request.id).with("state", end.state()).with("exit_code", exit_code))
}

/// The event for an entry whose waiting targets are about to expire.
pub(super) fn expired(entry: &Entry) -> NewEvent {
    let waiting = entry.counts[TargetState::Waiting];
    let total = entry.counts.total();
    let text = format!("the queued {} expired on {waiting} of {total} workers", subject(&entry.request));
    NewEvent::new(Category::Tasks, "queue.expired", text).with("entry", entry.request.id).with("not_done", waiting)
}

pub(super) fn revoked(request: &Request) -> NewEvent {
    let text = format!("cancelled the queued {}: token {} was revoked", subject(request), request.who);
    NewEvent::action("queue.cancelled", text).with("entry", request.id).with("token", &request.who)
}

pub(super) fn finished(entry: &Entry) -> NewEvent {
    let [_, _, done, failed, not_done, unknown] = TargetState::ALL.map(|state| entry.counts[state]);
    let text = format!(
        "the queued {} finished: {done} done, {failed} failed, {not_done} not done, {unknown} unknown",
        subject(&entry.request)
    );
    let event = NewEvent::new(Category::Tasks, "queue.finished", text).with("entry", entry.request.id);
    event.with("done", done).with("failed", failed).with("not_done", not_done).with("unknown", unknown)
}

fn subject(request: &Request) -> String {
    let noun = match request.action {
        Action::Exec { .. } | Action::Configure { .. } | Action::Reboot { .. } | Action::Upgrade => "command",
        Action::File { .. } => "file",
    };
    format!("{noun} `{}` ({})", shorten(request.action.name().to_owned(), MAX_NAME_BYTES), request.id)
}
