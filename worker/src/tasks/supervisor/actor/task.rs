//! One task and its resources: state machine, task file, app socket and guard.

use super::claim::PendingClaim;
use super::data_watch::DataWatch;
use super::deployment::DeploymentDriver;
use super::images::TaskImages;
use super::project::ProjectDriver;
use crate::clock::{boot_ms, unix_ms};
use crate::descriptors;
use crate::services::TaskServices;
use crate::socket::{AppSocket, IntakeState, MailboxRegistration};
use crate::tasks::data::lineage::DataUse;
use crate::tasks::data::workload::Workload;
use crate::tasks::guard::{Condition, GuardUpdate};
use crate::tasks::machine::{Action, EventLosses, Run, SocketActivity, TaskMachine, Throughput};
use crate::tasks::process::blocking;
use crate::tasks::process::lifecycle::{DesiredState, RunOutcome};
use crate::tasks::runtimes::error::SpawnError;
use crate::tasks::setup::spawn::build_plan;
use crate::tasks::setup::{Context, render, secrets};
use crate::tasks::supervisor::health::HealthMonitor;
use crate::tasks::supervisor::record;
use longshore_spawn::JoinSet;
use longshore_wire::delivery::{Backlog, Blockage};
use longshore_wire::task::TaskState;
use longshore_wire::{Digest, TaskId};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot, watch};

/// The number of lines that may wait for a guard to write them to its task's log.
const LOG_QUEUE_CAPACITY: usize = 16;

/// The active runs. Each future resolves to the task's id and the run's outcome.
pub(super) type ActiveRuns = JoinSet<(TaskId, RunOutcome)>;

/// A task on this worker: its state machine, and the resources that the supervisor holds for it.
pub(super) struct Task {
    pub(super) machine: TaskMachine,
    context: Arc<Context>,
    /// The bytes last written to the task file.
    saved_content: Vec<u8>,
    /// What was last recorded with the data directory.
    recorded_use: Option<DataUse>,
    images: TaskImages,
    pub(super) data: DataWatch,
    /// Until when `data save --pause` holds the task still. The state machine does not learn of that, because a
    /// rollout counts a paused task as passed.
    pub(super) paused_until: Option<u64>,
    /// The secret versions that the secrets file was last pruned to.
    pub(super) stored_secrets: Option<secrets::Versions>,
    /// The task's registration in the mailbox through which it receives requests.
    requests: MailboxRegistration,
    socket: Option<AppSocket>,
    /// The archive verification that the next start is waiting for.
    archive_check: Option<(Digest, oneshot::Receiver<bool>)>,
    /// Runs the health checks of the current run, if it has any.
    monitor: Option<HealthMonitor>,
    /// The in-flight request for the cluster's permission to start a scheduled run.
    pending_claim: Option<PendingClaim>,
    /// The channels to and from the guard of the current run.
    guard: Option<(watch::Sender<DesiredState>, watch::Receiver<GuardUpdate>)>,
    /// The fingerprint of the templates as rendered for the current run.
    render_fingerprint: Option<Digest>,
    /// The versions of the secrets that the rendered files on disk may contain.
    rendered_secrets: BTreeMap<String, u64>,
    pub(super) deployment: DeploymentDriver,
    pub(super) project: ProjectDriver,
    pub(super) services: TaskServices,
    /// Carries lines to the guard of the current run, which writes them to the task's log.
    pub(super) log_lines: Option<mpsc::Sender<String>>,
}

impl Task {
    pub(super) fn new(machine: TaskMachine, context: &Arc<Context>) -> Self {
        let id = machine.spec().task.clone();
        let requests = context.sockets.mailbox().register(&id);
        let rendered_secrets = machine.run().map_or(machine.spec(), Run::spec).secrets.clone();
        let services = TaskServices::new(&context.services, id.clone(), context.data_dir.task_dir(&id));
        Self {
            images: TaskImages::new(&machine),
            machine,
            context: Arc::clone(context),
            saved_content: Vec::new(),
            recorded_use: None,
            data: DataWatch::default(),
            paused_until: None,
            stored_secrets: None,
            requests,
            socket: None,
            archive_check: None,
            monitor: None,
            pending_claim: None,
            guard: None,
            render_fingerprint: None,
            rendered_secrets,
            deployment: DeploymentDriver::new(context),
            project: ProjectDriver::new(context, &id, services.log()),
            services,
            log_lines: None,
        }
    }

