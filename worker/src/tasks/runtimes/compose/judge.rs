//! The one judge of a project. It does no IO, and nothing else interprets a container or a service's state.
//!
//! ```text
//! containers ─▶ each service's condition ─┬─▶ steps for the launcher
//!                                         └─▶ report ─▶ the task's verdict
//! ```
//!
//! The report is the protocol between a launcher and a worker, which may be of different releases. So the launcher's
//! process runs [`Judge`], and the worker's runs [`ProjectVerdict`].
//!
//! Docker applies the restart policies. Three things are left, and each concerns one service alone: a container that
//! was healthy and turns unhealthy, one that has crashed and that Docker does not start again, and one that is gone.
//! None of them applies to a service with an explicit `restart: "no"`. See [`final_exits`].
//!
//! Times are milliseconds of the boot clock.

mod final_exits;
mod replica;
#[cfg(test)]
pub(crate) mod simulated;
mod steps;
#[cfg(test)]
mod tests;
mod verdict;

pub(super) use steps::{Scope, Step, UpError};
pub(crate) use verdict::{Baseline, ProjectVerdict};

use super::Startup;
use super::container::{Container, Policy, Status};
use super::model::Model;
use super::report::{ProjectReport, ServiceCondition, ServiceState};
use crate::tasks::process::lifecycle::backoff_ms;
use longshore_archive::compose::items;
use longshore_wire::task::RestartPolicy;
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, STABLE_RUN_MS};
use replica::{ContainerCondition, Replica};
use std::collections::{BTreeMap, BTreeSet};
use steps::Progress;

/// While a project starts, a service with a restart policy may crash for this long, as until its database is up.
const STARTUP_TOLERANCE_MS: u64 = 20_000;
/// A service without a health check has recovered from a failure once it has run for this long.
const RECOVERY_MS: u64 = 10_000;

/// What a service's definition says about judging it.
#[derive(Debug, Clone, Default)]
pub(super) struct Rules {
    replicas: u64,
    /// Whether another service waits for it to complete. It then has no health.
    is_awaited: bool,
    /// Whether it has ports or a health check, and so must not exit.
    is_server: bool,
    has_policy: bool,
    /// Whether it states that it is never restarted.
    runs_once: bool,
    /// The services that it depends on, each with whether that must do more than start.
    dependencies: BTreeMap<String, bool>,
    /// The image's name in the file.
    pub(super) image: String,
}

impl Rules {
    /// Whether its definition shows that it keeps running, unlike a job.
    pub(super) const fn is_lasting(&self) -> bool {
        self.is_server || self.has_policy
    }

    pub(super) fn of(model: &Model, name: &str) -> Self {
        let service = &model.services[name];
        let check = service.get("healthcheck");
        let is_checked = check.is_object() && check["disable"] != true && check["test"][0] != "NONE";
        let has_ports = !service.ports.is_empty() || !items(service.get("expose")).is_empty();
        let is_awaited = model.is_awaited(name);
        let policy = service.get("deploy")["restart_policy"]["condition"].as_str().or(service.restart.as_deref());
        let dependencies =
            service.depends_on.iter().map(|(name, it)| (name.clone(), it.condition != "service_started"));
        Self {
            replicas: service.replicas(),
            is_awaited,
            is_server: !is_awaited && (is_checked || has_ports),
            has_policy: !matches!(policy, None | Some("no" | "none")),
            runs_once: matches!(policy, Some("no" | "none")),
            dependencies: dependencies.collect(),
            image: if service.image.0.is_empty() { "(built)".to_owned() } else { service.image.0.clone() },
        }
    }
}

/// One way to heal a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Repair {
    /// Restart or start the container with this id.
    Restart(String),
    /// Create the service's missing containers.
    Create,
}

/// The failures of one service in this run.
#[derive(Debug, Default)]
struct History {
    condition: ServiceCondition,
    /// The failures since the service was last stable.
    streak: u32,
    /// Since when it has been failing.
    failing_since: Option<u64>,
    /// Failures that are tolerated so far. They count only if the service does not recover in time.
    tolerated: u32,
    last_failure: u64,
    /// Whether a container is missing, and that has been counted.
    is_gone: bool,
    /// Whether it was last seen completed. Its container may then be pruned.
    has_completed: bool,
    /// The earliest time of the next repair.
    heal_at: u64,
}

/// What the flow says about judging its project.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Options {
    pub(super) startup: Startup,
    pub(super) is_scheduled: bool,
    pub(super) restart: RestartPolicy,
    /// Whether the output of a health check must stay out of the task's status, because it may contain a secret.
    pub(super) hides_check_output: bool,
}

