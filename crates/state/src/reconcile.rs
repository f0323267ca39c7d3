//! Computes the steps that take a worker from its last report to its desired state.
//!
//! The functions here are pure. The worker's proxy executes the steps, waits for them, and tracks their attempts.

use crate::flows::restore::instance_of;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::delivery::EventLosses;
use longshore_wire::deployment::Deployment;
use longshore_wire::level::{DURABLE_WORKERS, SAFE_CHANGES};
use longshore_wire::task::{DesiredNodeState, NodeState, TaskSpec, TaskStatus};
use longshore_wire::worker::Report;
use longshore_wire::{Digest, NodeId, TaskId};
use std::collections::BTreeSet;

/// A comparison of one worker's last report with the replicated state.
#[derive(Debug)]
pub struct Reconciliation<'a> {
    state: &'a State,
    worker: NodeId,
    report: &'a Report,
    /// The highest feature level that the worker's process supports.
    level: u32,
    desired: DesiredState,
}

impl<'a> Reconciliation<'a> {
    /// Compares the report of a worker that supports feature level `level`. Returns `None` if the worker must get no
    /// commands: it was removed, or it runs tasks that a restored state has yet to adopt.
    pub fn new(state: &'a State, worker: NodeId, level: u32, report: &'a Report) -> Option<Self> {
        let node = state.nodes().node(worker)?;
        if state.flows.would_adopt(worker, &report.tasks) {
            return None;
        }
        Some(Self { state, worker, report, level, desired: DesiredState::for_worker(state, node, level, report) })
    }

    /// The tasks that the worker should run.
    pub fn desired_tasks(&self) -> &[TaskSpec] {
        &self.desired.tasks
    }

    /// Returns the steps to execute now. `is_stopping` says whether a stop command for a task is still in flight.
    pub fn steps(&self, is_stopping: impl Fn(&TaskId) -> bool) -> Vec<Step> {
        let flows = &self.state.flows;
        // The state cannot tell which archive belongs to a version that a restore has lost.
        let runs_lost_version = self.report.tasks.iter().any(|status| {
            flows.restored_tasks().is_unmanaged(self.worker, status)
                || flows.task(&status.task).is_some_and(Task::is_kept)
        });
        let is_referenced =
            |digest: &Digest| runs_lost_version || flows.archives().version(self.worker, *digest).is_some();
        let referenced = self.report.archives.iter().copied().filter(is_referenced).collect();
        let mut steps = steps(&self.desired, self.report, &referenced);
        if self.level >= DURABLE_WORKERS {
            let archive_repairs = repair_steps(&self.desired, self.report).into_iter().chain(self.fallback_repairs());
            for repair in archive_repairs.chain(self.secret_repairs()) {
                if !steps.contains(&repair) {
                    steps.push(repair);
                }
            }
        }
        let is_too_new = |digest| self.state.flows.archives().level_of(self.worker, digest) > self.level;
        let sendable = |step: Step| match step {
            // The worker would ignore features above its level. An older version of the task keeps running.
            _ if step.archive().is_some_and(is_too_new) => None,
            // A stop command carries no revision, so a start must not overtake it.
            Step::Start(spec) if is_stopping(&spec.task) => None,
            Step::Start(spec) => self.start_step(spec),
            Step::Stop(task, ..) => self.stop_step(task),
            other => Some(other),
        };
        steps.into_iter().filter_map(sendable).collect()
    }

    /// Returns the step that stops a reported task, or `None` if it must stay, or the report will assign it again.
    fn stop_step(&self, id: TaskId) -> Option<Step> {
        let status = status_of(self.report, &id)?;
        if self.state.flows.restored_tasks().is_unmanaged(self.worker, status) {
            return None;
        }
        let mut recorded_losses = None;
        if let Some(task) = self.state.flows.task(&id).filter(|task| task.node == self.worker) {
            if self.state.flows.ended_jobs().must_reinstate(task, status) {
                return None;
            }
            // Only then are the worker's reports of the task committed, so that the counts will match.
            if self.desired.uses_deployments && task.must_stop() && task.may_run(status.revision) {
                recorded_losses = Some(task.delivery_status().map(|delivery| delivery.losses).unwrap_or_default());
            }
        }
        Some(Step::Stop(id, self.desired.grace_ms, recorded_losses))
    }

