//! What the conditions of a project's services mean for its task.
//!
//! A service that was failing before a change is *excused*: it impairs the task, but does not count against the change.

use crate::tasks::runtimes::compose::report::{ProjectReport, ServiceCondition, ServiceState};
use longshore_wire::verdict::{Cause, Course};
use std::collections::{BTreeMap, BTreeSet};

/// The key of `compose up` itself among the services.
const UP: &str = "";

/// What the task remembers from before a report. The judge brings it up to date.
pub(crate) struct Baseline<'a> {
    pub(crate) excused: &'a mut BTreeSet<String>,
    /// How many failures of each service have been counted in this run.
    pub(crate) counted_failures: &'a mut BTreeMap<String, u32>,
    /// Whether any specification has worked on this worker.
    pub(crate) has_last_good: bool,
    /// Whether this specification has.
    pub(crate) has_been_healthy: bool,
    pub(crate) may_restart: bool,
}

/// A failure that counts against the task, and that no earlier report has shown.
pub(crate) struct NewFailure {
    /// `None` for `compose up` itself.
    pub(crate) service: Option<String>,
    pub(crate) fault: (Cause, String),
    pub(crate) exit_code: Option<i32>,
    pub(crate) restarts: u32,
}

#[derive(Debug, Clone)]
pub(crate) struct ProjectVerdict {
    pub(crate) report: ProjectReport,
    /// Whether the task's start is over.
    pub(crate) is_ready: bool,
    /// The worst state among the services that count.
    worst: ServiceState,
    /// Describes that service.
    pub(crate) reason: Option<String>,
    /// Names the services that do not work, although the task has not failed for them.
    pub(crate) impairment: Option<String>,
}

impl ProjectVerdict {
    pub(crate) fn judge(report: ProjectReport, mut baseline: Baseline<'_>) -> (Self, Vec<NewFailure>) {
        if !baseline.has_last_good {
            // A change of a service is then an attempt to repair it.
            baseline.excused.retain(|name| report.services.get(name).is_none_or(|it| !it.is_replaced));
        }
        let count = |(name, condition)| baseline.count(name, condition, report.final_exits.contains_key(name));
        let failures = conditions(&report).filter_map(count).collect();
        let counted = || conditions(&report).filter(|(name, _)| !baseline.excused.contains(*name));
        // A project that has worked is running after a boot, even if one of its services fails then.
        let is_ready = counted().all(|(_, it)| it.is_ready || (baseline.has_been_healthy && is_broken(it.state)));
        let worst = counted().max_by_key(|(_, condition)| condition.state);
        let (worst, reason) = match worst {
            // The impairment names it.
            Some((_, condition)) if condition.state == ServiceState::LeftStopped => (condition.state, None),
            Some((name, condition)) => (condition.state, describe(name, condition)),
            None => Default::default(),
        };
        let impairment = impairment(&report, baseline.excused);
        (Self { report, is_ready, worst, reason, impairment }, failures)
    }

    /// Whether a service that counts has failed, is stopped, or waits for one that has.
    pub(crate) fn is_troubled(&self) -> bool {
        self.worst > ServiceState::Starting
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.worst.is_failing()
    }

    /// Returns how the project has fared since its latest failure. `of_flow` is the same by the flow's own health check.
    pub(crate) fn course(&self, of_flow: Course) -> Course {
        match self.worst {
            ServiceState::Failed => Course::Persistent,
            ServiceState::Failing => Course::Retrying,
            // The check may fail only because a service is starting or stopped.
            state if !state.works() && of_flow == Course::Persistent => Course::Retrying,
            _ => of_flow,
        }
    }

    pub(crate) fn has_working_service(&self) -> bool {
        self.services_that(|state| state == ServiceState::Ready).next().is_some()
    }

    /// Names the services that are failing, whether or not the task has failed for them, or were left stopped.
    pub(crate) fn down_services(&self) -> Vec<String> {
        self.services_that(|state| state >= ServiceState::LeftStopped).cloned().collect()
    }

    pub(crate) fn excuse_broken_services(&self, excused: &mut BTreeSet<String>) {
        excused.extend(self.services_that(is_broken).cloned());
    }

    pub(crate) fn count_working_services_again(&self, excused: &mut BTreeSet<String>) {
        excused.retain(|name| self.report.services.get(name).is_some_and(|condition| !condition.state.works()));
    }

    fn services_that(&self, matches: fn(ServiceState) -> bool) -> impl Iterator<Item = &String> {
        self.report.services.iter().filter(move |(_, condition)| matches(condition.state)).map(|(name, _)| name)
    }
}

impl Baseline<'_> {
    fn count(&mut self, name: &str, condition: &ServiceCondition, is_final: bool) -> Option<NewFailure> {
        let new = condition.failures.saturating_sub(self.counted_failures.get(name).copied().unwrap_or(0));
        if condition.failures > 0 {
            self.counted_failures.insert(name.to_owned(), condition.failures);
        }
        if new == 0 || self.excused.contains(name) {
            return None;
        }
        let stays_down = is_final || (!self.may_restart && condition.state == ServiceState::Failed);
        Some(NewFailure {
            service: (name != UP).then(|| name.to_owned()),
            fault: condition.fault.clone()?,
            exit_code: condition.exit_code,
            restarts: if name == UP || stays_down { 0 } else { new },
        })
    }
}

fn impairment(report: &ProjectReport, excused: &BTreeSet<String>) -> Option<String> {
    let impaired = report.services.iter().filter(|(name, condition)| match condition.state {
        ServiceState::LeftStopped => true,
        state => excused.contains(*name) && !state.works(),
    });
    let unrecovered = |name| format!("service '{name}' has not recovered yet");
    let impaired = impaired.map(|(name, it)| describe(name, it).unwrap_or_else(|| unrecovered(name)));
    let impaired = Vec::from_iter(impaired.chain(report.warnings.iter().cloned()));
    (!impaired.is_empty()).then(|| impaired.join("; "))
}

fn conditions(report: &ProjectReport) -> impl Iterator<Item = (&str, &ServiceCondition)> {
    [(UP, &report.up)].into_iter().chain(report.services.iter().map(|(name, condition)| (name.as_str(), condition)))
}

fn is_broken(state: ServiceState) -> bool {
    state.is_failing() || state == ServiceState::Waiting
}

fn describe(name: &str, condition: &ServiceCondition) -> Option<String> {
    match condition.state {
        ServiceState::Completed | ServiceState::Ready => None,
        // Each new message is an entry in the cluster's log, so an ordinary start has none.
        ServiceState::Starting | ServiceState::Failing | ServiceState::Failed => {
            condition.fault.as_ref().map(|(_, message)| message.clone())
        }
        ServiceState::Waiting => Some("a service waits for those that it depends on".to_owned()),
        ServiceState::LeftStopped if condition.has_exited_unexpectedly => Some(format!(
            "service '{name}' exited with code 0 after it had kept running; declare `restart: always` for a server, or `restart: \"no\"` for a job"
        )),
        ServiceState::Stopped | ServiceState::LeftStopped => {
            Some(format!("service '{name}' was stopped through Docker"))
        }
    }
}
