//! One run of a project: tells the judge what the engine reports, carries out its steps, and sends its report.
//!
//! The launcher may exit at any moment without harm to a container. Compose itself runs only briefly: attached, it
//! would take 35 MiB for each project.

mod adopt;
mod observe;

use super::adapt::Adapted;
use super::error::ProjectError;
use super::judge::{Judge, Options, Repair, Scope, Step, UpError};
use super::logs::{self, Logs};
use super::report::{AdoptionReport, ProjectReport};
use super::{Project, app_socket};
use crate::clock::boot_ms;
use crate::tasks::process::lifecycle::RunOutcome;
use crate::tasks::runtimes::engine::{Error, block_on};
use crate::tasks::runtimes::plan::RunPlan;
use futures_util::future::{LocalBoxFuture, join_all};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use longshore_spawn::JoinSet;
use longshore_wire::data::DataNote;
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::sync::watch;
use tokio::time::sleep;

/// How often the timers are checked while a service does not work.
const TICK: Duration = Duration::from_millis(100);
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// What the guard asks of its launcher. Each order replaces the previous one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DesiredProject {
    pub(crate) paused: bool,
    pub(crate) ending: Option<Ending>,
    /// Set to true once an adoption has passed its trial.
    #[serde(default)]
    pub(crate) is_healthy: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Ending {
    /// Exit, and leave the containers to Docker and the next run.
    Release,
    /// Stop and remove the containers by this time of the boot clock.
    TakeDown(u64),
}

/// The result of something that the launcher has started.
enum Finished {
    Load(Result<(Box<Adapted>, Option<DataNote>), ProjectError>),
    Adoption(Option<DataNote>),
    Up(Result<(), UpError>),
    Repair { service: String, result: Result<(), ProjectError> },
}

struct Launcher<'a> {
    project: &'a Project,
    plan: &'a RunPlan,
    orders: watch::Receiver<DesiredProject>,
    send_report: &'a dyn Fn(&ProjectReport),
    last_report: Option<ProjectReport>,
    judge: Judge,
    logs: Logs,
    adapted: Option<Rc<Adapted>>,
    actions: FuturesUnordered<LocalBoxFuture<'a, Finished>>,
    is_paused: bool,
    /// A container that was signalled before this time was signalled by Compose, for this run or the previous one.
    applied_at: SystemTime,
    /// When the latest reading of all containers began.
    refreshed_at: SystemTime,
    recheck_at: u64,
    /// The containers that have just been stopped, perhaps because the engine is shutting down.
    unconfirmed_stops: BTreeSet<String>,
    /// The action that loads the model sets this as it proceeds.
    adoption: Rc<RefCell<Option<AdoptionReport>>>,
    /// The name of the project that is adopted.
    original: Option<String>,
    is_original_running: bool,
    /// Whether its containers were removed during the trial.
    has_lost_way_back: bool,
    data_note: Option<DataNote>,
}

impl Project {
    /// Runs until the guard ends the run, or the project has finished. Orders arrive on stdin. Blocks.
    pub(crate) fn run(&self, plan: &RunPlan, send_report: &dyn Fn(&ProjectReport)) -> RunOutcome {
        let not_started = |reason| RunOutcome::NotStarted { reason, permanent: false };
        let run = async {
            let mut background = JoinSet::new();
            let (sender, orders) =
                watch::channel(DesiredProject { paused: plan.desired.paused, ..DesiredProject::default() });
            background.spawn(read_orders(sender));
            match plan.launch.path_in("LONGSHORE_SOCKET").map(app_socket::listen) {
                Some(Ok(relay)) => drop(background.spawn(relay)),
                Some(Err(error)) => logs::note(&format!("cannot provide the app socket to containers: {error}")),
                None => {}
            }
            Launcher::new(self, plan, orders, send_report).run().await
        };
        block_on(Box::pin(run)).unwrap_or_else(|error| not_started(error.to_string()))
    }
}

async fn read_orders(orders: watch::Sender<DesiredProject>) {
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        if let Ok(order) = serde_json::from_str(&line) {
            orders.send_replace(order);
        }
    }
}

fn exited(code: i32, description: impl Into<String>) -> RunOutcome {
    RunOutcome::Exited { code: Some(code), cause: None, description: description.into() }
}

