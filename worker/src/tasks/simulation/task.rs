//! A task on a simulated worker: the real state machine, driven as the supervisor drives it, and a simulated process.

use super::app::{App, Behavior, TILL};
use super::engine::Engine;
use super::site::Host;
use crate::tasks::data::lineage::Lineage;
use crate::tasks::machine::{Action, Environment, HealthVerdict, SocketActivity, StoredTask, TaskMachine};
use crate::tasks::process::lifecycle::{DesiredState, RunOutcome, StopCause};
use crate::tasks::runtimes::compose::simulated::Launcher;
use longshore_wire::data::DataPolicy;
use longshore_wire::deployment::{Deployment, MIN_READY_TIME_MS, Waiting};
use longshore_wire::task::TaskSpec;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The time from the start of a process until it is ready, or crashes at its start.
const STARTUP_MS: u64 = 200;
/// The lifetime of a process that crashes when it is ready. It is too short to count as working.
const CRASH_AFTER_MS: u64 = MIN_READY_TIME_MS / 2;
/// The time until a process that hangs fails its health check. Its wave has usually passed by then.
const HANG_AFTER_MS: u64 = 2 * MIN_READY_TIME_MS;
/// The length of a scheduled run that works.
const RUN_MS: u64 = 8000;
/// The interval at which a download's progress is read. The supervisor reads it more often, but reports no more.
const DOWNLOAD_POLL_INTERVAL_MS: u64 = longshore_wire::deployment::PROGRESS_INTERVAL_MS;

/// How often a project is judged while one of its services does not work.
const JUDGE_INTERVAL_MS: u64 = 5000;

const NO_RUNTIME: &str = "the runtime is missing";

/// A task and the resources that the supervisor holds for it. Times are those of the worker's boot clock.
pub(super) struct Task {
    pub(super) machine: TaskMachine,
    pub(super) process: Option<Process>,
    /// The versions of the secret values on the worker's disk.
    pub(super) stored_values: BTreeSet<u64>,
    /// The revision and the Unix time of each failure of a process.
    pub(super) failures: Vec<(u64, u64)>,
    /// Whether the latest deployment allows a local rollback.
    pub(super) has_trial: bool,
    /// What has happened to the process since the invariants were last checked.
    pub(super) transitions: VecDeque<Transition>,
    /// The latest [`Deployment::restart_revision`].
    restart_revision: u64,
    /// The preparations in progress by id, each with the time at which it ends and its result.
    jobs: BTreeMap<u64, (u64, JobResult)>,
}

enum JobResult {
    Prepared(Result<(), String>),
    /// The process renders the same with its new labels.
    Unchanged,
}

/// A data directory. It outlives its task.
#[derive(Default)]
pub(super) struct Data {
    /// The version of the last process that has started on it.
    pub(super) last_version: Option<u32>,
    /// The last version whose process has worked for as long as a trial takes.
    pub(super) proven_version: Option<u32>,
    /// Whether a process has exited with code 0 before it was ready.
    pub(super) has_exited_at_start: bool,
    /// The policy that the worker has recorded.
    pub(super) policy: DataPolicy,
    pub(super) lineage: Option<Lineage>,
    pub(super) engine: Engine,
}

/// A running process and its guard.
pub(super) struct Process {
    /// The specification that the process was started with.
    pub(super) spec: TaskSpec,
    pub(super) behavior: Behavior,
    /// When the process started, in boot-clock milliseconds. A pause moves this forward.
    pub(super) started_at: u64,
    /// Set while the process is paused: the time up to which `started_at` accounts for the pause.
    paused_at: Option<u64>,
    /// When the worker began to replace the process, if it worked until then.
    pub(super) replaced_at: Option<u64>,
    /// When the process crashes for a reason that has nothing to do with its version.
    pub(super) crashes_at: Option<u64>,
    /// The process's rendered template.
    rendered: Option<String>,
    /// What the worker has last requested of the guard.
    desired: DesiredState,
    /// When the process exits, once it has been signaled.
    exits_at: Option<u64>,
    /// Set if the guard has signaled the process on its own initiative.
    cause: Option<StopCause>,
    /// Set if the process is a service of a project.
    launcher: Option<Launcher>,
}

