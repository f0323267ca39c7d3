//! Accumulates the losses that tasks report, and decides which changes of their delivery are recorded as events.
//!
//! The decision is stored in the task and its instance, and `events::delivery` derives the events from the difference.
//! Each instance has a budget of events, so an outage that blocks thousands of tasks causes only a few.

use crate::flows::Flows;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use longshore_wire::data::is_default;
use longshore_wire::delivery::{Blockage, DeliveryStatus, EventLosses};
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{NodeId, StatusMessage};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The period of an instance's event budgets. It is also the time between two `task.dropped` events of a task.
const EVENT_WINDOW_MS: u64 = 600_000;
/// How many `task.blocked` events, and how many `task.dropped` events, an instance may cause in one window.
pub(crate) const MAX_EVENTS_PER_WINDOW: u32 = 10;
/// A task's losses are announced again within the window if they have grown by this factor.
const URGENT_LOSS_FACTOR: u64 = 10;

/// The events that a task or an instance has lost, over all restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LossHistory {
    pub counts: EventLosses,
    /// When a report last showed more dropped events, in Unix milliseconds.
    pub last_dropped_ms: Option<u64>,
    /// Why the last event was dropped.
    pub cause: Option<StatusMessage>,
}

/// What the cluster remembers about a task's delivery beyond its last status.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskDelivery {
    losses: LossHistory,
    /// The counts in the last status. Only an increase over them adds to `losses`.
    reported: EventLosses,
    /// Whether a `task.blocked` event was recorded for the current blockage.
    pub(crate) is_blockage_announced: bool,
    /// The total in the last `task.dropped` event.
    pub(crate) announced_dropped: u64,
    /// When that event was recorded, in Unix milliseconds.
    announced_ms: u64,
    /// The undelivered bytes on the worker, as of the task's last process.
    #[serde(default, skip_serializing_if = "is_default")]
    backlog_bytes: u64,
}

/// What the cluster remembers about the delivery of an instance's tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InstanceDelivery {
    /// The losses of the tasks that no longer exist.
    removed_losses: LossHistory,
    /// The undelivered bytes that the instance's stop has left on workers.
    #[serde(default, skip_serializing_if = "is_default")]
    stranded_bytes: u64,
    blocked_events: EventBudget,
    pub(crate) dropped_events: EventBudget,
    /// Set from the first blockage that exceeded the budget until no task is blocked.
    pub(crate) has_unannounced_blockages: bool,
}

/// Counts the events of one kind in the current window.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EventBudget {
    window_start_ms: u64,
    /// The events requested in this window. Counting stops just above the limit, so that the instance's record does
    /// not change with every further report.
    requested: u32,
}

impl EventBudget {
    /// Requests one event, and returns whether it is allowed.
    fn try_take(&mut self, now_ms: u64) -> bool {
        if self.requested == 0 || now_ms.abs_diff(self.window_start_ms) >= EVENT_WINDOW_MS {
            *self = Self { window_start_ms: now_ms, requested: 0 };
        }
        self.requested = (self.requested + 1).min(MAX_EVENTS_PER_WINDOW + 1);
        !self.is_exceeded()
    }

    pub(crate) const fn is_exceeded(self) -> bool {
        self.requested > MAX_EVENTS_PER_WINDOW
    }
}

impl LossHistory {
    /// Adds the counts of `other`, and takes its cause if that is more recent.
    pub fn merge(&mut self, other: &Self) {
        self.counts = self.counts.saturating_add(other.counts);
        if other.last_dropped_ms > self.last_dropped_ms {
            self.last_dropped_ms = other.last_dropped_ms;
            self.cause.clone_from(&other.cause);
        }
    }
}

impl TaskDelivery {
    /// Adds the losses that are new in this status. A worker's counts begin at 0 when it receives the task anew.
    fn count_losses(&mut self, status: Option<&DeliveryStatus>, now_ms: u64) {
        let new = status.map(|status| status.losses).unwrap_or_default();
        let old = std::mem::replace(&mut self.reported, new);
        let added = match (new.dropped.checked_sub(old.dropped), new.invalid.checked_sub(old.invalid)) {
            (Some(dropped), Some(invalid)) => EventLosses { dropped, invalid },
            _ => new,
        };
        self.losses.counts = self.losses.counts.saturating_add(added);
        if added.dropped > 0 {
            self.losses.last_dropped_ms = Some(now_ms);
            self.losses.cause = status.and_then(|status| status.drop_cause.clone());
        }
    }

    /// Whether dropped events are waiting for a `task.dropped` event that is due.
    fn has_losses_to_announce(&self, now_ms: u64) -> bool {
        let dropped = self.losses.counts.dropped;
        let is_urgent = dropped >= self.announced_dropped.saturating_mul(URGENT_LOSS_FACTOR);
        dropped > self.announced_dropped && (is_urgent || now_ms.abs_diff(self.announced_ms) >= EVENT_WINDOW_MS)
    }
}

impl Task {
    /// The events that the task has lost, over all its restarts.
    pub fn losses(&self) -> LossHistory {
        self.delivery.as_ref().map(|record| record.losses.clone()).unwrap_or_default()
    }

    /// Whether the task has reported a blockage, a backlog or losses. Most tasks never do.
    pub fn has_delivery_data(&self) -> bool {
        self.delivery.is_some() || self.delivery_status().is_some()
    }

