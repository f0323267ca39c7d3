//! The rules for instances that share a topic's partitions.

use longshore_wire::app::Flow;
use longshore_wire::rights::TopicRight;
use longshore_wire::topic::undeclared_topic_message;
use longshore_wire::{Code, Failure};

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
