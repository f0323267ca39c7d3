//! Computes the steps that take a worker from its last report to its desired state.
//!
//! A worker below the floor keeps its tasks, and is only told to stop one or to change its state.
//!
//! The functions here are pure. The worker's proxy executes the steps, waits for them, and tracks their attempts.

use crate::flows::restore::instance_of;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::delivery::EventLosses;
use longshore_wire::deployment::Deployment;
use longshore_wire::level::FLOOR;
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
        Some(Self { state, worker, report, level, desired: DesiredState::for_worker(state, node, report) })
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
        let repairs = repair_needs(&self.desired, self.report).into_iter().chain(self.fallback_repairs());
        let mut needs = needs(&self.desired, self.report, &referenced);
        for repair in repairs.chain(self.secret_repairs()) {
            if !needs.contains(&repair) {
                needs.push(repair);
            }
        }
        // The worker would ignore features above its level. An older version of the task keeps running.
        let is_too_new = |digest| self.level < FLOOR || flows.archives().level_of(self.worker, digest) > self.level;
        let step = |need| match need {
            Need::Archive(digest) => (!is_too_new(digest)).then_some(Step::Push(digest)),
            // A stop command carries no revision, so a deployment must not overtake it.
            Need::Task(spec) if is_too_new(spec.digest) || is_stopping(&spec.task) => None,
            Need::Task(spec) => self.deploy_step(&spec.task),
            Need::Stop(task) => self.stop_step(task.clone()),
            Need::State(desired) => Some(Step::SetState(desired)),
            Need::DropArchives(digests) => (self.level >= FLOOR).then_some(Step::DropArchives(digests)),
        };
        needs.into_iter().filter_map(step).collect()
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
            if task.must_stop() && task.may_run(status.revision) {
                recorded_losses = Some(task.delivery_status().map(|delivery| delivery.losses).unwrap_or_default());
            }
        }
        Some(Step::Stop(id, self.desired.grace_ms, recorded_losses))
    }

    /// Returns the step that sends a specification to the worker, or `None` if it must be withheld.
    fn deploy_step(&self, id: &TaskId) -> Option<Step> {
        let task = self.state.flows.task(id)?;
        if self.state.flows.ended_jobs().must_retry_elsewhere(task) {
            return None;
        }
        if status_of(self.report, &task.id).is_some_and(|status| task.would_inherit_losses(status)) {
            return self.stop_step(id.clone());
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
        // A worker that already has the task must learn that a secret is gone, so that it erases the value. An import
        // needs the task too.
        if lacks_secret
            && status_of(self.report, &task.id).is_none()
            && !self.state.flows.resolver().awaits_import(task)
        {
            return None;
        }
        Some(Step::Deploy(Box::new(self.state.flows.deployments().of(task)?)))
    }

    /// Returns the tasks to send again, so that their worker erases a secret.
    fn secret_repairs(&self) -> impl Iterator<Item = Need<'_>> {
        let flows = &self.state.flows;
        let must_erase = move |task: &Task| !task.is_done() && flows.resolver().secrets_to_erase(task).next().is_some();
        let specs = self.desired.tasks.iter().filter(move |spec| {
            status_of(self.report, &spec.task).is_some_and(TaskStatus::has_unlisted_secrets)
                && flows.task(&spec.task).is_some_and(must_erase)
        });
        specs.map(Need::Task)
    }

    /// Returns the lost archives of the versions that tasks still run, or may return to.
    fn fallback_repairs(&self) -> Vec<Need<'_>> {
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
        lost.into_iter().map(Need::Archive).collect()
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
}

impl DesiredState {
    fn for_worker(state: &State, node: &Node, report: &Report) -> Self {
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
        }
    }
}

/// A difference between a worker's report and its desired state.
#[derive(Debug, PartialEq)]
enum Need<'a> {
    Archive(Digest),
    Task(&'a TaskSpec),
    Stop(&'a TaskId),
    State(DesiredNodeState),
    DropArchives(Vec<Digest>),
}

/// One step toward the desired state. The steps of one reconciliation are independent of each other.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Send this archive.
    Push(Digest),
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
    /// Deploys a task. The pair is the specification's revision and update number, so that a newer start does
    /// not wait for an older one.
    Start(TaskId, (u64, u64)),
    Stop(TaskId),
    SetState(DesiredNodeState),
    DropArchives,
}

impl StepKey {
    /// The key of the step that deploys this specification.
    pub fn start(spec: &TaskSpec) -> Self {
        Self::Start(spec.task.clone(), (spec.revision, spec.update))
    }
}

