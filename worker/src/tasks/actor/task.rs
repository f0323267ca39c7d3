//! One task with what belongs to it: its machine, its file, its socket and its guard.

use super::claim::Claiming;
use crate::socket::{AppSocket, Intake, Reachable};
use crate::tasks::clock::{boot_ms, millis};
use crate::tasks::guard::{End, News, Wish};
use crate::tasks::health::Monitor;
use crate::tasks::machine::{Action, Activity, Losses, Machine};
use crate::tasks::spawn::{SpawnError, plan, rendered};
use crate::tasks::workload::Workload;
use crate::tasks::{Context, blocking, descriptors, record, render, secrets};
use longshore_wire::task::{NodeState, TaskState};
use longshore_wire::{Digest, Labels, TaskId};
use std::io;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::process::Child;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;

/// The runs that are followed; each gives its task and its end.
pub(super) type Runs = JoinSet<(TaskId, End)>;

pub(super) struct Task {
    pub(super) machine: Machine,
    context: Arc<Context>,
    /// What its file holds.
    saved: Vec<u8>,
    /// The versions that its copy of secrets was last reduced to.
    pub(super) stored_secrets: Option<secrets::Versions>,
    requests: Reachable,
    socket: Option<AppSocket>,
    /// The check of an archive for which the next start waits.
    check: Option<(Digest, oneshot::Receiver<bool>)>,
    monitor: Option<Monitor>,
    claiming: Option<Claiming>,
    /// To its guard, and from it.
    guard: Option<(watch::Sender<Wish>, watch::Receiver<News>)>,
    /// The fingerprint of what the templates of its run gave, and the labels that have changed since.
    rendered: Option<Digest>,
    labels: watch::Receiver<Labels>,
}

impl Task {
    pub(super) fn new(machine: Machine, context: &Arc<Context>) -> Self {
        let requests = context.sockets.mailbox().open(&machine.spec().task);
        Self {
            machine,
            context: Arc::clone(context),
            saved: Vec::new(),
            stored_secrets: None,
            requests,
            socket: None,
            check: None,
            monitor: None,
            claiming: None,
            guard: None,
            rendered: None,
            labels: context.sockets.labels().changes(),
        }
    }

    fn id(&self) -> TaskId {
        self.machine.spec().task.clone()
    }

    /// Takes over the run that an earlier worker has begun, if any.
    pub(super) async fn adopt(&mut self, runs: &mut Runs) {
        let task = self.id();
        // It runs already, whatever the limit.
        let _ = descriptors::provide(runs.len() + 1);
        let running = self.context.guard(&task).exists().await;
        tracing::info!(%task, running, "found a task of an earlier run");
        let Some(run) = self.machine.run_mut() else { return };
        if running {
            self.rendered = self.context.guard(&task).plan().and_then(|plan| plan.rendered);
            // The configuration may have other labels now.
            self.labels.mark_changed();
            self.reopen_socket();
        } else {
            run.abandon();
        }
        self.follow(None, runs);
    }

    /// Serves a process that was started before this worker, once its specification is known.
    pub(super) fn reopen_socket(&mut self) {
        if self.machine.run().is_some_and(|run| run.spec().revision > 0)
            && let Err(error) = self.open_socket()
        {
            tracing::error!(task = %self.id(), %error, "the app socket cannot be made");
        }
    }

    /// Renders again after a change of the labels. A run whose templates fail now goes on, and says so.
    pub(super) async fn follow_labels(&mut self) {
        let spec = self.machine.spec();
        if spec.paused || self.machine.is_orphan() || !self.labels.has_changed().unwrap_or(false) {
            return;
        }
        self.labels.mark_unchanged();
        let Some(run) = self.machine.run() else { return self.machine.retry_now() };
        if self.rendered.is_none() || run.spec().revision != spec.revision {
            return;
        }
        let (spec, context) = (spec.clone(), Arc::clone(&self.context));
        let Ok(result) = blocking(move || Ok(rendered(&spec, &context))).await else { return };
        if result.as_ref().is_ok_and(|new| render::fingerprint(new) != self.rendered) {
            self.machine.outdate(boot_ms());
        }
        if let Some(run) = self.machine.run_mut() {
            run.render_error =
                result.err().map(|error| format!("it runs with its earlier values and cannot restart: {error}"));
        }
    }

