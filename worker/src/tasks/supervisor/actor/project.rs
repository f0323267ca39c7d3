//! Knows what the engine has of a task's Compose project, and takes that down when no run is there to do it.

use crate::services::TaskLog;
use crate::tasks::machine::{Leftovers, TaskMachine};
use crate::tasks::process::blocking;
use crate::tasks::runtimes::compose::{Adoption, ProjectRecord};
use crate::tasks::runtimes::plan::RunPlan;
use crate::tasks::setup::Context;
use longshore_spawn::JoinSet;
use longshore_wire::TaskId;
use longshore_wire::data::DataNote;
use std::collections::{BTreeMap, BTreeSet};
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
    /// Whether the project had adopted another one when its latest run began.
    has_adopted: bool,
    /// They outlast a run, as the containers' connections do. By port and service.
    relays: BTreeMap<(u16, String), JoinSet<()>>,
    /// See [`Self::renew_socket_mounts`].
    socket_renewal: JoinSet<()>,
    log: TaskLog,
    context: Arc<Context>,
}

/// Why a project is taken down.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// A later run uses its networks.
    Rest,
    /// The hand-run project returns.
    Undo,
    Leave,
}

/// How far taking a project down has got.
#[derive(Clone)]
enum Progress {
    Running,
    /// The latest attempt has failed for this reason.
    Retrying(String),
    Done {
        left: Option<Box<ProjectRecord>>,
        /// Says how an adoption has ended.
        ending: Option<String>,
        /// Whether the hand-run project has failed to start again.
        is_left_down: bool,
    },
}

impl ProjectDriver {
    pub(super) fn new(context: &Arc<Context>, task: &TaskId, log: TaskLog) -> Self {
        let record = ProjectRecord::read(&context.data_dir.task_dir(task));
        Self {
            has_adopted: record.as_ref().is_some_and(|record| record.project.has_adopted()),
            relays: BTreeMap::new(),
            socket_renewal: JoinSet::new(),
            log,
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

    /// Gives the containers of an adopted run the app socket that has just been bound.
    pub(super) fn renew_socket_mounts(&mut self, plan: &RunPlan) {
        let Some((project, socket)) = plan.project.clone().zip(plan.launch.path_in("LONGSHORE_SOCKET")) else { return };
        let (socket, log) = (socket.to_owned(), self.log.clone());
        self.socket_renewal.spawn(async move {
            if let Err(error) = project.renew_socket_mounts(&socket).await {
                log.write(format!("cannot give the project's containers the new app socket: {error}"));
            }
        });
    }

    pub(super) const fn abandon(&mut self) {
        self.is_abandoned = true;
    }

    /// Tells the state machine what the engine has.
    pub(super) fn feed(&mut self, machine: &mut TaskMachine) {
        if let Some(Progress::Done { left, ending, is_left_down }) = self.progress() {
            if is_left_down {
                machine.adoption.mark_left_down();
            }
            ending.iter().for_each(|ending| machine.specs.record_undo(ending));
            self.record = left.map(|record| *record);
            self.take_down = None;
        }
        machine.adoption.has_adopted |= self.has_adopted;
        self.update_relays();
        machine.project.leftovers = match &self.record {
            None => Leftovers::Nothing,
            // A newer command must not start a run beside it.
            Some(_) if self.take_down.is_some() => Leftovers::Unwanted,
            Some(_) if !self.is_wanted_by(machine) => Leftovers::Unwanted,
            Some(record) if record.has_containers => Leftovers::Containers,
            Some(_) => Leftovers::Networks,
        };
    }

    fn update_relays(&mut self) {
        let project = self.record.as_ref().filter(|record| record.has_containers).map(|record| &record.project);
        let Some(project) = project else { return self.relays.clear() };
        self.relays.retain(|(port, service), _| project.relays.get(port) == Some(service));
        for (port, service) in &project.relays {
            self.relays.entry((*port, service.clone())).or_insert_with(|| project.start_relay(*port, self.log.clone()));
        }
    }

    fn is_wanted_by(&self, machine: &TaskMachine) -> bool {
        let fits = self.record.as_ref().is_some_and(|record| record.fits(machine.spec()));
        !self.is_abandoned && (fits || machine.specs.is_orphan())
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
        project.startup = machine.project.startup(&machine.specs, &machine.process);
        project.final_exits.clone_from(machine.process.final_exits());
        self.note.send_replace(None);
        let spec = machine.spec().clone();
        project.holds_adoption = machine.holds_adoption();
        let relay = |(name, port): (&String, &u16)| Some((*port, spec.settings.uses.get(name)?.service.clone()));
        project.relays = plan.endpoints.uses.iter().filter_map(relay).collect();
        self.has_adopted = project.has_adopted();
        let record = blocking(move || ProjectRecord::create(&mut project, &spec)).await?;
        plan.project = Some(record.project.clone());
        self.record = Some(record);
        self.update_relays();
        Ok(())
    }

    /// Takes the project down in the background, however long its engine is away.
    pub(super) fn take_down(&mut self, machine: &TaskMachine) {
        let (None, Some(record)) = (&self.take_down, self.record.clone()) else { return };
        let purpose = match machine.process.stop_requested {
            false if machine.specs.is_hand_run() => Purpose::Undo,
            false if self.is_wanted_by(machine) => Purpose::Rest,
            _ => Purpose::Leave,
        };
        let has_passed = machine.adoption.has_passed();
        let ((sender, progress), context) = (watch::channel(Progress::Running), Arc::clone(&self.context));
        let (note, mut attempts) = (self.note.clone(), JoinSet::new());
        attempts.spawn(async move {
            loop {
                let result = take_down(&record, (purpose, has_passed), &note, &context).await;
                let is_done = result.is_ok();
                let retrying = |error| Progress::Retrying(format!("cannot take the project down yet: {error}"));
                sender.send_replace(result.unwrap_or_else(retrying));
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

/// An adoption that `has_passed` is completed, and any other is undone.
async fn take_down(
    record: &ProjectRecord,
    (purpose, has_passed): (Purpose, bool),
    note: &watch::Sender<Option<DataNote>>,
    context: &Arc<Context>,
) -> io::Result<Progress> {
    if has_passed {
        record.project.complete_adoption().await.map_err(io::Error::other)?;
    }
    let (left, ending) = record.take_down().await?;
    let is_left_down = Adoption::read_undone(&left.project.dir)?.is_some_and(|undone| undone.has_left_project_down());
    let (context, dir, app) = (Arc::clone(context), left.project.dir.clone(), left.app.clone());
    let wakeup = context.sockets.supervisor_wakeup();
    if let Some(text) = blocking(move || context.data.set_aside_undone(&dir, &app)).await? {
        tracing::warn!(dir = %left.project.dir.display(), "the task {text}");
        // A task that leaves takes its note along, so the cluster must record an incident, and needs a moment to see it.
        note.send_replace(Some(DataNote { is_loss: purpose == Purpose::Leave, ..DataNote::new(text) }));
        wakeup.notify_one();
        if purpose == Purpose::Leave {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    if purpose == Purpose::Rest {
        return Ok(Progress::Done { left: Some(Box::new(left)), ending, is_left_down });
    }
    left.remove().await.map(|()| Progress::Done { left: None, ending, is_left_down })
}
