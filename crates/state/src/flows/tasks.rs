//! Tasks: their records, and what operators do with a single one.
//!
//! **Invariant:** a record keeps its place and its partitions until the process is known to have ended.

use crate::flows::Flows;
use crate::flows::options::{On, WhenLost};
use crate::flows::record::Instance;
use crate::nodes::record::Node;
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{TaskState, TaskStatus, WantedState};
use longshore_wire::{Code, Failure, NodeId, Note, TaskId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;

/// One copy of an instance on one worker. It may outlast the instance, whose name can be used again at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    /// Its name.
    pub id: TaskId,
    /// The instance.
    pub instance: String,
    /// The app.
    pub app: String,
    /// The version that it shall run.
    pub version: u32,
    /// See [`Task::spec`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) spec: Option<u32>,
    /// The worker.
    pub node: NodeId,
    /// Revision of the assignment; rises when the process must be replaced.
    pub revision: u64,
    /// The oldest revision of which a process may still run.
    pub(crate) oldest: u64,
    /// Rises when it is paused or resumed, and when its partitions change.
    pub(crate) update: u64,
    /// When an operator asked for a run outside its schedule; 0 once that has ended.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub run_request: u64,
    /// Whether it belongs on this worker. If not, the record stays until the task has ended.
    pub assigned: bool,
    /// Whether no other worker may do its work.
    pub exclusive: bool,
    /// Whether it runs only with a lease.
    pub leased: bool,
    /// The length of that lease. It never changes: the leader waits out what was granted under it.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub lease: LeaseLength,
    /// Set after a restore until its worker reports it. It is not started, since it may have moved.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) unconfirmed: bool,
    /// Set when an operator has stopped it.
    pub(crate) stop: Option<Stop>,
    /// Its partitions with their fencing numbers.
    pub partitions: BTreeMap<u32, u64>,
    /// Partitions that it must let go of.
    pub(crate) leaving: BTreeMap<u32, Leaving>,
    /// What the worker reported last, perhaps of an older revision.
    pub(crate) status: Option<TaskStatus>,
    /// Why it has not reached its worker.
    pub problem: Option<Note>,
    /// Set if it was placed away from its instance's newest data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_note: Option<String>,
}

/// How far an operator's stop has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stop {
    Ordered,
    Done,
}

/// A partition that was taken from a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Leaving {
    pub(crate) fence: u64,
    /// The update that took it away. Only a report of this or a later one shows that the task has let go.
    pub(crate) update: u64,
}

impl Task {
    pub(crate) fn new(instance: &Instance, node: &Node, revision: u64) -> Self {
        Self {
            id: TaskId::new(&instance.name, node.short_id),
            instance: instance.name.clone(),
            app: instance.app.clone(),
            version: instance.version,
            spec: instance.spec,
            node: node.id,
            revision,
            oldest: revision,
            update: 0,
            run_request: 0,
            assigned: true,
            exclusive: instance.on != On::All,
            leased: instance.when_lost == WhenLost::Replace,
            lease: instance.lease,
            unconfirmed: false,
            stop: None,
            partitions: BTreeMap::new(),
            leaving: BTreeMap::new(),
            status: None,
            problem: None,
            data_note: None,
        }
    }

    /// What the worker reported last of the present revision.
    pub fn current(&self) -> Option<&TaskStatus> {
        self.status.as_ref().filter(|status| status.revision == self.revision)
    }

    /// Its state; pending until the worker has reported.
    pub fn state(&self) -> TaskState {
        match self.stop {
            Some(Stop::Done) => TaskState::Stopped,
            _ => self.current().map_or(TaskState::Pending, |status| status.state),
        }
    }

    /// Whether its worker shall have it.
    pub(crate) fn is_wanted(&self) -> bool {
        self.assigned && self.stop.is_none()
    }

    /// Whether the cluster waits for its end.
    pub(crate) fn must_end(&self) -> bool {
        !self.assigned || self.stop == Some(Stop::Ordered)
    }

    /// Whether it is complete, or stopped by an operator. Then it keeps its place, whatever happens to its worker.
    pub fn is_done(&self) -> bool {
        !self.must_end() && (self.stop.is_some() || self.state() == TaskState::Complete)
    }

    /// Whether its worker gets a lease for it.
    pub(crate) fn has_lease(&self) -> bool {
        self.leased && !self.is_done()
    }

    /// Whether a process of this revision belongs to it.
    pub(crate) fn may_run(&self, revision: u64) -> bool {
        (self.oldest..=self.revision).contains(&revision) && self.stop != Some(Stop::Done)
    }

    /// The partitions that no other task may get.
    pub(crate) fn held(&self) -> impl Iterator<Item = u32> {
        self.partitions.keys().chain(self.leaving.keys()).copied()
    }

