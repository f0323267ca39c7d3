//! Commands that span flows and topics: starting a topic consumer, and fenced writes.

use crate::command::Command;
use crate::flows::options::{Distribution, InstanceSpec};
use crate::machine::State;
use crate::outcome::{ApplyContext, Outcome};
use crate::topics::TopicCommand;
use longshore_wire::TaskId;
use longshore_wire::kv::TxnOp;
use longshore_wire::topic::Commit;
use longshore_wire::worker::Fence;

impl State {
    /// Starts an instance. If it consumes a topic, also takes its partition count from the topic and creates its
    /// consumer group.
    pub(super) fn start_flow(&mut self, ctx: ApplyContext, spec: &InstanceSpec) -> Outcome {
        let Some(topic) = &spec.topic else { return self.flows.start_instance(ctx, spec) };
        let on = Distribution::Partitions(self.topics.find(topic)?.partitions());
        // Create the group now. Otherwise another group's commit could delete records before a task has read them.
        let mut topics = self.topics.clone();
        topics.commit(&Commit { topic: topic.clone(), group: spec.instance.clone(), ..Commit::default() })?;
        let started = self.flows.start_instance(ctx, &InstanceSpec { on, ..spec.clone() })?;
        self.topics = topics;
        Ok(started)
    }

    /// Applies an exclusive task's write, after checking its fence.
    pub(super) fn execute_fenced(
        &mut self,
        ctx: ApplyContext,
        task: &TaskId,
        fence: Fence,
        write: &Command,
    ) -> Outcome {
        self.flows.check_fence(task, fence)?;
        match write {
            Command::Topic(TopicCommand::Commit(commit)) => self.flows.check_partition_holder(task, commit)?,
            Command::Txn(txn) => txn.operations().try_for_each(|op| match op {
                TxnOp::Commit(commit) => self.flows.check_partition_holder(task, commit),
                _ => Ok(()),
            })?,
            _ => (),
        }
        self.execute(ctx, write)
    }
}