    fn id(&self) -> TaskId {
        self.machine.spec().task.clone()
    }

    /// Takes over the run that the previous worker process started, if there is one.
    pub(super) async fn adopt(&mut self, runs: &mut ActiveRuns) {
        let task = self.id();
        // The task is already running, so it is adopted even if that exceeds the descriptor limit.
        let _ = descriptors::ensure_capacity(runs.len() + 1);
        let running = self.context.guard(&task).exists().await;
        tracing::info!(%task, running, "recovered a task from the previous worker process");
        let Some(run) = self.machine.run_mut() else { return };
        let (log_sender, log_lines) = mpsc::channel(LOG_QUEUE_CAPACITY);
        self.log_lines = Some(log_sender);
        if running {
            let plan = self.context.guard(&task).read_plan();
            self.reopen_socket();
            // A restart would end a pause.
            if let Some(plan) = plan.as_ref().filter(|_| self.socket.is_some() && !self.machine.spec().paused) {
                self.project.renew_socket_mounts(plan);
            }
            self.render_fingerprint = plan.and_then(|plan| plan.rendered);
        } else {
            run.mark_guard_lost();
        }
        self.watch_guard(None, log_lines, runs);
    }

    /// Reopens the app socket and the services of an adopted run, provided that its specification is known.
    pub(super) fn reopen_socket(&mut self) {
        if let Some(plan) = self.context.guard(&self.id()).read_plan() {
            self.begin_services(&plan);
        }
        if self.machine.run().is_some_and(|run| run.spec().revision > 0)
            && let Err(error) = self.open_socket()
        {
            tracing::error!(task = %self.id(), %error, "cannot create the app socket");
        }
    }

    /// Feeds the worker's state and the results of background jobs into the state machine.
    pub(super) fn observe(&mut self, offline_since: Option<u64>, now: u64) {
        self.deployment.feed(&mut self.machine, offline_since, now);
        self.project.feed(&mut self.machine);
    }

    /// Makes the process write under the revision that the status reports. The cluster rejects writes under an earlier
    /// revision once it has that report.
    pub(super) fn update_fence(&self) {
        if let Some(socket) = &self.socket {
            socket.state().set_revision(self.machine.spec().revision);
        }
    }

    /// Feeds the latest input from the task and its guard into the state machine, and returns the next action.
    pub(super) fn tick(&mut self, now: u64) -> Option<Action> {
        self.paused_until.take_if(|until| *until <= now);
        // The services of a paused project would seem to be down.
        if self.paused_until.is_none()
            && let Some(run) = self.machine.run_mut()
            && let Some((_, updates)) = &mut self.guard
        {
            let update = updates.borrow_and_update();
            if update.has_changed() {
                let has_started = run.has_started();
                run.record_guard_status(update.cause, now);
                run.limits_warning.clone_from(&update.limits_warning);
                if !update.is_running {
                    run.mark_not_running();
                }
                match (update.project.clone(), update.condition.clone()) {
                    (Some(report), _) => {
                        self.project.served = Some(report.served.clone());
                        self.machine.record_report(report, has_started, now);
                    }
                    (None, Condition::Normal) => {}
                    (None, Condition::Restarted(crashes)) => self.machine.record_crashes(crashes, now),
                    (None, Condition::Failed(reason)) => self.machine.process.fail_run(reason, now),
                }
            }
        }
        self.update_delivery(now);
        let had_failed = self.machine.run().is_some_and(|run| run.failure().is_some());
        self.update_health(now);
        self.update_schedule(now);
        let mut activity = SocketActivity { drained: self.requests.is_drained(), ..SocketActivity::default() };
        if let Some(state) = self.socket.as_ref().map(AppSocket::state) {
            activity.ready = state.is_ready();
            activity.is_watching = state.is_watching_partitions();
            activity.released = state.take_released();
        }
        let action = self.machine.tick(activity, now);
        if !had_failed
            && let Some((reason, log)) = self.machine.run().and_then(|run| run.failure()).zip(self.log_lines.as_ref())
        {
            // The reason may quote the output of a check, which must not forge further lines.
            let _ = log.try_send(format!("stopping the task: {}", reason.replace(char::is_control, " ")));
        }
        self.deployment.update_jobs(&self.machine, self.render_fingerprint);
        self.archive_check
            .take_if(|(digest, _)| action != Some(Action::Start) || *digest != self.machine.spec().digest);
        action
    }

