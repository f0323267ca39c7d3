//! The actor that manages one worker: it reconciles the desired state with the worker's last report.
//!
//! ```text
//! woken by: a state change, a report, a session that attaches or closes, a finished job, a timer
//!    └▶ reconcile: still the owner? ─no─▶ notify the worker of its new owner, exit
//!                    └─yes─▶ state fresh? ─no─▶ notify the worker to look for another owner, wait
//!                               └─yes─▶ propose status changes to the cluster, send commands to the worker
//! ```
//!
//! Each proposal and each command runs as a background job, so the actor's loop never waits for one. If a job fails,
//! the next reconciliation finds the same difference and retries it.

use super::commit::{commit_report, propose};
use super::connection::{ConnectionView, WorkerConnection};
use super::directory::DirectorySync;
use super::step::StepRunner;
use super::{Proxies, ProxyOptions};
use super::{archive, report};
use crate::clock::now_ms;
use futures_util::FutureExt as _;
use longshore_spawn::JoinSet;
use longshore_state::reconcile::{Reconciliation, StepKey};
use longshore_state::{Command, State, Task};
use longshore_transport::Session;
use longshore_wire::deployment::Phase;
use longshore_wire::level::FLOOR;
use longshore_wire::task::{NodeState, TaskSpec};
use longshore_wire::{Code, Epoch, Failure, Labels, NodeId, StatusMessage, TaskId, class, encode};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinError;
use tokio::time::Instant;

/// The actor reconciles at least this often.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(10);
/// A command is sent again if its effect does not appear in the worker's reports within this time.
const COMMAND_REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The initial and maximum backoff after a failed job.
const RETRY_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The initial and maximum backoff after an archive was transferred completely and then rejected.
const RESEND_BACKOFF: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));

/// Identifies a background job. At most one job with the same identity runs at a time.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Job {
    /// Executes one reconciliation step on the worker.
    Step(StepKey),
    /// Proposes the worker's feature level, platform, site addresses or capacity.
    ReportLevel,
    /// Proposes the worker's connection status.
    ReportStatus,
    /// Proposes the task statuses that the worker has reported.
    ReportTasks,
    /// Proposes the reason why a task cannot be started on the worker.
    ReportProblem,
    /// Notifies the worker whether this control node has lost contact with the Raft leader.
    NotifyCutOff,
    /// Sends the worker the labels that operators have set on it.
    SendLabels,
    /// Sends the worker its service directory.
    SendDirectory,
}

/// The retry state of one of the proxy's background jobs.
#[derive(Debug)]
struct Attempt {
    is_running: bool,
    /// The earliest time for the next attempt.
    next_at: Instant,
    /// The number of failed attempts, which determines the backoff.
    failures: u32,
    /// The number of archive transfers that were wasted because the worker rejected the archive. See
    /// `archive::is_costly_to_retry`.
    resends: u32,
    last_error: Option<String>,
}

/// The proxy of one worker. It drives the worker toward the desired state.
pub(crate) struct Actor {
    proxies: Proxies,
    connection: Arc<WorkerConnection>,
    /// The running background jobs. Each returns its identity and its result.
    jobs: JoinSet<(Job, Result<(), Failure>)>,
    /// The retry state of each background job that is running or ran recently.
    attempts: HashMap<Job, Attempt>,
    /// The highest revision that any of the worker's desired tasks has had.
    newest_revision: u64,
    /// The id of the session at the last reconciliation.
    session_id: Option<u64>,
    /// Whether the last notification over this session said that this control node has lost contact with the Raft
    /// leader.
    notified_cut_off: bool,
    /// The pending notification of whether this node is cut off from the Raft leader: its session id, and the value
    /// sent.
    pending_cut_off: Option<(u64, bool)>,
    /// The labels that were last sent over this session.
    sent_labels: Option<(&'static str, Arc<Labels>)>,
    /// What the worker has been told about services; `None` without a session.
    directory: Option<DirectorySync>,
}

impl Actor {
    pub(crate) fn new(proxies: Proxies, connection: Arc<WorkerConnection>) -> Self {
        Self {
            proxies,
            connection,
            jobs: JoinSet::new(),
            attempts: HashMap::new(),
            newest_revision: 0,
            session_id: None,
            notified_cut_off: false,
            pending_cut_off: None,
            sent_labels: None,
            directory: None,
        }
    }

