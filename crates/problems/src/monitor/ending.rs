//! Decides how a case has ended. Its finding also disappears if someone stops or removes what was broken.

use crate::finding::{Finding, PROCESS_KINDS};
use crate::scan::Scan;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_state::{CaseId, DesiredInstanceState, OpenCase, Task};
use longshore_wire::deployment::MIN_READY_TIME_MS;
use longshore_wire::task::{DesiredNodeState, TaskState};
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ending {
    Recovered,
    /// It remains as a warning.
    Downgraded,
    /// It was a past incident, which has been dismissed or has expired.
    Dismissed,
    Drained,
    Removed,
    Stopped,
}

impl Ending {
    /// Returns `None` while an announcement would wrongly say that the site works.
    pub(super) fn of(scan: &Scan, case: &CaseId, open: &OpenCase) -> Option<Self> {
        let (state, (problem, worker)) = (&scan.inputs.state, case);
        let node = worker.map(|worker| state.nodes().node(worker));
        let instance = problem.name.as_deref().filter(|_| problem.subject == Subject::Instance.to_string());
        let is_stopped = |name| {
            let has_task = |worker| state.flows().tasks().at(name, worker).is_some_and(Task::should_run);
            let is_about_process =
                PROCESS_KINDS.iter().chain([&Kind::TaskMissing]).any(|kind| kind.to_string() == problem.kind);
            state.flows().instances().get(name).is_none_or(|it| it.desired_state != DesiredInstanceState::Running)
                || (is_about_process && !worker.is_some_and(has_task))
        };
        let is_same = |finding: &Finding| finding.name == problem.name && finding.kind.to_string() == problem.kind;
        Some(match node {
            _ if open.facts.occurred_ms.is_some() => Self::Dismissed,
            Some(None) => Self::Removed,
            Some(Some(node)) if node.desired_state == DesiredNodeState::Drained => Self::Drained,
            _ if instance.is_some_and(is_stopped) => Self::Stopped,
            Some(Some(node)) if state.flows().tasks().on(node.id).any(|task| holds_up(scan, case, task)) => {
                return None;
            }
            Some(Some(node)) if scan.findings_on(node.id).any(is_same) => Self::Downgraded,
            None if scan.findings.iter().any(is_same) => Self::Downgraded,
            _ => Self::Recovered,
        })
    }

    /// The value of the event's field `ending`.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Recovered => "recovered",
            Self::Downgraded => "downgraded",
            Self::Dismissed => "dismissed",
            Self::Drained => "drained",
            Self::Removed => "removed",
            Self::Stopped => "stopped",
        }
    }

    /// The start of the event's text.
    pub(super) const fn label(self) -> &'static str {
        match self {
            Self::Recovered => "resolved",
            Self::Downgraded => "closed, and now only a warning",
            Self::Dismissed => "closed, because it was dismissed or is a day old",
            Self::Drained => "closed, because the worker is drained",
            Self::Removed => "closed, because the worker was removed",
            Self::Stopped => "closed, because it was stopped, paused or moved",
        }
    }
}

/// Whether a case may be absent only because the node that would report it does not. It is then not known to be over.
pub(super) fn is_out_of_sight(scan: &Scan, (problem, worker): &CaseId) -> bool {
    let (inputs, state) = (&scan.inputs, &scan.inputs.state);
    let name = problem.name.as_deref().unwrap_or_default();
    let is_about = |subject: Subject| problem.subject == subject.to_string();
    let reports = |control| inputs.diagnostics.get(&control).is_some_and(Result::is_ok);
    if is_about(Subject::ControlNode) {
        return state.nodes().nodes_named(name).any(|node| node.is_control() && !reports(node.id));
    }
    let Some(worker) = worker.filter(|worker| state.nodes().node(*worker).is_some()) else { return false };
    if is_about(Subject::Instance) {
        let has_task = state.flows().tasks().at(name, worker).is_some_and(|task| task.should_run());
        has_task && !inputs.is_worker_connected(worker)
    } else if problem.kind == Kind::WorkerOffline.to_string() {
        false
    } else {
        !inputs.is_worker_connected(worker) || state.nodes().owner_of(worker).is_none_or(|(owner, _)| !reports(owner))
    }
}