    /// Applies the latest health verdict, and starts or stops the health monitor as the state machine requires.
    fn update_health(&mut self, now: u64) {
        if let Some(verdict) = self.monitor.as_mut().and_then(HealthMonitor::take_verdict) {
            self.machine.apply_verdict(verdict, now);
        }
        let needs_checks = self.machine.process.spec_to_check().is_some() && self.paused_until.is_none();
        self.monitor.take_if(|monitor| !needs_checks || monitor.has_panicked());
        if needs_checks
            && self.monitor.is_none()
            && let Some(run) = self.machine.run()
            && let Some(spec) = self.machine.run_spec_with_newest_secrets()
        {
            self.monitor = HealthMonitor::start(run, spec, Arc::clone(&self.context));
        }
    }

    /// Advances the schedule to the wall-clock time, and claims a due tick if the task is exclusive.
    fn update_schedule(&mut self, now: u64) {
        if let Some(pending) = &mut self.pending_claim
            && self.machine.claim_to_send(now).as_ref() == Some(&pending.claim)
            && let Some(response) = pending.take_response()
        {
            self.machine.handle_claim_response(response);
        }
        self.machine.advance_schedule(unix_ms());
        let claim = self.machine.claim_to_send(now);
        if self.pending_claim.as_ref().map(|pending| &pending.claim) != claim.as_ref() {
            self.pending_claim = claim.map(|claim| PendingClaim::start(claim, &self.context));
        }
    }

    /// Copies what the task has reported about its losses, its backlog and being blocked into the current run.
    fn update_delivery(&mut self, now: u64) {
        let report = self.socket.as_ref().and_then(|socket| socket.state().delivery());
        let Some(run) = self.machine.run_mut() else { return };
        let Some(report) = report else { return run.throughput.await_report(now) };
        run.losses = EventLosses { dropped: report.losses.dropped, invalid: report.losses.invalid };
        run.drop_cause = report.drop_cause.map(Into::into);
        let since_ms = report.blocked_since.unwrap_or_else(unix_ms);
        let blocked = report.blocked.map(|cause| Blockage { cause: cause.into(), since_ms, intermittent: false });
        let backlog = Backlog { bytes: report.backlog_bytes, lag: report.lag };
        run.throughput.update(Throughput { blocked, backlog }, now);
    }

    /// Verifies the unpacked archive before a start. Returns `None` while the check is in progress: it runs in the
    /// background, so that it does not delay other tasks.
    pub(super) fn poll_archive_check(&mut self) -> Option<bool> {
        let context = &self.context;
        let digest = self.machine.spec().digest;
        let (_, result) = self
            .archive_check
            .get_or_insert_with(|| (digest, context.archives.spawn_check(digest, context.sockets.supervisor_wakeup())));
        let is_intact = result.try_recv().ok()?;
        self.archive_check = None;
        Some(is_intact)
    }

    /// Timestamps a state change. Calling this before a save avoids a second write of the task file.
    pub(super) fn record_state_change(&mut self, now: u64) {
        self.machine.record_state_change(now, unix_ms());
    }

