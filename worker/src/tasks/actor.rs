//! The supervisor's event loop, which alone modifies tasks. After each event it ticks every task's state machine and
//! executes the resulting action.

mod claim;
mod task;

use super::clock::{boot_ms, millis};
use super::data::data_key;
use super::guard::Lease;
use super::janitor::Garbage;
use super::machine::{Action, MAX_STOP_TIMEOUT_MS, TaskMachine, stop_timeout_ms};
use super::process::kill_user_processes;
use super::{Context, Message, RequiredLeases, blocking, record, secrets};
use crate::data_dir::is_valid_task_id;
use longshore_wire::app::check_name;
use longshore_wire::secret::SecretValue;
use longshore_wire::task::{NodeState, TaskSpec, TaskStatus};
use longshore_wire::worker::WorkerCommand;
use longshore_wire::{Code, Digest, Epoch, Failure, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use task::{ActiveRuns, Task};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

/// The state of the supervisor's event loop: all tasks on this worker and their active runs.
pub(super) struct Actor {
    context: Arc<Context>,
    tasks: BTreeMap<TaskId, Task>,
    runs: ActiveRuns,
    pub(super) statuses: watch::Sender<Vec<TaskStatus>>,
    pub(super) required_leases: watch::Sender<RequiredLeases>,
    /// Set once the worker is shutting down, which prevents new starts. The senders are dropped when no task is
    /// running.
    shutdown_waiters: Option<Vec<oneshot::Sender<()>>>,
}

impl Actor {
    /// Recovers the tasks of the previous worker process. Adopts their running processes, but starts no new ones yet.
    pub(super) async fn start(context: Arc<Context>) -> io::Result<Self> {
        let dir = context.data_dir.clone();
        let records = blocking(move || record::read_all(&dir)).await?;
        let mut actor = Self {
            context,
            tasks: BTreeMap::new(),
            runs: ActiveRuns::new(),
            statuses: watch::Sender::default(),
            required_leases: watch::Sender::default(),
            shutdown_waiters: None,
        };
        for (id, machine) in records {
            let guard = actor.context.guard(&id);
            let machine = match machine {
                Some(machine) => machine,
                None if is_valid_task_id(&id) && guard.exists().await => {
                    TaskMachine::orphan(&id, guard.read_plan().as_ref(), boot_ms())
                }
                None => {
                    let dir = actor.context.data_dir.task_dir(&id);
                    let _ = blocking(move || secrets::remove_all(&dir)).await;
                    continue;
                }
            };
            let mut task = Task::new(machine, &actor.context);
            task.adopt(&mut actor.runs).await;
            actor.tasks.insert(id, task);
        }
        actor.publish();
        Ok(actor)
    }

    /// Runs the event loop until the future is dropped. Dropping it leaves the tasks running.
    pub(super) async fn run(mut self, mut messages: mpsc::Receiver<Message>) {
        let wakeup = self.context.sockets.supervisor_wakeup();
        let mut labels = self.context.sockets.labels().changes();
        loop {
            let delay = self.reconcile().await.map(|next| Duration::from_millis(next.saturating_sub(boot_ms())));
            tokio::select! {
                biased;
                Some(joined) = self.runs.join_next() => {
                    // A panic shuts the worker down. The next worker process reconnects to the guard.
                    let Ok((id, outcome)) = joined else { return };
                    let is_winding_down = self.is_winding_down();
                    let Some(task) = self.tasks.get_mut(&id) else { continue };
                    if is_winding_down {
                        // The task was asked to stop, so exit code 0 does not mean that its work is complete.
                        task.machine.interrupt(0, boot_ms());
                    }
                    let app = task.machine.run().map(|run| run.spec().app.clone()).unwrap_or_default();
                    task.finish_run(outcome);
                    // Persist the outcome before the next run deletes the guard's status file.
                    let _ = task.save().await;
                    self.kill_leftovers(&app).await;
                }
                Some(message) = messages.recv() => self.handle(message).await,
                () = wakeup.notified() => {}
                Ok(()) = labels.changed() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
        }
    }

    /// Executes the pending action of each task. Returns the time of the next deadline, if any.
    async fn reconcile(&mut self) -> Option<u64> {
        let now = boot_ms();
        let is_winding_down = self.is_winding_down();
        let mut to_remove = Vec::new();
        let mut data_in_use: BTreeSet<_> =
            self.machines().filter_map(TaskMachine::run).map(|run| data_key(run.spec())).collect();
        for (id, task) in &mut self.tasks {
            task.handle_label_change().await;
            match task.tick(now) {
                Some(Action::Start) if is_winding_down => {}
                // After the short id changes, the task with the old name must release the data directory first.
                Some(Action::Start) if data_in_use.contains(&data_key(task.machine.spec())) => {}
                Some(Action::Start) => match task.poll_archive_check() {
                    Some(true) if !task.lacks_secrets().await => {
                        task.start(&mut self.runs).await;
                        data_in_use.extend(task.machine.run().map(|run| data_key(run.spec())));
                    }
                    // The report then lacks this revision, so the owner resends the task with its archive and secrets.
                    Some(has_archive) => {
                        let corrupt_file = if has_archive { "secrets file" } else { "archive" };
                        if !task.machine.await_resend(corrupt_file) {
                            to_remove.push(id.clone());
                        }
                    }
                    None => {}
                },
                Some(Action::Remove) => to_remove.push(id.clone()),
                None => {}
            }
            task.propagate_state(now).await;
        }
        for task in to_remove {
            self.tasks.remove(&task);
            self.context.sockets.socket_dir().remove_task_dir(&task);
            let dir = self.context.data_dir.task_dir(&task);
            if let Err(error) = blocking(move || record::remove(&dir).and(secrets::remove_all(&dir))).await {
                tracing::error!(%task, %error, "cannot remove the task's files");
            }
        }
        self.publish();
        if self.runs.is_empty()
            && let Some(waiters) = &mut self.shutdown_waiters
        {
            waiters.clear();
        }
        self.machines().filter_map(|machine| machine.deadline(now)).min()
    }

    /// Whether the worker is shutting down or being drained.
    fn is_winding_down(&self) -> bool {
        self.shutdown_waiters.is_some() || self.context.status.subscribe().borrow().state == NodeState::Stopping
    }

    /// Iterates over the state machines of all tasks.
    fn machines(&self) -> impl Iterator<Item = &TaskMachine> {
        self.tasks.values().map(|task| &task.machine)
    }

    async fn handle(&mut self, message: Message) {
        match message {
            Message::Command { epoch, command, secrets, done } => {
                let result = self.execute(epoch, command, secrets).await;
                self.publish();
                // The owner may have disconnected.
                let _ = done.send(result);
            }
            Message::LeasesGranted { requested_at, tasks } => {
                for (id, revision, length) in tasks {
                    if let Some(task) = self.tasks.get_mut(&id) {
                        task.machine.grant_lease(revision, Lease { requested_at, length });
                    }
                }
            }
            Message::KillLeftovers { app } => self.kill_leftovers(&app).await,
            Message::Discard { garbage, done } => {
                self.discard(garbage).await;
                let _ = done.send(());
            }
            Message::StopAll { grace, done } => {
                self.shutdown_waiters.get_or_insert_default().push(done);
                for task in self.tasks.values_mut() {
                    task.machine.interrupt(millis(grace), boot_ms());
                }
            }
        }
    }

    /// Executes a command from the worker's owner, unless its epoch is stale.
    async fn execute(
        &mut self,
        epoch: Epoch,
        command: WorkerCommand,
        secrets: Vec<SecretValue>,
    ) -> Result<(), Failure> {
        self.context.fence.admit(epoch).await?;
        match command {
            WorkerCommand::Start(spec) => return self.start_task(*spec, epoch, secrets).await,
            WorkerCommand::Stop { task, grace_ms } => self.stop_task(&task, grace_ms, epoch).await,
            WorkerCommand::SetState { desired } => self.context.status.set_desired(desired),
            WorkerCommand::DropArchives { digests } => {
                let to_failure = |error| Failure::unknown(Code::Internal, format!("cannot remove an archive: {error}"));
                self.drop_archives(digests).await.map_err(to_failure)?;
            }
        }
        Ok(())
    }

    /// Validates a start command, and creates or updates the task. The process starts at the next reconciliation.
    async fn start_task(&mut self, spec: TaskSpec, epoch: Epoch, secrets: Vec<SecretValue>) -> Result<(), Failure> {
        if self.shutdown_waiters.is_some() {
            return Err(Failure::new(Code::NotReady, "this worker is stopping and accepts no new tasks"));
        }
        if !is_valid_task_id(&spec.task) {
            return Err(Failure::new(Code::Invalid, format!("invalid task name '{}'", spec.task)));
        }
        check_name("app", &spec.app).map_err(|reason| Failure::new(Code::Invalid, reason))?;
        if self.context.archives.find(spec.digest).is_none() {
            return Err(Failure::new(Code::NotFound, format!("archive {} is not on this worker", spec.digest)));
        }
        self.store_secrets(&spec, secrets).await?;
        let id = spec.task.clone();
        let task = self.tasks.entry(id.clone()).or_insert_with(|| {
            let was_stopped = record::was_stopped(&self.context.data_dir.task_dir(&id), epoch, spec.revision);
            let machine = if was_stopped { TaskMachine::stopped(spec.clone()) } else { TaskMachine::new(spec.clone()) };
            Task::new(machine, &self.context)
        });
        let previous = task.machine.clone();
        task.machine.apply_spec(spec, boot_ms());
        if previous.is_orphan() {
            task.reopen_socket();
        }
        task.record_state_change(boot_ms());
        // The change takes effect only once it is on disk: a restarted worker must not reclaim a released partition.
        task.save().await.map_err(|error| {
            task.machine = previous;
            Failure::new(Code::Internal, format!("cannot save task '{id}': {error}"))
        })
    }

    /// Writes the secrets of a start command to disk. This happens before the command is applied, so that a running
    /// process is never stopped for a replacement that cannot start.
    async fn store_secrets(&mut self, spec: &TaskSpec, values: Vec<SecretValue>) -> Result<(), Failure> {
        if spec.secrets.is_empty() {
            return Ok(());
        }
        let dir = self.context.data_dir.task_dir(&spec.task);
        let task = self.tasks.get_mut(&spec.task);
        let in_use = secrets::versions(task.iter().flat_map(|task| task.machine.specs()));
        let requested = secrets::versions([spec]);
        if let Some(task) = task {
            task.stored_secrets = None;
        }
        let stored = blocking(move || secrets::add(&dir, values, &requested, &in_use)).await;
        stored.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Failure::new(Code::NotFound, error.to_string()),
            _ => Failure::new(Code::Internal, format!("cannot save the task's secrets: {error}")),
        })
    }

    /// Applies and persists a stop command. `grace` is in milliseconds, and defaults to the task's stop timeout.
    async fn stop_task(&mut self, id: &TaskId, grace: Option<u64>, epoch: Epoch) {
        let Some(task) = self.tasks.get_mut(id) else { return };
        let grace = grace.or(task.machine.run().map(|run| stop_timeout_ms(run.spec()))).unwrap_or(0);
        task.machine.stop(grace.min(MAX_STOP_TIMEOUT_MS), boot_ms());
        let _ = task.save().await;
        let dir = self.context.data_dir.task_dir(id);
        let revision = task.machine.spec().revision;
        if let Err(error) = blocking(move || record::persist_stop(&dir, epoch, revision)).await {
            tracing::warn!(task = %id, %error, "cannot persist the stop command");
        }
    }

    /// Kills all remaining processes of an app's Unix user, unless the app has a running task or request handler.
    async fn kill_leftovers(&self, app: &str) {
        if self.machines().filter_map(TaskMachine::run).any(|run| run.spec().app == app) {
            return;
        }
        let users = self.context.users.clone();
        let name = app.to_owned();
        if let Err(error) = blocking(move || users.with_user_if_idle(&name, kill_user_processes)).await {
            tracing::error!(app, %error, "cannot kill the app's leftover processes");
        }
    }

    pub(super) fn runtimes_in_use(&self) -> BTreeSet<String> {
        self.machines().map(|machine| machine.spec().runtime.clone()).collect()
    }

    fn archives_in_use(&self) -> BTreeSet<Digest> {
        self.machines().flat_map(TaskMachine::specs).map(|spec| spec.digest).collect()
    }

    /// Removes the given archives from the cache, except those that a task uses.
    async fn drop_archives(&self, mut digests: Vec<Digest>) -> io::Result<()> {
        let in_use = self.archives_in_use();
        let archives = Arc::clone(&self.context.archives);
        digests.retain(|digest| !in_use.contains(digest));
        blocking(move || digests.into_iter().try_for_each(|digest| archives.remove(digest))).await
    }

    /// Discards the garbage that the janitor has found, except what a task has started to use since.
    async fn discard(&self, Garbage { dirs, archives }: Garbage) {
        // A lookup refreshes the last-use time, so an archive starts to age only after its last task is removed.
        for digest in self.archives_in_use() {
            self.context.archives.find(digest);
        }
        let dir = &self.context.data_dir;
        let unused = dirs.into_iter().filter(|path| self.tasks.keys().all(|task| dir.task_dir(task) != *path));
        let unused = Vec::from_iter(unused);
        let context = Arc::clone(&self.context);
        let moved =
            blocking(move || unused.iter().map(|path| context.data.trash_disposable(path)).fold(Ok(()), Result::and))
                .await;
        if let Err(error) = moved.and(self.drop_archives(archives).await) {
            tracing::warn!(%error, "cannot remove unused files");
        }
    }

    /// Publishes the task statuses, the required leases, and the archives and data directories that are in use.
    fn publish(&self) {
        let now = boot_ms();
        self.context
            .archives
            .set_running(self.machines().filter_map(TaskMachine::run).map(|run| run.spec().digest).collect());
        send_if_changed(
            &self.context.data.in_use,
            self.machines().flat_map(TaskMachine::specs).map(data_key).collect(),
        );
        send_if_changed(&self.statuses, self.machines().map(|machine| machine.status(now)).collect());
        let leased = || self.machines().filter(|machine| machine.needs_lease());
        let tasks = leased().map(TaskMachine::spec).map(|spec| (spec.task.clone(), spec.revision)).collect();
        let shortest_length = leased().filter_map(TaskMachine::lease_length).min().unwrap_or_default();
        send_if_changed(&self.required_leases, RequiredLeases { tasks, shortest_length });
    }
}

/// Stores a value in a watch channel, and notifies the receivers only if it has changed.
fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| std::mem::replace(value, new) != *value);
}
