//! What workers report of their tasks.

use crate::flows::Flows;
use crate::flows::options::MAX_PARTITIONS;
use crate::flows::restore::instance_of;
use crate::flows::tasks::Task;
use crate::nodes::registry::stale;
use crate::outcome::{Outcome, Reply};
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::Report;
use longshore_wire::{Epoch, NodeId, Note, TaskId};
use std::collections::{BTreeMap, BTreeSet};

/// Unknown tasks, and unknown archives, that are kept of a report.
const MAX_UNKNOWN: usize = 16;
/// Longest name of an unknown task that is kept, in bytes: that of an instance, a dash, and a short id.
const MAX_TASK_ID: usize = 64 + 1 + 10;

/// What one report changes of one task.
enum Change {
    Status(Option<TaskStatus>),
    Ended,
    /// The worker has had orders that were lost with a recovery.
    Ahead,
}

impl Flows {
    /// With `gone`, the report has only changes: of a task that is in neither list it says nothing.
    pub(crate) fn report_tasks(
        &mut self,
        worker: NodeId,
        epoch: Epoch,
        reported: &[TaskStatus],
        gone: Option<&[TaskId]>,
        ended: &[(TaskId, u64)],
    ) -> Outcome {
        match self.owner_of(worker) {
            Some((_, current)) if current == epoch => {}
            current => return Err(stale(worker, epoch, current.map(|(_, epoch)| epoch))),
        }
        self.adopt_tasks(worker, reported);
        self.note_lost_runs(worker, reported);
        let changes = self
            .changes(worker, reported, gone, ended)
            .into_iter()
            .map(|(task, change)| (task.instance.clone(), change));
        for (instance, change) in changes.collect::<Vec<_>>() {
            match change {
                Change::Status(status) => self.change_task(&instance, worker, |task| task.take_status(status)),
                Change::Ended => self.end_task(&instance, worker),
                Change::Ahead => {
                    self.stamp += 1;
                    let stamp = self.stamp;
                    self.change_task(&instance, worker, |task| task.start_anew(stamp));
                }
            }
        }
        Ok(Reply::Done)
    }

    pub(crate) fn note_problem(&mut self, id: &TaskId, revision: u64, problem: &Note) -> Outcome {
        if let Some(task) = self.task(id).filter(|task| task.revision == revision && task.current().is_none()) {
            self.insert_task(Task { problem: Some(problem.clone()), ..task.clone() });
        }
        Ok(Reply::Done)
    }

    /// A worker's report with what matters here, so that a proxy holds no more than the cluster knows of the worker, however much
    /// it reports. Of tasks and archives that the state does not know, a few stay: the worker is told to end or to drop them, and
    /// its next report shows the next ones.
    pub fn relevant(&self, worker: NodeId, mut report: Report) -> Report {
        let mut tasks: BTreeSet<&TaskId> = self.tasks_on(worker).map(|task| &task.id).collect();
        let (mut unknown, mut adopting) = (0, BTreeSet::new());
        report.tasks.retain_mut(|status| {
            let adopter = self.adopting(worker, status).filter(|_| status.task.as_str().len() <= MAX_TASK_ID);
            if tasks.remove(&status.task) || adopter.is_some_and(|instance| adopting.insert(&instance.name)) {
                status.partitions.retain(|partition| *partition < MAX_PARTITIONS);
                status.partitions.sort_unstable();
                status.partitions.dedup();
                status.partitions.shrink_to_fit();
                return true;
            }
            unknown += 1;
            (status.message, status.partitions) = (None, Vec::new());
            unknown <= MAX_UNKNOWN && status.task.as_str().len() <= MAX_TASK_ID
        });
        if report.archives.len() > MAX_UNKNOWN {
            let (mut archives, mut unknown) = (self.blobs(), 0);
            report.archives.retain(|digest| {
                unknown += usize::from(!archives.contains_key(digest));
                archives.remove(digest).is_some() || unknown <= MAX_UNKNOWN
            });
        }
        report.tasks.shrink_to_fit();
        report.archives.shrink_to_fit();
        report
    }

