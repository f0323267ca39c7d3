//! The supervisor's loop. It alone changes tasks: after each event it lets every task's machine decide, and does that.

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
    /// The worker stops: nothing is started any more. These wait until no task runs.
    stopping: Option<Vec<oneshot::Sender<()>>>,
}

impl Actor {
    /// Finds the tasks of an earlier run of the worker. Their processes run on; nothing is started yet.
    pub(super) async fn start(context: Arc<Context>) -> io::Result<Self> {
        let folder = context.folder.clone();
        let records = blocking(move || record::read_all(&folder)).await?;
        let (statuses, exclusive) = (watch::Sender::default(), watch::Sender::default());
        let mut actor =
            Self { context, tasks: BTreeMap::new(), runs: Runs::new(), statuses, exclusive, stopping: None };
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

    /// Runs until it is dropped. Tasks run on.
    pub(super) async fn run(mut self, mut messages: mpsc::Receiver<Message>) {
        let news = self.context.sockets.news();
        let mut labels = self.context.sockets.labels().changes();
        loop {
            let pause = self.settle().await.map(|next| Duration::from_millis(next.saturating_sub(boot_ms())));
            tokio::select! {
                biased;
                Some(ended) = self.runs.join_next() => {
                    // After a panic the worker stops, and its next start finds the guard.
                    let Ok((id, end)) = ended else { return };
                    let winds_down = self.winds_down();
                    let Some(task) = self.tasks.get_mut(&id) else { continue };
                    if winds_down {
                        // It was told to finish, so exit code 0 does not mean that its work is complete.
                        task.machine.interrupt(0, boot_ms());
                    }
                    let app = task.machine.run().map(|run| run.spec().app.clone()).unwrap_or_default();
                    task.ended(end);
                    // Before the next run removes what the guard has said of this one.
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

    /// Does what is due for each task. Returns when the next thing is.
    async fn settle(&mut self) -> Option<u64> {
        let (now, winds_down, mut forgotten) = (boot_ms(), self.winds_down(), Vec::new());
        let mut writers: BTreeSet<_> = self.machines().filter_map(Machine::run).map(|run| owner(run.spec())).collect();
        for (id, task) in &mut self.tasks {
            task.follow_labels().await;
            match task.tick(now) {
                Some(Action::Start) if winds_down => {}
                // After a change of the short id, the task with the old name must leave the data first.
                Some(Action::Start) if writers.contains(&owner(task.machine.spec())) => {}
                Some(Action::Start) => match task.archive_is_intact() {
                    Some(true) if !task.lacks_secrets().await => {
                        task.start(&mut self.runs).await;
                        writers.extend(task.machine.run().map(|run| owner(run.spec())));
                    }
                    // The owner misses the task's revision in the report, and sends it again with its archive and secrets.
                    Some(has_archive) => {
                        let what = if has_archive { "the file of its secrets" } else { "its archive" };
                        let is_kept = task.machine.keep_for_resend(what);
                        forgotten.extend((!is_kept).then(|| id.clone()));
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
                tracing::error!(%task, %error, "a task's file cannot be removed");
            }
        }
        self.publish();
        if self.runs.is_empty() {
            self.stopping.iter_mut().for_each(Vec::clear);
        }
        self.machines().filter_map(|machine| machine.deadline(now)).min()
    }

    /// Whether the worker stops or is drained.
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
                // The owner may have gone.
                let _ = done.send(result);
            }
            Message::Lease { asked, tasks } => {
                for (id, revision, length) in tasks {
                    self.tasks.entry(id).and_modify(|task| task.machine.leased(revision, Lease { asked, length }));
                }
            }
            Message::Tidy { app } => self.kill_rest(&app).await,
            Message::Discard { garbage, done } => {
                self.discard(garbage).await;
                let _ = done.send(());
            }
            Message::StopAll { grace, done } => {
                self.stopping.get_or_insert_default().push(done);
                self.tasks.values_mut().for_each(|task| task.machine.interrupt(millis(grace), boot_ms()));
            }
        }
    }

    async fn carry_out(&mut self, epoch: Epoch, order: Order, secrets: Vec<SecretValue>) -> Result<(), Failure> {
        self.context.fence.admit(epoch).await?;
        match order {
            Order::Start(spec) => return self.order_start(*spec, epoch, secrets).await,
            Order::Stop { task, grace_ms } => self.order_stop(&task, grace_ms, epoch).await,
            Order::SetState { wanted } => self.context.status.obey(wanted),
            Order::DropArchives { digests } => {
                let failed = |error| Failure::unknown(Code::Internal, format!("an archive cannot be removed: {error}"));
                self.drop_archives(digests).await.map_err(failed)?;
            }
        }
        Ok(())
    }

    async fn order_start(&mut self, spec: TaskSpec, epoch: Epoch, secrets: Vec<SecretValue>) -> Result<(), Failure> {
        if self.stopping.is_some() {
            return Err(Failure::new(Code::NotReady, "this worker is stopping and takes no tasks"));
        }
        if !check_task_id(&spec.task) {
            return Err(Failure::new(Code::Invalid, format!("'{}' is not the name of a task", spec.task)));
        }
        check_name("app", &spec.app).map_err(|why| Failure::new(Code::Invalid, why))?;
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
        // A change counts only when it is on disk: a worker that starts again must not take back a partition that it gave up.
        task.save().await.map_err(|error| {
            task.machine = before;
            Failure::new(Code::Internal, format!("task '{id}' cannot be saved: {error}"))
        })
    }

    /// Before the order is taken, so that a running process is never ended for one that cannot start.
    async fn store_secrets(&mut self, spec: &TaskSpec, new: Vec<SecretValue>) -> Result<(), Failure> {
        if spec.secrets.is_empty() {
            return Ok(());
        }
        let (folder, task) = (self.context.folder.task(&spec.task), self.tasks.get_mut(&spec.task));
        let in_use = secrets::versions(task.iter().flat_map(|task| task.machine.specs()));
        let ordered = secrets::versions([spec]);
        task.into_iter().for_each(|task| task.stored_secrets = None);
        let stored = blocking(move || secrets::add(&folder, new, &ordered, &in_use)).await;
        stored.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Failure::new(Code::NotFound, error.to_string()),
            _ => Failure::new(Code::Internal, format!("its secrets cannot be saved: {error}")),
        })
    }

    async fn order_stop(&mut self, id: &TaskId, grace: Option<u64>, epoch: Epoch) {
        let Some(task) = self.tasks.get_mut(id) else { return };
        let grace = grace.or(task.machine.run().map(|run| stop_timeout(run.spec()))).unwrap_or(0);
        task.machine.stop(grace.min(LONGEST_GRACE), boot_ms());
        let _ = task.save().await;
        let (folder, revision) = (self.context.folder.task(id), task.machine.spec().revision);
        if let Err(error) = blocking(move || record::note_stop(&folder, epoch, revision)).await {
            tracing::warn!(task = %id, %error, "the order to stop a task cannot be written down");
        }
    }

    /// Once no task of an app has a process, and none answers a request: kills what else runs as its user.
    async fn kill_rest(&self, app: &str) {
        if self.machines().filter_map(Machine::run).any(|run| run.spec().app == app) {
            return;
        }
        let (users, name) = (self.context.users.clone(), app.to_owned());
        let killing = blocking(move || users.unless_answering(&name, kill_all_of));
        if let Err(error) = killing.await {
            tracing::error!(app, %error, "what this app has left running cannot be ended");
        }
    }

    pub(super) fn runtimes_in_use(&self) -> BTreeSet<String> {
        self.machines().map(|machine| machine.spec().runtime.clone()).collect()
    }

    fn archives_in_use(&self) -> BTreeSet<Digest> {
        self.machines().flat_map(Machine::specs).map(|spec| spec.digest).collect()
    }

    async fn drop_archives(&self, mut digests: Vec<Digest>) -> io::Result<()> {
        let (in_use, archives) = (self.archives_in_use(), Arc::clone(&self.context.archives));
        digests.retain(|digest| !in_use.contains(digest));
        blocking(move || digests.into_iter().try_for_each(|digest| archives.remove(digest))).await
    }

    /// Takes away what the janitor has found, unless a task has come that needs it.
    async fn discard(&self, Garbage { folders, archives }: Garbage) {
        // This counts as a use, so that an archive ages only after the end of its last task.
        self.archives_in_use().into_iter().for_each(|digest| drop(self.context.archives.find(digest)));
        let folder = &self.context.folder;
        let unused = folders.into_iter().filter(|path| self.tasks.keys().all(|task| folder.task(task) != *path));
        let (unused, context) = (Vec::from_iter(unused), Arc::clone(&self.context));
        let moved =
            blocking(move || unused.iter().map(|path| context.data.clean(path)).fold(Ok(()), Result::and)).await;
        if let Err(error) = moved.and(self.drop_archives(archives).await) {
            tracing::warn!(%error, "files that are no longer needed cannot be removed");
        }
    }

    fn publish(&self) {
        let now = boot_ms();
        self.context
            .archives
            .set_running(self.machines().filter_map(Machine::run).map(|run| run.spec().digest).collect());
        set(&self.context.data.in_use, self.machines().flat_map(Machine::specs).map(owner).collect());
        set(&self.statuses, self.machines().map(|machine| machine.status(now)).collect());
        let exclusive = || self.machines().filter(|machine| machine.needs_lease());
        let tasks = exclusive().map(Machine::spec).map(|spec| (spec.task.clone(), spec.revision)).collect();
        let shortest = exclusive().filter_map(Machine::lease_length).min().unwrap_or_default();
        set(&self.exclusive, LeaseNeeds { tasks, shortest });
    }
}

/// Sends a value, if it is another one.
fn set<T: PartialEq>(sender: &watch::Sender<T>, new: T) {
    sender.send_if_modified(|value| std::mem::replace(value, new) != *value);
}
