//! Does the background work of a task's deployment, and passes the results and the worker's state to its state machine.

use crate::clock::unix_ms;
use crate::tasks::machine::{Environment, PrepareJob, TaskMachine};
use crate::tasks::setup::Context;
use crate::tasks::setup::prepare::{PrepareError, prepare, renders_to};
use longshore_archive::LocalZone;
use longshore_spawn::JoinSet;
use longshore_wire::data::DataNote;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Digest, Labels};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// The delay between attempts to download the lost archive of the active specification.
const RESTORE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// The background jobs of one task's deployment. Dropping it cancels them.
pub(super) struct DeploymentDriver {
    context: Arc<Context>,
    /// The preparations in progress, by job id.
    preparations: BTreeMap<u64, RunningPreparation>,
    /// The download of the active specification's lost archive.
    restore: Option<(Digest, JoinSet<()>)>,
    /// Signals changes of the worker's labels.
    labels: watch::Receiver<Labels>,
    /// What the prepared adoption will change.
    pub(super) note: Option<DataNote>,
}

/// A preparation in progress.
struct RunningPreparation {
    result: oneshot::Receiver<Result<Prepared, PrepareError>>,
    /// Counts the progress messages of an image pull.
    pull_progress: Arc<AtomicU64>,
    /// The background task, which is aborted on drop.
    _task: JoinSet<()>,
}

enum Prepared {
    /// The specification can start. The text says what an adoption would change.
    Startable(Option<DataNote>),
    /// The current run renders the same with the new labels, and need not restart.
    Unchanged,
}

impl DeploymentDriver {
    pub(super) fn new(context: &Arc<Context>) -> Self {
        let mut labels = context.sockets.labels().changes();
        labels.mark_changed();
        Self { context: Arc::clone(context), preparations: BTreeMap::new(), restore: None, labels, note: None }
    }

    /// Passes the worker's state and the results of finished jobs to the state machine. `offline_since` is when the
    /// worker lost its session, if it has none.
    pub(super) fn feed(&mut self, machine: &mut TaskMachine, offline_since: Option<u64>, now: u64) {
        if self.labels.has_changed().unwrap_or(false) {
            self.labels.mark_unchanged();
            machine.specs.observe_labels(self.context.sockets.labels().merged());
        }
        self.collect_results(machine, now);
        let archives = &self.context.archives;
        machine.observe(Environment {
            archives: &archives.cached().borrow(),
            offline_since,
            time_zone: LocalZone::system(),
            unix_ms: unix_ms(),
            window_time_ms: self.context.cluster_clock.unix_ms(),
        });
        if let Some(digest) = machine.inputs.awaited_archive() {
            if let Some((bytes, size)) = archives.download_progress(digest) {
                machine.inputs.record_download(bytes, size, now);
            }
            if let Some((failed_at, reason)) = archives.recent_download_failure(digest) {
                machine.inputs.record_download_failure(failed_at, reason);
            }
        }
        machine.inputs.record_downloaded_bytes(archives.downloaded_bytes(machine.specs.desired_archive()), now);
    }

    /// Starts the jobs that the state machine requires, and cancels all others. `rendered` is the fingerprint of the
    /// current run's templates.
    pub(super) fn update_jobs(&mut self, machine: &TaskMachine, rendered: Option<Digest>) {
        self.preparations.retain(|id, _| machine.specs.prepare_jobs().any(|job| job.id == *id));
        for job in machine.specs.prepare_jobs() {
            self.preparations.entry(job.id).or_insert_with(|| {
                let run = if job.is_active { machine.relabelled_run().zip(rendered) } else { None };
                RunningPreparation::start(job, run, &self.context)
            });
        }
        if !machine.specs.is_hand_run() || !self.preparations.is_empty() {
            self.note = None;
        }
        let lost_archive = machine.archive_to_restore();
        if self.restore.as_ref().map(|(digest, _)| *digest) != lost_archive {
            self.restore = lost_archive.map(|digest| (digest, restore_archive(digest, &self.context)));
        }
    }

    /// Passes the results of the finished preparations to the state machine, unless they are obsolete.
    fn collect_results(&mut self, machine: &mut TaskMachine, now: u64) {
        self.preparations.retain(|id, preparation| {
            let Some(job) = machine.specs.preparation_of(*id) else { return false };
            job.record_pull(preparation.pull_progress.load(Ordering::Relaxed), now);
            match preparation.result.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => return true,
                Ok(Ok(Prepared::Unchanged)) => machine.keep_run(*id),
                Ok(Ok(Prepared::Startable(note))) => {
                    self.note = note;
                    machine.specs.finish_preparation(*id, Ok(()), now);
                }
                Ok(Err(PrepareError::Failed(reason))) => {
                    tracing::warn!(task = %machine.spec().task, reason, "cannot prepare the task's new specification");
                    machine.specs.finish_preparation(*id, Err(reason), now);
                }
                Ok(Err(PrepareError::SecretsLost)) => machine.process.await_resend(),
                // The state machine observes the eviction, and waits for a new copy.
                Ok(Err(PrepareError::ArchiveLost)) => {}
                Err(oneshot::error::TryRecvError::Closed) => {
                    machine.specs.finish_preparation(*id, Err("the preparation panicked".to_owned()), now);
                }
            }
            false
        });
    }
}

impl RunningPreparation {
    /// `run` is the current run with new labels, and the fingerprint of its templates with the old ones.
    fn start(job: PrepareJob, run: Option<(TaskSpec, Digest)>, context: &Arc<Context>) -> Self {
        let (sender, result) = oneshot::channel();
        let wakeup = context.sockets.supervisor_wakeup();
        let pull_progress = Arc::default();
        let preparation = prepare((job.spec(), job.is_hand_run), Arc::clone(context), Arc::clone(&pull_progress));
        let context = Arc::clone(context);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let is_unchanged = match run {
                Some((spec, fingerprint)) => renders_to(spec, fingerprint, context).await,
                None => false,
            };
            let _ = sender.send(if is_unchanged {
                Ok(Prepared::Unchanged)
            } else {
                preparation.await.map(Prepared::Startable)
            });
            wakeup.notify_one();
        });
        Self { result, pull_progress, _task: task }
    }
}

/// Downloads an archive in the background, with retries, until the returned set is dropped.
fn restore_archive(digest: Digest, context: &Context) -> JoinSet<()> {
    let archives = Arc::clone(&context.archives);
    let mut task = JoinSet::new();
    task.spawn(async move {
        while let Err(failure) = archives.fetch(digest, None).await {
            tracing::warn!(%digest, %failure, "cannot download the lost archive of a task's current version");
            tokio::time::sleep(RESTORE_RETRY_DELAY).await;
        }
    });
    task
}