impl Step {
    /// Returns the identity under which this step is tracked while it is in progress.
    pub fn key(&self) -> StepKey {
        match self {
            Self::Push(digest) => StepKey::Push(*digest),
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

/// Compares `report` with the desired state. `referenced` holds the reported archives that some app references.
fn needs<'a>(desired: &'a DesiredState, report: &'a Report, referenced: &BTreeSet<Digest>) -> Vec<Need<'a>> {
    let mut needs = Vec::new();
    if !satisfies(report.state, desired.state) {
        needs.push(Need::State(desired.state));
    }
    let mut missing = BTreeSet::new();
    for spec in &desired.tasks {
        // A higher revision on the worker means that this node's state is behind, and will catch up.
        let status = status_of(report, &spec.task);
        if status.is_some_and(|status| (status.revision, status.update) >= (spec.revision, spec.update)) {
            continue;
        }
        needs.push(Need::Task(spec));
        if !report.archives.contains(&spec.digest) && missing.insert(spec.digest) {
            needs.push(Need::Archive(spec.digest));
        }
    }
    let extra = report.tasks.iter().filter(|status| desired.tasks.iter().all(|spec| spec.task != status.task));
    needs.extend(extra.map(|status| Need::Stop(&status.task)));
    // Delete archives only on an idle worker: during a change, an archive may be needed again shortly.
    let unused: Vec<_> = report.archives.iter().filter(|digest| !referenced.contains(digest)).copied().collect();
    if needs.is_empty() && !unused.is_empty() {
        needs.push(Need::DropArchives(unused));
    }
    needs
}

/// Returns the missing archives of tasks that the worker already has, if they may still start a
/// process. Such an archive was lost, or belongs to a deployment that is waiting for it.
fn repair_needs(desired: &DesiredState, report: &Report) -> Vec<Need<'static>> {
    let is_live = |spec: &&TaskSpec| status_of(report, &spec.task).is_some_and(|status| !status.state.is_final());
    let missing = desired.tasks.iter().filter(|spec| !report.archives.contains(&spec.digest));
    missing.filter(is_live).map(|spec| Need::Archive(spec.digest)).collect()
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

    /// Returns the desired state of a ready worker that should run these tasks.
    fn desired_state(tasks: &[TaskSpec]) -> DesiredState {
        DesiredState { state: DesiredNodeState::Ready, grace_ms: None, tasks: tasks.to_vec() }
    }

    #[test]
    fn state_is_set_until_the_worker_reports_it() {
        let drained = DesiredState { state: DesiredNodeState::Drained, ..desired_state(&[]) };
        let (referenced, reports) =
            (BTreeSet::new(), |states: [_; 2]| states.map(|state| Report { state, ..report(&[], &[]) }));
        for report in reports([NodeState::Ready, NodeState::Standby]) {
            assert_eq!(needs(&drained, &report, &referenced), [Need::State(DesiredNodeState::Drained)]);
        }
        for report in reports([NodeState::Stopping, NodeState::Stopped]) {
            assert_eq!(needs(&drained, &report, &referenced), []);
        }
        let stopped = Report { state: NodeState::Stopped, ..report(&[], &[]) };
        assert_eq!(needs(&desired_state(&[]), &stopped, &BTreeSet::new()), [Need::State(DesiredNodeState::Ready)]);
    }

    #[test]
    fn missing_archive_is_sent_once_for_all_its_tasks() {
        let desired = desired_state(&[spec("a-1", 5, 7), spec("b-1", 5, 7)]);
        let expected = [Need::Task(&desired.tasks[0]), Need::Archive(Digest([7; 32])), Need::Task(&desired.tasks[1])];
        assert_eq!(needs(&desired, &report(&[], &[]), &BTreeSet::new()), expected);
    }

    #[test]
    fn deployment_is_sent_at_once_and_its_archive_until_it_arrives() {
        let desired = desired_state(&[spec("a-1", 5, 7)]);
        let expected = [Need::Task(&desired.tasks[0]), Need::Archive(Digest([7; 32]))];
        assert_eq!(needs(&desired, &report(&[("a-1", 4)], &[]), &BTreeSet::new()), expected);
        let acknowledged = report(&[("a-1", 5)], &[]);
        assert_eq!(needs(&desired, &acknowledged, &BTreeSet::new()), []);
        assert_eq!(repair_needs(&desired, &acknowledged), [Need::Archive(Digest([7; 32]))]);
    }

    #[test]
    fn lost_archive_of_a_running_task_is_sent_again() {
        let desired = desired_state(&[spec("a-1", 5, 7)]);
        assert_eq!(repair_needs(&desired, &report(&[("a-1", 5)], &[])), [Need::Archive(Digest([7; 32]))]);
        assert_eq!(repair_needs(&desired, &report(&[("a-1", 5)], &[7])), []);
    }

    #[test]
    fn task_is_started_only_if_its_reported_revision_is_older() {
        let referenced = BTreeSet::from([Digest([7; 32])]);
        let desired = [spec("a-1", 5, 7)];
        assert_eq!(needs(&desired_state(&desired), &report(&[("a-1", 5)], &[7]), &referenced), []);
        let updated = [TaskSpec { update: 9, ..spec("a-1", 5, 7) }];
        assert_eq!(needs(&desired_state(&updated), &report(&[("a-1", 5)], &[7]), &referenced).len(), 1);
        assert_eq!(needs(&desired_state(&desired), &report(&[("a-1", 6)], &[7]), &referenced), []);
        assert_eq!(
            needs(&desired_state(&desired), &report(&[("a-1", 4)], &[7]), &referenced),
            [Need::Task(&desired[0])]
        );
    }

    #[test]
    fn unwanted_tasks_and_archives_are_removed() {
        let referenced = BTreeSet::new();
        let task = TaskId("a-1".to_owned());
        assert_eq!(needs(&desired_state(&[]), &report(&[("a-1", 5)], &[7]), &referenced), [Need::Stop(&task)]);
        assert_eq!(
            needs(&desired_state(&[]), &report(&[], &[7]), &referenced),
            [Need::DropArchives(vec![Digest([7; 32])])]
        );
    }
}