    /// Returns the step that sends a specification to the worker, or `None` if it must be withheld.
    fn start_step(&self, spec: Box<TaskSpec>) -> Option<Step> {
        let task = self.state.flows.task(&spec.task)?;
        if self.state.flows.ended_jobs().must_retry_elsewhere(task) {
            return None;
        }
        if status_of(self.report, &task.id).is_some_and(|status| task.would_inherit_losses(status)) {
            return self.stop_step(spec.task);
        }
        // A new task would start beside an unmanaged one, with the labels of the worker's old group, or without the
        // settings of its predecessor.
        let is_in_its_place = |status: &TaskStatus| {
            instance_of(&status.task) == task.instance
                && self.state.flows.restored_tasks().is_unmanaged(self.worker, status)
        };
        if status_of(self.report, &task.id).is_none()
            && (self.report.tasks.iter().any(is_in_its_place)
                || self.state.flows.grouping().must_withhold_labels(self.worker, &self.report.tasks)
                || self.state.queue().workers_awaiting_settings().any(|worker| worker == self.worker))
        {
            return None;
        }
        let lacks_secret = self.state.flows.resolver().secret_error(task).is_some();
        if !self.desired.uses_deployments {
            // A start command takes effect at once, so it would bypass the wave of a task that has a process.
            let awaits_wave = task.is_staged() && status_of(self.report, &task.id).is_some();
            return (!lacks_secret && !awaits_wave).then_some(Step::Start(spec));
        }
        // A worker that already has the task must learn that a secret is gone, so that it erases the value.
        if lacks_secret && status_of(self.report, &task.id).is_none() {
            return None;
        }
        Some(Step::Deploy(Box::new(self.state.flows.deployments().of(task)?)))
    }

    /// Returns the steps that send a task again, so that its worker erases a secret.
    fn secret_repairs(&self) -> impl Iterator<Item = Step> {
        let flows = &self.state.flows;
        let must_erase = move |task: &Task| !task.is_done() && flows.resolver().secrets_to_erase(task).next().is_some();
        let specs = self.desired.tasks.iter().filter(move |spec| {
            status_of(self.report, &spec.task).is_some_and(TaskStatus::has_unlisted_secrets)
                && flows.task(&spec.task).is_some_and(must_erase)
        });
        specs.map(|spec| Step::Start(Box::new(spec.clone())))
    }

    /// Returns the steps that resend the lost archives of the versions that tasks still run, or may return to.
    fn fallback_repairs(&self) -> Vec<Step> {
        let mut lost = Vec::new();
        for spec in &self.desired.tasks {
            let Some(status) = status_of(self.report, &spec.task) else { continue };
            let Some(deployment) = &status.deployment else { continue };
            let active = (!status.state.is_final()).then_some(deployment.version);
            // A task that has failed for good rolls back as soon as it has the archive.
            let may_roll_back = active.is_some() || status.has_failing_verdict();
            for version in active.into_iter().chain(deployment.last_good_version.filter(|_| may_roll_back)) {
                let stored = self.state.flows.apps.get(&spec.app).and_then(|app| app.versions.get(&version));
                lost.extend(stored.map(|stored| stored.digest).filter(|digest| !self.report.archives.contains(digest)));
            }
        }
        lost.into_iter().map(Step::Push).collect()
    }
}

/// What a worker should be doing, according to the replicated state.
#[derive(Debug, Clone, PartialEq)]
struct DesiredState {
    /// Whether the worker should be ready, on standby or drained.
    state: DesiredNodeState,
    /// How long tasks may take to stop, in milliseconds. `None` means the default.
    grace_ms: Option<u64>,
    /// The tasks that the worker should run.
    tasks: Vec<TaskSpec>,
    /// Whether the tasks are sent as deployments, which do not wait for their archives.
    uses_deployments: bool,
}

