//! What an event records, as types. They are stored, so a variant or a field never changes its name or its meaning.
//!
//! The `describe` method of each type gives the event its kind, its JSON fields and its text. The text of a stored type
//! is composed whenever the event is read, so it can be reworded without a feature level. The exceptions are the
//! losses of [`DataEvent`] and [`OutboxEvent`], whose text an incident stores.

mod action;
mod instance;
mod node;
mod outbox;
mod task;

pub(crate) use action::{Action, InstanceAction, WriteKind};
pub(crate) use instance::{DataChange, DataEvent, Overflow, OverflowEvent, RolloutEvent, RolloutStep, RolloutTarget};
pub(crate) use node::{NodeChange, NodeEvent};
pub(crate) use outbox::{GapCause, OutboxChange, OutboxEvent};
pub(crate) use task::{EndReason, TaskEvent, Transition};

use crate::event::{Category, NewEvent};
use crate::queue::QueueEvent;
use serde::{Deserialize, Serialize};

/// An event without its id, its time and its caller.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum EventBody {
    Action(Action),
    /// The cluster has reached this feature level.
    Level(u32),
    Restored,
    Node(NodeEvent),
    Rollout(RolloutEvent),
    Overflow(OverflowEvent),
    Data(DataEvent),
    Task(TaskEvent),
    Outbox(OutboxEvent),
    Queue(QueueEvent),
    /// An event that a control node has put into the log, with its text.
    Worded(NewEvent),
}

impl EventBody {
    pub(crate) fn describe(&self) -> NewEvent {
        match self {
            Self::Action(action) => action.describe(),
            Self::Level(level) => {
                let text = format!("the feature level is now {level}");
                NewEvent::new(Category::Cluster, "cluster.level", text).with("level", level)
            }
            Self::Restored => {
                let text = "the cluster was restored or recovered; events before this one may be missing";
                NewEvent::action("cluster.restored", text.to_owned())
            }
            Self::Node(event) => event.describe(),
            Self::Rollout(event) => event.describe(),
            Self::Overflow(event) => event.describe(),
            Self::Data(event) => event.describe(),
            Self::Task(event) => event.describe(),
            Self::Outbox(event) => event.describe(),
            Self::Queue(event) => event.describe(),
            Self::Worded(event) => event.clone(),
        }
    }
}

impl From<QueueEvent> for EventBody {
    fn from(event: QueueEvent) -> Self {
        Self::Queue(event)
    }
}
