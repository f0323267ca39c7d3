//! The events of an instance: its rollouts, its data on a worker, and the task events above its budget.

use crate::event::{Category, NewEvent, NodeRef};
use crate::flows::delivery::MAX_EVENTS_PER_WINDOW;
use serde::{Deserialize, Serialize};
use std::fmt::{self, Display};

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RolloutEvent {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) version: u32,
    pub(crate) spec: Option<u32>,
    pub(crate) target: RolloutTarget,
    pub(crate) step: RolloutStep,
}

/// What a rollout changes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RolloutTarget {
    Version,
    /// The specification changes, and its version stays.
    Settings,
    Values {
        secrets: Vec<String>,
        labels: Vec<String>,
        is_rollback: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RolloutStep {
    Started { from: u32 },
    Held,
    Promoted,
    Finished { failures: usize },
    Failed { reason: Option<String>, failures: usize },
}

impl RolloutEvent {
    pub(super) fn describe(&self) -> NewEvent {
        match &self.target {
            RolloutTarget::Version => self.describe_step(&format!("version {}", self.version)),
            RolloutTarget::Settings => self.describe_step(&format!("version {} with other settings", self.version)),
            RolloutTarget::Values { secrets, labels, is_rollback } => {
                let age = if *is_rollback { "previous" } else { "new" };
                let names = secrets.iter().cloned().chain(labels.iter().map(|name| format!("the label {name}")));
                let event = self.describe_step(&format!("the {age} value of {}", Vec::from_iter(names).join(", ")));
                event.with("secrets", secrets).with("labels", (!labels.is_empty()).then_some(labels))
            }
        }
    }

    pub(in crate::events) fn describe_step(&self, target: &str) -> NewEvent {
        let Self { instance, app, version, spec, .. } = self;
        let event = |kind, predicate: &str| {
            NewEvent::new(Category::Cluster, kind, format!("the rollout of {instance} to {target} {predicate}"))
                .with("instance", instance)
                .with("app", app)
                .with("version", version)
                .with("specification", spec)
        };
        match &self.step {
            RolloutStep::Started { from } => event("rollout.started", "started").with("from", from),
            RolloutStep::Held => event("rollout.held", "is held after its canaries, until `longshore flow promote`"),
            RolloutStep::Promoted => event("rollout.promoted", "was promoted"),
            RolloutStep::Finished { failures } => event("rollout.finished", "finished").with("failures", failures),
            RolloutStep::Failed { reason, failures } => {
                let reason = reason.as_deref().unwrap_or("its tasks failed");
                event("rollout.failed", &format!("failed: {reason}")).with("reason", reason).with("failures", failures)
            }
        }
    }
}

/// Stands for the task events that an instance has had above its budget.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct OverflowEvent {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) overflow: Overflow,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Overflow {
    Blocked,
    Unblocked,
    Dropped,
}

impl OverflowEvent {
    pub(super) fn describe(&self) -> NewEvent {
        let Self { instance, app, overflow } = self;
        let too_often = |predicate| {
            format!(
                "tasks of {instance} {predicate} more than {MAX_EVENTS_PER_WINDOW} times; further cases have no event of their own, see `longshore flow show {instance}`"
            )
        };
        let (kind, text) = match overflow {
            Overflow::Blocked => ("flow.blocked", too_often("became blocked")),
            Overflow::Unblocked => ("flow.unblocked", format!("no task of {instance} is blocked any longer")),
            Overflow::Dropped => ("flow.dropped", too_often("reported dropped events")),
        };
        NewEvent::new(Category::Tasks, kind, text).with("instance", instance).with("app", app)
    }
}

/// An instance has lost data or a scheduled run on a worker, or has adopted a project there.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct DataEvent {
    pub(crate) instance: String,
    pub(crate) node: NodeRef,
    pub(crate) change: DataChange,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DataChange {
    StartedEmpty,
    /// A replacement has become ready without the data of its predecessor.
    NotLoaded,
    /// The task had failed over before the cluster learnt of its files on this worker.
    LateFiles(String),
    /// A loss that the task's data note describes.
    Lost(String),
    RunLost,
    RunUnreported,
    /// The worker's note on the adoption.
    Adopted(String),
}

impl DataChange {
    pub(crate) const fn is_lost_run(&self) -> bool {
        matches!(self, Self::RunLost | Self::RunUnreported)
    }
}

impl DataEvent {
    pub(super) fn describe(&self) -> NewEvent {
        let (kind, note) = match &self.change {
            DataChange::Adopted(note) => ("task.adopted", Some(note)),
            change if change.is_lost_run() => ("task.run_lost", None),
            _ => ("data.lost", None),
        };
        let event = NewEvent::new(Category::Tasks, kind, self.to_string());
        event.about(&self.node).with("instance", &self.instance).with("note", note)
    }
}

impl Display for DataEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let predicate = match &self.change {
            DataChange::StartedEmpty => "started with an empty data directory, although it had data before",
            DataChange::NotLoaded => "starts empty, because the data of the replaced machine was not loaded",
            DataChange::LateFiles(worker) => {
                &format!("started without the files that were written on '{worker}' during its outage")
            }
            DataChange::Lost(note) | DataChange::Adopted(note) => note,
            DataChange::RunLost => "lost a scheduled run to a reboot, a power cut or an expired lease",
            DataChange::RunUnreported => "was lost before it reported the end of a scheduled run",
        };
        write!(f, "{} on {} {predicate}", self.instance, self.node.name)
    }
}