impl<'a> Launcher<'a> {
    fn new(
        project: &'a Project,
        plan: &'a RunPlan,
        orders: watch::Receiver<DesiredProject>,
        send_report: &'a dyn Fn(&ProjectReport),
    ) -> Self {
        let Project { restart, startup, is_scheduled, has_secrets, .. } = *project;
        let mut judge = Judge::new(Options { restart, startup, is_scheduled, hides_check_output: has_secrets });
        judge.final_exits.clone_from(&project.final_exits);
        Self {
            project,
            plan,
            orders,
            send_report,
            last_report: None,
            judge,
            logs: Logs::new(&project.engine, &project.dir),
            adapted: None,
            actions: FuturesUnordered::new(),
            is_paused: false,
            applied_at: SystemTime::now(),
            refreshed_at: SystemTime::UNIX_EPOCH,
            recheck_at: 0,
            unconfirmed_stops: BTreeSet::new(),
            adoption: Rc::default(),
            original: project.original(&plan.launch),
            is_original_running: false,
            has_lost_way_back: false,
            data_note: None,
        }
    }

    async fn run(mut self) -> RunOutcome {
        let mut orders = self.orders.clone();
        let (mut outcome, is_taken_down) = tokio::select! {
            biased;
            order = orders.wait_for(|order| order.ending.is_some()) => match order.ok().and_then(|order| order.ending) {
                Some(Ending::TakeDown(_)) => (exited(0, "stopped"), true),
                _ => (exited(0, "ended; its containers stay"), false),
            },
            outcome = self.supervise() => (outcome, true),
        };
        self.actions.clear();
        if is_taken_down {
            let own_deadline = boot_ms() + self.project.stop_timeout_ms;
            let deadline = || match orders.borrow().ending {
                Some(Ending::TakeDown(deadline)) => deadline,
                _ => own_deadline,
            };
            let hooks = self.adapted.as_ref().map(|adapted| (self.plan, &adapted.model));
            let stopped = self.project.stop_containers(&deadline, hooks).await;
            self.logs.drain().await;
            // The worker repeats this until it succeeds.
            match stopped.and(self.project.take_down(&deadline).await) {
                // The guard kills a launcher that misses the deadline of an order, so the worker then undoes an adoption.
                Ok(()) if orders.borrow().ending.is_some() => {}
                Ok(()) => outcome = self.end_adoption(outcome).await,
                Err(error) => logs::note(&format!("cannot take the project down yet: {error}")),
            }
        }
        self.logs.save_positions().await;
        outcome
    }

    /// Returns only when the project has finished. It outlasts restarts of the engine.
    async fn supervise(&mut self) -> RunOutcome {
        loop {
            match self.follow_engine().await {
                Ok(outcome) => return outcome,
                Err(error) => self.lose_engine(&error),
            }
            sleep(RECONNECT_DELAY).await;
        }
    }

    async fn follow_engine(&mut self) -> Result<RunOutcome, Error> {
        let mut events = self.connect().await?;
        if self.adapted.is_none() && self.actions.is_empty() && self.project.must_await_wave(&self.plan.launch).await {
            self.report(ProjectReport { has_found_hand_run: true, ..ProjectReport::default() });
            return std::future::pending().await;
        }
        let mut original_events = self.watch_original().await?;
        loop {
            self.apply_pause().await?;
            if let Some(outcome) = self.advance(boot_ms()) {
                return Ok(outcome);
            }
            let is_at_rest = self.is_paused || self.judge.is_at_rest();
            tokio::select! {
                biased;
                event = events.next() => self.handle(event.ok_or_else(|| Error::no_response("it has stopped"))??).await?,
                Some(finished) = self.actions.next() => {
                    let refreshed = self.refresh().await;
                    if let Some(outcome) = self.finish(finished, boot_ms()) {
                        return Ok(outcome);
                    }
                    refreshed?;
                    self.check_original().await?;
                }
                Some(_) = original_events.next() => self.check_original().await?,
                Ok(()) = self.orders.changed() => {}
                () = sleep(TICK), if !is_at_rest => {
                    self.unconfirmed_stops.clear();
                    self.recheck(boot_ms()).await?;
                }
            }
        }
    }

    /// Judges the services, starts what is due, and reports. Returns the outcome if the project has finished.
    fn advance(&mut self, now: u64) -> Option<RunOutcome> {
        if !self.is_paused {
            for step in self.judge.next_steps(self.actions.len(), now) {
                match step {
                    Step::Load => self.start_load(),
                    Step::Up(scope) => self.start_up(scope),
                    Step::Repair { service, repair } => self.start_repair(service, repair),
                }
            }
        }
        for (service, text) in std::mem::take(&mut self.judge.notes) {
            logs::note(&self.redact(format!("service '{service}' {text}")));
        }
        let ports = Vec::from_iter(self.plan.endpoints.serves.values().copied());
        let (adoption, data_note) = (self.adoption.borrow().clone(), self.data_note.clone());
        let warnings = self.adapted.as_ref().map(|adapted| adapted.warnings.clone()).unwrap_or_default();
        self.report(ProjectReport {
            adoption,
            is_original_running: self.is_original_running,
            data_note,
            warnings,
            ..self.judge.report(&ports, now)
        });
        if self.is_paused {
            return None;
        }
        self.advance_adoption();
        let (code, description) = self.judge.outcome(now)?;
        self.actions.is_empty().then(|| exited(code, self.redact(description.to_owned())))
    }