    /// The last reported blockage, even if the worker has disconnected since.
    pub(crate) fn reported_blockage(&self) -> Option<&Blockage> {
        self.delivery_status()?.blocked.as_ref()
    }

    pub(crate) fn delivery_status(&self) -> Option<&DeliveryStatus> {
        self.status.as_ref()?.delivery.as_deref()
    }

    /// Whether the worker still has an earlier assignment of this task, whose losses would be counted again.
    pub(crate) fn would_inherit_losses(&self, reported: &TaskStatus) -> bool {
        self.status.is_none()
            && (1..self.oldest_revision).contains(&reported.revision)
            && reported.delivery.as_ref().is_some_and(|delivery| !is_default(&delivery.losses))
    }

    fn last_backlog_bytes(&self) -> u64 {
        self.delivery.as_ref().map_or(0, |record| record.backlog_bytes)
    }

    /// Removes the status of a task whose worker no longer has it.
    pub(crate) fn clear_status(&mut self) {
        self.status = None;
        if let Some(record) = &mut self.delivery {
            record.reported = EventLosses::default();
            record.is_blockage_announced = false;
        }
    }
}

impl Instance {
    /// A copy without the losses of removed tasks, which may have run at any site.
    pub(crate) fn without_removed_losses(self: &Arc<Self>) -> Arc<Self> {
        let mut copy = Arc::clone(self);
        if !is_default(&self.delivery.removed_losses) {
            Arc::make_mut(&mut copy).delivery.removed_losses = LossHistory::default();
        }
        copy
    }

    /// The events that were lost by tasks that no longer exist.
    pub fn losses_of_removed_tasks(&self) -> &LossHistory {
        &self.delivery.removed_losses
    }
}

impl Flows {
    /// The undelivered bytes that an app's instances last had on workers, even if they are stopped.
    pub fn last_backlog_bytes(&self, app: &str) -> u64 {
        let instances = self.instances.iter().filter(|instance| instance.app == app);
        let sizes = instances.flat_map(|instance| {
            let tasks = self.tasks.of_instance(&instance.name);
            tasks.map(Task::last_backlog_bytes).chain([instance.delivery.stranded_bytes])
        });
        sizes.fold(0, u64::saturating_add)
    }

    /// Updates the records of a task and its instance from the status that was just stored.
    pub(super) fn track_delivery(&mut self, name: &str, worker: NodeId, now_ms: u64) {
        let Some(task) = self.tasks.at(name, worker).filter(|_| self.nodes().has_deployments()) else { return };
        let instance = self.instances.get(name);
        let mut shared = instance.map(|instance| instance.delivery.clone()).unwrap_or_default();
        let mut record = task.delivery.as_deref().cloned().unwrap_or_default();

        let backlog_bytes = task.delivery_status().map_or(0, |status| status.backlog.bytes);
        // A task without a process reports no backlog, although it may have one.
        if backlog_bytes > 0 || matches!(task.state(), TaskState::Running | TaskState::Complete) {
            record.backlog_bytes = backlog_bytes;
        }

        record.count_losses(task.delivery_status(), now_ms);
        if record.has_losses_to_announce(now_ms) && shared.dropped_events.try_take(now_ms) {
            record.announced_dropped = record.losses.counts.dropped;
            record.announced_ms = now_ms;
        }

        if task.reported_blockage().is_none() {
            record.is_blockage_announced = false;
            if shared.has_unannounced_blockages {
                shared.has_unannounced_blockages = self.has_blocked_task(name);
            }
        } else if !record.is_blockage_announced {
            record.is_blockage_announced = shared.blocked_events.try_take(now_ms);
            shared.has_unannounced_blockages |= !record.is_blockage_announced;
        }

        if instance.is_some_and(|instance| instance.delivery != shared) {
            self.instances.modify(name, |instance| instance.delivery = shared);
        }
        self.tasks.modify(name, worker, |task| task.delivery = (!is_default(&record)).then(|| Box::new(record)));
    }

    /// Whether a task of the instance is blocked on a connected worker.
    fn has_blocked_task(&self, name: &str) -> bool {
        let is_connected = |task: &Task| self.nodes().node(task.node).is_some_and(|node| !node.is_disconnected());
        self.tasks.of_instance(name).any(|task| task.reported_blockage().is_some() && is_connected(task))
    }

    /// Adds the losses of a task that is being removed to its instance, and after a stop also its backlog.
    pub(super) fn retain_losses(&mut self, name: &str, worker: NodeId) {
        let Some(task) = self.tasks.at(name, worker) else { return };
        let losses = task.losses();
        // A task can outlive its instance, whose name may have been reused.
        let Some(instance) = self.instances.get(name).filter(|instance| instance.revision <= task.revision) else {
            return;
        };
        let is_stopped = instance.desired_state == DesiredInstanceState::Stopped;
        let stranded_bytes = if is_stopped { task.last_backlog_bytes() } else { 0 };
        if stranded_bytes > 0 || !is_default(&losses) {
            self.instances.modify(name, |instance| {
                instance.delivery.removed_losses.merge(&losses);
                instance.delivery.stranded_bytes = instance.delivery.stranded_bytes.saturating_add(stranded_bytes);
            });
        }
    }
}
