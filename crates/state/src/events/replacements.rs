//! Events of replaced machines, derived by comparing two states.

use super::body::{NodeChange, NodeEvent};
use crate::auth::Auth;
use crate::auth::admission::Admission;
use crate::diff::changed_values;
use crate::event::NodeRef;

/// Returns an event for each completed replacement, and for each replaced machine that has returned. They are about the
/// worker that now has the name, so that the tokens of its site see them.
pub(super) fn between(before: &Auth, now: &Auth) -> Vec<NodeEvent> {
    let mut events = Vec::new();
    for (old, new) in changed_values(&before.replaced_workers, &now.replaced_workers) {
        if let Some(replaced) = new
            && let Some(successor) = replaced.successor
            && old.is_none_or(|old| old.successor.is_none())
        {
            let node = NodeRef { id: successor, name: replaced.name.clone() };
            events.push(NodeEvent { node, is_worker: true, change: NodeChange::Replaced(replaced.node) });
        }
    }
    for (old, new) in changed_values(&before.admissions, &now.admissions) {
        if let Some(admission) = new.filter(|admission| admission.is_waiting())
            && !old.is_some_and(Admission::is_waiting)
            && let Some(replaced) = now.replaced_worker(admission.node)
        {
            let node = NodeRef { id: replaced.successor.unwrap_or(replaced.node), name: replaced.name.clone() };
            events.push(NodeEvent { node, is_worker: true, change: NodeChange::Returned(replaced.node) });
        }
    }
    events
}