impl Options {
    /// Whether the flow's `restart` lets a container run again that has no policy of its own.
    fn may_restart(self) -> bool {
        self.restart != RestartPolicy::Never && !self.is_scheduled
    }
}

/// The services of a project during one run.
pub(super) struct Judge {
    options: Options,
    /// Empty until the model has been loaded.
    rules: BTreeMap<String, Rules>,
    /// By container id.
    pub(super) replicas: BTreeMap<String, Replica>,
    services: BTreeMap<String, History>,
    /// The containers that this run has found. Until the first `up` has ended, it may still replace them, and so their
    /// faults are not this run's.
    inherited: Option<BTreeSet<String>>,
    has_applied: bool,
    progress: Progress,
    /// The condition of `compose up` itself.
    up: ServiceCondition,
    failed_ups: u32,
    /// The services for which a repair is in progress.
    healing: BTreeSet<String>,
    /// Whether any container has been seen running.
    has_run: bool,
    /// When the first `up` ended, until the project has been ready.
    starting_since: Option<u64>,
    /// See [`ProjectReport::final_exits`]. It begins with those of the earlier runs.
    pub(super) final_exits: BTreeMap<String, i32>,
    /// Lines for the task's log, each with its service.
    pub(super) notes: Vec<(String, String)>,
}

impl Judge {
    pub(super) fn new(options: Options) -> Self {
        Self {
            options,
            rules: BTreeMap::new(),
            replicas: BTreeMap::new(),
            services: BTreeMap::new(),
            inherited: None,
            has_applied: false,
            progress: Progress::Due(0),
            up: ServiceCondition::default(),
            failed_ups: 0,
            healing: BTreeSet::new(),
            has_run: false,
            starting_since: Some(u64::MAX),
            final_exits: BTreeMap::new(),
            notes: Vec::new(),
        }
    }

    /// Records the engine's description of a container, which has been running for `uptime_ms` if it runs.
    pub(super) fn observe(&mut self, container: Container, uptime_ms: u64, now: u64) {
        self.has_run |= container.is_up();
        match self.replicas.get_mut(&container.id) {
            Some(replica) => replica.update(container, now),
            None => drop(self.replicas.insert(container.id.clone(), Replica::new(container, uptime_ms, now))),
        }
    }

    /// Records that a container has been removed.
    pub(super) fn forget(&mut self, id: &str) {
        let Some(replica) = self.replicas.remove(id) else { return };
        let name = replica.container.service();
        let rules = self.rules.get(name).cloned().unwrap_or_default();
        if let Some(history) = self.services.get_mut(name) {
            let condition = replica.condition(&rules, self.options, u64::MAX);
            history.has_completed |= matches!(condition, ContainerCondition::Completed | ContainerCondition::Ended);
        }
    }

    /// Records that the containers observed so far are from before this run. Only the first call has an effect.
    pub(super) fn inherit(&mut self) {
        if self.inherited.is_none() {
            self.inherited = Some(self.replicas.keys().cloned().collect());
            for replica in self.replicas.values_mut() {
                let is_final = self.final_exits.contains_key(replica.container.service());
                replica.is_left_over = replica.container.state.status == Status::Exited && !is_final;
            }
        }
    }

    /// Judges every service. `is_complete` says whether each should have all its containers now.
    fn advance(&mut self, is_complete: bool, now: u64) {
        let with_containers = self.replicas.values().map(|replica| replica.container.service().to_owned());
        let names: BTreeSet<String> = with_containers.chain(self.rules.keys().cloned()).collect();
        self.services.retain(|name, _| names.contains(name));
        for name in names {
            self.track_final_exit(&name);
            let mut history = self.services.remove(&name).unwrap_or_default();
            self.advance_service(&name, &mut history, is_complete, now);
            self.services.insert(name, history);
        }
        if self.has_applied && self.services.values().all(|history| history.condition.is_ready) {
            self.starting_since = None;
        }
    }

