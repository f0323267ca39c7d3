//! Computes the steps that take a worker from its last report to its desired state.
//!
//! The functions here are pure. The actor executes the steps, waits for them, and tracks their attempts.

use longshore_state::{Node, State, Task};
use longshore_wire::task::{DesiredNodeState, NodeState, TaskSpec};
use longshore_wire::worker::Report;
use longshore_wire::{Digest, TaskId};
use std::collections::HashSet;

/// What a worker should be doing, according to the replicated state.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DesiredState {
    /// Whether the worker should be ready, on standby or drained.
    pub(crate) state: DesiredNodeState,
    /// How long tasks may take to stop, in milliseconds. `None` means the default.
    pub(crate) grace_ms: Option<u64>,
    /// The tasks that the worker should run.
    pub(crate) tasks: Vec<TaskSpec>,
}

impl DesiredState {
    pub(crate) fn for_worker(state: &State, node: &Node, report: &Report) -> Self {
        let spec = |task: &Task| {
            let spec = state.task_spec(task)?;
            if !task.is_done() {
                return state.may_start(task, &report.tasks).then_some(spec);
            }
            // A finished task is never started again. The worker retains its record until the worker is drained.
            let status = report.tasks.iter().find(|status| status.task == task.id && !node.is_draining())?;
            Some(TaskSpec { revision: status.revision, update: status.update, ..spec })
        };
        Self {
            state: node.desired_state,
            grace_ms: node.grace_ms,
            tasks: state.desired_tasks_on(node.id).filter_map(spec).collect(),
        }
    }
}

/// One step toward the desired state. The steps of one reconciliation are independent of each other.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// Deliver this archive. The tasks that need it are started in a later reconciliation.
    Push(Digest),
    /// Start this task.
    Start(Box<TaskSpec>),
    /// Stop this task, with a grace period in milliseconds.
    Stop(TaskId, Option<u64>),
    /// Set the worker to ready, standby or drained.
    SetState(DesiredNodeState),
    /// Delete these unused archives.
    DropArchives(Vec<Digest>),
}

/// Identifies a step while it is in progress, so that it is not started twice.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum StepKey {
    /// Delivers the archive with this digest to the worker.
    Push(Digest),
    /// Starts a task. The pair is the specification's revision and update number, so that a newer start does not wait
    /// for an older one.
    Start(TaskId, (u64, u64)),
    Stop(TaskId),
    SetState(DesiredNodeState),
    DropArchives,
}

impl Step {
    /// The archive whose feature level the worker must support for this step.
    pub(crate) fn archive(&self) -> Option<Digest> {
        match self {
            Self::Push(digest) => Some(*digest),
            Self::Start(spec) => Some(spec.digest),
            _ => None,
        }
    }

    /// Returns the identity under which this step is tracked while it is in progress.
    pub(crate) fn key(&self) -> StepKey {
        match self {
            Self::Push(digest) => StepKey::Push(*digest),
            Self::Start(spec) => StepKey::Start(spec.task.clone(), (spec.revision, spec.update)),
            Self::Stop(task, _) => StepKey::Stop(task.clone()),
            Self::SetState(desired) => StepKey::SetState(*desired),
            Self::DropArchives(_) => StepKey::DropArchives,
        }
    }
}

/// Whether a worker's reported state satisfies the desired one.
fn satisfies(reported: NodeState, desired: DesiredNodeState) -> bool {
    match desired {
        DesiredNodeState::Ready => !matches!(reported, NodeState::Standby | NodeState::Stopping | NodeState::Stopped),
        DesiredNodeState::Standby => reported == NodeState::Standby,
        DesiredNodeState::Drained => matches!(reported, NodeState::Stopping | NodeState::Stopped),
    }
}

/// Returns the steps from `report` to the desired state. `referenced` holds the archives that some app references.
pub(crate) fn steps(desired: &DesiredState, report: &Report, referenced: &HashSet<Digest>) -> Vec<Step> {
    let desired_tasks = &desired.tasks;
    let mut steps = Vec::new();
    if !satisfies(report.state, desired.state) {
        steps.push(Step::SetState(desired.state));
    }
    let mut pushed = HashSet::new();
    for spec in desired_tasks {
        // A higher revision on the worker means that this node's state is behind, and will catch up.
        if report
            .tasks
            .iter()
            .any(|status| status.task == spec.task && (status.revision, status.update) >= (spec.revision, spec.update))
        {
            continue;
        }
        if report.archives.contains(&spec.digest) {
            steps.push(Step::Start(Box::new(spec.clone())));
        } else if pushed.insert(spec.digest) {
            steps.push(Step::Push(spec.digest));
        }
    }
    let extra = report.tasks.iter().filter(|status| desired_tasks.iter().all(|spec| spec.task != status.task));
    steps.extend(extra.map(|status| Step::Stop(status.task.clone(), desired.grace_ms)));
    // Delete archives only on an idle worker: during a change, an archive may be needed again shortly.
    let unused: Vec<_> = report.archives.iter().filter(|digest| !referenced.contains(digest)).copied().collect();
    if steps.is_empty() && !unused.is_empty() {
        steps.push(Step::DropArchives(unused));
    }
    steps
}