    fn worker(&self) -> NodeId {
        self.connection.worker()
    }

    fn options(&self) -> &Arc<ProxyOptions> {
        &self.proxies.options
    }

    /// Runs until this node no longer owns the worker.
    pub(crate) async fn run(mut self) {
        let mut archive_arrivals = self.options().blobs.subscribe_arrivals();
        while let Some(wake_at) = self.reconcile() {
            let is_push = |job: &Job| matches!(job, Job::Step(StepKey::Push(_)));
            let has_failed_push = self.attempts.iter().any(|(job, attempt)| is_push(job) && attempt.failures > 0);
            if !self.attempts.keys().any(is_push) {
                archive_arrivals.mark_unchanged();
            }
            tokio::select! {
                biased;
                Some(joined) = self.jobs.join_next() => self.finish_job(joined),
                () = self.connection.changed() => (),
                Ok(()) = archive_arrivals.changed(), if has_failed_push => self.reset_backoff(is_push),
                () = tokio::time::sleep_until(wake_at) => (),
            }
        }
        // Boxed, because this runs only once, and would otherwise enlarge the future of every worker's actor.
        Box::pin(self.release_worker()).await;
    }

    /// Reconciles once. Returns the latest time for the next round, or `None` if this node no longer owns the worker.
    fn reconcile(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let state = self.options().group.state();
        let Some(epoch) = self.proxies.owned_epoch(self.worker()) else {
            let is_retired = self.proxies.retire(self.worker());
            return if is_retired { None } else { Some(now) };
        };
        let view = self.connection.view();
        let session_id = view.attached.as_ref().map(|attached| attached.id);
        if self.session_id != session_id {
            self.session_id = session_id;
            self.notified_cut_off = false;
            self.sent_labels = None;
            self.directory = session_id.map(|_| DirectorySync::new(&state, &view));
            self.reset_backoff(|_| true);
        }
        self.prune_attempts(&view, now);
        let is_cut_off = !self.options().group.is_fresh();
        self.sync_cut_off(&view, is_cut_off);
        if is_cut_off {
            return Some(now + RECONCILE_INTERVAL);
        }
        self.report_level(&state, &view);
        self.send_labels(&state, &view);
        let directory_retry = self.send_directory(&view);
        let grace_deadline = self.report_status(&state, &view, epoch);
        self.report_tasks(&state, &view, epoch);
        self.send_commands(&state, &view, epoch);
        let retry_times = self.attempts.values().filter(|attempt| !attempt.is_running).map(|attempt| attempt.next_at);
        let wake_times = retry_times.chain(grace_deadline).chain(directory_retry).filter(|time| *time > now);
        Some(wake_times.fold(now + RECONCILE_INTERVAL, Instant::min))
    }

    /// Notifies the worker when this node is cut off, and when it recovers. Only one notification is in flight at a
    /// time, so they cannot be reordered.
    fn sync_cut_off(&mut self, view: &ConnectionView, is_cut_off: bool) {
        let Some(attached) = &view.attached else { return };
        if self.notified_cut_off == is_cut_off {
            return;
        }
        let session_id = attached.id;
        let proxies = self.proxies.clone();
        let worker = self.worker();
        let session = attached.session.clone();
        let notify = async move { proxies.notify_cut_off(worker, &session, is_cut_off).await };
        if self.try_start_job(Job::NotifyCutOff, notify) {
            self.pending_cut_off = Some((session_id, is_cut_off));
        }
    }

    /// Clears the backoff of the matching jobs, so that they start immediately when needed.
    fn reset_backoff(&mut self, predicate: impl Fn(&Job) -> bool) {
        self.attempts.retain(|job, attempt| attempt.is_running || !predicate(job));
    }

    /// Removes the attempts that are long past their backoff, or whose deployment appears in the report.
    fn prune_attempts(&mut self, view: &ConnectionView, now: Instant) {
        let is_reported = |job: &Job| match (job, &view.report) {
            (Job::Step(StepKey::Start(task, revision)), Some(report)) => report.tasks.iter().any(|status| {
                // A deployment that erases a secret repeats its revision, and still needs its backoff.
                status.task == *task && (status.revision, status.update) >= *revision && !status.has_unlisted_secrets()
            }),
            _ => false,
        };
        self.attempts.retain(|job, attempt| {
            attempt.is_running || (attempt.next_at + RECONCILE_INTERVAL > now && !is_reported(job))
        });
        if self.attempts.is_empty() {
            // Release the memory: there is an actor for every worker, and most workers are idle.
            self.attempts.shrink_to_fit();
        }
    }

