//! The events of a worker's outbox for one app and topic.

use crate::event::{Category, NewEvent, NodeRef};
use longshore_wire::delivery::Blockage;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OutboxEvent {
    pub(crate) node: NodeRef,
    pub(crate) app: String,
    pub(crate) topic: String,
    pub(crate) change: OutboxChange,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OutboxChange {
    Blocked {
        blockage: Blockage,
        records: u64,
        bytes: u64,
    },
    Unblocked,
    /// The worker was removed with this backlog.
    Stranded {
        records: u64,
        bytes: u64,
    },
    Gap {
        cause: GapCause,
        missing: u64,
        corrupt: u64,
    },
}

/// How the cluster has learnt that a topic lacks records which an outbox had accepted.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum GapCause {
    /// The worker has reported corrupt appends.
    Corrupt,
    /// After a restore, the worker could not send the records again.
    Restored,
    /// A batch has started after the record that the topic expected.
    Skipped,
    /// The worker has reported a backlog that lacks them.
    Vanished,
}

impl OutboxEvent {
    pub(crate) fn describe(&self) -> NewEvent {
        let Self { node, app, topic, change } = self;
        let event = |kind, predicate: &str| {
            let text = format!("the outbox of {app} on {} for topic {topic} {predicate}", node.name);
            NewEvent::new(Category::Tasks, kind, text).about(node).with("app", app).with("topic", topic)
        };
        match change {
            OutboxChange::Blocked { blockage, records, bytes } => event("outbox.blocked", &format!("is {blockage}"))
                .with("records", records)
                .with("bytes", bytes)
                .with("reason", &blockage.cause),
            OutboxChange::Unblocked => event("outbox.unblocked", "is no longer blocked"),
            OutboxChange::Stranded { records, bytes } => {
                let predicate = format!("still held {records} records when the worker was removed");
                event("outbox.stranded", &predicate).with("records", records).with("bytes", bytes)
            }
            OutboxChange::Gap { cause, missing, corrupt } => {
                let predicate = match cause {
                    GapCause::Corrupt => format!("lost {corrupt} appends, which are corrupt on the worker's disk"),
                    GapCause::Restored => {
                        format!("lost {missing} records: the cluster was restored, and the worker no longer has them")
                    }
                    GapCause::Skipped => format!(
                        "continues after {missing} records that the topic lacks: the cluster was restored, the topic was created again, or the worker lost files"
                    ),
                    GapCause::Vanished => {
                        format!("lost undelivered records from the worker's disk; it last held {missing}")
                    }
                };
                event("outbox.gap", &predicate).with("missing", missing).with("corrupt", corrupt)
            }
        }
    }
}