    /// Lets the machine see what the task and its guard have said.
    pub(super) fn tick(&mut self, now: u64) -> Option<Action> {
        if let Some((run, (_, heard))) = self.machine.run_mut().zip(self.guard.as_mut()) {
            let news = heard.borrow_and_update();
            if news.has_changed() {
                run.heard(news.cause, now);
                if !news.is_running {
                    run.not_running();
                }
            }
        }
        self.take_losses();
        self.follow_health(now);
        self.follow_schedule(now);
        let mut activity = Activity { drained: self.requests.is_drained(), ..Activity::default() };
        if let Some(state) = self.socket.as_ref().map(AppSocket::state) {
            (activity.ready, activity.follows) = (state.is_ready(), state.is_followed());
            activity.released = state.take_released();
        }
        let action = self.machine.tick(activity, now);
        self.check.take_if(|(digest, _)| action != Some(Action::Start) || *digest != self.machine.spec().digest);
        action
    }

    /// Takes the verdict of its health check, which runs exactly while the machine wants it.
    fn follow_health(&mut self, now: u64) {
        if let Some(verdict) = self.monitor.as_mut().and_then(Monitor::take) {
            self.machine.judged(verdict, now);
        }
        let checked = self.machine.checked();
        self.monitor.take_if(|monitor| checked.is_none() || monitor.has_ended());
        if let Some(run) = self.machine.run().filter(|_| checked.is_some() && self.monitor.is_none()) {
            self.monitor = Monitor::start(run, Arc::clone(&self.context));
        }
    }

    /// Reads the wall clock, and claims a due tick if the task is leased.
    fn follow_schedule(&mut self, now: u64) {
        let claiming =
            self.claiming.as_mut().filter(|claiming| self.machine.claim(now).as_ref() == Some(&claiming.claim));
        if let Some(answer) = claiming.and_then(Claiming::take) {
            self.machine.claim_answered(answer);
        }
        self.machine.read_clock(unix_ms());
        // A worker that is being drained starts nothing, so it leaves the tick to the next one.
        let is_drained = || self.context.status.watch().borrow().state == NodeState::Stopping;
        let claim = self.machine.claim(now).filter(|_| !is_drained());
        if self.claiming.as_ref().map(|claiming| &claiming.claim) != claim.as_ref() {
            self.claiming = claim.map(|claim| Claiming::start(claim, &self.context));
        }
    }

    fn take_losses(&mut self) {
        let reported = self.socket.as_ref().and_then(|socket| socket.state().losses());
        if let Some((run, reported)) = self.machine.run_mut().zip(reported) {
            run.losses = Losses { dropped: reported.dropped, invalid: reported.invalid };
        }
    }

    /// Checks the unpacked app before a start. `None` while that runs, which must not hold up other tasks.
    pub(super) fn archive_is_intact(&mut self) -> Option<bool> {
        let (context, digest) = (&self.context, self.machine.spec().digest);
        let (_, result) =
            self.check.get_or_insert_with(|| (digest, context.archives.begin_check(digest, context.sockets.news())));
        let is_intact = result.try_recv().ok()?;
        self.check = None;
        Some(is_intact)
    }

    /// Notes the time of a change of state. Before a save, this spares the file a second write.
    pub(super) fn stamp(&mut self, now: u64) {
        self.machine.stamp(now, unix_ms());
    }

    /// Tells the disk what the machine has decided; then the guard, the socket and the mailbox.
    pub(super) async fn apply(&mut self, now: u64) {
        self.stamp(now);
        // A full disk must not keep a task from being stopped.
        if self.save().await.is_ok() {
            self.prune_secrets().await;
        }
        if let Some(run) = self.machine.run() {
            let left = run.wish().deadlines().map(|it| Duration::from_millis(it.kill.saturating_sub(boot_ms())));
            self.socket.iter().for_each(|socket| socket.state().set_deadline(left));
            self.guard.iter().for_each(|(wishes, _)| super::set(wishes, run.wish()));
            self.socket.iter().for_each(|socket| socket.state().tell(run.partitions()));
        }
        let intake = match self.machine.run().map(|run| run.state().0) {
            _ if self.machine.is_over() => Intake::Never,
            Some(TaskState::Starting) => Intake::Starting,
            Some(TaskState::Running) => Intake::Ready,
            _ => Intake::Later,
        };
        self.requests.set(&self.machine.spec().app, intake);
    }