    fn advance_service(&mut self, name: &str, history: &mut History, is_complete: bool, now: u64) {
        let rules = self.rules.get(name).cloned().unwrap_or_default();
        let (mut state, mut faults, mut count, mut has_recovered) = (ServiceState::Completed, Vec::new(), 0, true);
        let mut has_ended = false;
        for (id, replica) in self.replicas.iter_mut().filter(|(_, replica)| replica.container.service() == name) {
            let condition = replica.condition(&rules, self.options, now);
            count += 1;
            has_ended |= condition == ContainerCondition::Ended;
            has_recovered &= condition.state().works() && replica.has_proved_itself(now);
            let is_inherited = self.inherited.as_ref().is_some_and(|inherited| inherited.contains(id));
            history.condition.is_replaced |= !is_inherited;
            if !self.has_applied && is_inherited {
                state = state.max(ServiceState::Starting);
            } else {
                state = state.max(condition.state());
                faults.extend(replica.take_faults(&condition, &rules));
            }
        }
        if count > 0 {
            history.condition.has_exited_unexpectedly = has_ended;
            history.has_completed = state == ServiceState::Completed || has_ended;
        } else if history.condition.has_exited_unexpectedly {
            state = ServiceState::LeftStopped;
        } else if let Some(code) = self.final_exits.get(name) {
            history.has_completed = *code == 0;
        } else if is_complete && rules.is_awaited {
            history.has_completed = true;
        }
        let is_missing = count < rules.replicas && !history.has_completed;
        if is_missing {
            state = state.max(ServiceState::Starting);
            has_recovered = false;
        }
        let is_gone = is_missing && (is_complete || history.is_gone);
        if !std::mem::replace(&mut history.is_gone, is_gone) && is_gone {
            faults.push(Fault {
                cause: Cause::Crashed,
                text: "has lost its container".to_owned(),
                may_pass: false,
                exit_code: None,
            });
        }
        for fault in faults {
            self.notes.push((name.to_owned(), fault.text.clone()));
            history.add(name, fault, now);
        }
        if !state.works() && !self.is_starting_up(name, now) {
            history.condition.failures += std::mem::take(&mut history.tolerated);
        }
        let has_repair = !self.repairs_for(name, history, now).is_empty();
        history.settle(state, has_recovered, has_repair, now);
    }

    /// Whether the service `name` may still be crashing only because the others are not up yet.
    fn is_starting_up(&self, name: &str, now: u64) -> bool {
        let mut others = self.replicas.values().filter(|replica| replica.container.service() != name);
        self.starting_since.is_some_and(|since| {
            now < since.saturating_add(STARTUP_TOLERANCE_MS) || others.any(Replica::awaits_first_check)
        })
    }

    fn repairs_for(&self, name: &str, history: &History, now: u64) -> Vec<Repair> {
        let rules = self.rules.get(name).cloned().unwrap_or_default();
        let mut repairs = Vec::new();
        if rules.runs_once || self.held_services().contains(name) {
            return repairs;
        }
        for (id, replica) in self.replicas.iter().filter(|(_, replica)| replica.container.service() == name) {
            let is_due = match replica.condition(&rules, self.options, now) {
                ContainerCondition::Unhealthy(_) => replica.has_been_healthy,
                // The next `up` repeats a job that others wait for.
                ContainerCondition::Down(_) if rules.is_awaited => false,
                ContainerCondition::Down(_) => match replica.container.host_config.restart_policy.name {
                    Policy::No => self.options.may_restart(),
                    // Docker gives up on a container that it cannot start, as while a device is missing.
                    Policy::Always | Policy::UnlessStopped => true,
                    // After any signal from the engine, Docker no longer applies the policy.
                    Policy::OnFailure => replica.was_signalled() || !replica.container.state.error.is_empty(),
                },
                _ => false,
            };
            repairs.extend(is_due.then(|| Repair::Restart(id.clone())));
        }
        if history.is_gone && (self.options.may_restart() || rules.has_policy) {
            repairs.push(Repair::Create);
        }
        repairs
    }

    /// Returns the repairs whose backoff has expired, each with its service.
    fn due_repairs(&self, now: u64) -> Vec<(String, Repair)> {
        let due = self.services.iter().filter(|(_, history)| history.heal_at <= now);
        let of_service = |(name, history): (&String, _)| {
            Vec::from_iter(self.repairs_for(name, history, now).into_iter().map(|repair| (name.clone(), repair)))
        };
        due.flat_map(of_service).collect()
    }

    /// Whether no container runs, and none will be started again.
    fn is_idle(&self, now: u64) -> bool {
        let is_down = |replica: &Replica| matches!(replica.container.state.status, Status::Created | Status::Exited);
        self.replicas.values().all(is_down)
            && !self.states().any(ServiceState::is_stopped)
            && self.services.iter().all(|(name, history)| self.repairs_for(name, history, now).is_empty())
    }

