//! Converts the queue's records to the API's types, without what the caller may not see.

use super::enums;
use super::lines::{done, failed, pending};
use super::targets::display_name;
use crate::api::middleware::access::CallerToken;
use crate::api::middleware::site::Site;
use crate::clock::now_ms;
use longshore_api::queue::{QueueCounts, QueueEntry, QueueKind, QueueState, QueueTarget};
use longshore_api::requests::ExecLine;
use longshore_config::Overlay;
use longshore_state::gate::{RebootGate, Wait};
use longshore_state::queue::{self, Action, Counts, End, Entry, Phase, Request, Target, TargetState};
use longshore_state::{Selector, State};
use longshore_wire::{Failure, NodeId, shorten};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;

const MAX_NAME_BYTES: usize = 256;

/// The queue as one caller sees it. A site token sees only the targets on its nodes.
pub(crate) struct Viewer {
    /// The caller's view of the state. Its queue is not filtered.
    state: Arc<State>,
    /// The workers whose targets the caller sees, unless it sees all.
    workers: Option<BTreeSet<NodeId>>,
    /// Whether the caller may read arguments and output.
    is_admin: bool,
}

impl Viewer {
    pub(crate) fn new(state: Arc<State>, site: &Site, token: CallerToken) -> Self {
        let state = site.view(state);
        let workers = site.selector().map(|_| state.nodes().workers().map(|worker| worker.id).collect());
        Self { state, workers, is_admin: token.is_admin }
    }

    /// Hides the targets on the workers that the selector does not match.
    pub(crate) fn select(&mut self, selector: &Selector) {
        self.workers = Some(self.state.nodes().select(selector).into_iter().map(|node| node.id).collect());
    }

    pub(crate) fn sees(&self, worker: NodeId) -> bool {
        self.workers.as_ref().is_none_or(|workers| workers.contains(&worker))
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.state.queue().entries().filter(|entry| self.counts(entry).total() > 0)
    }

    pub(crate) fn find(&self, id: &str) -> Result<&Entry, Failure> {
        let entry = id.parse().ok().and_then(|id| self.state.queue().find(id));
        entry.filter(|entry| self.counts(entry).total() > 0).ok_or_else(|| queue::not_found(id))
    }

    fn counts(&self, entry: &Entry) -> Counts {
        let Some(workers) = &self.workers else { return entry.counts };
        let mut counts = Counts::default();
        for target in workers.iter().filter_map(|worker| entry.target(*worker)) {
            counts[target.state()] += 1;
        }
        counts
    }

    fn was_resent(&self, entry: &Entry, worker: NodeId) -> bool {
        let Some(successor) = self.state.auth().replaced_worker(worker).and_then(|old| old.successor) else {
            return false;
        };
        self.state
            .queue()
            .entries()
            .any(|it| it.target(successor).is_some() && it.request.action == entry.request.action)
    }

    pub(crate) fn entry(&self, entry: &Entry, max_command_bytes: usize) -> QueueEntry {
        let counts = self.counts(entry);
        let state = match entry.closed {
            _ if counts.unfinished() > 0 => QueueState::Pending,
            _ if counts[TargetState::Done] == counts.total() => QueueState::Done,
            None | Some(End::Halted | End::Restored) => QueueState::Failed,
            Some(End::Expired) => QueueState::Expired,
            Some(_) => QueueState::Cancelled,
        };
        let described = request(&entry.request, entry.created_ms, counts, self.is_admin.then_some(max_command_bytes));
        QueueEntry { state, finished_ms: entry.finished_ms, ..described }
    }

    pub(crate) fn targets<'a>(
        &self,
        entry: &Entry,
        targets: impl Iterator<Item = (NodeId, &'a Target)>,
    ) -> Vec<QueueTarget> {
        let gate = LazyCell::new(|| RebootGate::new(&self.state, now_ms()));
        let describe = |(worker, target): (NodeId, &Target)| {
            let is_connected = self.state.nodes().node(worker).is_some_and(|node| !node.is_disconnected());
            let is_gated = entry.is_reboot() && target.phase == Phase::Waiting && is_connected;
            let wait = if is_gated { gate.wait(worker, &entry.request.action) } else { None };
            let waits_for = wait.as_ref().map(|wait| enums::gate_reason(wait.reason));
            QueueTarget {
                note: self.note(entry, worker, target, wait),
                waits_for,
                ..self.target(entry, worker, target)
            }
        };
        targets.map(describe).collect()
    }

    fn target(&self, entry: &Entry, worker: NodeId, target: &Target) -> QueueTarget {
        let name = self.state.nodes().node(worker).map(|node| display_name(&self.state, node));
        let mut line =
            ExecLine { result: pending(worker, name.as_deref().or(target.name.as_deref())), ..ExecLine::default() };
        if self.is_admin && matches!(entry.request.action, Action::Exec { .. }) {
            line.set_stdout(&target.output.stdout);
            line.set_stderr(&target.output.stderr);
        }
        let mut path = None;
        if let Some(end) = target.end() {
            line.result = match end.failure() {
                Some(failure) => failed(line.result, &failure),
                None => done(line.result),
            };
            match end {
                End::Exited(code) => line.exit_code = Some(*code),
                End::Written(written) => path = Some(written.clone()),
                _ => {}
            }
        }
        let since_ms = match target.phase {
            Phase::Waiting => None,
            Phase::Started(attempt) => Some(attempt.time_ms),
            Phase::Ended { time_ms, .. } => Some(time_ms),
        };
        QueueTarget {
            line,
            state: enums::target_state(target.state()),
            note: None,
            waits_for: None,
            since_ms,
            path,
            truncated: target.output.truncated,
        }
    }

