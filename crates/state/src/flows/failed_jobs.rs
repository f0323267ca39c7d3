//! Jobs with the restart policy `never` that have failed. Such a job may have done half its work, so a change of labels
//! must not run it again: neither through another secret value, nor on another worker.

use crate::flows::Flows;
use crate::flows::tasks::Task;
use crate::nodes::selector::Selector;
use longshore_wire::task::{RestartPolicy, TaskState};
use longshore_wire::{NodeId, TaskId};

impl Flows {
    /// The failed jobs on a worker. A drain moves them, so they run again.
    pub fn failed_jobs_on(&self, worker: NodeId) -> impl Iterator<Item = &TaskId> {
        self.tasks_on(worker).filter(|task| self.is_failed_job(task)).map(|task| &task.id)
    }

    /// Whether a task has failed or was cut short by its worker's shutdown, and its policy forbids a restart.
    pub(crate) fn is_failed_job(&self, task: &Task) -> bool {
        if !task.should_run() || !has_ended_early(task.state()) {
            return false;
        }
        let flow = self.instance(&task.instance).and_then(|instance| self.flow_of(instance, task.running_version()));
        flow.is_some_and(|(_, flow)| flow.settings.restart == RestartPolicy::Never && flow.settings.schedule.is_none())
    }

    /// Whether a failed task is to run again, but its worker no longer matches. The placer is about to move it, so it
    /// must not start there first.
    pub(crate) fn must_retry_elsewhere(&self, task: &Task) -> bool {
        let has_failed = task.status.as_ref().is_some_and(|status| has_ended_early(status.state));
        if !has_failed || task.current_status().is_some() {
            return false;
        }
        let (Some(instance), Some(node)) = (self.instance(&task.instance), self.node(task.node)) else { return false };
        let matches = |text: &str| Selector::parse_for_flow(text).is_ok_and(|parsed| parsed.matches(node, node.state));
        !matches(&instance.for_placement().selector) && !matches(&instance.specification(task.spec()).selector)
    }
}

const fn has_ended_early(state: TaskState) -> bool {
    matches!(state, TaskState::Failed | TaskState::Stopped)
}
