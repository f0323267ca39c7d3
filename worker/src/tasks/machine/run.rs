//! One run of a task, from the start of its guard to its end: readiness, lease, partitions, and why it is ended. Pure.

use super::losses::{Losses, TROY};
use crate::socket::Partitions;
use crate::tasks::STOP_GRACE;
use crate::tasks::clock::millis;
use crate::tasks::guard::{Cause, Deadlines, Lease, Wish};
use longshore_wire::task::{Ready, TaskSpec, TaskState};
use std::collections::{BTreeMap, BTreeSet};

/// Time for a task that is replaced to answer the requests that it has taken: the usual timeout of a request.
const FINISH_REQUESTS: u64 = 30_000;
/// Time for a task to let go of a partition, or to hear of a new one. Then it is started anew.
const LET_GO: u64 = 30_000;
/// A task that is ready, has run for this long and has never asked for its partitions is not waited for.
const FIRST_FOLLOW: u64 = 3000;
/// Longest time for a task to end after SIGTERM: 30 days.
pub(crate) const LONGEST_GRACE: u64 = 30 * 24 * 3600 * 1000;
/// A flow in Troy gives up by itself when its drain stalls. Less than the default deadline of an upgrade.
const TROY_GRACE: u64 = 90_000;

/// From SIGTERM to SIGKILL, unless a drain, a shutdown or the lease allows less.
pub(crate) fn stop_timeout(spec: &TaskSpec) -> u64 {
    spec.settings
        .stop_timeout_ms
        .unwrap_or(if spec.runtime == TROY { TROY_GRACE } else { millis(STOP_GRACE) })
        .min(LONGEST_GRACE)
}

/// What a task does at its socket.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity {
    /// It has said that it is ready.
    pub(crate) ready: bool,
    /// It follows its partitions now.
    pub(crate) follows: bool,
    /// The partitions that it has let go of since the last time.
    pub(crate) released: BTreeSet<u32>,
    /// It gets no more requests, and has answered all.
    pub(crate) drained: bool,
}

/// Why the worker ends a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Stop,
    Revision,
    Partitions,
    /// Its templates give another result.
    Labels,
    /// See [`Run::failure`].
    Failure,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Ending {
    pub(super) reason: Reason,
    /// At the latest: SIGTERM comes as soon as the task has answered its requests.
    pub(super) deadlines: Deadlines,
    pub(super) grace: u64,
}

#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(super) spec: TaskSpec,
    pub(super) begun: u64,
    /// When the guard has said that the program runs.
    pub(super) started: Option<u64>,
    pub(super) ready: bool,
    /// Whether this worker has heard of it from its guard.
    pub(super) is_confirmed: bool,
    /// Whether it has passed a health check; until then, why not.
    pub(super) passed: bool,
    pub(super) not_passed: Option<String>,
    /// Why its health check cannot run.
    pub(super) unchecked: Option<String>,
    /// Why the worker ends it as failed, whatever its exit code.
    pub(super) failure: Option<String>,
    /// The partitions that it was told of and has not let go of, with their fencing numbers.
    pub(super) held: BTreeMap<u32, u64>,
    /// The partitions in which `held` differs from the specification, and since when.
    pub(super) changing: BTreeMap<u32, u64>,
    pub(super) has_followed: bool,
    pub(super) ending: Option<Ending>,
    pub(super) cause: Option<Cause>,
    pub(super) lease: Option<Lease>,
    pub(crate) losses: Losses,
    /// Why its templates cannot be rendered any more.
    pub(crate) render_error: Option<String>,
}

impl Run {
    pub(super) fn new(spec: TaskSpec, lease: Option<Lease>, now: u64) -> Self {
        Self {
            held: spec.partitions.clone(),
            spec,
            begun: now,
            started: None,
            ready: false,
            is_confirmed: false,
            passed: false,
            not_passed: None,
            unchecked: None,
            failure: None,
            changing: BTreeMap::new(),
            has_followed: false,
            ending: None,
            cause: None,
            lease,
            losses: Losses::default(),
            render_error: None,
        }
    }

    pub(crate) const fn spec(&self) -> &TaskSpec {
        &self.spec
    }

    pub(super) const fn held(&self) -> &BTreeMap<u32, u64> {
        &self.held
    }

