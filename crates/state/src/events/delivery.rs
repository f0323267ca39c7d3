//! Events about blocked tasks and dropped events. `flows::delivery` decides which changes are announced.

use super::tasks::task_event;
use crate::event::{Category, NewEvent};
use crate::flows::Flows;
use crate::flows::delivery::MAX_EVENTS_PER_WINDOW;
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use longshore_wire::task::TaskState;

/// Returns the events for a change of one task. `flows` is the state before the change.
pub(super) fn task_events(flows: &Flows, before: Option<&Task>, now: Option<&Task>) -> Vec<NewEvent> {
    let Some((before, now)) = before.zip(now).filter(|(before, now)| before.delivery != now.delivery) else {
        return Vec::new();
    };
    let old = before.delivery.as_deref().cloned().unwrap_or_default();
    let new = now.delivery.as_deref().cloned().unwrap_or_default();
    let mut events = Vec::new();

    if new.announced_dropped > old.announced_dropped {
        let count = new.announced_dropped - old.announced_dropped;
        let cause = now.losses().cause;
        let noun = if count == 1 { "event" } else { "events" };
        let suffix = cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
        let event = task_event(flows, now, "task.dropped", &format!("dropped {count} {noun}{suffix}"));
        events.push(event.with("count", count).with("total", new.announced_dropped).with("reason", cause));
    }

    // If the process has ended or is paused instead, the event for that also closes the blockage.
    let is_running = now.status.as_ref().is_some_and(|status| status.state == TaskState::Running);
    match now.reported_blockage() {
        Some(blockage) if new.is_blockage_announced && !old.is_blockage_announced => {
            let backlog = now.delivery_status().map(|status| status.backlog).unwrap_or_default();
            let event = task_event(flows, now, "task.blocked", &format!("is {blockage}"));
            events.push(
                event.with("reason", &blockage.cause).with("backlog_bytes", backlog.bytes).with("lag", backlog.lag),
            );
        }
        None if old.is_blockage_announced && is_running => {
            events.push(task_event(flows, now, "task.unblocked", "is no longer blocked"));
        }
        _ => (),
    }
    events
}

/// Returns the events that stand for the task events above an instance's budget.
pub(super) fn instance_events(before: Option<&Instance>, now: Option<&Instance>) -> Vec<NewEvent> {
    let Some((before, now)) = before.zip(now).filter(|(before, now)| before.revision == now.revision) else {
        return Vec::new();
    };
    let Instance { name, app, delivery: new, .. } = now;
    let old = &before.delivery;
    let event = |kind, text| NewEvent::new(Category::Tasks, kind, text).with("instance", name).with("app", app);
    let overflow = |kind, predicate| {
        let text = format!(
            "tasks of {name} {predicate} more than {MAX_EVENTS_PER_WINDOW} times; further cases have no event of their own, see `longshore flow show {name}`"
        );
        event(kind, text)
    };
    let mut events = Vec::new();
    match (old.has_unannounced_blockages, new.has_unannounced_blockages) {
        (false, true) => events.push(overflow("flow.blocked", "became blocked")),
        (true, false) => events.push(event("flow.unblocked", format!("no task of {name} is blocked any longer"))),
        _ => (),
    }
    if new.dropped_events.is_exceeded() && !old.dropped_events.is_exceeded() {
        events.push(overflow("flow.dropped", "reported dropped events"));
    }
    events
}
