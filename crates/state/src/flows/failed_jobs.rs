//! Jobs with the restart policy `never` that have failed. Such a job may have done half its work, so a change of labels
//! must not run it again: neither through another secret value, nor on another worker.

use crate::flows::Flows;
use crate::flows::catalog::Catalog;
use crate::flows::groups::Grouping;
use crate::flows::record::DesiredInstanceState;
use crate::flows::tables::{Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::selector::Selector;
use longshore_wire::task::{DesiredNodeState, TaskState, TaskStatus};
use longshore_wire::{NodeId, TaskId};

/// Answers which jobs have ended, and where they may run again.
#[derive(Clone, Copy)]
pub struct EndedJobs<'a> {
    nodes: &'a Nodes,
    instances: &'a Instances,
    tasks: &'a Tasks,
    catalog: Catalog<'a>,
    grouping: Grouping<'a>,
}

impl<'a> EndedJobs<'a> {
    /// The failed jobs on a worker. A drain moves them, so they run again.
    pub fn failed_on(self, worker: NodeId) -> impl Iterator<Item = &'a TaskId> {
        self.tasks.on(worker).filter(move |task| self.is_failed(task)).map(|task| &task.id)
    }

    /// Whether a task has failed or was cut short by its worker's shutdown, and its policy forbids a restart.
    pub(crate) fn is_failed(self, task: &Task) -> bool {
        task.status.as_ref().is_some_and(|status| has_ended_early(status.state)) && self.has_ended(task)
    }

    /// Whether a job has failed or completed, even if its worker has yet to confirm a revision with other secret values.
    pub(crate) fn has_ended(self, task: &Task) -> bool {
        let has_ended = |status: &TaskStatus| status.state.is_final() && self.is_latest_run(task, status);
        task.should_run() && task.status.as_ref().is_some_and(has_ended) && self.catalog.is_job(task)
    }

    /// Whether a job was unassigned by a relabel, but `reported` shows that it ended before its worker heard of that.
    /// It then keeps its record, as if the report had come first. A worker never reports the end of a task that it was
    /// told to stop.
    pub(crate) fn must_reinstate(self, task: &Task, reported: &TaskStatus) -> bool {
        if task.assigned || task.stop.is_some() || !self.nodes.has_deployments() {
            return false;
        }
        let (Some(instance), Some(node)) = (self.instances.get(&task.instance), self.nodes.node(task.node)) else {
            return false;
        };
        let is_relabelled = instance.desired_state != DesiredInstanceState::Stopped
            && instance.revision <= task.revision
            && instance.spec() == task.spec()
            && instance.moving_rollout().is_none()
            && node.desired_state != DesiredNodeState::Drained;
        let is_end_known =
            task.status.as_ref().is_some_and(|status| status.state.is_final() && self.is_latest_run(task, status));
        let has_ended = reported.state.is_final() && self.is_latest_run(task, reported);
        is_relabelled && has_ended && !is_end_known && self.catalog.is_job(task)
    }

    /// Whether a failed task is to run again, but its worker no longer matches. The placer is about to move it, so it
    /// must not start there first.
    pub(crate) fn must_retry_elsewhere(self, task: &Task) -> bool {
        // Under `--per`, that also holds for a task that had completed or was stopped.
        if task.current_status().is_none() && self.grouping.has_left_group(task) {
            return true;
        }
        let has_failed = task.status.as_ref().is_some_and(|status| has_ended_early(status.state));
        if !has_failed || task.current_status().is_some() || self.is_failed(task) {
            return false;
        }
        let (Some(instance), Some(node)) = (self.instances.get(&task.instance), self.nodes.node(task.node)) else {
            return false;
        };
        let matches = |text: &str| Selector::parse_for_flow(text).is_ok_and(|parsed| parsed.matches(node, node.state));
        !matches(&instance.for_placement().selector) && !matches(&instance.specification(task.spec()).selector)
    }

    /// Whether no revision after this status makes a job run again. Other secret values alone do not.
    fn is_latest_run(self, task: &Task, status: &TaskStatus) -> bool {
        let needs_no_restart = task
            .deployment
            .as_ref()
            .is_some_and(|record| status.revision >= record.attempt.max(record.restart_revision));
        status.revision == task.revision
            || (needs_no_restart && task.may_run(status.revision) && self.nodes.can_stage(task.node))
    }
}

impl Flows {
    pub const fn ended_jobs(&self) -> EndedJobs<'_> {
        EndedJobs {
            nodes: self.nodes(),
            instances: &self.instances,
            tasks: &self.tasks,
            catalog: self.catalog(),
            grouping: self.grouping(),
        }
    }
}

const fn has_ended_early(state: TaskState) -> bool {
    matches!(state, TaskState::Failed | TaskState::Stopped)
}