    /// Whether the copy of its secrets is lost or damaged.
    pub(super) async fn lacks_secrets(&self) -> bool {
        let (folder, spec) = (self.context.folder.task(&self.id()), self.machine.spec().clone());
        let values = blocking(move || secrets::values(&folder, &spec)).await;
        values.is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
    }

    /// Deletes the values that no run needs any more.
    async fn prune_secrets(&mut self) {
        let is_finished = self.machine.is_over() && self.machine.run().is_none();
        let needed = secrets::versions(self.machine.specs().filter(|_| !is_finished));
        if self.stored_secrets.as_ref() == Some(&needed) || self.machine.is_orphan() {
            return;
        }
        let (folder, kept) = (self.context.folder.task(&self.id()), needed.clone());
        let pruned =
            blocking(move || if is_finished { secrets::forget(&folder) } else { secrets::retain(&folder, &kept) });
        match pruned.await {
            Ok(()) => self.stored_secrets = Some(needed),
            Err(error) => tracing::warn!(task = %self.id(), %error, "old secrets of a task cannot be removed"),
        }
    }

    /// Writes its file, if that has changed.
    pub(super) async fn save(&mut self) -> io::Result<()> {
        let content = record::content(&self.machine)?;
        if content != self.saved && !self.machine.is_orphan() {
            let (task, copy) = (self.id(), content.clone());
            let folder = self.context.folder.task(&task);
            let written = blocking(move || record::write(&folder, &copy)).await;
            written.inspect_err(|error| tracing::error!(%task, %error, "a task's file cannot be written"))?;
            self.saved = content;
        }
        Ok(())
    }

    pub(super) async fn start(&mut self, runs: &mut Runs) {
        match self.start_guard(runs.len()).await {
            Ok(child) => self.follow(Some(child), runs),
            Err(error) => self.ended(End::NotStarted { why: error.to_string(), permanent: error.is_permanent() }),
        }
    }

    async fn start_guard(&mut self, running: usize) -> Result<Child, SpawnError> {
        let wish = self.machine.begin(boot_ms()).wish();
        let (link, spec) = (self.context.guard(&self.id()), self.machine.spec().clone());
        let run = link.prepare()?;
        descriptors::provide(running + 1)?;
        let context = Arc::clone(&self.context);
        let workload = Workload::from(&spec);
        blocking(move || context.data.prepare(&workload)).await?;
        // The file has the run before there is a guard, so that a worker that is killed now looks for one.
        self.save().await?;
        self.open_socket()?;
        let context = Arc::clone(&self.context);
        let plan = blocking(move || Ok(plan(&spec, &context, run, wish))).await??;
        self.rendered = plan.rendered;
        Ok(blocking(move || link.start(&plan)).await?)
    }

    fn open_socket(&mut self) -> io::Result<()> {
        let Some(run) = self.machine.run() else { return Ok(()) };
        let spec = run.spec();
        let user = self.context.users.make_data(&spec.task, &spec.app, spec.settings.user.as_deref())?;
        let short_id = self.context.fence.known().short_id;
        self.socket = Some(self.context.sockets.open(spec, run.partitions(), short_id, user)?);
        Ok(())
    }

    fn follow(&mut self, child: Option<Child>, runs: &mut Runs) {
        let Some(run) = self.machine.run() else { return };
        let ((wishes, wished), (tell, heard)) = (watch::channel(run.wish()), watch::channel(News::default()));
        let (task, news) = (self.id(), self.context.sockets.news());
        let following = self.context.guard(&task).follow(child, wished, move |said| {
            tell.send_replace(said);
            news.notify_one();
        });
        runs.spawn(async move { (task, following.await) });
        self.guard = Some((wishes, heard));
    }

    pub(super) fn ended(&mut self, end: End) {
        match &end {
            End::NotStarted { why, .. } => tracing::warn!(task = %self.id(), why, "a task cannot be started"),
            End::Ran { how, .. } => tracing::info!(task = %self.id(), how, "a task's process has ended"),
        }
        self.take_losses();
        (self.socket, self.guard, self.monitor) = (None, None, None);
        self.requests.run_ended();
        self.machine.ended(end, boot_ms());
    }
}

fn unix_ms() -> u64 {
    millis(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
}
