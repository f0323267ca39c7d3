//! Commands that span flows and topics: starting a topic consumer, and fenced writes.

use crate::command::Command;
use crate::flows::options::{Distribution, InstanceSpec};
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome};
use crate::topics::{Creator, TopicCommand};
use longshore_wire::kv::TxnOp;
use longshore_wire::level::RIGHTS;
use longshore_wire::topic::Commit;
use longshore_wire::worker::Fence;
use longshore_wire::{Failure, TaskId};

impl State {
    /// Starts an instance. If it consumes a topic, also takes its partition count from the topic and creates its
    /// consumer group.
    pub(super) fn start_flow(&mut self, ctx: ApplyContext, spec: &InstanceSpec) -> Outcome {
        let Some(topic) = &spec.topic else { return self.flows.start_instance(ctx, spec) };
        let on = Distribution::Partitions(self.topics.find(topic)?.partitions());
        // Create the group now. Otherwise another group's commit could delete records before a task has read them.
        let mut topics = self.topics.clone();
        let commit = Commit { topic: topic.clone(), group: spec.instance.clone(), ..Commit::default() };
        topics.commit(&commit)?;
        if self.level() >= RIGHTS {
            // The operator gives the app this group, also one that exists.
            topics.set_creator(&commit, Creator { app: Some(spec.app.clone()), site: None })?;
        }
        let started = self.flows.start_instance(ctx, &InstanceSpec { on, ..spec.clone() })?;
        self.topics = topics;
        Ok(started)
    }

    /// Checks that an exclusive task's assignment is current, and covers its write.
    pub(super) fn check_fenced(&self, task: &TaskId, fence: Fence, write: &Command) -> Result<(), Failure> {
        self.flows.leases().check_fence(task, fence)?;
        match write {
            Command::Topic(TopicCommand::Commit(commit)) => self.flows.leases().check_partition_holder(task, commit),
            Command::Topic(TopicCommand::Checkpoint(checkpoint)) => {
                self.flows.leases().check_partition_holder(task, &checkpoint.commit)
            }
            Command::Txn(txn) => txn.operations().try_for_each(|op| match op {
                TxnOp::Commit(commit) => self.flows.leases().check_partition_holder(task, commit),
                _ => Ok(()),
            }),
            _ => Ok(()),
        }
    }
}
