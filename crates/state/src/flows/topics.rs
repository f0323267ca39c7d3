//! The rules for instances that share a topic's partitions.

use crate::flows::Flows;
use crate::flows::record::DesiredInstanceState;
use crate::flows::tasks::Task;
use longshore_wire::app::Flow;
use longshore_wire::rights::TopicRight;
use longshore_wire::topic::{Commit, undeclared_topic_message};
use longshore_wire::{Code, Failure, TaskId};

impl Flows {
    /// Checks that a task only commits offsets of partitions that it holds, even if the write has no fencing number.
    pub(crate) fn check_partition_holder(&self, id: &TaskId, commit: &Commit) -> Result<(), Failure> {
        let topic_of = |task: &Task| self.instance(&task.instance)?.topic.as_ref();
        let Some(task) = self.task(id).filter(|task| topic_of(task) == Some(&commit.topic)) else { return Ok(()) };
        let is_foreign = |number: &u32| !task.partitions.contains_key(number) && !task.revoked.contains_key(number);
        let Some(number) = commit.offsets.iter().map(|offset| offset.partition).find(is_foreign) else { return Ok(()) };
        let message =
            format!("task {id} does not hold partition {number} of topic '{}'; nothing was written", commit.topic);
        Err(Failure::new(Code::Conflict, message))
    }

    /// Rejects deleting a topic that an instance consumes. If it were recreated with more partitions, some of them
    /// would have no task.
    pub(crate) fn check_no_consumer(&self, topic: &str) -> Result<(), Failure> {
        let mut active = self.instances().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped);
        let Some(instance) = active.find(|instance| instance.topic.as_deref() == Some(topic)) else { return Ok(()) };
        let name = &instance.name;
        let message = format!(
            "cannot delete the topic: the instance '{name}' consumes topic '{topic}'; run `longshore flow stop {name}` first"
        );
        Err(Failure::new(Code::Conflict, message))
    }
}

/// Checks that a flow may read the topic whose partitions it gets. The declaration also keeps the flow off workers that
/// do not support topics.
pub(super) fn check_declared(topic: Option<&str>, flow: &Flow, version: u32) -> Result<(), Failure> {
    match topic {
        Some(topic) if !flow.topics.contains(topic) => {
            Err(Failure::new(Code::Invalid, undeclared_topic_message(topic, version, TopicRight::Read)))
        }
        Some(topic) if !flow.can(topic, TopicRight::Read) => Err(Failure {
            code: Code::Invalid,
            ..TopicRight::Read.missing(topic, &format!("version {version} of the flow"))
        }),
        _ => Ok(()),
    }
}