/// Returns the steps that deliver again the archives that the worker has lost, if their tasks may still restart.
pub(crate) fn repair_steps(desired: &DesiredState, report: &Report) -> Vec<Step> {
    let is_live =
        |spec: &&TaskSpec| report.tasks.iter().any(|status| status.task == spec.task && !status.state.is_final());
    let lost = desired.tasks.iter().filter(|spec| !report.archives.contains(&spec.digest));
    lost.filter(is_live).map(|spec| Step::Push(spec.digest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::task::{NodeState, TaskState, TaskStatus};

    /// Returns a task specification whose archive digest consists of the byte `digest`.
    fn spec(task: &str, revision: u64, digest: u8) -> TaskSpec {
        TaskSpec { revision, ..TaskSpec::empty(TaskId(task.to_owned()), Digest([digest; 32])) }
    }

    /// Returns a worker report with these running tasks (id and revision) and archives (digest bytes).
    fn report(tasks: &[(&str, u64)], archives: &[u8]) -> Report {
        let status = |(task, revision): &(&str, u64)| TaskStatus {
            task: TaskId((*task).to_owned()),
            revision: *revision,
            state: TaskState::Running,
            restarts: 0,
            exit_code: None,
            since_ms: 0,
            message: None,
            health: None,
            schedule: None,
            update: 0,
            partitions: vec![],
        };
        Report {
            state: NodeState::Ready,
            tasks: tasks.iter().map(status).collect(),
            archives: archives.iter().map(|digest| Digest([*digest; 32])).collect(),
        }
    }

    fn desired_state(tasks: &[TaskSpec]) -> DesiredState {
        DesiredState { state: DesiredNodeState::Ready, grace_ms: None, tasks: tasks.to_vec() }
    }

    #[test]
    fn state_is_set_until_the_worker_reports_it() {
        let drained = DesiredState { state: DesiredNodeState::Drained, ..desired_state(&[]) };
        let steps_for = |state| steps(&drained, &Report { state, ..report(&[], &[]) }, &HashSet::new());
        for state in [NodeState::Ready, NodeState::Standby] {
            assert_eq!(steps_for(state), [Step::SetState(DesiredNodeState::Drained)]);
        }
        assert_eq!((steps_for(NodeState::Stopping), steps_for(NodeState::Stopped)), (vec![], vec![]));
        let stopped = Report { state: NodeState::Stopped, ..report(&[], &[]) };
        assert_eq!(steps(&desired_state(&[]), &stopped, &HashSet::new()), [Step::SetState(DesiredNodeState::Ready)]);
    }

    #[test]
    fn missing_archive_is_pushed_once_before_its_tasks_start() {
        let desired = [spec("a-1", 5, 7), spec("b-1", 5, 7)];
        assert_eq!(steps(&desired_state(&desired), &report(&[], &[]), &HashSet::new()), [Step::Push(Digest([7; 32]))]);
        let started = steps(&desired_state(&desired), &report(&[("b-1", 5)], &[7]), &HashSet::from([Digest([7; 32])]));
        assert_eq!(started, [Step::Start(Box::new(desired[0].clone()))]);
    }

    #[test]
    fn lost_archive_of_a_running_task_is_sent_again() {
        let desired = desired_state(&[spec("a-1", 5, 7)]);
        assert_eq!(repair_steps(&desired, &report(&[("a-1", 5)], &[])), [Step::Push(Digest([7; 32]))]);
        assert_eq!(repair_steps(&desired, &report(&[("a-1", 5)], &[7])), []);
    }

    #[test]
    fn task_is_started_only_if_its_reported_revision_is_older() {
        let referenced = HashSet::from([Digest([7; 32])]);
        let desired = [spec("a-1", 5, 7)];
        assert_eq!(steps(&desired_state(&desired), &report(&[("a-1", 5)], &[7]), &referenced), []);
        let updated = [TaskSpec { update: 9, ..spec("a-1", 5, 7) }];
        assert_eq!(steps(&desired_state(&updated), &report(&[("a-1", 5)], &[7]), &referenced).len(), 1);
        assert_eq!(steps(&desired_state(&desired), &report(&[("a-1", 6)], &[7]), &referenced), []);
        assert_eq!(
            steps(&desired_state(&desired), &report(&[("a-1", 4)], &[7]), &referenced),
            [Step::Start(Box::new(desired[0].clone()))]
        );
    }

    #[test]
    fn unwanted_tasks_and_archives_are_removed() {
        let referenced = HashSet::new();
        let stop = Step::Stop(TaskId("a-1".to_owned()), Some(5000));
        let with_grace = DesiredState { grace_ms: Some(5000), ..desired_state(&[]) };
        assert_eq!(steps(&with_grace, &report(&[("a-1", 5)], &[7]), &referenced), [stop]);
        assert_eq!(
            steps(&desired_state(&[]), &report(&[], &[7]), &referenced),
            [Step::DropArchives(vec![Digest([7; 32])])]
        );
    }
}