    fn report(&mut self, mut report: ProjectReport) {
        // The worker stores these from every report, also from one that has no services.
        report.final_exits.clone_from(&self.judge.final_exits);
        if self.last_report.as_ref() != Some(&report) {
            self.last_report = Some(report.clone());
            for (_, message) in report.services.values_mut().filter_map(|condition| condition.fault.as_mut()) {
                *message = self.redact(std::mem::take(message));
            }
            (self.send_report)(&report);
        }
    }

    fn redact(&self, message: String) -> String {
        self.project.redact(&self.plan.launch, message)
    }

    fn start_load(&mut self) {
        let Self { project, plan, .. } = *self;
        let adoption = Rc::clone(&self.adoption);
        let load = async move {
            let mut adapted = Box::new(project.load(plan, &AtomicU64::default()).await?);
            let note = project.open_data(plan, &mut adapted, &|report| drop(adoption.replace(Some(report)))).await?;
            Ok((adapted, note))
        };
        self.actions.push(load.map(Finished::Load).boxed_local());
    }

    fn start_up(&mut self, scope: Scope) {
        let (Self { project, plan, .. }, Some(adapted)) = (&*self, self.adapted.clone()) else { return };
        let (project, plan) = (*project, *plan);
        // The previous run's Compose may have begun to stop a container, and `up` would take that for one that works.
        let stopping =
            self.judge.replicas.values().filter(|replica| replica.was_interrupted() && replica.container.is_up());
        let stopping = Vec::from_iter(stopping.map(|replica| replica.container.clone()));
        let up = async move {
            join_all(stopping.iter().map(|it| project.engine.stop_for("stop", &it.id, it.grace()))).await;
            Finished::Up(project.up(plan, &adapted, scope).await)
        };
        self.actions.push(up.boxed_local());
    }

    fn start_repair(&mut self, service: String, repair: Repair) {
        let Self { project, plan, .. } = *self;
        let action = match (repair, self.adapted.clone()) {
            (Repair::Restart(id), _) => {
                let Some(replica) = self.judge.replicas.get_mut(&id) else { return };
                replica.record_interruption();
                let container = replica.container.clone();
                async move { Ok(project.restart_container(&container).await?) }.boxed_local()
            }
            (Repair::Create, Some(adapted)) => {
                let service = service.clone();
                async move { project.create_again(plan, &adapted, &service).await }.boxed_local()
            }
            (Repair::Create, None) => return,
        };
        logs::note(&format!("restarting service '{service}'"));
        self.actions.push(action.map(|result| Finished::Repair { service, result }).boxed_local());
    }

    /// Records the result of an action. Returns an outcome if the project cannot start, and has no containers.
    fn finish(&mut self, finished: Finished, now: u64) -> Option<RunOutcome> {
        match finished {
            Finished::Load(Err(reason)) if self.judge.replicas.is_empty() => {
                return Some(RunOutcome::NotStarted { reason: self.redact(reason.to_string()), permanent: false });
            }
            Finished::Load(Err(reason)) => self.finish_up(Err(reason.into()), now),
            Finished::Adoption(note) => {
                self.adoption.take();
                self.set_data_note(note);
            }
            Finished::Load(Ok((adapted, note))) => {
                if self.data_note.is_none() {
                    self.set_data_note(note);
                }
                let scope = self.judge.finish_load(adapted.rules.clone(), now);
                self.adapted = Some(adapted.into());
                self.applied_at = SystemTime::now();
                if let Some(scope) = scope {
                    self.start_up(scope);
                }
            }
            Finished::Up(result) => self.finish_up(result, now),
            Finished::Repair { service, result } => {
                self.judge.finish_repair(&service, result.err().map(|error| error.to_string()), now);
            }
        }
        None
    }

    fn finish_up(&mut self, mut result: Result<(), UpError>, now: u64) {
        self.applied_at = SystemTime::now();
        if let Err(UpError { message, .. }) = &mut result {
            *message = self.redact(std::mem::take(message));
            logs::note(message);
        }
        self.judge.finish_up(result, now);
    }
}

#[cfg(test)]
mod tests;
