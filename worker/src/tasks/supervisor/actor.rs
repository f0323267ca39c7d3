//! The supervisor's event loop, which alone modifies tasks. After each event it ticks every task's state machine and
//! executes the resulting action.

mod claim;
mod commands;
mod data_watch;
mod deployment;
mod images;
mod project;
mod services;
mod task;

use super::janitor::Garbage;
use super::{Message, RequiredLeases, TaskSummary, record};
use crate::clock::{boot_ms, millis};
use crate::data_dir::is_valid_task_id;
use crate::tasks::data::data_key;
use crate::tasks::machine::{Action, Run, TaskMachine, Waiting};
use crate::tasks::process::lifecycle::{Lease, stop_timeout_ms};
use crate::tasks::process::{blocking, kill_user_processes};
use crate::tasks::runtimes::Runtimes;
use crate::tasks::runtimes::compose::ProjectRecord;
use crate::tasks::runtimes::offer::RuntimeUse;
use crate::tasks::setup::{Context, secrets};

use data_watch::DataWatch;
use longshore_wire::task::{NodeState, TaskStatus};
use longshore_wire::usage::ContainerStatus;
use longshore_wire::{Code, Digest, Failure, TaskId};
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
    pub(super) containers: watch::Sender<BTreeMap<TaskId, Vec<ContainerStatus>>>,
    /// Set once the worker is shutting down, which prevents new starts. The senders are dropped when no task is
    /// running.
    shutdown_waiters: Option<Vec<oneshot::Sender<()>>>,
    /// Since when this worker process has had no session, in boot-clock milliseconds. `None` while it has one.
    offline_since: Option<u64>,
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
            containers: watch::Sender::default(),
            shutdown_waiters: None,
            offline_since: None,
        };
        for (id, machine) in records {
            let guard = actor.context.guard(&id);
            let machine = match machine {
                Some(machine) => machine,
                None if is_valid_task_id(&id)
                    && (guard.exists().await || ProjectRecord::read(&guard.dir).is_some()) =>
                {
                    TaskMachine::orphan(&id, guard.read_plan().as_ref(), boot_ms())
                }
                None => {
                    let dir = actor.context.data_dir.task_dir(&id);
                    let _ = blocking(move || secrets::remove_all(&dir)).await;
                    continue;
                }
            };
            // An earlier release has started the task without that link.
            let (context, task, app) = (Arc::clone(&actor.context), id.clone(), machine.spec().app.clone());
            let _ = longshore_spawn::spawn_blocking(move || context.data.link_instance(&task, &app)).await;
            let mut task = Task::new(machine, &actor.context);
            task.services.load_served_ports().await;
            task.adopt(&mut actor.runs).await;
            task.observe(None, boot_ms());
            task.update_providers(NodeState::Ready);
            actor.tasks.insert(id, task);
        }
        actor.publish();
        Ok(actor)
    }

    /// Runs the event loop until the future is dropped. Dropping it leaves the tasks running.
    pub(super) async fn run(mut self, mut messages: mpsc::Receiver<Message>) {
        let wakeup = self.context.sockets.supervisor_wakeup();
        let mut labels = self.context.sockets.labels().changes();
        let mut archives = self.context.archives.cached();
        let mut sessions = self.context.sockets.uplink().sessions();
        let mut directory = self.context.services.directory.subscribe();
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
                        task.machine.process.interrupt(0, boot_ms());
                    }
                    let app = task.machine.run().map(|run| run.spec().app.clone()).unwrap_or_default();
                    task.data.handle_exit(&task.machine, &self.context, &outcome).await;
                    task.finish_run(outcome);
                    task.record_state_change(boot_ms());
                    // Persist the outcome before the next run deletes the guard's status file.
                    let _ = task.save().await;
                    self.kill_leftovers(&app).await;
                }
                Some(message) = messages.recv() => self.handle(message).await,
                () = wakeup.notified() => {}
                Ok(()) = labels.changed() => {}
                Ok(()) = archives.changed() => {}
                Ok(()) = sessions.changed() => {}
                Ok(()) = directory.changed() => {}
                () = sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            }
        }
    }

    /// Executes the pending action of each task. Returns the time of the next deadline, if any.
    async fn reconcile(&mut self) -> Option<u64> {
        let now = boot_ms();
        let is_winding_down = self.is_winding_down();
        let is_connected = self.context.sockets.uplink().is_connected();
        self.offline_since = if is_connected { None } else { self.offline_since.or(Some(now)) };
        let node_state = self.context.status.subscribe().borrow().state;
        let mut to_remove = Vec::new();
        let held_data = |(id, task): (&TaskId, &Task)| {
            let of_project = task.project.has_containers().then(|| task.machine.spec());
            Some((data_key(task.machine.run().map(Run::spec).or(of_project)?), id.clone()))
        };
        let mut data_in_use = Vec::from_iter(self.tasks.iter().filter_map(held_data));
        for (id, task) in &mut self.tasks {
            task.update_listeners(now).await;
            task.observe(self.offline_since, now);
            let spec = task.machine.spec();
            let obstacle = if is_winding_down {
                Some((Waiting::WorkerStopping, "its worker is being drained or stopped".to_owned()))
            } else if let Some(reason) = self.context.runtimes.wait_reason(&spec.runtime) {
                Some((Waiting::Runtime, reason))
            } else if let Err(reason) = task.services.check_start(spec) {
                Some((Waiting::Services, reason))
            } else if data_in_use.iter().any(|(key, holder)| holder != id && *key == data_key(spec)) {
                // After the short id changes, the task with the old name must release the data directory first.
                Some((Waiting::DataInUse, "another task still uses its data directory".to_owned()))
            } else {
                None
            };
            task.machine.obstacle = obstacle;
            let is_reporting = task.data.is_reporting(now);
            match task.tick(now) {
                // If the check fails, the task observes the eviction of its archive, and waits for a new copy.
                Some(Action::Start) if task.poll_archive_check() != Some(true) => {}
                Some(Action::Start) if task.lacks_secrets().await => {
                    task.machine.process.await_resend();
                    self.context.sockets.supervisor_wakeup().notify_one();
                }
                Some(Action::Start) => {
                    task.start(&mut self.runs).await;
                    task.data = DataWatch::default();
                    data_in_use.extend(task.machine.run().map(|run| (data_key(run.spec()), id.clone())));
                }
                Some(Action::TakeDown) => task.project.take_down(&task.machine),
                Some(Action::Remove) if is_reporting => {}
                Some(Action::Remove) => to_remove.push(id.clone()),
                None => {}
            }
            task.update_providers(node_state);
            task.services.store_served_ports().await;
            task.data.poll(&task.machine, &self.context, now).await;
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
            && !self.tasks.values().any(|task| task.project.has_containers())
            && let Some(waiters) = &mut self.shutdown_waiters
        {
            waiters.clear();
        }
        self.tasks.values().filter_map(|task| task.deadline(now)).min()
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
            Message::Pause { data, until } => {
                for task in self.tasks.values_mut().filter(|task| data_key(task.machine.spec()) == data) {
                    task.paused_until = Some(until);
                }
            }
            Message::KillLeftovers { app } => self.kill_leftovers(&app).await,
            Message::List { done } => {
                drop(done.send(self.tasks.values().map(|task| summarize(task, &self.context.runtimes)).collect()))
            }
            Message::Restart { task, done } => {
                let _ = done.send(match self.tasks.get_mut(&task) {
                    Some(task) => task.machine.restart_on_site(boot_ms()),
                    None => Err(Failure::new(Code::NotFound, "the task has just been removed")),
                });
            }
            Message::Discard { garbage, done } => {
                self.discard(garbage).await;
                let _ = done.send(());
            }
            Message::StopAll { grace, done } => {
                self.shutdown_waiters.get_or_insert_default().push(done);
                for task in self.tasks.values_mut() {
                    let own_timeout = task.machine.run().map_or(0, |run| stop_timeout_ms(run.spec()));
                    task.machine.process.interrupt(millis(grace).min(own_timeout), boot_ms());
                    task.project.abandon();
                }
            }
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

    pub(super) fn runtimes_in_use(&self) -> RuntimeUse {
        RuntimeUse::new(self.machines().map(|machine| machine.specs.own()))
    }

    fn archives_in_use(&self) -> BTreeSet<Digest> {
        let specs = self.machines().flat_map(|machine| machine.specs_in_use().chain(machine.specs.startable()));
        specs.map(|spec| spec.digest).collect()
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
        self.context.archives.set_needed(self.archives_in_use());
        send_if_changed(
            &self.context.data.in_use,
            self.machines().flat_map(TaskMachine::specs_in_use).map(data_key).collect(),
        );
        let active =
            self.machines().filter(|it| it.run().is_some() || it.project.has_containers() || !it.process.is_finished());
        send_if_changed(&self.context.data.active, active.flat_map(TaskMachine::specs_in_use).map(data_key).collect());
        send_if_changed(&self.context.runtimes.archives_in_use, Some(self.archives_in_use()));
        send_if_changed(&self.context.runtimes.in_use, self.runtimes_in_use());
        send_if_changed(&self.statuses, self.tasks.values().map(|task| task.status(now)).collect());
        let containers =
            self.tasks.iter().filter_map(|(id, task)| Some((id.clone(), task.machine.run()?.containers().to_vec())));
        send_if_changed(&self.containers, containers.filter(|(_, containers)| !containers.is_empty()).collect());
        let leased = || self.machines().filter(|machine| machine.needs_lease());
        let tasks = leased().map(TaskMachine::spec).map(|spec| (spec.task.clone(), spec.revision)).collect();
        let shortest_length = leased().filter_map(|machine| machine.process.lease_length()).min().unwrap_or_default();
        send_if_changed(&self.required_leases, RequiredLeases { tasks, shortest_length });
    }
}

fn summarize(task: &Task, runtimes: &Runtimes) -> TaskSummary {
    let missing_runtime = runtimes.wait_reason(&task.machine.specs.own().runtime);
    TaskSummary::new(&task.machine, task.status(boot_ms()), missing_runtime)
}

/// Stores a value in a watch channel, and notifies the receivers only if it has changed.
fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| std::mem::replace(value, new) != *value);
}
