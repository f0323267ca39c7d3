//! The actor of one worker: compares what the state wants with the worker's last report, and does what is missing.
//!
//! ```text
//! woken by: state change, report, session attached or ended, job done, clock
//!    └▶ compare: still the owner? ─no─▶ tell the worker its new owner, end
//!                  └─yes─▶ state fresh? ─no─▶ tell the worker to look for another owner, wait
//!                             └─yes─▶ report to the cluster what the state does not say yet · order what the worker lacks
//! ```
//!
//! Each report and each order is a job beside the actor, which never waits for one inside its own loop. What has failed still
//! differs at the next comparison, and is tried again.

use super::connection::{View, WorkerConnection};
use super::reconcile::{self, Step, StepKey, Wish};
use super::{Proxies, ProxyOptions};
use super::{archive, report};
use crate::clock::now_ms;
use crate::consensus::Group;
use longshore_state::{Command, State};
use longshore_transport::Session;
use longshore_wire::level::{DURABLE_WORKERS, TOPICS};
use longshore_wire::task::NodeState;
use longshore_wire::worker::{Order, OwnerOrder};
use longshore_wire::{Code, Digest, Epoch, Failure, Labels, NodeId, Note, TaskId, class, encode};
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;

/// The actor compares at least this often.
const EVERY: Duration = Duration::from_secs(10);
/// Time for a worker to take an order.
const ORDER: Duration = Duration::from_secs(10);
/// An order that was carried out shows in the worker's reports within this time; otherwise it is repeated.
const SHOWS: Duration = Duration::from_secs(2);
/// First and longest pause after a job that failed.
const RETRY: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(10));
/// The same after an archive was transferred in vain.
const RESEND: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));

/// Something that runs beside the actor, at most once at a time.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Job {
    Step(StepKey),
    ReportLevel,
    ReportStatus,
    ReportTasks,
    ReportProblem,
    /// Tells the worker whether this node is cut off.
    TellCutOff,
    SendLabels,
}

/// The last attempt at a job.
#[derive(Debug)]
struct Attempt {
    is_running: bool,
    /// The next attempt starts no earlier.
    next: Instant,
    failures: u32,
    /// How often an archive was transferred in vain.
    resends: u32,
    /// Why it has failed.
    problem: Option<String>,
}

/// The proxy of one worker: makes it run what the state wants.
pub(crate) struct Actor {
    proxies: Proxies,
    connection: Arc<WorkerConnection>,
    jobs: JoinSet<(Job, Result<(), Failure>)>,
    attempts: HashMap<Job, Attempt>,
    /// The session at the last comparison.
    session: Option<u64>,
    /// Whether the last notice that was sent over this session said that this node is cut off.
    knows_cut_off: bool,
    /// The notice that is being sent: its session, and what it says.
    telling: Option<(u64, bool)>,
    /// The labels that were last sent over this session.
    labels: Option<Arc<Labels>>,
}

impl Actor {
    pub(crate) fn new(proxies: Proxies, connection: Arc<WorkerConnection>) -> Self {
        Self {
            proxies,
            connection,
            jobs: JoinSet::new(),
            attempts: HashMap::new(),
            session: None,
            knows_cut_off: false,
            telling: None,
            labels: None,
        }
    }

    fn worker(&self) -> NodeId {
        self.connection.worker()
    }

    fn shared(&self) -> &Arc<ProxyOptions> {
        &self.proxies.shared
    }

    /// Runs until this node no longer owns the worker.
    pub(crate) async fn run(mut self) {
        let mut archives = self.shared().blobs.arrivals();
        while let Some(next) = self.compare() {
            tokio::select! {
                biased;
                Some(done) = self.jobs.join_next() => self.finish(done),
                () = self.connection.changed() => (),
                Ok(()) = archives.changed() => self.forget(|job| matches!(job, Job::Step(StepKey::Push(_)))),
                () = tokio::time::sleep_until(next) => (),
            }
        }
        // Boxed: it is needed once, while there is an actor for every worker.
        Box::pin(self.leave()).await;
    }

