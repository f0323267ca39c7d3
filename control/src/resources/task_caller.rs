//! Authorizes what a worker does on behalf of a task, by the rights of the task's flow, and marks the task's writes.

use longshore_state::{Command, State, Task, Writer};
use longshore_transport::Peer;
use longshore_wire::kv::{KvRequest, TxnOp};
use longshore_wire::rights::{KeyScope, SiteKeys, TopicRight};
use longshore_wire::topic::{Commit, TopicRequest};
use longshore_wire::worker::Fence;
use longshore_wire::{Code, Failure, TaskId};

/// A task that is assigned to the calling worker.
pub(super) struct TaskCaller<'a> {
    state: &'a State,
    task: &'a Task,
    /// The worker's site, if its session has proved it.
    site: Option<&'a str>,
    /// The fencing token that the worker sent, which lets the cluster reject writes from a replaced run of an exclusive
    /// task. `None` for other tasks.
    fence: Option<Fence>,
}

/// What the state machine must know of the task that makes a write. Empty for all other callers.
#[derive(Debug, Clone, Default)]
pub(super) struct WriteOrigin {
    /// The id and fencing token of an exclusive task.
    fence: Option<(TaskId, Fence)>,
    /// `None` below the feature level that records it.
    writer: Option<Writer>,
    keys: KeyScope,
}

impl WriteOrigin {
    pub(super) fn wrap(&self, mut write: Command) -> Command {
        // Writes of keys are the most frequent, and depend on their writer only if its site has a share.
        let writer = match &write {
            _ if self.keys == KeyScope::Site => self.writer.clone(),
            Command::Kv(_) => None,
            Command::Txn(txn) if txn.operations().all(|op| op.topic().is_none()) => None,
            _ => self.writer.clone(),
        };
        if let Some((task, fence)) = self.fence.clone() {
            write = Command::Fenced { task, fence, write: Box::new(write) };
        }
        match writer {
            Some(writer) => Command::ByTask { writer, write: Box::new(write) },
            None => write,
        }
    }
}

