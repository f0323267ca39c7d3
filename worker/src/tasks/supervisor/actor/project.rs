//! Knows what the engine has of a task's Compose project, and takes that down when no run is there to do it.

use crate::tasks::machine::{Remains, TaskMachine};
use crate::tasks::process::blocking;
use crate::tasks::runtimes::compose::ProjectRecord;
use crate::tasks::runtimes::plan::RunPlan;
use crate::tasks::setup::Context;
use longshore_spawn::JoinSet;
use longshore_wire::TaskId;
use longshore_wire::data::DataNote;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const RETRY_DELAY: Duration = Duration::from_secs(2);

pub(super) struct ProjectDriver {
    record: Option<ProjectRecord>,
    /// The ports in `serves` at which a service was last reported ready. This outlasts a run, as the service does.
    pub(super) served: Option<BTreeSet<u16>>,
    /// Whether the worker is stopping all its tasks.
    is_abandoned: bool,
    take_down: Option<(watch::Receiver<Progress>, JoinSet<()>)>,
    /// What an undone adoption has left, until the next run.
    note: watch::Sender<Option<DataNote>>,
    context: Arc<Context>,
}

/// How far taking a project down has got.
#[derive(Clone)]
enum Progress {
    Running,
    /// The latest attempt has failed for this reason.
    Retrying(String),
    /// This is left.
    Done(Option<Box<ProjectRecord>>),
}

impl ProjectDriver {
    pub(super) fn new(context: &Arc<Context>, task: &TaskId) -> Self {
        let record = ProjectRecord::read(&context.data_dir.task_dir(task));
        Self {
            record,
            served: None,
            is_abandoned: false,
            take_down: None,
            note: watch::Sender::default(),
            context: Arc::clone(context),
        }
    }

    pub(super) fn has_containers(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.has_containers)
    }

    pub(super) const fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    /// Tells the state machine what the engine has.
    pub(super) fn feed(&mut self, machine: &mut TaskMachine) {
        if let Some(Progress::Done(left)) = self.progress() {
            self.record = left.map(|record| *record);
            self.take_down = None;
        }
        machine.set_remains(match &self.record {
            None => Remains::Nothing,
            // A newer command must not start a run beside it.
            Some(_) if self.take_down.is_some() => Remains::Unwanted,
            Some(_) if !self.is_wanted_by(machine) => Remains::Unwanted,
            Some(record) if record.has_containers => Remains::Containers,
            Some(_) => Remains::Networks,
        });
    }

    fn is_wanted_by(&self, machine: &TaskMachine) -> bool {
        let fits = self.record.as_ref().is_some_and(|record| record.fits(machine.spec()));
        !self.is_abandoned && (fits || machine.is_orphan())
    }

    fn progress(&self) -> Option<Progress> {
        self.take_down.as_ref().map(|(progress, _)| progress.borrow().clone())
    }

    /// Says why the project has not been taken down yet.
    pub(super) fn obstacle(&self) -> Option<String> {
        if let Progress::Retrying(reason) = self.progress()? { Some(reason) } else { None }
    }

    pub(super) fn data_note(&self) -> Option<DataNote> {
        self.note.borrow().clone()
    }

    /// Completes the plan of a project's run, and records that the project may now have containers.
    pub(super) async fn begin_run(&mut self, machine: &TaskMachine, plan: &mut RunPlan) -> io::Result<()> {
        let Some(mut project) = plan.project.clone() else { return Ok(()) };
        project.opening = machine.opening();
        self.note.send_replace(None);
        let spec = machine.spec().clone();
        let record = blocking(move || ProjectRecord::create(&mut project, &spec)).await?;
        plan.project = Some(record.project.clone());
        self.record = Some(record);
        Ok(())
    }

    /// Takes the project down in the background, however long its engine is away.
    pub(super) fn take_down(&mut self, machine: &TaskMachine) {
        let (None, Some(record)) = (&self.take_down, self.record.clone()) else { return };
        let keeps_networks = self.is_wanted_by(machine) && !machine.is_leaving();
        let ((sender, progress), context) = (watch::channel(Progress::Running), Arc::clone(&self.context));
        let (note, mut attempts) = (self.note.clone(), JoinSet::new());
        attempts.spawn(async move {
            loop {
                let result = take_down(&record, keeps_networks, &note, &context).await;
                let is_done = result.is_ok();
                let retrying = |error| Progress::Retrying(format!("cannot take the project down yet: {error}"));
                sender.send_replace(result.map_or_else(retrying, Progress::Done));
                context.sockets.supervisor_wakeup().notify_one();
                if is_done {
                    return;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        });
        self.served = None;
        self.take_down = Some((progress, attempts));
    }
}

/// Returns the record of what is left.
async fn take_down(
    record: &ProjectRecord,
    keeps_networks: bool,
    note: &watch::Sender<Option<DataNote>>,
    context: &Arc<Context>,
) -> io::Result<Option<Box<ProjectRecord>>> {
    let left = record.take_down().await?;
    let (context, dir, app) = (Arc::clone(context), left.project.dir.clone(), left.app.clone());
    let wakeup = context.sockets.supervisor_wakeup();
    if let Some(text) = blocking(move || context.data.set_aside_undone(&dir, &app)).await? {
        tracing::warn!(dir = %left.project.dir.display(), "the task {text}");
        // A task that leaves takes its note along, so the cluster must record an incident, and needs a moment to see it.
        note.send_replace(Some(DataNote { text: text.into(), is_loss: !keeps_networks }));
        wakeup.notify_one();
        if !keeps_networks {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    if keeps_networks { Ok(Some(Box::new(left))) } else { left.remove().await.map(|()| None) }
}
