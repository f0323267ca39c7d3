//! Warns of commands that leave records behind in the outboxes of workers.

use longshore_state::{Node, State, list_names};
use longshore_wire::outbox::OutboxBacklog;
use std::collections::BTreeSet;

/// The warning for removing a worker that may hold undelivered records.
pub(crate) fn node_warning(state: &State, node: &Node) -> Option<String> {
    let backlogs = state.outboxes().on(node.id);
    let holds = if !backlogs.is_empty() {
        let names = list_names(&backlogs.iter().map(OutboxBacklog::data_name).collect::<Vec<_>>());
        format!("last reported {} undelivered records in its outbox ({names})", count_records(backlogs))
    } else if may_hold_unreported_records(state, node) {
        "may have stored records in its outbox since it was last connected".to_owned()
    } else {
        return None;
    };
    Some(format!("worker '{}' {holds}; they stay on its disk, and are delivered only if it returns", node.name))
}

/// Whether a worker's tasks may have stored records since its last report.
pub(crate) fn may_hold_unreported_records(state: &State, node: &Node) -> bool {
    node.is_disconnected() && state.outbox_grants(node.id).next().is_some()
}

/// The warning for removing an app of which workers may hold undelivered records.
pub(crate) fn app_warning(state: &State, app: &str) -> Option<String> {
    let (mut nodes, backlogs): (BTreeSet<_>, Vec<_>) =
        state.outboxes().iter().filter(|(_, backlog)| backlog.app == app).unzip();
    let has_run_app = |node: &Node| state.outbox_grants(node.id).any(|(granted, _)| granted == app);
    nodes
        .extend(state.nodes().workers().filter(|node| node.is_disconnected() && has_run_app(node)).map(|node| node.id));
    if nodes.is_empty() {
        return None;
    }
    let names = list_names(&nodes.into_iter().map(|node| state.nodes().node_name(node)).collect::<Vec<_>>());
    let holds = match count_records(backlogs) {
        0 => "may hold".to_owned(),
        count => format!("holds at least {count}"),
    };
    Some(format!(
        "the outbox of '{app}' on {names} {holds} undelivered records; they are kept, and are delivered when their topic accepts them, unless you run `longshore data remove {app}/outbox --all`"
    ))
}

fn count_records<'a>(backlogs: impl IntoIterator<Item = &'a OutboxBacklog>) -> u64 {
    backlogs.into_iter().map(|backlog| backlog.records).fold(0, u64::saturating_add)
}