    /// Persists the state machine's state, and then propagates it to the guard, the app socket and the mailbox.
    pub(super) async fn propagate_state(&mut self, now: u64) {
        self.record_state_change(now);
        // A failed save is ignored: a full disk must not prevent a task from being stopped.
        if self.save().await.is_ok() {
            self.prune_secrets().await;
            self.remove_outdated_files().await;
        }
        self.images.update(&self.machine, &self.context).await;
        if let Err(error) = self.record_data_use().await {
            tracing::warn!(task = %self.id(), %error, "cannot update the record of the task's data");
        }
        if let Some(run) = self.machine.run() {
            let deadlines = run.desired_state().deadlines();
            let time_left = deadlines.map(|deadlines| Duration::from_millis(deadlines.kill.saturating_sub(boot_ms())));
            if let Some(socket) = &self.socket {
                socket.state().set_deadline(time_left);
            }
            if let Some((desired, _)) = &self.guard {
                let mut state = run.desired_state();
                if !state.paused && self.paused_until.is_some() {
                    state = DesiredState { paused: true, resume_at: self.paused_until, ..state };
                }
                super::send_if_changed(desired, state);
            }
            if let Some(socket) = &self.socket {
                socket.state().set_partitions(run.partitions());
            }
        }
        let intake = match self.machine.run().map(Run::state) {
            _ if self.machine.process.is_finished() => IntakeState::Closed,
            Some(TaskState::Starting) => IntakeState::Starting,
            Some(TaskState::Running) => IntakeState::Ready,
            _ => IntakeState::Deferred,
        };
        let spec = self.machine.spec();
        let partitions = self.machine.run().map(Run::partitions);
        self.requests.set_intake(spec, partitions.as_ref().map_or(&spec.partitions, |it| &it.held), intake);
    }

    /// Whether the task's secrets file is missing, incomplete or corrupt.
    pub(super) async fn lacks_secrets(&self) -> bool {
        let dir = self.context.data_dir.task_dir(&self.id());
        let spec = self.machine.spec().clone();
        blocking(move || Ok(secrets::is_incomplete(&dir, &spec))).await.unwrap_or(false)
    }

    /// Deletes the secret versions that no current or future run needs.
    async fn prune_secrets(&mut self) {
        let specs = self.machine.specs_with_secrets();
        let is_finished = specs.is_empty();
        let needed = secrets::versions(specs);
        if self.stored_secrets.as_ref() == Some(&needed) || self.machine.specs.is_orphan() {
            return;
        }
        let dir = self.context.data_dir.task_dir(&self.id());
        let retained = needed.clone();
        let pruned =
            blocking(move || if is_finished { secrets::remove_all(&dir) } else { secrets::retain(&dir, &retained) });
        match pruned.await {
            Ok(()) => self.stored_secrets = Some(needed),
            Err(error) => tracing::warn!(task = %self.id(), %error, "cannot remove the task's old secrets"),
        }
    }

    /// Deletes rendered files that may contain an earlier secret value, once no process uses them.
    async fn remove_outdated_files(&mut self) {
        let spec = self.machine.spec();
        if self.machine.run().is_some() || self.rendered_secrets == spec.secrets {
            return;
        }
        let dir = render::config_dir(spec, &self.context);
        self.rendered_secrets.clone_from(&spec.secrets);
        if let Err(error) = blocking(move || render::remove(&dir)).await {
            tracing::warn!(task = %self.id(), %error, "cannot remove the task's old rendered files");
        }
    }

    /// Updates the record of the data directory if the task's use of it has changed.
    async fn record_data_use(&mut self) -> io::Result<()> {
        let usage = self.machine.data_use(self.context.fence.state().cluster_id);
        if self.recorded_use.as_ref() != Some(&usage) && !self.machine.specs.is_orphan() {
            let (context, task, app) = (Arc::clone(&self.context), self.id(), self.machine.spec().app.clone());
            self.recorded_use =
                Some(blocking(move || context.data.record_use(&task, &app, &usage).map(|()| usage)).await?);
        }
        Ok(())
    }

    /// Writes the task file if its content has changed.
    pub(super) async fn save(&mut self) -> io::Result<()> {
        let content = record::serialize(&self.machine)?;
        let is_saved = content == self.saved_content || record::is_transient_change(&self.machine, &self.saved_content);
        if !is_saved && !self.machine.specs.is_orphan() {
            let task = self.id();
            let copy = content.clone();
            let dir = self.context.data_dir.task_dir(&task);
            let written = blocking(move || record::write(&dir, &copy)).await;
            written.inspect_err(|error| tracing::error!(%task, %error, "cannot write the task file"))?;
            self.saved_content = content;
        }
        Ok(())
    }

