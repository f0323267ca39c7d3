//! Events of nodes, tasks and rollouts. They come from comparing two states, so no command can change one of these unnoticed.

use super::tasks;
use crate::event::{Category, NewEvent};
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, RolloutState};
use crate::nodes::key;
use crate::nodes::record::Node;
use imbl::OrdMap;
use longshore_wire::task::NodeState;
use std::sync::Arc;

pub(crate) fn between(before: &Flows, now: &Flows) -> Vec<NewEvent> {
    let mut events = Vec::new();
    if before.level() != now.level() {
        let text = format!("the feature level is now {}", now.level());
        events.push(NewEvent::new(Category::Cluster, "cluster.level", text).with("level", now.level()));
    }
    events.extend(changed(&before.nodes, &now.nodes).flat_map(|(was, is)| of_node(was, is)));
    events.extend(changed(&before.instances, &now.instances).flat_map(|(was, is)| of_rollout(was, is)));
    events.extend(changed(&before.tasks, &now.tasks).flat_map(|(was, is)| tasks::events(before, was, is)));
    events
}

/// The values that differ, before and now.
fn changed<'a, K: Ord + Clone, V: PartialEq>(
    before: &'a OrdMap<K, Arc<V>>,
    now: &'a OrdMap<K, Arc<V>>,
) -> impl Iterator<Item = (Option<&'a V>, Option<&'a V>)> {
    let items = (!before.ptr_eq(now)).then(|| before.diff(now)).into_iter().flatten();
    items.map(|item| (before.get(key(&item)).map(Arc::as_ref), now.get(key(&item)).map(Arc::as_ref)))
}

fn of_node(before: Option<&Node>, now: Option<&Node>) -> Vec<NewEvent> {
    let Some(node) = now.or(before) else { return Vec::new() };
    let role = if node.is_worker() { "worker" } else { "control node" };
    let event = |kind, what: &str| {
        NewEvent::new(Category::Nodes, kind, format!("{role} {} {what}", node.name)).with_node(node.id, &node.name)
    };
    let Some(before) = before else { return vec![event("node.joined", "joined").with("release", &node.release)] };
    if now.is_none() {
        return vec![event("node.removed", "was removed")];
    }
    let restarted = (before.generation != node.generation)
        .then(|| event("node.restarted", "restarted").with("release", &node.release));
    let (was, is) = (state(before), state(node));
    let change = match (was, is) {
        _ if was == is => None,
        (_, NodeState::NotConnected) => Some(event("node.lost", "is not connected")),
        (NodeState::NotConnected, _) => Some(event("node.connected", "is connected again")),
        (NodeState::Launching, _) => Some(event("node.connected", "is connected")),
        _ => Some(event("node.state", &format!("is {is}"))),
    };
    restarted.into_iter().chain(change.map(|event| event.with("state", is).with("before", was))).collect()
}

/// As last reported. The state that is shown also changes whenever a worker moves to another owner.
fn state(node: &Node) -> NodeState {
    match (node.is_worker(), node.alive) {
        (true, _) => node.state,
        (false, true) => NodeState::Ready,
        (false, false) => NodeState::NotConnected,
    }
}

fn of_rollout(before: Option<&Instance>, now: Option<&Instance>) -> Vec<NewEvent> {
    let Some((before, Instance { rollout: Some(rollout), .. })) = before.zip(now) else { return Vec::new() };
    // A failure and its automatic rollback are one step.
    let undone = rollout.undoes.as_deref().filter(|_| before.spec_revision() != rollout.revision);
    undone.into_iter().chain([rollout]).flat_map(|rollout| rollout_events(before, rollout)).collect()
}

fn rollout_events(before: &Instance, rollout: &Rollout) -> Vec<NewEvent> {
    let Instance { name, app, .. } = before;
    let target = match rollout.spec {
        Some(spec) if rollout.to == before.version => format!("specification {spec}"),
        _ => format!("version {}", rollout.to),
    };
    let event = |kind, what: &str| {
        let event = NewEvent::new(Category::Cluster, kind, format!("the rollout of {name} to {target} {what}"));
        let event = event.with("instance", name).with("app", app).with("version", rollout.to);
        rollout.spec.into_iter().fold(event, |event, spec| event.with("specification", spec))
    };
    let was = before.rollout.as_ref().filter(|was| was.revision == rollout.revision).map(|was| was.state);
    let started = was.is_none().then(|| event("rollout.started", "started").with("from", before.version));
    let ended = match rollout.state {
        state if was == Some(state) => None,
        RolloutState::Running => None,
        RolloutState::Complete => Some(event("rollout.finished", "finished")),
        RolloutState::Failed => {
            let reason = rollout.reason.as_deref().unwrap_or("its tasks failed");
            Some(event("rollout.failed", &format!("failed: {reason}")).with("reason", reason))
        }
    };
    started.into_iter().chain(ended.map(|event| event.with("failures", rollout.failures))).collect()
}