impl DesiredState {
    fn for_worker(state: &State, node: &Node, level: u32, report: &Report) -> Self {
        let spec = |task: &Task| {
            let spec = state.flows.deployments().spec(task)?;
            if !task.is_done() {
                return task.may_start(&report.tasks).then_some(spec);
            }
            // A finished task is never started again. The worker retains its record until the worker is drained.
            let status = status_of(report, &task.id).filter(|_| !node.is_draining())?;
            Some(TaskSpec { revision: status.revision, update: status.update, ..spec })
        };
        Self {
            state: node.desired_state,
            grace_ms: node.grace_ms,
            tasks: state.flows.tasks.desired_on(node.id).filter_map(spec).collect(),
            uses_deployments: level.min(state.level()) >= SAFE_CHANGES,
        }
    }
}

/// One step toward the desired state. The steps of one reconciliation are independent of each other.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Send this archive.
    Push(Digest),
    /// Start this task, whose archive is on the worker.
    Start(Box<TaskSpec>),
    /// Have the worker prepare this specification, and then switch to it. Its archive may be sent in parallel.
    Deploy(Box<Deployment>),
    /// Stop this task, with a grace period in milliseconds, and the losses that the state has from it.
    Stop(TaskId, Option<u64>, Option<EventLosses>),
    /// Set the worker to ready, standby or drained.
    SetState(DesiredNodeState),
    /// Delete these unused archives.
    DropArchives(Vec<Digest>),
}

/// Identifies a step while it is in progress, so that it is not started twice.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum StepKey {
    /// Sends the archive with this digest to the worker.
    Push(Digest),
    /// Starts or deploys a task. The pair is the specification's revision and update number, so that a newer start does
    /// not wait for an older one.
    Start(TaskId, (u64, u64)),
    Stop(TaskId),
    SetState(DesiredNodeState),
    DropArchives,
}

impl StepKey {
    /// The key of the step that starts or deploys this specification.
    pub fn start(spec: &TaskSpec) -> Self {
        Self::Start(spec.task.clone(), (spec.revision, spec.update))
    }
}

impl Step {
    /// The archive whose feature level the worker must support for this step.
    fn archive(&self) -> Option<Digest> {
        match self {
            Self::Push(digest) => Some(*digest),
            Self::Start(spec) => Some(spec.digest),
            Self::Deploy(deployment) => Some(deployment.spec.digest),
            _ => None,
        }
    }

    /// Returns the identity under which this step is tracked while it is in progress.
    pub fn key(&self) -> StepKey {
        match self {
            Self::Push(digest) => StepKey::Push(*digest),
            Self::Start(spec) => StepKey::start(spec),
            Self::Deploy(deployment) => StepKey::start(&deployment.spec),
            Self::Stop(task, ..) => StepKey::Stop(task.clone()),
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

fn status_of<'a>(report: &'a Report, task: &TaskId) -> Option<&'a TaskStatus> {
    report.tasks.iter().find(|status| status.task == *task)
}

/// Returns the steps from `report` to the desired state, with [`Step::Start`] for every task that must be sent.
/// `referenced` holds the reported archives that some app references.
fn steps(desired: &DesiredState, report: &Report, referenced: &BTreeSet<Digest>) -> Vec<Step> {
    let desired_tasks = &desired.tasks;
    let mut steps = Vec::new();
    if !satisfies(report.state, desired.state) {
        steps.push(Step::SetState(desired.state));
    }
    let mut pushed = BTreeSet::new();
    for spec in desired_tasks {
        // A higher revision on the worker means that this node's state is behind, and will catch up.
        let status = status_of(report, &spec.task);
        if status.is_some_and(|status| (status.revision, status.update) >= (spec.revision, spec.update)) {
            continue;
        }
        let has_archive = report.archives.contains(&spec.digest);
        if has_archive || desired.uses_deployments {
            steps.push(Step::Start(Box::new(spec.clone())));
        }
        if !has_archive && pushed.insert(spec.digest) {
            steps.push(Step::Push(spec.digest));
        }
    }
    let extra = report.tasks.iter().filter(|status| desired_tasks.iter().all(|spec| spec.task != status.task));
    steps.extend(extra.map(|status| Step::Stop(status.task.clone(), desired.grace_ms, None)));
    // Delete archives only on an idle worker: during a change, an archive may be needed again shortly.
    let unused: Vec<_> = report.archives.iter().filter(|digest| !referenced.contains(digest)).copied().collect();
    if steps.is_empty() && !unused.is_empty() {
        steps.push(Step::DropArchives(unused));
    }
    steps
}

/// Returns the steps that send the missing archives of tasks that the worker already has, if they may still start a
/// process. Such an archive was lost, or belongs to a deployment that is waiting for it.
fn repair_steps(desired: &DesiredState, report: &Report) -> Vec<Step> {
    let is_live = |spec: &&TaskSpec| status_of(report, &spec.task).is_some_and(|status| !status.state.is_final());
    let missing = desired.tasks.iter().filter(|spec| !report.archives.contains(&spec.digest));
    missing.filter(is_live).map(|spec| Step::Push(spec.digest)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::task::TaskState;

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
            deployment: None,
            delivery: None,
        };
        Report {
            state: NodeState::Ready,
            tasks: tasks.iter().map(status).collect(),
            archives: archives.iter().map(|digest| Digest([*digest; 32])).collect(),
        }
    }