    /// Makes the worker replace the process.
    pub(crate) fn replace(&mut self, revision: u64) {
        if self.stop.take() == Some(Stop::Done) {
            self.oldest = revision;
        }
        (self.revision, self.problem) = (revision, None);
    }

    /// Replaces the process, and ends the rights of all earlier ones at once.
    pub(crate) fn start_anew(&mut self, stamp: u64) {
        self.replace(stamp);
        (self.oldest, self.update) = (stamp, stamp);
        self.partitions.values_mut().for_each(|fence| *fence = stamp);
    }

    pub(crate) fn take_status(&mut self, status: Option<TaskStatus>) {
        if let Some(status) = status.as_ref().filter(|status| status.revision == self.revision) {
            self.problem = None;
            self.leaving.retain(|number, leaving| status.update < leaving.update || status.partitions.contains(number));
            if status.state == TaskState::Complete {
                // It has ended before it heard of newer partitions, so their work is still to do.
                self.partitions.retain(|_, given| *given <= status.update);
                self.leaving.clear();
            }
            if status.schedule.as_ref().is_some_and(|schedule| schedule.run_request >= self.run_request) {
                self.run_request = 0;
            }
            if matches!(status.state, TaskState::Running | TaskState::Scheduled) || status.state.is_final() {
                self.oldest = self.revision;
            }
        }
        self.status = status;
    }
}

impl Flows {
    /// The task that an operator names.
    ///
    /// # Errors
    /// [`Code::NotFound`] when there is none.
    pub fn find_task(&self, id: &TaskId) -> Result<&Task, Failure> {
        let missing = || Failure::new(Code::NotFound, format!("there is no task '{id}'; see `longshore task list`"));
        self.task(id).ok_or_else(missing)
    }

    pub(crate) fn restart_task(&mut self, at: At, id: &TaskId) -> Outcome {
        let mut task = self.find_task(id)?.clone();
        let instance = self.live_instance(&task.instance)?;
        if !task.assigned || self.node(task.node).is_some_and(|node| node.wanted == WantedState::Drained) {
            let why = format!("the task '{id}' must leave its worker; see `longshore flow show {}`", task.instance);
            return Err(Failure::new(Code::Conflict, why));
        }
        // Rollouts pass over a stopped task.
        if task.stop.is_some() {
            task.set_spec(instance, instance.spec());
        }
        task.replace(self.next_stamp(at));
        self.insert_task(task.clone());
        if task.unconfirmed {
            self.confirm_task(&task.instance, task.node, task.revision);
        }
        Ok(Reply::Done)
    }

    pub(crate) fn stop_task(&mut self, id: &TaskId) -> Outcome {
        let task = self.find_task(id)?;
        if task.is_wanted() && !task.is_done() {
            self.insert_task(Task { stop: Some(Stop::Ordered), ..task.clone() });
        }
        Ok(Reply::Done)
    }

    /// No process of the task runs any more, and none will start.
    pub(crate) fn end_task(&mut self, instance: &str, node: NodeId) {
        if !self.task_at(instance, node).is_some_and(|task| task.assigned && task.stop.is_some()) {
            return self.remove_task(instance, node);
        }
        self.remember_data(instance, node);
        self.change_task(instance, node, |task| {
            (task.stop, task.status, task.run_request) = (Some(Stop::Done), None, 0);
            (task.partitions, task.leaving) = Default::default();
        });
    }

    /// Removes the tasks of a removed worker. Their instances remember what was complete.
    pub(crate) fn forget_tasks_on(&mut self, node: NodeId) {
        let tasks: Vec<Task> = self.tasks_on(node).cloned().collect();
        for task in tasks {
            if task.exclusive && task.assigned && task.state() == TaskState::Complete {
                self.change_instance(&task.instance, |instance| {
                    instance.completed += 1;
                    instance.completed_partitions.extend(task.partitions.keys());
                });
            }
            self.remove_task(&task.instance, node);
        }
    }

    pub(crate) fn task_at(&self, instance: &str, node: NodeId) -> Option<&Task> {
        self.tasks.get(&(Arc::from(instance), node)).map(Arc::as_ref)
    }

    pub(crate) fn change_task(&mut self, instance: &str, node: NodeId, change: impl FnOnce(&mut Task)) {
        if let Some(task) = self.tasks.get_mut(&(Arc::from(instance), node)) {
            change(Arc::make_mut(task));
        }
    }

    /// Enters a task into all indexes.
    pub(crate) fn insert_task(&mut self, task: Task) {
        let instance: Arc<str> = task.instance.as_str().into();
        self.tasks_by_node.insert((task.node, Arc::clone(&instance)));
        self.tasks.insert((instance, task.node), Arc::new(task));
    }

    pub(crate) fn remove_task(&mut self, instance: &str, node: NodeId) {
        self.remember_data(instance, node);
        self.tasks.remove(&(instance.into(), node));
        self.tasks_by_node.remove(&(node, instance.into()));
    }
}