    /// Sends changed labels. No retry is needed: a notification fails only if its session closes, and the next session
    /// receives the labels again.
    fn send_labels(&mut self, state: &State, view: &ConnectionView) {
        let (Some(attached), Some(node)) = (&view.attached, state.nodes().node(self.worker())) else { return };
        let is_withheld =
            || view.report.as_ref().is_some_and(|report| state.flows().must_withhold_labels(node.id, &report.tasks));
        let is_strict = state.nodes().is_strict() || node.ignored_labels.is_some();
        let class = if is_strict { class::STRICT_LABELS } else { class::LABELS };
        let labels = if is_strict && !node.labels.is_empty() {
            Arc::new(node.merged_labels())
        } else {
            Arc::clone(&node.set_labels)
        };
        let current = Some((class, Arc::clone(&labels)));
        if attached.level >= FLOOR && self.sent_labels != current && !is_withheld() {
            let (session, body) = (attached.session.clone(), encode(&labels));
            if self.try_notify(Job::SendLabels, session, class, body) {
                self.sent_labels = current;
            }
        }
    }

    /// Sends the service directory if it has changed, one at a time. Returns when to try again, if it must wait.
    fn send_directory(&mut self, view: &ConnectionView) -> Option<Instant> {
        let (sync, session) = (self.directory.as_mut()?, &view.attached.as_ref()?.session);
        if self.connection.take_directory_outdated() {
            sync.mark_outdated();
        }
        if self.attempts.get(&Job::SendDirectory).is_some_and(|attempt| attempt.is_running) {
            return None;
        }
        let Some(body) = sync.next(self.proxies.catalog(), view) else { return sync.retry_at() };
        let session = session.clone();
        self.reset_backoff(|job| *job == Job::SendDirectory);
        self.try_notify(Job::SendDirectory, session, class::SERVICE_DIRECTORY, body);
        None
    }

    /// Proposes the worker's feature level, platform, site addresses or capacity, if one differs from the state.
    fn report_level(&mut self, state: &State, view: &ConnectionView) {
        let Some(attached) = &view.attached else { return };
        let level = state.worker_level_update(self.worker(), attached.boot, attached.level);
        let addresses = || self.directory.as_ref()?.addresses_update(state, self.worker(), view);
        let platform = || state.platform_update(self.worker(), &attached.platform);
        let capacity = || state.capacity_update(self.worker(), view.capacity?);
        if let Some(command) = level.or_else(platform).or_else(addresses).or_else(capacity) {
            self.try_start_job(Job::ReportLevel, propose(self.options().group.clone(), command));
        }
    }

    /// Proposes the worker's connection status if it differs from the state. If a missing session is still within its
    /// grace period, returns when that period ends.
    fn report_status(&mut self, state: &State, view: &ConnectionView, epoch: Epoch) -> Option<Instant> {
        let record = state.nodes().node(self.worker())?;
        let grace_deadline =
            report::grace_deadline(view, self.options().attach_grace, state.flows().tasks().shortest_lease(record.id));
        let in_grace = grace_deadline > Instant::now();
        // Report the end of its tasks first, so that no listing shows a stopped worker with a task.
        let is_premature = |status: &report::ConnectionStatus| {
            (record.state, status.state) == (NodeState::Stopping, NodeState::Stopped)
                && state.flows().tasks().on(record.id).any(|task| !task.assigned)
        };
        if let Some(status) =
            report::changed_status(record, epoch, view, in_grace).filter(|status| !is_premature(status))
        {
            let command = Command::SetConnected {
                node: self.worker(),
                epoch,
                owner: self.options().me,
                state: status.state,
                since_ms: now_ms().saturating_sub(view.disconnected_ms()),
                transport: status.via.as_ref().map(|via| via.transport.clone()).unwrap_or_default(),
                remote: status.via.and_then(|via| via.remote),
                clone: status.clone,
            };
            self.try_start_job(Job::ReportStatus, propose(self.options().group.clone(), command));
        }
        (view.attached.is_none() && in_grace).then_some(grace_deadline)
    }