/// Whether a task delays the end of a case on its worker. The task's own cases last until it works. Those of its machine
/// last until it works, or has an announced problem itself.
fn holds_up(scan: &Scan, (problem, _): &CaseId, task: &Task) -> bool {
    let is_fault = |it: &&Finding| it.is_critical() && it.is_about(task) && PROCESS_KINDS.contains(&it.kind);
    let mut faults = scan.findings_on(task.node).filter(is_fault).peekable();
    let is_down = faults.peek().is_some() || is_starting(scan, task);
    let is_open =
        |it: &Finding| scan.inputs.state.open_problems().contains(&(Arc::new(it.problem_id()), Some(task.node)));
    // A worker that prepares a failed adoption again stops reporting the failure, although it has adopted nothing yet.
    let is_unadopted = task.is_hand_run() && problem.kind == Kind::ChangeFailed.to_string();
    // A new task has a new deadline for its first run, but the site is still without a successful one.
    let awaits_success = problem.kind == Kind::RunOverdue.to_string()
        && task.schedule_status().is_none_or(|schedule| schedule.results.iter().all(|run| run.failure.is_some()))
        && scan.inputs.state.flows().catalog().schedule_of(task).is_some();
    match &problem.name {
        Some(name) => *name == task.instance && (is_unadopted || awaits_success || is_down),
        None => is_down && !faults.any(is_open),
    }
}

fn is_starting(scan: &Scan, task: &Task) -> bool {
    let inputs = &scan.inputs;
    let view = inputs.state.flows().task_views().of(task, inputs.worker_state(task.node), inputs.now_ms);
    task.should_run()
        && match view.state {
            TaskState::Pending | TaskState::Starting | TaskState::Fetching => task.down_since_ms().is_some(),
            TaskState::Running => view.since_ms.is_some_and(|it| inputs.now_ms.abs_diff(it) < MIN_READY_TIME_MS),
            shown => shown == TaskState::Stopping,
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scan::Inputs;
    use longshore_wire::NodeId;
    use longshore_wire::adoption::AdoptionStage;
    use longshore_wire::deployment::DeploymentStatus;
    use serde_json::json;

    fn task(state: &str, adoption: Option<AdoptionStage>) -> Task {
        let deployment = DeploymentStatus { adoption, ..DeploymentStatus::default() };
        let status = json!({
            "task": "shop-1", "revision": 1, "state": state, "restarts": 0, "since_ms": 0, "deployment": deployment,
        });
        let task = json!({
            "id": "shop-1", "instance": "shop", "app": "shop", "version": 1, "node": NodeId::from_u128(1),
            "revision": 1, "oldest": 1, "update": 0, "assigned": true, "exclusive": false, "leased": false,
            "partitions": {}, "leaving": {}, "status": status,
        });
        serde_json::from_value(task).unwrap()
    }

    #[test]
    fn outage_of_a_worker_is_not_resolved_before_the_crash_of_its_project_is_announced() {
        let task = task("running", None);
        let offline = Finding { name: None, ..Finding::for_task(Kind::WorkerOffline, &task, "", "") };
        let case = (Arc::new(offline.problem_id()), Some(task.node));
        let stays_open =
            |findings| holds_up(&Scan::from_findings(Inputs::default(), findings, Vec::new()), &case, &task);
        assert!(stays_open(vec![Finding::for_task(Kind::TaskCrashing, &task, "", "").critical()]));
        assert!(!stays_open(Vec::new()));
    }

    #[test]
    fn failed_adoption_is_not_resolved_while_the_old_project_serves() {
        let stays_open = |adoption, kind| {
            let task = task("pending", adoption);
            let case = (Arc::new(Finding::for_task(kind, &task, "", "").problem_id()), Some(task.node));
            holds_up(&Scan::from_findings(Inputs::default(), Vec::new(), Vec::new()), &case, &task)
        };
        assert!(stays_open(Some(AdoptionStage::HandRun), Kind::ChangeFailed));
        assert!(!stays_open(Some(AdoptionStage::HandRun), Kind::TaskPending), "the site serves again");
        assert!(!stays_open(None, Kind::ChangeFailed));
    }
}