/// A change of a task's process that an invariant must examine.
#[derive(Debug)]
pub(super) enum Transition {
    /// A process has started with this specification, on the data of that version.
    Started(Box<TaskSpec>, Option<u32>),
    /// The worker has begun to replace a working process of its own accord. The result says whether the successor could
    /// start at that moment.
    Replacing(Result<(), String>),
    /// The guard has signaled the process, because its lease has expired.
    LeaseExpired,
}

impl Process {
    /// Whether the process is ready, and keeps running.
    pub(super) fn is_working(&self, now: u64) -> bool {
        self.behavior == Behavior::Works && self.is_ready(now) && self.exits_at.is_none() && self.desired.stop.is_none()
    }

    /// Whether it has worked for long enough to be of use, as a process between two crashes has not.
    pub(super) fn is_serving(&self, now: u64) -> bool {
        self.is_ready(now)
            && now >= self.started_at + MIN_READY_TIME_MS
            && !self.has_hung(now)
            && self.exits_at.is_none()
    }

    /// Whether the process responds, even if not for long.
    pub(super) fn is_up(&self, now: u64) -> bool {
        self.is_ready(now) && self.exits_at.is_none()
    }

    pub(super) const fn age(&self, now: u64) -> u64 {
        now.saturating_sub(self.started_at)
    }

    fn has_hung(&self, now: u64) -> bool {
        self.behavior == Behavior::Hangs && now >= self.started_at + HANG_AFTER_MS
    }

    fn is_ready(&self, now: u64) -> bool {
        !matches!(self.behavior, Behavior::CrashesAtStart | Behavior::NeverReady | Behavior::ExitsAtStart)
            && now >= self.started_at + STARTUP_MS
    }

    pub(super) fn crashes_machine(&self, now: u64) -> bool {
        self.behavior == Behavior::CrashesMachine && self.paused_at.is_none() && now >= self.started_at + CRASH_AFTER_MS
    }

    /// Keeps a paused process from aging.
    fn skip_pause(&mut self, now: u64) {
        if let Some(paused_at) = &mut self.paused_at {
            self.started_at += now - std::mem::replace(paused_at, now);
        }
    }

    /// Returns when the process exits, and its exit code.
    fn exit(&self) -> Option<(u64, i32)> {
        let crash = match self.behavior {
            Behavior::CrashesAtStart => Some((self.started_at + STARTUP_MS, 1)),
            Behavior::CrashesWhenReady => Some((self.started_at + CRASH_AFTER_MS, 1)),
            Behavior::ExitsAtStart => Some((self.started_at + STARTUP_MS, 0)),
            Behavior::Works if self.spec.settings.schedule.is_some() => Some((self.started_at + RUN_MS, 0)),
            Behavior::Works | Behavior::NeverReady | Behavior::Hangs | Behavior::CrashesMachine => None,
        };
        crash.into_iter().chain(self.crashes_at.map(|time| (time, 1))).chain(self.exits_at.map(|time| (time, 0))).min()
    }
}

impl Task {
    pub(super) fn is_failing(&self, now: u64) -> bool {
        self.machine.status(now).deployment.and_then(|reported| reported.verdict).is_some_and(|it| it.is_failing())
    }

    pub(super) fn new(machine: TaskMachine) -> Self {
        Self {
            restart_revision: 0,
            machine,
            process: None,
            stored_values: BTreeSet::new(),
            failures: Vec::new(),
            has_trial: false,
            transitions: VecDeque::new(),
            jobs: BTreeMap::new(),
        }
    }