    /// Compares once. Returns when to compare again at the latest; `None` when another node owns the worker.
    fn compare(&mut self) -> Option<Instant> {
        let now = Instant::now();
        let state = self.shared().group.state();
        let Some(epoch) = self.proxies.owned(self.worker()) else {
            return (!self.proxies.retire(self.worker())).then_some(now);
        };
        let view = self.connection.view();
        let session = view.attached.as_ref().map(|attached| attached.number);
        if self.session != session {
            (self.session, self.knows_cut_off, self.labels) = (session, false, None);
            self.forget(|_| true);
        }
        self.forget_old_attempts(&view, now);
        let is_cut_off = !self.shared().group.is_fresh();
        self.tell_cut_off(&view, is_cut_off);
        if is_cut_off {
            return Some(now + EVERY);
        }
        self.report_level(&state, &view);
        self.send_labels(&state, &view);
        let grace_ends = self.report_status(&state, &view, epoch);
        self.report_tasks(&state, &view, epoch);
        self.order(&state, &view, epoch);
        let attempts = self.attempts.values().filter(|attempt| !attempt.is_running).map(|attempt| attempt.next);
        let next = attempts.chain(grace_ends).filter(|next| *next > now);
        Some(next.fold(now + EVERY, Instant::min))
    }

    /// Tells the worker when this node is cut off, and when it no longer is. One notice at a time, so that the last one is right.
    fn tell_cut_off(&mut self, view: &View, is_cut_off: bool) {
        let Some(attached) = view.attached.as_ref().filter(|_| self.knows_cut_off != is_cut_off) else { return };
        let number = attached.number;
        let (proxies, worker, session) = (self.proxies.clone(), self.worker(), attached.session.clone());
        let telling = async move { proxies.notify_cut_off(worker, &session, is_cut_off).await };
        if self.start(Job::TellCutOff, telling) {
            self.telling = Some((number, is_cut_off));
        }
    }

    /// Forgets past attempts, so that these jobs start at once when they are needed.
    fn forget(&mut self, which: impl Fn(&Job) -> bool) {
        self.attempts.retain(|job, attempt| attempt.is_running || !which(job));
    }

    fn forget_old_attempts(&mut self, view: &View, now: Instant) {
        let is_shown = |job: &Job| match (job, &view.report) {
            (Job::Step(StepKey::Start(task, revision)), Some(report)) => {
                report.tasks.iter().any(|status| status.task == *task && (status.revision, status.update) >= *revision)
            }
            _ => false,
        };
        self.attempts.retain(|job, attempt| attempt.is_running || (attempt.next + EVERY > now && !is_shown(job)));
        if self.attempts.is_empty() {
            // There is an actor for every worker, and most workers are idle.
            self.attempts.shrink_to_fit();
        }
    }

    /// A notice fails only with its session, and the next session gets the labels again.
    fn send_labels(&mut self, state: &State, view: &View) {
        let (Some(attached), Some(node)) = (&view.attached, state.node(self.worker())) else { return };
        if attached.level >= TOPICS && self.labels.as_ref() != Some(&node.set_labels) {
            let (session, body) = (attached.session.clone(), encode(&node.set_labels));
            if self.start(Job::SendLabels, async move { session.notify(class::LABELS, body).await }) {
                self.labels = Some(Arc::clone(&node.set_labels));
            }
        }
    }

    fn report_level(&mut self, state: &State, view: &View) {
        let Some(attached) = &view.attached else { return };
        let level = state.worker_level_update(self.worker(), attached.boot, attached.level);
        if let Some(command) = level.or_else(|| state.platform_update(self.worker(), &attached.platform)) {
            self.start(Job::ReportLevel, propose(self.shared().group.clone(), command));
        }
    }

    /// Reports the worker's connection to the cluster where the state says something else. Returns when to compare again if a
    /// missing session is not reported yet.
    fn report_status(&mut self, state: &State, view: &View, epoch: Epoch) -> Option<Instant> {
        let record = state.node(self.worker())?;
        let grace_ends = report::grace_ends(view, self.shared().attach_grace, state.shortest_lease(record.id));
        let in_grace = grace_ends > Instant::now();
        // First the ends of its tasks, so that no list shows a stopped worker with a task.
        let is_early = |status: &report::Status| {
            (record.state, status.state) == (NodeState::Stopping, NodeState::Stopped)
                && state.tasks_on(record.id).any(|task| !task.assigned)
        };
        if let Some(status) = report::status(record, epoch, view, in_grace).filter(|status| !is_early(status)) {
            let command = Command::SetConnected {
                node: self.worker(),
                epoch,
                owner: self.shared().me,
                state: status.state,
                since_ms: now_ms().saturating_sub(view.away_ms()),
                transport: status.via.as_ref().map(|via| via.transport.clone()).unwrap_or_default(),
                remote: status.via.and_then(|via| via.remote),
                clone: status.clone,
            };
            self.start(Job::ReportStatus, propose(self.shared().group.clone(), command));
        }
        (view.attached.is_none() && in_grace).then_some(grace_ends)
    }