    pub(super) const fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.begun)
    }

    pub(super) fn reason(&self) -> Option<Reason> {
        self.ending.map(|ending| ending.reason)
    }

    /// What its guard shall do.
    pub(in crate::tasks) fn wish(&self) -> Wish {
        let stop = self.ending.map(|ending| ending.deadlines);
        Wish { stop, paused: self.spec.paused, ready: self.ready, ..Wish::default() }.renewed(self.lease)
    }

    /// What the task is told of its partitions.
    pub(crate) fn partitions(&self) -> Partitions {
        let (keep, release) = self.held.iter().partition(|(number, _)| self.spec.partitions.contains_key(number));
        Partitions { keep, release }
    }

    /// The guard says that the program runs, and perhaps that it ends it.
    pub(in crate::tasks) fn heard(&mut self, cause: Option<Cause>, now: u64) {
        self.started.get_or_insert(now);
        (self.cause, self.is_confirmed) = (cause, true);
    }

    /// The program has not started yet, or has ended: time no longer makes it ready.
    pub(in crate::tasks) const fn not_running(&mut self) {
        self.started = None;
    }

    /// Its guard is gone, and what is left is being killed.
    pub(crate) const fn abandon(&mut self) {
        self.cause = Some(Cause::Shutdown);
    }

    pub(super) fn update(&mut self, spec: &TaskSpec) {
        if spec.revision == self.spec.revision {
            self.spec = spec.clone();
        }
    }

    /// A later revision covers this run too: it is on this worker, and begins only after this run's end.
    pub(super) fn leased(&mut self, revision: u64, lease: Lease) {
        if self.spec.exclusive && revision >= self.spec.revision && self.cause != Some(Cause::Lease) {
            self.lease = Some(lease);
        }
    }

    /// Ends it within `grace`, of which its requests may take half.
    pub(super) fn stop(&mut self, grace: u64, now: u64) {
        let deadlines = Deadlines { term: now + FINISH_REQUESTS.min(grace / 2), kill: now + grace };
        self.end(Ending { reason: Reason::Stop, deadlines, grace });
    }

    /// Ends it for the sake of a successor.
    pub(super) fn replace(&mut self, reason: Reason, now: u64) {
        let (term, grace) = (now + FINISH_REQUESTS, stop_timeout(&self.spec));
        self.end(Ending { reason, deadlines: Deadlines { term, kill: term + grace }, grace });
    }

    /// Ends it without waiting for its requests, since it may hang.
    pub(super) fn fail(&mut self, why: String, now: u64) {
        let grace = stop_timeout(&self.spec);
        self.failure = Some(why);
        self.end(Ending { reason: Reason::Failure, deadlines: Deadlines { term: now, kill: now + grace }, grace });
    }

    /// A second reason can only bring the end nearer.
    fn end(&mut self, new: Ending) {
        let ending = self.ending.get_or_insert(new);
        (ending.deadlines, ending.grace) =
            (new.deadlines.or_earlier(Some(ending.deadlines)), ending.grace.min(new.grace));
    }

    pub(super) fn tick(&mut self, activity: Activity, now: u64) {
        self.ready |= activity.ready || self.ready_at().is_some_and(|at| at <= now);
        self.has_followed |= activity.follows;
        self.held.retain(|number, _| !activity.released.contains(number));
        if activity.follows && self.ending.is_none() {
            self.held.extend(&self.spec.partitions);
        }
        let (held, wanted) = (&self.held, &self.spec.partitions);
        let differing = held.keys().chain(wanted.keys()).filter(|number| held.get(number) != wanted.get(number));
        self.changing = differing.map(|number| (*number, *self.changing.get(number).unwrap_or(&now))).collect();
        if self.restart_at().is_some_and(|at| at <= now) {
            self.replace(Reason::Partitions, now);
        }
        if let Some(at) = self.timeout_at().filter(|at| *at <= now) {
            let allowed = humantime::format_duration(std::time::Duration::from_millis(at - self.begun));
            self.fail(format!("it did not end within {allowed}"), now);
        }
        if let Some(ending) = self.ending.as_mut().filter(|_| activity.drained || self.spec.paused) {
            ending.deadlines = Deadlines { term: now, kill: now + ending.grace }.or_earlier(Some(ending.deadlines));
        }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.ready_at().into_iter().chain(self.restart_at()).chain(self.timeout_at()).min()
    }

    /// When a scheduled run has taken too long.
    fn timeout_at(&self) -> Option<u64> {
        let timeout = self.spec.settings.schedule.as_ref()?.timeout_ms?;
        (self.is_confirmed && self.ending.is_none() && !self.spec.paused).then(|| self.begun.saturating_add(timeout))
    }

    fn ready_at(&self) -> Option<u64> {
        match self.spec.settings.ready {
            Ready::After(time) if !self.ready => Some(self.started?.saturating_add(time)),
            _ => None,
        }
    }

    /// When it is started anew, since it has not taken a change of its partitions.
    fn restart_at(&self) -> Option<u64> {
        let since = self.changing.values().min().filter(|_| self.ending.is_none())?;
        Some(if self.ready && !self.has_followed { self.begun + FIRST_FOLLOW } else { since + LET_GO })
    }

    pub(crate) fn state(&self) -> (TaskState, Option<&str>) {
        match (self.cause, self.reason()) {
            (Some(Cause::Lease), _) => (TaskState::Stopping, Some("its lease has run out")),
            (_, Some(Reason::Revision)) => (TaskState::Stopping, Some("it is being replaced")),
            (_, Some(Reason::Partitions)) => (TaskState::Stopping, Some("it starts again with other partitions")),
            (_, Some(Reason::Labels)) => (TaskState::Stopping, Some("it starts again with changed labels")),
            (_, Some(Reason::Failure)) => (TaskState::Stopping, self.failure.as_deref()),
            (Some(_), _) | (_, Some(_)) => (TaskState::Stopping, None),
            _ if self.spec.paused => (TaskState::Paused, None),
            _ if !self.has_passed() => (TaskState::Starting, self.not_passed.as_deref()),
            _ if self.ready => (TaskState::Running, None),
            _ if self.spec.settings.ready == Ready::Socket => {
                (TaskState::Starting, Some("waiting for its POST /v1/ready"))
            }
            _ => (TaskState::Starting, None),
        }
    }
}