impl<'a> TaskCaller<'a> {
    /// Looks up task `id`, and checks that it is assigned to `worker`.
    pub(super) fn find(state: &'a State, worker: &Peer, id: &TaskId, fence: Option<Fence>) -> Result<Self, Failure> {
        match state.flows().task(id) {
            Some(task) if task.node == worker.node => {
                let node = state.nodes().node(worker.node).filter(|node| *node.credential == *worker.credential);
                Ok(Self { state, task, site: node.and_then(|node| state.site_of(node)), fence })
            }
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

    /// The task's keys, if it is confined to its site.
    pub(super) fn site_keys(&self) -> Option<SiteKeys> {
        let is_confined = self.state.flows().rights().key_scope(self.task) == KeyScope::Site;
        is_confined.then(|| SiteKeys::new(&self.key_prefix(), self.site))
    }

    pub(super) fn origin(&self) -> WriteOrigin {
        let Task { id, app, node, .. } = self.task;
        // No assignment has revision 0, so a write without a fence is rejected.
        let fence = self.fence.unwrap_or(Fence { revision: 0, partition: None });
        WriteOrigin {
            fence: self.task.exclusive.then(|| (id.clone(), fence)),
            writer: Some(Writer { task: id.clone(), app: app.clone(), node: *node }),
            keys: self.state.flows().rights().key_scope(self.task),
        }
    }

    pub(super) fn authorize_topic(&self, request: &TopicRequest) -> Result<(), Failure> {
        let check = |right| self.check_right(request.topic(), right);
        match request {
            TopicRequest::Append(_) => check(TopicRight::Append),
            TopicRequest::Commit(commit) => self.check_commit(commit),
            TopicRequest::Checkpoint(checkpoint) => {
                checkpoint.results.iter().try_for_each(|append| self.check_right(&append.topic, TopicRight::Append))?;
                self.check_commit(&checkpoint.commit)
            }
            TopicRequest::Show { group: Some(_), .. } => check(TopicRight::Commit).or_else(|_| check(TopicRight::Read)),
            TopicRequest::Read(_) | TopicRequest::Show { .. } => check(TopicRight::Read),
        }
    }

    /// Checks a request whose keys have the app's prefix, including both branches of a transaction. An offset commit
    /// without a consumer group defaults to the task's instance.
    pub(super) fn authorize_kv(&self, request: &mut KvRequest) -> Result<(), Failure> {
        if let KvRequest::Txn(txn) = request {
            for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
                match op {
                    TxnOp::Append(append) => self.check_right(&append.topic, TopicRight::Append)?,
                    TxnOp::Commit(commit) => {
                        if commit.group.is_empty() {
                            commit.group.clone_from(&self.task.instance);
                        }
                        // Only an operator moves running consumers.
                        commit.seek = false;
                        self.check_commit(commit)?;
                    }
                    TxnOp::Put { .. } | TxnOp::Delete { .. } | TxnOp::Get { .. } => (),
                }
            }
        }
        if let KvRequest::Renew { lease } | KvRequest::Revoke { lease } = request {
            self.check_lease_holder(*lease)?;
        }
        self.site_keys().map_or(Ok(()), |keys| self.check_keys(&keys, request))
    }

    /// A task holds a lease that was granted on its worker, and has only keys that the task may write.
    fn check_lease_holder(&self, id: u64) -> Result<(), Failure> {
        let Some((lease, mut keys)) = self.state.lease(id) else {
            return Err(Failure::new(Code::NotFound, format!("there is no lease {id}; it has expired or was revoked")));
        };
        let prefix = self.key_prefix();
        let site_keys = self.site_keys();
        let can_write =
            |key: &str| key.starts_with(&prefix) && site_keys.as_ref().is_none_or(|site| site.can_write(key));
        if lease.worker == Some(self.task.node) && keys.all(can_write) {
            return Ok(());
        }
        let message = format!(
            "the task lacks the right to lease {id}: it was not granted on this worker, or has keys that the task may not write"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    fn check_keys(&self, keys: &SiteKeys, request: &KvRequest) -> Result<(), Failure> {
        let read = |key: &str| if keys.can_read(key) { Ok(()) } else { Err(keys.missing("read", key)) };
        let write = |key: &str, lease: Option<u64>| {
            if !keys.can_write(key) {
                return Err(keys.missing("write", key));
            }
            lease.map_or(Ok(()), |lease| self.check_lease(lease))
        };
        match request {
            KvRequest::Get { key, .. } => read(key),
            KvRequest::GetMany { keys, .. } => keys.iter().try_for_each(|key| read(key)),
            KvRequest::Put { key, lease, .. } => write(key, *lease),
            KvRequest::Delete { key, .. } => write(key, None),
            KvRequest::List { prefix, .. } | KvRequest::Watch { prefix, .. } if !keys.can_list(prefix) => read(prefix),
            KvRequest::List { .. } | KvRequest::Watch { .. } | KvRequest::Grant { .. } => Ok(()),
            KvRequest::Renew { .. } | KvRequest::Revoke { .. } => Ok(()),
            KvRequest::Txn(txn) => {
                txn.compare.iter().try_for_each(|compare| read(&compare.key))?;
                txn.operations().try_for_each(|op| match op {
                    TxnOp::Get { key } => read(key),
                    TxnOp::Put { key, lease, .. } => write(key, *lease),
                    TxnOp::Delete { key } => write(key, None),
                    TxnOp::Append(_) | TxnOp::Commit(_) => Ok(()),
                })
            }
        }
    }

    /// A lease holds a limited number of keys, so a site must not fill one of another's. A lease that this node does
    /// not know has expired, or has just been granted.
    fn check_lease(&self, id: u64) -> Result<(), Failure> {
        let Some((lease, _)) = self.state.lease(id) else { return Ok(()) };
        let worker = lease.worker.and_then(|worker| self.state.nodes().node(worker));
        if worker.is_some_and(|worker| self.state.site_of(worker) == self.site) {
            return Ok(());
        }
        let message = format!(
            "the flow lacks the right to use lease {id}: it has keys = \"site\", and no task of its site was granted that lease"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    fn check_right(&self, topic: &str, right: TopicRight) -> Result<(), Failure> {
        self.state.flows().rights().check_topic_right(self.task, topic, right)
    }

    /// The narrow right does not extend to a group that is named after another worker's task.
    fn check_commit(&self, commit: &Commit) -> Result<(), Failure> {
        let Commit { topic, group, .. } = commit;
        self.check_right(topic, TopicRight::Commit)?;
        self.state.check_group_owner(self.task, commit)?;
        let flows = self.state.flows();
        let is_foreign = *group != self.task.instance
            && flows.task(&TaskId(group.clone())).is_some_and(|other| other.node != self.task.node);
        if is_foreign && !flows.rights().has_plain_topic(self.task, topic) {
            let message =
                format!("the right 'commit' does not cover group '{group}', which belongs to another worker's task");
            return Err(Failure::new(Code::Forbidden, message));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::NodeId;

    #[test]
    fn write_of_a_key_names_its_task_only_if_that_is_confined_to_a_site() {
        let writer = Writer { task: TaskId("till-1".into()), app: "till".into(), node: NodeId::default() };
        let has_writer = |keys| {
            let origin = WriteOrigin { fence: None, writer: Some(writer.clone()), keys };
            matches!(origin.wrap(Command::Kv(KvRequest::put("k", [1]))), Command::ByTask { .. })
        };
        assert_eq!([KeyScope::App, KeyScope::Site].map(has_writer), [false, true]);
    }
}