    fn report_tasks(&mut self, state: &State, view: &View, epoch: Epoch) {
        let (Some(_), Some(report)) = (&view.attached, &view.report) else { return };
        let mut ended = state.ended_tasks(self.worker(), &report.tasks);
        let is_proof = |task: &TaskId| view.has_reported || state.task(task).is_some_and(|task| !task.exclusive);
        ended.retain(|(task, _)| is_proof(task) && !self.may_start(task));
        if let Some(command) = state.report_command(self.worker(), epoch, &report.tasks, ended) {
            self.start(Job::ReportTasks, propose(self.shared().group.clone(), command));
        }
    }

    /// Whether an order to start the task is under way, or was answered so recently that no report shows it yet: then a report
    /// without the task does not mean that it has ended.
    fn may_start(&self, task: &TaskId) -> bool {
        let now = Instant::now();
        let starts = |job: &Job| matches!(job, Job::Step(StepKey::Start(started, _)) if started == task);
        self.attempts.iter().any(|(job, attempt)| starts(job) && (attempt.is_running || attempt.next > now))
    }

    /// Orders what the worker lacks.
    fn order(&mut self, state: &State, view: &View, epoch: Epoch) {
        let (Some(attached), Some(report)) = (&view.attached, &view.report) else { return };
        let Some(node) = state.node(self.worker()) else { return };
        if state.would_adopt(node.id, &report.tasks) {
            return;
        }
        let wish = Wish::of(state, node, report);
        self.report_problem(state, &wish);
        let referenced: HashSet<Digest> = state.blobs().into_keys().collect();
        let repairs = if attached.level >= DURABLE_WORKERS { reconcile::repairs(&wish, report) } else { Vec::new() };
        for step in reconcile::steps(&wish, report, &referenced).into_iter().chain(repairs) {
            // The worker would ignore what it does not know. An older version of the task keeps running.
            if step.archive().is_some_and(|digest| state.archive_level(digest) > attached.level) {
                continue;
            }
            // The same while a secret is missing.
            if let Step::Start(spec) = &step
                && state.task(&spec.task).is_some_and(|task| state.secret_problem(task).is_some())
            {
                continue;
            }
            // A stop names no revision, so a start must not overtake it.
            if let Step::Start(spec) = &step
                && self.attempt(StepKey::Stop(spec.task.clone())).is_some_and(|stop| stop.is_running)
            {
                continue;
            }
            let runner = StepRunner {
                proxies: self.proxies.clone(),
                connection: Arc::clone(&self.connection),
                session: attached.session.clone(),
                epoch,
            };
            self.start(Job::Step(step.key()), runner.run(step));
        }
    }

    fn attempt(&self, step: StepKey) -> Option<&Attempt> {
        self.attempts.get(&Job::Step(step))
    }

    /// Tells the cluster why a task does not reach the worker. A single failure is normal, and not reported.
    fn report_problem(&mut self, state: &State, wish: &Wish) {
        let failed = |step| {
            self.attempt(step)
                .filter(|attempt| attempt.failures > 1 || (attempt.failures > 0 && attempt.resends > 0))?
                .problem
                .as_ref()
        };
        let new = wish.tasks.iter().find_map(|spec| {
            let start = failed(StepKey::Start(spec.task.clone(), (spec.revision, spec.update)));
            let push = self.attempt(StepKey::Push(spec.digest));
            let has_recovered = push.is_some_and(|attempt| attempt.failures == 0 && attempt.problem.is_some());
            let problem = Note::from(match start {
                None if has_recovered && state.task(&spec.task)?.problem.is_some() => {
                    "it is being sent to its worker".to_owned()
                }
                Some(why) => format!("its worker does not take it: {why}"),
                None => format!("its archive does not reach the worker: {}", failed(StepKey::Push(spec.digest))?),
            });
            let task = state
                .task(&spec.task)
                .filter(|task| task.current().is_none() && task.problem.as_ref() != Some(&problem))?;
            Some(Command::NoteProblem { task: task.id.clone(), revision: task.revision, problem })
        });
        if let Some(command) = new {
            self.start(Job::ReportProblem, propose(self.shared().group.clone(), command));
        }
    }