    /// Returns the services that only another `up` can start.
    fn waiting_services(&self) -> Vec<String> {
        let is_waiting = |(name, rules): &(&String, &Rules)| {
            let mut replicas = self.replicas.values().filter(|replica| replica.container.service() == *name);
            let has_completed = self.services.get(*name).is_some_and(|history| history.has_completed);
            replicas.any(Replica::is_waiting) || (rules.is_awaited && !has_completed)
        };
        self.rules.iter().filter(is_waiting).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the ids of the containers that Docker calls unhealthy only because they were paused.
    pub(super) fn unchecked_since_pause(&self) -> Vec<String> {
        self.replicas
            .iter()
            .filter(|(_, replica)| replica.is_unchecked_since_pause())
            .map(|(id, _)| id.clone())
            .collect()
    }

    fn states(&self) -> impl Iterator<Item = ServiceState> {
        self.services.values().map(|history| history.condition.state)
    }

    /// Whether a service has failed and not recovered, even if that is tolerated so far.
    fn has_troubled_service(&self, now: u64) -> bool {
        let is_troubled = |replica: &Replica| {
            let rules = self.rules.get(replica.container.service()).cloned().unwrap_or_default();
            replica.is_troubled(&rules, self.options, now)
        };
        let is_recovering = |history: &History| history.failing_since.is_some() && !history.condition.is_ready;
        self.replicas.values().any(is_troubled) || self.services.values().any(is_recovering)
    }

    /// Describes the services and their containers. `ports` are those that the flow serves.
    pub(super) fn report(&self, ports: &[u16], now: u64) -> ProjectReport {
        let mut report = ProjectReport { up: self.up.clone(), ..ProjectReport::default() };
        for (name, history) in &self.services {
            report.services.insert(name.clone(), history.condition.clone());
            let rules = self.rules.get(name).cloned().unwrap_or_default();
            let mut replicas = Vec::from_iter(self.replicas.values().filter(|it| it.container.service() == name));
            replicas.sort_by_key(|replica| replica.container.name());
            for replica in &replicas {
                report.containers.push(replica.describe(&rules));
                if replica.condition(&rules, self.options, now) == ContainerCondition::Ready {
                    report.served.extend(ports.iter().filter(|port| replica.container.may_serve(**port)));
                }
            }
            if replicas.is_empty() && rules.replicas > 0 {
                report.containers.push(replica::describe_missing(name, &rules, history.has_completed));
            }
        }
        report
    }
}

/// One failure of a service.
struct Fault {
    cause: Cause,
    /// Continues a sentence that starts with the service.
    text: String,
    /// Whether Docker has restarted the container, so that it may work once the other services are up.
    may_pass: bool,
    exit_code: Option<i32>,
}

impl History {
    fn add(&mut self, name: &str, fault: Fault, now: u64) {
        if now >= self.last_failure + STABLE_RUN_MS && self.failing_since.is_none() {
            self.streak = 0;
        }
        self.heal_at = now + backoff_ms(self.streak);
        self.streak += 1;
        self.last_failure = now;
        self.failing_since.get_or_insert(now);
        *(if fault.may_pass { &mut self.tolerated } else { &mut self.condition.failures }) += 1;
        self.condition.exit_code = fault.exit_code;
        self.condition.fault = Some((fault.cause, format!("service '{name}' {}", fault.text)));
    }

    /// Sets the service's state from that of its containers.
    fn settle(&mut self, state: ServiceState, has_recovered: bool, has_repair: bool, now: u64) {
        // A crash loop ends only with a stable run, so that its verdict does not flap.
        let is_looping = self.streak >= CRASH_LOOP_FAILURES && now < self.last_failure + STABLE_RUN_MS;
        if state.is_stopped()
            || (has_recovered && (!is_looping || self.tolerated > 0 || state == ServiceState::Completed))
        {
            self.failing_since = None;
            self.streak = self.streak.saturating_sub(std::mem::take(&mut self.tolerated));
        }
        self.condition.is_ready = state.works() && (has_recovered || self.failing_since.is_none());
        let is_abandoned = (state == ServiceState::Failed || self.is_gone) && !has_repair;
        self.condition.state = match self.failing_since {
            None => state,
            Some(_) if self.tolerated > 0 && !state.is_failing() => ServiceState::Starting,
            Some(since) if is_looping || is_abandoned || now >= since + STABLE_RUN_MS => ServiceState::Failed,
            Some(_) => ServiceState::Failing,
        };
    }
}
