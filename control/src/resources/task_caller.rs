//! Authorizes what a worker does on behalf of a task: it may use the app's keys and the flow's topics, under the task's
//! fence.

use longshore_state::{State, Task};
use longshore_wire::kv::{Txn, TxnOp};
use longshore_wire::worker::Fence;
use longshore_wire::{Code, Failure, NodeId, TaskId};

/// A task that is assigned to the calling worker.
pub(super) struct TaskCaller<'a> {
    state: &'a State,
    task: &'a Task,
    /// The fencing token that the worker sent, which lets the cluster reject writes from a replaced run of an exclusive
    /// task. `None` for other tasks.
    fence: Option<Fence>,
}

impl<'a> TaskCaller<'a> {
    /// Looks up task `id`, and checks that it is assigned to `worker`.
    pub(super) fn find(state: &'a State, worker: NodeId, id: &TaskId, fence: Option<Fence>) -> Result<Self, Failure> {
        match state.flows().task(id) {
            Some(task) if task.node == worker => Ok(Self { state, task, fence }),
            // The outcome is unknown: this may be a retry of a write that succeeded before the assignment ended.
            None if fence.is_some() => Err(Failure::unknown(
                Code::Conflict,
                format!("request rejected: task {id} is no longer assigned to this worker"),
            )),
            _ => Err(Failure::new(Code::Forbidden, format!("task {id} is not one of this worker's tasks"))),
        }
    }

    /// The prefix of all keys that the task may access: `apps/<app>/`.
    pub(super) fn key_prefix(&self) -> String {
        format!("apps/{}/", self.task.app)
    }

    /// The task's id and fencing token, which the state machine checks on each write. `None` unless the task is
    /// exclusive.
    pub(super) fn fence(&self) -> Option<(TaskId, Fence)> {
        // No assignment has revision 0, so a write without a fence is rejected.
        let fence = self.fence.unwrap_or(Fence { revision: 0, partition: None });
        self.task.exclusive.then(|| (self.task.id.clone(), fence))
    }

    /// Checks that the calling task may access this topic.
    pub(super) fn authorize_topic(&self, topic: &str) -> Result<(), Failure> {
        self.state.flows().check_topic_access(self.task, topic)
    }

    /// Checks that the task may access every topic in both branches of a transaction. An offset commit without a
    /// consumer group defaults to the task's instance.
    pub(super) fn authorize_txn(&self, txn: &mut Txn) -> Result<(), Failure> {
        for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
            if let TxnOp::Commit(commit) = op
                && commit.group.is_empty()
            {
                commit.group.clone_from(&self.task.instance);
            }
        }
        txn.operations().filter_map(TxnOp::topic).try_for_each(|topic| self.authorize_topic(topic))
    }
}