    pub(super) fn deploy(&mut self, deployment: Deployment, now: u64) {
        let is_forced_restart = deployment.restart_revision > self.restart_revision;
        self.restart_revision = deployment.restart_revision;
        self.has_trial = deployment.trial.is_some();
        self.machine.deploy(deployment, now);
        // The operator has asked for this stop, so it is not recorded as the worker's decision.
        if is_forced_restart && let Some((process, run)) = self.process.as_mut().zip(self.machine.run()) {
            process.desired.stop = run.desired_state().stop;
        }
    }

    /// Reloads the task from its stored form, as a restarted worker does. A process that has survived is adopted.
    pub(super) fn reload(&mut self, now: u64) {
        let stored = serde_json::to_vec(&StoredTask::from(self.machine.clone())).unwrap();
        self.machine = serde_json::from_slice::<StoredTask>(&stored).unwrap().into();
        self.jobs.clear();
        let Some(run) = self.machine.run_mut() else { return };
        match &self.process {
            Some(process) if process.launcher.is_some() => {}
            Some(process) => run.record_guard_status(process.cause, now),
            None => {
                run.mark_guard_lost();
                self.machine
                    .finish_run(RunOutcome::Exited { code: None, cause: None, description: "lost".into() }, now);
            }
        }
    }

    /// Takes every step that is possible now. Returns [`Action::Remove`] if the task has ended.
    pub(super) fn advance(&mut self, host: &Host, app: &App, data: &mut Data) -> Option<Action> {
        let now = host.now;
        self.process.iter_mut().for_each(|process| process.skip_pause(now));
        self.observe(host);
        self.report_project(data, now);
        self.check_health(host);
        self.reap_process(host, data);
        self.report_project(data, now);
        self.machine.advance_schedule(host.unix_ms);
        for (id, (_, result)) in self.jobs.extract_if(.., |_, (ends_at, _)| *ends_at <= now) {
            match result {
                JobResult::Prepared(result) => self.machine.specs.finish_preparation(id, result, now),
                JobResult::Unchanged => self.machine.keep_run(id),
            }
        }
        if let Some(bytes) = self.machine.inputs.awaited_archive().and_then(|digest| host.downloads.get(&digest)) {
            self.machine.inputs.record_download(*bytes, host.archive_size, now);
        }
        let ready = self.process.as_ref().is_some_and(|process| process.is_ready(now));
        let activity = SocketActivity { ready, drained: true, ..SocketActivity::default() };
        let mut action = self.machine.tick(activity.clone(), now);
        // A failed start can cause a local rollback, after which the task starts again at once.
        while let Some(due @ (Action::Start | Action::TakeDown)) = action {
            if due == Action::Start {
                self.start(host, app, data);
            } else {
                data.engine.take_down(&mut self.machine);
            }
            self.observe(host);
            action = self.machine.tick(SocketActivity::default(), now);
        }
        // The process has no requests to drain, so a stop that this tick has decided takes effect with the next.
        if self.machine.run().is_some_and(|run| run.desired_state().stop.is_some()) {
            self.machine.tick(activity, now);
        }
        self.report_project(data, now);
        self.machine.data_use(None).record(&mut data.policy, &mut data.lineage);
        if self.machine.specs.is_hand_run() {
            // The copy has been set aside.
            (data.lineage, data.last_version) = (None, None);
        }
        self.machine.record_state_change(now, host.unix_ms);
        self.update_jobs(host, app);
        self.update_guard(host, app);
        let needed = self.machine.specs_with_secrets();
        self.stored_values
            .retain(|stored| needed.iter().any(|spec| spec.secrets.values().any(|version| version == stored)));
        action
    }