    /// Starts a job unless it runs already or must wait. Returns whether it has started.
    fn start(&mut self, job: Job, work: impl Future<Output = Result<(), Failure>> + Send + 'static) -> bool {
        let now = Instant::now();
        let attempt = self.attempts.entry(job.clone()).or_insert(Attempt {
            is_running: false,
            next: now,
            failures: 0,
            resends: 0,
            problem: None,
        });
        let starts = !attempt.is_running && attempt.next <= now;
        if starts {
            attempt.is_running = true;
            self.jobs.spawn(async move { (job, work.await) });
        }
        starts
    }

    fn finish(&mut self, done: Result<(Job, Result<(), Failure>), JoinError>) {
        let (job, result) = match done {
            Ok(done) => done,
            // Jobs are never aborted: this is a panic, and the proxy cannot know what was left undone.
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };
        if job == Job::TellCutOff
            && let Some((session, said)) = self.telling.take()
            && result.is_ok()
            && self.session == Some(session)
        {
            self.knows_cut_off = said;
        }
        let worker = self.worker();
        let Some(attempt) = self.attempts.get_mut(&job) else { return };
        attempt.is_running = false;
        match result {
            Ok(()) if matches!(job, Job::Step(_)) => {
                (attempt.next, attempt.failures) = (Instant::now() + SHOWS, 0);
            }
            Ok(()) => drop(self.attempts.remove(&job)),
            Err(failure) => {
                tracing::info!(%worker, ?job, code = %failure.code, %failure, "a job for a worker has failed; trying again");
                let is_costly = matches!(job, Job::Step(StepKey::Push(_))) && archive::is_costly(&failure);
                let ((first, longest), count) =
                    if is_costly { (RESEND, attempt.resends) } else { (RETRY, attempt.failures) };
                let pause = first.saturating_mul(2_u32.saturating_pow(count)).min(longest);
                attempt.resends = attempt.resends.saturating_add(is_costly.into());
                (attempt.next, attempt.problem) = (Instant::now() + pause, Some(failure.message));
                attempt.failures = attempt.failures.saturating_add(1);
            }
        }
    }

    /// Another node owns the worker: it is told so, and its session stays until it leaves by itself.
    async fn leave(self) {
        let Some(session) = self.connection.release() else { return };
        if self.shared().group.state().node(self.worker()).is_none() {
            session.close(Failure::new(Code::NotFound, "this worker was removed from the cluster"));
            return;
        }
        self.proxies.notify_moved(self.worker(), &session).await;
    }
}

/// Commits a command, and waits until this node has applied it: the next comparison must see it.
async fn propose(group: Group, command: Command) -> Result<(), Failure> {
    group.propose_one(command).await?;
    group.read_index().await
}

/// Carries out one step.
struct StepRunner {
    proxies: Proxies,
    connection: Arc<WorkerConnection>,
    session: Session,
    epoch: Epoch,
}

impl StepRunner {
    async fn run(self, step: Step) -> Result<(), Failure> {
        match step {
            Step::Push(digest) => self.proxies.deliver(&self.connection, digest, self.epoch).await,
            Step::Start(spec) => {
                let secrets = self.proxies.seal_secrets(&spec, self.session.peer())?;
                let result = self.send(Order::Start(spec), secrets.sealed.clone()).await;
                self.connection.note_start();
                result.map_err(|failure| secrets.explain(failure))
            }
            Step::Stop(task, grace_ms) => self.order(Order::Stop { task, grace_ms }).await,
            Step::SetState(wanted) => self.order(Order::SetState { wanted }).await,
            Step::DropArchives(digests) => self.order(Order::DropArchives { digests }).await,
        }
    }

    async fn order(&self, order: Order) -> Result<(), Failure> {
        self.send(order, Vec::new()).await
    }

    async fn send(&self, order: Order, secrets: Vec<u8>) -> Result<(), Failure> {
        let order = encode(&OwnerOrder { epoch: self.epoch, order, secrets });
        self.session.request(class::ORDER, order, ORDER).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_actor_is_small() {
        fn bytes<F: Future>(_: impl Fn(Actor) -> F) -> usize {
            size_of::<F>()
        }
        let size = bytes(Actor::run);
        assert!(size <= 1536, "{size} bytes for every worker");
    }
}