    /// Returns the desired state of a ready worker that should run these tasks, sent as plain start commands.
    fn desired_state(tasks: &[TaskSpec]) -> DesiredState {
        DesiredState { state: DesiredNodeState::Ready, grace_ms: None, tasks: tasks.to_vec(), uses_deployments: false }
    }

    #[test]
    fn state_is_set_until_the_worker_reports_it() {
        let drained = DesiredState { state: DesiredNodeState::Drained, ..desired_state(&[]) };
        let steps_for = |state| steps(&drained, &Report { state, ..report(&[], &[]) }, &BTreeSet::new());
        for state in [NodeState::Ready, NodeState::Standby] {
            assert_eq!(steps_for(state), [Step::SetState(DesiredNodeState::Drained)]);
        }
        assert_eq!((steps_for(NodeState::Stopping), steps_for(NodeState::Stopped)), (vec![], vec![]));
        let stopped = Report { state: NodeState::Stopped, ..report(&[], &[]) };
        assert_eq!(steps(&desired_state(&[]), &stopped, &BTreeSet::new()), [Step::SetState(DesiredNodeState::Ready)]);
    }

    #[test]
    fn missing_archive_is_pushed_once_before_its_tasks_start() {
        let desired = [spec("a-1", 5, 7), spec("b-1", 5, 7)];
        assert_eq!(steps(&desired_state(&desired), &report(&[], &[]), &BTreeSet::new()), [Step::Push(Digest([7; 32]))]);
        let started = steps(&desired_state(&desired), &report(&[("b-1", 5)], &[7]), &BTreeSet::from([Digest([7; 32])]));
        assert_eq!(started, [Step::Start(Box::new(desired[0].clone()))]);
    }

    #[test]
    fn deployment_is_sent_at_once_and_its_archive_until_it_arrives() {
        let desired = DesiredState { uses_deployments: true, ..desired_state(&[spec("a-1", 5, 7)]) };
        let push = Step::Push(Digest([7; 32]));
        let start = Step::Start(Box::new(desired.tasks[0].clone()));
        assert_eq!(steps(&desired, &report(&[("a-1", 4)], &[]), &BTreeSet::new()), [start, push.clone()]);
        let acknowledged = report(&[("a-1", 5)], &[]);
        assert_eq!(steps(&desired, &acknowledged, &BTreeSet::new()), []);
        assert_eq!(repair_steps(&desired, &acknowledged), [push]);
    }

    #[test]
    fn lost_archive_of_a_running_task_is_sent_again() {
        let desired = desired_state(&[spec("a-1", 5, 7)]);
        assert_eq!(repair_steps(&desired, &report(&[("a-1", 5)], &[])), [Step::Push(Digest([7; 32]))]);
        assert_eq!(repair_steps(&desired, &report(&[("a-1", 5)], &[7])), []);
    }

    #[test]
    fn task_is_started_only_if_its_reported_revision_is_older() {
        let referenced = BTreeSet::from([Digest([7; 32])]);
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
        let referenced = BTreeSet::new();
        let stop = Step::Stop(TaskId("a-1".to_owned()), Some(5000), None);
        let with_grace = DesiredState { grace_ms: Some(5000), ..desired_state(&[]) };
        assert_eq!(steps(&with_grace, &report(&[("a-1", 5)], &[7]), &referenced), [stop]);
        assert_eq!(
            steps(&desired_state(&[]), &report(&[], &[7]), &referenced),
            [Step::DropArchives(vec![Digest([7; 32])])]
        );
    }
}