    /// Proposes the task statuses in the worker's last report, if they differ from the state.
    fn report_tasks(&mut self, state: &State, view: &ConnectionView, epoch: Epoch) {
        let (Some(_), Some(report)) = (&view.attached, &view.report) else { return };
        let mut ended = state.flows().tasks().ended_on(self.worker(), &report.tasks);
        let is_conclusive =
            |task: &TaskId| view.has_reported || state.flows().task(task).is_some_and(|task| !task.exclusive);
        ended.retain(|(task, _)| is_conclusive(task) && !self.is_start_pending(task));
        if state.report_command(self.worker(), epoch, &report.tasks, ended.clone()).is_some() {
            let commit = commit_report(self.proxies.clone(), Arc::clone(&self.connection), epoch, ended);
            self.try_start_job(Job::ReportTasks, commit);
        }
    }

    /// Whether a deployment for the task is in flight, or was acknowledged too recently to appear in a report. If
    /// so, a report without the task does not prove that it has ended.
    fn is_start_pending(&self, task: &TaskId) -> bool {
        let now = Instant::now();
        let is_start_job = |job: &Job| matches!(job, Job::Step(StepKey::Start(started, _)) if started == task);
        self.attempts.iter().any(|(job, attempt)| is_start_job(job) && (attempt.is_running || attempt.next_at > now))
    }

    /// Starts a job for each step that brings the worker closer to its desired state.
    fn send_commands(&mut self, state: &State, view: &ConnectionView, epoch: Epoch) {
        let (Some(attached), Some(report)) = (&view.attached, &view.report) else { return };
        let Some(reconciliation) = Reconciliation::new(state, self.worker(), attached.level, report) else { return };
        self.retry_downloads(reconciliation.desired_tasks());
        self.report_start_error(state, reconciliation.desired_tasks());
        let is_stopping = |task: &TaskId| self.attempt(StepKey::Stop(task.clone())).is_some_and(|stop| stop.is_running);
        for step in reconciliation.steps(is_stopping) {
            let runner = StepRunner {
                proxies: self.proxies.clone(),
                connection: Arc::clone(&self.connection),
                session: attached.session.clone(),
                epoch,
            };
            self.try_start_job(Job::Step(step.key()), runner.run(step));
        }
    }

    /// Gives each new revision of a task a download of its own, because a worker disregards the earlier failures.
    fn retry_downloads(&mut self, desired: &[TaskSpec]) {
        let known_revision = self.newest_revision;
        for spec in desired.iter().filter(|spec| spec.revision > known_revision) {
            self.newest_revision = self.newest_revision.max(spec.revision);
            self.reset_backoff(|job| *job == Job::Step(StepKey::Push(spec.digest)));
        }
    }

    /// Returns the retry state of the job that executes this reconciliation step, if it has been attempted.
    fn attempt(&self, step: StepKey) -> Option<&Attempt> {
        self.attempts.get(&Job::Step(step))
    }

    /// Proposes the reason why a task cannot be sent to the worker. A single failure is normal, and is not
    /// reported.
    fn report_start_error(&mut self, state: &State, desired: &[TaskSpec]) {
        let persistent_error = |step| {
            let attempt = self.attempt(step)?;
            let is_persistent = attempt.failures > 1 || (attempt.failures > 0 && attempt.resends > 0);
            if is_persistent { attempt.last_error.as_ref() } else { None }
        };
        let new = desired.iter().find_map(|spec| {
            let start_error = persistent_error(StepKey::start(spec));
            let push = self.attempt(StepKey::Push(spec.digest));
            let has_recovered = push.is_some_and(|attempt| attempt.failures == 0 && attempt.last_error.is_some());
            let problem = StatusMessage::from(match start_error {
                None if has_recovered && state.flows().task(&spec.task)?.start_error.is_some() => {
                    "the task is being sent to its worker".to_owned()
                }
                Some(error) => format!("the worker did not accept the task: {error}"),
                None => format!(
                    "the task's archive cannot be sent to the worker: {}",
                    persistent_error(StepKey::Push(spec.digest))?
                ),
            });
            let task = state
                .flows()
                .task(&spec.task)
                .filter(|task| awaits_archive(task) && task.start_error.as_ref() != Some(&problem))?;
            Some(Command::SetStartError { task: task.id.clone(), revision: task.revision, error: problem })
        });
        if let Some(command) = new {
            self.try_start_job(Job::ReportProblem, propose(self.options().group.clone(), command));
        }
    }

