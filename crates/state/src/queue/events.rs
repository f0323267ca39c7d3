//! The events of the queue. Every reader sees them, so they contain neither arguments nor output. The types are stored.

use super::record::{Action, End, Entry, Request, TargetState};
use crate::event::{Category, NewEvent, NodeList, NodeRef};
use crate::nodes::Nodes;
use longshore_wire::{Digest, NodeId, RequestId, shorten};
use serde::{Deserialize, Serialize};

const MAX_NAME_BYTES: usize = 128;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueueEvent {
    entry: RequestId,
    /// The name of the executable or the file.
    name: String,
    is_file: bool,
    change: Change,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Change {
    Added {
        workers: NodeList,
        path: Option<String>,
        size: Option<u64>,
        digest: Option<Digest>,
        /// The settings that `node configure` changes.
        keys: Option<Vec<String>>,
    },
    Exited {
        worker: NodeRef,
        code: i32,
    },
    Failed {
        worker: NodeRef,
        state: TargetState,
        message: String,
    },
    Expired {
        waiting: usize,
        total: usize,
    },
    TokenRevoked(String),
    Finished {
        done: usize,
        failed: usize,
        not_done: usize,
        unknown: usize,
    },
}

impl QueueEvent {
    fn new(request: &Request, change: Change) -> Self {
        let name = shorten(request.action.name().to_owned(), MAX_NAME_BYTES);
        Self { entry: request.id, name, is_file: matches!(request.action, Action::File { .. }), change }
    }

    pub(super) fn added(request: &Request, workers: &[NodeId], nodes: &Nodes) -> Self {
        let (path, size) = match &request.action {
            Action::File { write, .. } => (Some(write.path.clone()), Some(write.size)),
            _ => (None, None),
        };
        let is_configure = matches!(request.action, Action::Configure { .. });
        let keys = is_configure.then(|| request.action.keys().into_iter().map(str::to_owned).collect());
        // The blob of a command is its input, which a digest would let readers guess.
        let digest = match request.action {
            Action::File { .. } | Action::Upgrade => request.blob.map(|blob| blob.digest),
            _ => None,
        };
        Self::new(request, Change::Added { workers: nodes.node_list(workers), path, size, digest, keys })
    }

    /// The event for a job that did not succeed.
    pub(super) fn failed(request: &Request, worker: NodeId, end: &End, nodes: &Nodes) -> Option<Self> {
        let worker = nodes.node_ref(worker);
        let change = match end {
            End::Exited(code) if *code != 0 => Change::Exited { worker, code: *code },
            End::Failed(failure) => Change::Failed { worker, state: end.state(), message: failure.message.clone() },
            _ => return None,
        };
        Some(Self::new(request, change))
    }

    /// The event for an entry whose waiting targets are about to expire.
    pub(super) fn expired(entry: &Entry) -> Self {
        let change = Change::Expired { waiting: entry.counts[TargetState::Waiting], total: entry.counts.total() };
        Self::new(&entry.request, change)
    }

    pub(super) fn revoked(request: &Request) -> Self {
        Self::new(request, Change::TokenRevoked(request.who.clone()))
    }

    pub(super) fn finished(entry: &Entry) -> Self {
        let [_, _, done, failed, not_done, unknown] = TargetState::ALL.map(|state| entry.counts[state]);
        Self::new(&entry.request, Change::Finished { done, failed, not_done, unknown })
    }

    pub(crate) fn describe(&self) -> NewEvent {
        let Self { entry, name, is_file, change } = self;
        let subject = format!("queued {} `{name}` ({entry})", if *is_file { "file" } else { "command" });
        let failed = |worker: &NodeRef, state: TargetState, reason: &str| {
            let text = format!("the {subject} ended as {state} on {}: {reason}", worker.name);
            NewEvent::new(Category::Tasks, "queue.failed", text).about(worker).with("entry", entry).with("state", state)
        };
        match change {
            Change::Added { workers, path, size, digest, keys } => NewEvent::action("queue.added", subject)
                .with("entry", entry)
                .with("path", path)
                .with("size", size)
                .with("sha256", digest)
                .with("keys", keys)
                .about_all(workers),
            Change::Exited { worker, code } => {
                failed(worker, End::Exited(*code).state(), &format!("exit code {code}")).with("exit_code", code)
            }
            Change::Failed { worker, state, message } => failed(worker, *state, message),
            Change::Expired { waiting, total } => {
                let text = format!("the {subject} expired on {waiting} of {total} workers");
                NewEvent::new(Category::Tasks, "queue.expired", text).with("entry", entry).with("not_done", waiting)
            }
            Change::TokenRevoked(token) => {
                let text = format!("cancelled the {subject}: token {token} was revoked");
                NewEvent::action("queue.cancelled", text).with("entry", entry).with("token", token)
            }
            Change::Finished { done, failed, not_done, unknown } => {
                let counts = format!("{done} done, {failed} failed, {not_done} not done, {unknown} unknown");
                NewEvent::new(Category::Tasks, "queue.finished", format!("the {subject} finished: {counts}"))
                    .with("entry", entry)
                    .with("done", done)
                    .with("failed", failed)
                    .with("not_done", not_done)
                    .with("unknown", unknown)
            }
        }
    }
}