    /// Returns when [`Task::advance`] must next be called.
    pub(super) fn deadline(&self, now: u64) -> Option<u64> {
        let earliest =
            if self.machine.inputs.awaited_archive().is_some() { now + DOWNLOAD_POLL_INTERVAL_MS } else { now };
        let machine = self.machine.deadline(now).map(|deadline| deadline.max(earliest));
        let job = self.jobs.values().map(|(ends_at, _)| *ends_at).min();
        let process = self.process.as_ref().and_then(|process| {
            let signal_at = process.desired.deadlines().map(|deadlines| deadlines.term);
            if process.paused_at.is_some() {
                return signal_at;
            }
            let ready_at = Some(process.started_at + STARTUP_MS);
            let fails_at = match process.behavior {
                Behavior::Hangs => Some(process.started_at + HANG_AFTER_MS),
                Behavior::CrashesMachine => Some(process.started_at + CRASH_AFTER_MS),
                _ => None,
            };
            let judged_at = process.launcher.as_ref().filter(|it| !it.is_at_rest()).map(|_| now + JUDGE_INTERVAL_MS);
            let pending = [ready_at, signal_at, fails_at, judged_at].into_iter().flatten().filter(|time| *time > now);
            pending.chain(process.exit().map(|(time, _)| time)).min()
        });
        [machine, job, process].into_iter().flatten().min()
    }

    /// Passes the simulated worker's current state to the task's state machine.
    fn observe(&mut self, host: &Host) {
        let &Host { offline_since, unix_ms, .. } = host;
        self.machine.specs.observe_labels((*host.labels).clone());
        self.machine.observe(Environment {
            archives: &host.archives,
            offline_since,
            time_zone: host.time_zone.clone(),
            unix_ms,
            window_time_ms: unix_ms,
        });
        self.machine.obstacle = (!host.has_runtime).then(|| (Waiting::Runtime, NO_RUNTIME.to_owned()));
    }

    fn report_project(&mut self, data: &mut Data, now: u64) {
        data.engine.feed(&mut self.machine);
        let Some(process) = &mut self.process else { return };
        let is_healthy = process.is_ready(now).then(|| !process.has_hung(now));
        let Some(launcher) = &mut process.launcher else { return };
        if launcher.observe(process.started_at, is_healthy, now) {
            process.started_at = now;
        }
        data.engine.report(&mut self.machine, launcher.report(now), now);
    }

    fn check_health(&mut self, host: &Host) {
        let (Some(process), Some(_)) = (&self.process, self.machine.process.spec_to_check()) else { return };
        if process.has_hung(host.now) {
            self.failures.push((process.spec.revision, host.unix_ms));
            self.machine.apply_verdict(HealthVerdict::Unhealthy("no response".to_owned()), host.now);
        } else if process.is_ready(host.now) {
            self.machine.apply_verdict(HealthVerdict::Healthy, host.now);
        }
    }

    /// Finishes the run if its process has exited.
    fn reap_process(&mut self, host: &Host, data: &mut Data) {
        let now = host.now;
        let Some(process) = &mut self.process else { return };
        let has_passed = process.is_working(now) && now > process.started_at + 2 * MIN_READY_TIME_MS;
        if has_passed || (process.behavior == Behavior::Hangs && now >= process.started_at + MIN_READY_TIME_MS) {
            data.proven_version = Some(process.spec.version);
        }
        if let Some((_, code)) = process.exit().filter(|(time, _)| *time <= now) {
            data.has_exited_at_start |= process.behavior == Behavior::ExitsAtStart;
            if code != 0 {
                self.failures.push((process.spec.revision, host.unix_ms));
            }
            if let (Some(launcher), None) = (&mut process.launcher, process.exits_at) {
                (process.started_at, process.crashes_at) = (now + launcher.crash(code), None);
                return;
            }
            let description = format!("exited with code {code}");
            self.machine.finish_run(RunOutcome::Exited { code: Some(code), cause: process.cause, description }, now);
            self.process = None;
        }
    }

    /// Checks everything that a process needs to start, and returns its rendered template.
    pub(super) fn prepare(&self, spec: &TaskSpec, host: &Host, app: &App) -> Result<Option<String>, String> {
        if !host.has_runtime {
            return Err(NO_RUNTIME.to_owned());
        }
        if !host.archives.contains(&spec.digest) {
            return Err(format!("the archive of version {} is missing", spec.version));
        }
        if let Some((name, _)) = spec.secrets.iter().find(|(_, version)| !self.stored_values.contains(version)) {
            return Err(format!("the secret '{name}' is missing"));
        }
        host.render_spec(spec, app)
    }

