//! Events about blocked tasks and dropped events. `flows::delivery` decides which changes are announced.

use super::body::{Overflow, OverflowEvent, Transition};
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use longshore_wire::task::TaskState;

/// Derives the transitions of a task's delivery.
pub(super) fn transitions(before: Option<&Task>, now: Option<&Task>) -> Vec<Transition> {
    let Some((before, now)) = before.zip(now).filter(|(before, now)| before.delivery != now.delivery) else {
        return Vec::new();
    };
    let old = before.delivery.as_deref().cloned().unwrap_or_default();
    let new = now.delivery.as_deref().cloned().unwrap_or_default();
    let mut transitions = Vec::new();

    if new.announced_dropped > old.announced_dropped {
        let total = new.announced_dropped;
        let cause = now.losses().cause.map(|cause| cause.to_string());
        transitions.push(Transition::Dropped { count: total - old.announced_dropped, total, cause });
    }

    // If the process has ended or is paused instead, the event for that also closes the blockage.
    let is_running = now.status.as_ref().is_some_and(|status| status.state == TaskState::Running);
    match now.reported_blockage() {
        Some(blockage) if new.is_blockage_announced && !old.is_blockage_announced => {
            let backlog = now.delivery_status().map(|status| status.backlog).unwrap_or_default();
            transitions.push(Transition::Blocked { blockage: blockage.clone(), backlog });
        }
        None if old.is_blockage_announced && is_running => transitions.push(Transition::Unblocked),
        _ => (),
    }
    transitions
}

/// Returns the events that stand for the task events above an instance's budget.
pub(super) fn instance_events(before: Option<&Instance>, now: Option<&Instance>) -> Vec<OverflowEvent> {
    let Some((before, now)) = before.zip(now).filter(|(before, now)| before.revision == now.revision) else {
        return Vec::new();
    };
    let (old, new) = (&before.delivery, &now.delivery);
    let event = |overflow| OverflowEvent { instance: now.name.clone(), app: now.app.clone(), overflow };
    let mut events = Vec::new();
    match (old.has_unannounced_blockages, new.has_unannounced_blockages) {
        (false, true) => events.push(event(Overflow::Blocked)),
        (true, false) => events.push(event(Overflow::Unblocked)),
        _ => (),
    }
    if new.dropped_events.is_exceeded() && !old.dropped_events.is_exceeded() {
        events.push(event(Overflow::Dropped));
    }
    events
}