    /// Starts the task's next run. A failure to start is recorded as the run's outcome.
    pub(super) async fn start(&mut self, runs: &mut ActiveRuns) {
        let (log_sender, log_lines) = mpsc::channel(LOG_QUEUE_CAPACITY);
        self.log_lines = Some(log_sender);
        match self.start_guard(runs.len()).await {
            Ok(Some(child)) => self.watch_guard(Some(child), log_lines, runs),
            Ok(None) => self.log_lines = None,
            Err(error) => {
                self.finish_run(RunOutcome::NotStarted { reason: error.to_string(), permanent: error.is_permanent() })
            }
        }
    }

    /// Prepares the next run, and spawns the guard process that starts and supervises it. Returns `None` if the task
    /// must not start on its data.
    async fn start_guard(&mut self, running_tasks: usize) -> Result<Option<Child>, SpawnError> {
        let desired = self.machine.start_run(boot_ms()).desired_state();
        let guard = self.context.guard(&self.id());
        let spec = self.machine.spec().clone();
        self.rendered_secrets.clone_from(&spec.secrets);
        let run_number = guard.prepare_next_run()?;
        descriptors::ensure_capacity(running_tasks + 1)?;
        let context = Arc::clone(&self.context);
        let workload = Workload::from(&spec);
        blocking(move || context.data.prepare(&workload)).await?;
        if !self.machine.admit_run(self.context.lineage(&spec).await?.as_ref()) {
            return Ok(None);
        }
        // Persist the run before the guard exists, so that a worker that is killed now looks for the guard on restart.
        self.save().await?;
        self.open_socket()?;
        let context = Arc::clone(&self.context);
        let (mut plan, warning) = blocking(move || Ok(build_plan(&spec, &context, run_number, desired))).await??;
        if let Some(run) = self.machine.run() {
            self.services.check_ports(run.spec(), plan.uid(), &plan.endpoints).map_err(SpawnError::Service)?;
        }
        if self.project.has_containers() {
            self.services.forget_start_warning();
        }
        self.project.begin_run(&self.machine, &mut plan).await?;
        self.begin_services(&plan);
        self.render_fingerprint = plan.rendered;
        if let Some(run) = self.machine.run_mut() {
            run.render_warning = warning;
        }
        self.recorded_use = None;
        self.record_data_use().await?;
        Ok(Some(blocking(move || guard.start(&plan)).await?))
    }

    fn open_socket(&mut self) -> io::Result<()> {
        let Some(run) = self.machine.run() else { return Ok(()) };
        let spec = run.spec();
        let user = self.context.users.create_task_data_dir(&spec.task, &spec.app, spec.settings.user.as_deref())?;
        let short_id = self.context.fence.state().short_id;
        self.socket =
            Some(self.context.sockets.open(spec, run.partitions(), short_id, user, self.services.routes())?);
        self.update_fence();
        Ok(())
    }

    /// Spawns the future that communicates with the current run's guard until the run exits.
    fn watch_guard(&mut self, child: Option<Child>, log_lines: mpsc::Receiver<String>, runs: &mut ActiveRuns) {
        let Some(run) = self.machine.run() else { return };
        let (desired_sender, desired) = watch::channel(run.desired_state());
        let (update_sender, updates) = watch::channel(GuardUpdate::default());
        let task = self.id();
        let wakeup = self.context.sockets.supervisor_wakeup();
        let outcome = self.context.guard(&task).supervise(child, desired, log_lines, move |update| {
            update_sender.send_replace(update);
            wakeup.notify_one();
        });
        runs.spawn(async move { (task, outcome.await) });
        self.guard = Some((desired_sender, updates));
    }

    /// Releases the resources of the current run, and passes its outcome to the state machine.
    pub(super) fn finish_run(&mut self, outcome: RunOutcome) {
        match &outcome {
            RunOutcome::NotStarted { reason, .. } => tracing::warn!(task = %self.id(), reason, "cannot start the task"),
            RunOutcome::Exited { description, .. } => {
                tracing::info!(task = %self.id(), description, "task process exited")
            }
        }
        self.update_delivery(boot_ms());
        self.socket = None;
        self.guard = None;
        self.log_lines = None;
        self.services.end_run();
        self.monitor = None;
        self.requests.fail_in_flight();
        self.machine.finish_run(outcome, boot_ms());
    }
}