    /// What a report of all tasks of a worker changes: the statuses that are news, and the tasks whose absence is.
    pub(crate) fn news(
        &self,
        worker: NodeId,
        reported: &[TaskStatus],
        ended: &[(TaskId, u64)],
    ) -> (Vec<TaskStatus>, Vec<TaskId>) {
        let mut changed: BTreeSet<_> =
            self.changes(worker, reported, None, ended).into_iter().map(|(task, _)| &task.id).collect();
        let tasks = reported.iter().filter(|status| changed.remove(&status.task)).cloned().collect();
        (tasks, changed.into_iter().cloned().collect())
    }

    /// The tasks of a worker that must end and are not in its report, with their revisions. The worker's proxy must leave out
    /// those for which a start is still on its way.
    pub fn ended_tasks(&self, worker: NodeId, reported: &[TaskStatus]) -> Vec<(TaskId, u64)> {
        let ended = self.tasks_on(worker).filter(|task| task.must_end());
        // After a restore it may still run under the name of an earlier short id.
        let ended = ended.filter(|task| reported.iter().all(|status| instance_of(&status.task) != task.instance));
        ended.map(|task| (task.id.clone(), task.revision)).collect()
    }

    /// What a report changes. Unknown tasks and those of an older assignment are ignored: the proxy stops or replaces them.
    fn changes(
        &self,
        worker: NodeId,
        reported: &[TaskStatus],
        gone: Option<&[TaskId]>,
        ended: &[(TaskId, u64)],
    ) -> Vec<(&Task, Change)> {
        let by_id: BTreeMap<&TaskId, &TaskStatus> = reported.iter().map(|status| (&status.task, status)).collect();
        let is_ahead = |status: &TaskStatus, task: &Task| {
            (status.revision, status.update) > (task.revision, task.update) && status.revision <= self.stamp
        };
        // A scheduled task that asks to be sent again still reports its results.
        let counts = |status: &TaskStatus, task: &Task| {
            task.may_run(status.revision) || (status.revision == 0 && status.schedule.is_some())
        };
        let change = |task: &Task| match by_id.get(&task.id) {
            _ if task.is_done() => None,
            None if gone.is_some_and(|gone| !gone.contains(&task.id)) => None,
            None if task.must_end() => {
                ended.iter().any(|(id, at)| *id == task.id && *at == task.revision).then_some(Change::Ended)
            }
            None => task.status.is_some().then_some(Change::Status(None)),
            Some(status) if task.is_wanted() && is_ahead(status, task) => Some(Change::Ahead),
            Some(status) if !counts(status, task) || task.status.as_ref() == Some(status) => None,
            Some(status) => Some(Change::Status(Some((*status).clone()))),
        };
        self.tasks_on(worker).filter_map(|task| Some((task, change(task)?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::tests::full;
    use longshore_wire::Digest;
    use longshore_wire::task::{NodeState, TaskState};

    #[test]
    fn of_a_long_report_only_what_the_state_knows_is_kept() {
        let (state, worker) = (full(), NodeId::from_u128(2));
        let known = state.tasks_on(worker).next().unwrap().id.clone();
        let status = |task: TaskId| TaskStatus {
            task,
            revision: 1,
            state: TaskState::Running,
            restarts: 0,
            exit_code: None,
            since_ms: 0,
            message: Some("why".to_owned().into()),
            health: None,
            schedule: None,
            update: 0,
            partitions: vec![],
        };
        let odd = (0..1000).map(|number| TaskId(format!("odd-{number}")));
        let tasks = [TaskId("x".repeat(1000))].into_iter().chain(odd).chain([known.clone(), known.clone()]);
        let archives = (0..1000_u16).map(|number| Digest([number.to_be_bytes()[1]; 32])).collect();
        let report = Report { state: NodeState::Ready, tasks: tasks.map(status).collect(), archives };
        let kept = state.relevant(worker, report);
        let with_reason: Vec<&TaskId> =
            kept.tasks.iter().filter(|status| status.message.is_some()).map(|status| &status.task).collect();
        assert_eq!(with_reason, [&known]);
        assert!(kept.tasks.len() <= MAX_UNKNOWN + 1, "{}", kept.tasks.len());
        assert!(kept.archives.contains(&Digest([7; 32])) && kept.archives.len() <= MAX_UNKNOWN + 1);
        assert_eq!(state.relevant(worker, kept.clone()), kept);
    }
}
