//! The supervisor's event loop, which alone modifies tasks. After each event it ticks every task's state machine and
//! executes the resulting action.

mod claim;
mod task;

use super::clock::{boot_ms, millis};
use super::data::owner;
use super::guard::Lease;
use super::janitor::Garbage;
use super::machine::{Action, LONGEST_GRACE, Machine, stop_timeout};
use super::process::kill_all_of;
use super::{Context, LeaseNeeds, Message, blocking, record, secrets};
use crate::data_folder::check_task_id;
use longshore_wire::app::check_name;
use longshore_wire::secret::SecretValue;
use longshore_wire::task::{NodeState, TaskSpec, TaskStatus};
use longshore_wire::worker::Order;
use longshore_wire::{Code, Digest, Epoch, Failure, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use task::{Runs, Task};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::sleep;

pub(super) struct Actor {
    context: Arc<Context>,
    tasks: BTreeMap<TaskId, Task>,
    runs: Runs,
    pub(super) statuses: watch::Sender<Vec<TaskStatus>>,
    pub(super) exclusive: watch::Sender<LeaseNeeds>,
    /// Set once the worker is shutting down, which prevents new starts. The senders are dropped when no task is
    /// running.
    stopping: Option<Vec<oneshot::Sender<()>>>,
}

impl Actor {
    /// Recovers the tasks of the previous worker process. Adopts their running processes, but starts no new ones yet.
    pub(super) async fn start(context: Arc<Context>) -> io::Result<Self> {
        let folder = context.folder.clone();
        let records = blocking(move || record::read_all(&folder)).await?;
        let mut actor = Self {
            context,
            tasks: BTreeMap::new(),
            runs: Runs::new(),
            statuses: watch::Sender::default(),
            exclusive: watch::Sender::default(),
            stopping: None,
        };
        for (id, machine) in records {
            let guard = actor.context.guard(&id);
            let machine = match machine {
                Some(machine) => machine,
                None if check_task_id(&id) && guard.exists().await => {
                    Machine::orphan(&id, guard.plan().as_ref(), boot_ms())
                }
                None => {
                    let folder = actor.context.folder.task(&id);
                    let _ = blocking(move || secrets::forget(&folder)).await;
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
        let news = self.context.sockets.news();
        let mut labels = self.context.sockets.labels().changes();
        loop {
            let pause = self.settle().await.map(|next| Duration::from_millis(next.saturating_sub(boot_ms())));
            tokio::select! {
                biased;
                Some(ended) = self.runs.join_next() => {
                    // A panic shuts the worker down. The next worker process reconnects to the guard.
                    let Ok((id, end)) = ended else { return };
                    let winds_down = self.winds_down();
                    let Some(task) = self.tasks.get_mut(&id) else { continue };
                    if winds_down {
                        // The task was asked to stop, so exit code 0 does not mean that its work is complete.
                        task.machine.interrupt(0, boot_ms());
                    }
                    let app = task.machine.run().map(|run| run.spec().app.clone()).unwrap_or_default();
                    task.ended(end);
                    // Persist the outcome before the next run deletes the guard's status file.
                    let _ = task.save().await;
                    self.kill_rest(&app).await;
                }
                Some(message) = messages.recv() => self.handle(message).await,
                () = news.notified() => {}
                Ok(()) = labels.changed() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
            }
        }
    }

    /// Executes the pending action of each task. Returns the time of the next deadline, if any.
    async fn settle(&mut self) -> Option<u64> {
        let now = boot_ms();
        let winds_down = self.winds_down();
        let mut forgotten = Vec::new();
        let mut writers: BTreeSet<_> = self.machines().filter_map(Machine::run).map(|run| owner(run.spec())).collect();
        for (id, task) in &mut self.tasks {
            task.follow_labels().await;
            match task.tick(now) {
                Some(Action::Start) if winds_down => {}
                // After the short id changes, the task with the old name must release the data directory first.
                Some(Action::Start) if writers.contains(&owner(task.machine.spec())) => {}
                Some(Action::Start) => match task.archive_is_intact() {
                    Some(true) if !task.lacks_secrets().await => {
                        task.start(&mut self.runs).await;
                        writers.extend(task.machine.run().map(|run| owner(run.spec())));
                    }
                    // The report then lacks this revision, so the owner resends the task with its archive and secrets.
                    Some(has_archive) => {
                        let what = if has_archive { "secrets file" } else { "archive" };
                        if !task.machine.keep_for_resend(what) {
                            forgotten.push(id.clone());
                        }
                    }
                    None => {}
                },
                Some(Action::Forget) => forgotten.push(id.clone()),
                None => {}
            }
            task.apply(now).await;
        }
        for task in forgotten {
            self.tasks.remove(&task);
            self.context.sockets.folder().forget(&task);
            let folder = self.context.folder.task(&task);
            if let Err(error) = blocking(move || record::forget(&folder).and(secrets::forget(&folder))).await {
                tracing::error!(%task, %error, "cannot remove the task's files");
            }
        }
        self.publish();
        if self.runs.is_empty()
            && let Some(waiters) = &mut self.stopping
        {
            waiters.clear();
        }
        self.machines().filter_map(|machine| machine.deadline(now)).min()
    }

    /// Whether the worker is shutting down or being drained.
    fn winds_down(&self) -> bool {
        self.stopping.is_some() || self.context.status.watch().borrow().state == NodeState::Stopping
    }

    fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.tasks.values().map(|task| &task.machine)
    }

    async fn handle(&mut self, message: Message) {
        match message {
            Message::Order { epoch, order, secrets, done } => {
                let result = self.carry_out(epoch, order, secrets).await;
                self.publish();
                // The owner may have disconnected.
                let _ = done.send(result);
            }
            Message::Lease { asked, tasks } => {
                for (id, revision, length) in tasks {
                    if let Some(task) = self.tasks.get_mut(&id) {
                        task.machine.leased(revision, Lease { asked, length });
                    }
                }
            }
            Message::Tidy { app } => self.kill_rest(&app).await,
            Message::Discard { garbage, done } => {
                self.discard(garbage).await;
                let _ = done.send(());
            }
            Message::StopAll { grace, done } => {
                self.stopping.get_or_insert_default().push(done);
                for task in self.tasks.values_mut() {
                    task.machine.interrupt(millis(grace), boot_ms());
                }
            }
        }
    }

    async fn carry_out(&mut self, epoch: Epoch, order: Order, secrets: Vec<SecretValue>) -> Result<(), Failure> {
        self.context.fence.admit(epoch).await?;
        match order {
            Order::Start(spec) => return self.order_start(*spec, epoch, secrets).await,
            Order::Stop { task, grace_ms } => self.order_stop(&task, grace_ms, epoch).await,
            Order::SetState { wanted: desired } => self.context.status.obey(desired),
            Order::DropArchives { digests } => {
                let failed = |error| Failure::unknown(Code::Internal, format!("cannot remove an archive: {error}"));
                self.drop_archives(digests).await.map_err(failed)?;
            }
        }
        Ok(())
    }

    async fn order_start(&mut self, spec: TaskSpec, epoch: Epoch, secrets: Vec<SecretValue>) -> Result<(), Failure> {
        if self.stopping.is_some() {
            return Err(Failure::new(Code::NotReady, "this worker is stopping and accepts no new tasks"));
        }
        if !check_task_id(&spec.task) {
            return Err(Failure::new(Code::Invalid, format!("invalid task name '{}'", spec.task)));
        }
        check_name("app", &spec.app).map_err(|reason| Failure::new(Code::Invalid, reason))?;
        if self.context.archives.find(spec.digest).is_none() {
            return Err(Failure::new(Code::NotFound, format!("archive {} is not on this worker", spec.digest)));
        }
        self.store_secrets(&spec, secrets).await?;
        let id = spec.task.clone();
        let task = self.tasks.entry(id.clone()).or_insert_with(|| {
            let was_stopped = record::was_stopped(&self.context.folder.task(&id), epoch, spec.revision);
            let machine = if was_stopped { Machine::stopped(spec.clone()) } else { Machine::new(spec.clone()) };
            Task::new(machine, &self.context)
        });
        let before = task.machine.clone();
        task.machine.order(spec, boot_ms());
        if before.is_orphan() {
            task.reopen_socket();
        }
        task.stamp(boot_ms());
        // The change takes effect only once it is on disk: a restarted worker must not reclaim a released partition.
        task.save().await.map_err(|error| {
            task.machine = before;
            Failure::new(Code::Internal, format!("cannot save task '{id}': {error}"))
        })
    }

    /// Writes the secrets of a start command to disk. This happens before the command is applied, so that a running
    /// process is never stopped for a replacement that cannot start.
    async fn store_secrets(&mut self, spec: &TaskSpec, new: Vec<SecretValue>) -> Result<(), Failure> {
        if spec.secrets.is_empty() {
            return Ok(());
        }
        let folder = self.context.folder.task(&spec.task);
        let task = self.tasks.get_mut(&spec.task);
        let in_use = secrets::versions(task.iter().flat_map(|task| task.machine.specs()));
        let ordered = secrets::versions([spec]);
        if let Some(task) = task {
            task.stored_secrets = None;
        }
        let stored = blocking(move || secrets::add(&folder, new, &ordered, &in_use)).await;
        stored.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Failure::new(Code::NotFound, error.to_string()),
            _ => Failure::new(Code::Internal, format!("cannot save the task's secrets: {error}")),
        })
    }

    async fn order_stop(&mut self, id: &TaskId, grace: Option<u64>, epoch: Epoch) {
        let Some(task) = self.tasks.get_mut(id) else { return };
        let grace = grace.or(task.machine.run().map(|run| stop_timeout(run.spec()))).unwrap_or(0);
        task.machine.stop(grace.min(LONGEST_GRACE), boot_ms());
        let _ = task.save().await;
        let folder = self.context.folder.task(id);
        let revision = task.machine.spec().revision;
        if let Err(error) = blocking(move || record::note_stop(&folder, epoch, revision)).await {
            tracing::warn!(task = %id, %error, "cannot persist the stop command");
        }
    }

    /// Kills all remaining processes of an app's Unix user, unless the app has a running task or request handler.
    async fn kill_rest(&self, app: &str) {
        if self.machines().filter_map(Machine::run).any(|run| run.spec().app == app) {
            return;
        }
        let users = self.context.users.clone();
        let name = app.to_owned();
        if let Err(error) = blocking(move || users.unless_answering(&name, kill_all_of)).await {
            tracing::error!(app, %error, "cannot kill the app's leftover processes");
        }
    }

    pub(super) fn runtimes_in_use(&self) -> BTreeSet<String> {
        self.machines().map(|machine| machine.spec().runtime.clone()).collect()
    }

    fn archives_in_use(&self) -> BTreeSet<Digest> {
        self.machines().flat_map(Machine::specs).map(|spec| spec.digest).collect()
    }

    async fn drop_archives(&self, mut digests: Vec<Digest>) -> io::Result<()> {
        let in_use = self.archives_in_use();
        let archives = Arc::clone(&self.context.archives);
        digests.retain(|digest| !in_use.contains(digest));
        blocking(move || digests.into_iter().try_for_each(|digest| archives.remove(digest))).await
    }

    /// Discards the garbage that the janitor has found, except what a task has started to use since.
    async fn discard(&self, Garbage { folders, archives }: Garbage) {
        // A lookup refreshes the last-use time, so an archive starts to age only after its last task is removed.
        for digest in self.archives_in_use() {
            self.context.archives.find(digest);
        }
        let folder = &self.context.folder;
        let unused = folders.into_iter().filter(|path| self.tasks.keys().all(|task| folder.task(task) != *path));
        let unused = Vec::from_iter(unused);
        let context = Arc::clone(&self.context);
        let moved =
            blocking(move || unused.iter().map(|path| context.data.clean(path)).fold(Ok(()), Result::and)).await;
        if let Err(error) = moved.and(self.drop_archives(archives).await) {
            tracing::warn!(%error, "cannot remove unused files");
        }
    }

    /// Publishes the task statuses, the required leases, and the archives and data directories that are in use.
    fn publish(&self) {
        let now = boot_ms();
        self.context
            .archives
            .set_running(self.machines().filter_map(Machine::run).map(|run| run.spec().digest).collect());
        set(&self.context.data.in_use, self.machines().flat_map(Machine::specs).map(owner).collect());
        set(&self.statuses, self.machines().map(|machine| machine.status(now)).collect());
        let leased = || self.machines().filter(|machine| machine.needs_lease());
        let tasks = leased().map(Machine::spec).map(|spec| (spec.task.clone(), spec.revision)).collect();
        let shortest = leased().filter_map(Machine::lease_length).min().unwrap_or_default();
        set(&self.exclusive, LeaseNeeds { tasks, shortest });
    }
}

/// Stores a value in a watch channel, and notifies the receivers only if it has changed.
fn set<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| std::mem::replace(value, new) != *value);
}