    /// Queues a notification now, so that it shares a packet with others. If the session's queue is full, a job waits
    /// for it. Returns `false` if an earlier job must finish first.
    fn try_notify(&mut self, job: Job, session: Session, class: &'static str, body: Vec<u8>) -> bool {
        let mut notify = Box::pin(async move { session.notify(class, body).await });
        if !self.attempts.contains_key(&job) && notify.as_mut().now_or_never().is_some() {
            return true;
        }
        self.try_start_job(job, notify)
    }

    /// Starts a job, unless it is already running or backing off. Returns whether it was started.
    fn try_start_job(&mut self, job: Job, work: impl Future<Output = Result<(), Failure>> + Send + 'static) -> bool {
        let now = Instant::now();
        let attempt = self.attempts.entry(job.clone()).or_insert(Attempt {
            is_running: false,
            next_at: now,
            failures: 0,
            resends: 0,
            last_error: None,
        });
        let should_start = !attempt.is_running && attempt.next_at <= now;
        if should_start {
            attempt.is_running = true;
            self.jobs.spawn(async move { (job, work.await) });
        }
        should_start
    }

    fn finish_job(&mut self, joined: Result<(Job, Result<(), Failure>), JoinError>) {
        let (job, result) = match joined {
            Ok(joined) => joined,
            // Jobs are never aborted, so this is a panic. Propagate it: the proxy cannot know what the job left undone.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
        if job == Job::NotifyCutOff
            && let Some((session_id, is_cut_off)) = self.pending_cut_off.take()
            && result.is_ok()
            && self.session_id == Some(session_id)
        {
            self.notified_cut_off = is_cut_off;
        }
        let worker = self.worker();
        let Some(attempt) = self.attempts.get_mut(&job) else { return };
        attempt.is_running = false;
        match result {
            Ok(()) if matches!(job, Job::Step(_)) => {
                attempt.next_at = Instant::now() + COMMAND_REPORT_TIMEOUT;
                attempt.failures = 0;
            }
            Ok(()) => drop(self.attempts.remove(&job)),
            Err(failure) => {
                tracing::info!(%worker, ?job, code = %failure.code, %failure, "a reconciliation job for a worker failed; will retry");
                let is_costly = matches!(job, Job::Step(StepKey::Push(_))) && archive::is_costly_to_retry(&failure);
                let (base_delay, max_delay) = if is_costly { RESEND_BACKOFF } else { RETRY_BACKOFF };
                let exponent = if is_costly { attempt.resends } else { attempt.failures };
                let delay = base_delay.saturating_mul(2_u32.saturating_pow(exponent)).min(max_delay);
                attempt.resends = attempt.resends.saturating_add(is_costly.into());
                attempt.next_at = Instant::now() + delay;
                attempt.last_error = Some(failure.message);
                attempt.failures = attempt.failures.saturating_add(1);
            }
        }
    }

    /// Notifies the worker of its new owner, and leaves the session open for the worker to close. Closes the session if
    /// the worker was removed.
    async fn release_worker(self) {
        let Some(session) = self.connection.release() else { return };
        if self.options().group.state().nodes().node(self.worker()).is_none() {
            session.close(Failure::new(Code::NotFound, "this worker was removed from the cluster"));
            return;
        }
        self.proxies.notify_moved(self.worker(), &session).await;
    }
}

/// Whether the worker still lacks the task's specification or its archive.
fn awaits_archive(task: &Task) -> bool {
    task.current_status().is_none() || task.change().is_some_and(|change| change.phase == Phase::Downloading)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_actor_uses_little_memory() {
        fn future_size<F: Future>(_: impl Fn(Actor) -> F) -> usize {
            size_of::<F>()
        }
        let size = future_size(Actor::run);
        assert!(size <= 1536, "{size} bytes per worker");
    }
}
