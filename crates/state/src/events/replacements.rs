//! Events of replaced machines, derived by comparing two states.

use crate::auth::Auth;
use crate::auth::admission::Admission;
use crate::diff::changed_values;
use crate::event::{Category, NewEvent};

/// Returns an event for each completed replacement, and for each replaced machine that has returned. They are about the
/// worker that now has the name, so that the tokens of its site see them.
pub(super) fn between(before: &Auth, now: &Auth) -> Vec<NewEvent> {
    let mut events = Vec::new();
    for (old, new) in changed_values(&before.replaced_workers, &now.replaced_workers) {
        if let Some(replaced) = new
            && let Some(successor) = replaced.successor
            && old.is_none_or(|old| old.successor.is_none())
        {
            let text = format!("worker {} was replaced by a new machine", replaced.name);
            let event = NewEvent::new(Category::Nodes, "node.replaced", text);
            events.push(event.with_node(successor, &replaced.name).with("replaced", replaced.node));
        }
    }
    for (old, new) in changed_values(&before.admissions, &now.admissions) {
        if let Some(admission) = new.filter(|admission| admission.is_waiting())
            && !old.is_some_and(Admission::is_waiting)
            && let Some(replaced) = now.replaced_worker(admission.node)
        {
            let text =
                format!("the replaced machine of worker {} has returned, and may have newer data", replaced.name);
            let event = NewEvent::new(Category::Nodes, "node.returned", text);
            let current = replaced.successor.unwrap_or(replaced.node);
            events.push(event.with_node(current, &replaced.name).with("replaced", replaced.node));
        }
    }
    events
}