    /// Says what an unfinished target is waiting for, or summarizes its success.
    fn note(&self, entry: &Entry, worker: NodeId, target: &Target, wait: Option<Wait>) -> Option<String> {
        let due = self.state.queue().due(self.state.nodes(), worker);
        let nodes = self.state.nodes();
        match &target.phase {
            Phase::Ended { end: End::Succeeded(summary), .. } => Some(summary.clone()),
            Phase::Ended { end: End::Removed, .. } if self.was_resent(entry, worker) => {
                Some("queued again for its replacement; see `longshore queue list`".to_owned())
            }
            Phase::Ended { .. } => None,
            _ if nodes.node(worker)?.is_disconnected() => Some("the worker is not connected".to_owned()),
            Phase::Started(attempt) if entry.must_stop_job(attempt) => Some("being stopped".to_owned()),
            Phase::Started(attempt) if entry.is_upgrade() => {
                Some(if attempt.needs_release { "downloads the binary" } else { "tries the binary" }.to_owned())
            }
            Phase::Waiting if nodes.node(worker)?.is_below_floor() && !entry.is_upgrade() => {
                Some("the worker must be upgraded first; see `longshore node upgrade --queue`".to_owned())
            }
            Phase::Started(_) => None,
            Phase::Waiting if due.iter().all(|due| due.seq != entry.seq) => {
                Some(format!("behind {}", due.last()?.request.id))
            }
            Phase::Waiting if let Some(wait) = wait => Some(format!("waits {}", wait.describe(&self.state))),
            Phase::Waiting if entry.free_slots() == 0 => Some("the batch is full".to_owned()),
            Phase::Waiting if let Action::Reboot { options, .. } = &entry.request.action => {
                let window = if options.window.is_some() { "its window is open, " } else { "" };
                Some(format!(
                    "starts when {window}the machine has finished booting and installing, and no control node on it is needed"
                ))
            }
            Phase::Waiting => {
                entry.request.blob.map(|_| "starts when the worker's control node has the file".to_owned())
            }
        }
    }
}

/// Describes a pending entry. Without `max_command_bytes` the arguments are omitted.
pub(crate) fn request(
    request: &Request,
    created_ms: u64,
    counts: Counts,
    max_command_bytes: Option<usize>,
) -> QueueEntry {
    let (kind, to) = match &request.action {
        Action::Exec { .. } => (QueueKind::Exec, None),
        Action::File { write, .. } => (QueueKind::File, Some(write.path.clone())),
        Action::Configure { .. } => (QueueKind::Configure, None),
        Action::Reboot { .. } => (QueueKind::Reboot, None),
        Action::Upgrade => (QueueKind::Upgrade, None),
    };
    let command = max_command_bytes.and_then(|max| Some(abbreviate(&command_line(&request.action)?, max)));
    let [waiting, started, done, failed, not_done, unknown] = TargetState::ALL.map(|state| counts[state]);
    QueueEntry {
        id: request.id.to_string(),
        kind,
        name: shorten(request.action.name().to_owned(), MAX_NAME_BYTES),
        command,
        to,
        size: request.blob.map(|blob| blob.size),
        who: request.who.clone(),
        state: QueueState::Pending,
        // A larger batch would tell a site how many workers the other sites have.
        batch: request.batch.map(|batch| batch.min(counts.total())),
        max_failures: request.max_failures,
        created_ms,
        expires_ms: created_ms.saturating_add(request.ttl_ms),
        finished_ms: None,
        workers: counts.total(),
        counts: QueueCounts { waiting, started, done, failed, not_done, unknown },
    }
}

/// The command that a worker runs, or that which has queued its settings, its reboot or its upgrade.
fn command_line(action: &Action) -> Option<Vec<String>> {
    let mut words: Vec<String> = action.name().split(' ').map(str::to_owned).collect();
    let mut add = |flag: &str, value: String| words.extend([flag.to_owned(), value]);
    match action {
        Action::Exec { command, .. } => return Some(command.clone()),
        Action::File { .. } => return None,
        Action::Upgrade => {}
        Action::Configure { set, unset } => {
            for (key, value) in set {
                add("--set", format!("{key}={}", Overlay::abbreviate(key, value)));
            }
            unset.iter().for_each(|key| add("--unset", key.clone()));
        }
        Action::Reboot { options, force, .. } => {
            if let Some(window) = &options.window {
                add("--window", window.cron.clone());
                add("--window-length", format!("{}s", window.length_ms / 1000));
                add("--time-zone", window.time_zone.clone());
            }
            words.extend(options.if_required.then(|| "--if-required".to_owned()));
            words.extend(force.then(|| "--force".to_owned()));
        }
    }
    Some(words)
}

/// Returns the start of a command. If something is omitted, the last argument ends with an ellipsis.
fn abbreviate(command: &[String], mut max_bytes: usize) -> Vec<String> {
    let mut arguments = Vec::new();
    for argument in command {
        if argument.len() >= max_bytes {
            arguments.push(format!("{}…", &argument[..argument.floor_char_boundary(max_bytes)]));
            break;
        }
        max_bytes -= argument.len() + 1;
        arguments.push(argument.clone());
    }
    arguments
}