    fn start(&mut self, host: &Host, app: &App, data: &mut Data) {
        let now = host.now;
        let desired = self.machine.start_run(now).desired_state();
        if !self.machine.admit_run(data.lineage.as_ref()) {
            return;
        }
        let spec = self.machine.spec().clone();
        let rendered = match self.prepare(&spec, host, app) {
            Ok(rendered) => rendered,
            Err(reason) => return self.machine.finish_run(RunOutcome::NotStarted { reason, permanent: false }, now),
        };
        let Some(delay_ms) = data.engine.launch(&mut self.machine, now, host.unix_ms) else { return };
        let behavior = match app.contents(spec.version).behavior(host.site) {
            _ if app.has_wrong_value(&spec) => Behavior::CrashesAtStart,
            Behavior::Works => Behavior::Works,
            _ if spec.settings.schedule.is_some() => Behavior::CrashesAtStart,
            Behavior::CrashesMachine if host.crashes_left == 0 || spec.instance != TILL => Behavior::CrashesAtStart,
            defect => defect,
        };
        self.machine.data_use(None).record(&mut data.policy, &mut data.lineage);
        if !app.adopts {
            self.machine.run_mut().unwrap().record_guard_status(None, now);
        }
        self.transitions
            .push_back(Transition::Started(Box::new(spec.clone()), data.last_version.replace(spec.version)));
        self.process = Some(Process {
            spec,
            behavior,
            started_at: now + delay_ms,
            paused_at: None,
            replaced_at: None,
            crashes_at: None,
            rendered,
            desired,
            exits_at: None,
            cause: None,
            launcher: app.adopts.then(|| Launcher::new(now)),
        });
    }

    /// Starts the preparations that the machine asks for, and cancels all others. A job reads its inputs at its start.
    fn update_jobs(&mut self, host: &Host, app: &App) {
        let mut previous = std::mem::take(&mut self.jobs);
        for job in self.machine.specs.prepare_jobs() {
            let start = || {
                let run = self.machine.relabelled_run().filter(|_| job.is_active).zip(self.process.as_ref());
                if run.is_some_and(|(spec, process)| host.render_spec(&spec, app) == Ok(process.rendered.clone())) {
                    return (host.now + 1, JobResult::Unchanged);
                }
                (host.now + host.prepare_ms, JobResult::Prepared(self.prepare(&job.spec(), host, app).map(drop)))
            };
            let job_state = previous.remove(&job.id).unwrap_or_else(start);
            self.jobs.insert(job.id, job_state);
        }
    }

    /// Passes the desired state to the guard, which signals the process when a deadline has passed.
    fn update_guard(&mut self, host: &Host, app: &App) {
        let now = host.now;
        let Some((process, run)) = self.process.as_ref().zip(self.machine.run()) else { return };
        let mut desired = run.desired_state();
        // A guard retains its lease when a restarted worker has none.
        desired.lease = desired.lease.max(process.desired.lease);
        if process.is_working(now) && desired.stop.is_some() && !self.machine.process.is_finished() {
            let successor = self.prepare(self.machine.spec(), host, app);
            self.transitions.push_back(Transition::Replacing(successor.map(drop)));
        }
        let Some((process, run)) = self.process.as_mut().zip(self.machine.run_mut()) else { return };
        if process.is_working(now) && desired.stop.is_some() {
            process.replaced_at = Some(now);
        }
        process.desired = desired;
        let due = desired.deadlines().filter(|deadlines| deadlines.term <= now);
        process.paused_at = (desired.paused && due.is_none()).then_some(now);
        let Some(deadlines) = due else { return };
        if process.exits_at.is_none() {
            process.exits_at = Some(deadlines.kill.min(now + host.stop_ms));
            if desired.stop.is_none() {
                process.cause = Some(StopCause::Lease);
                run.record_guard_status(process.cause, now);
                self.transitions.push_back(Transition::LeaseExpired);
            }
        }
    }
}
