//! Events of nodes, tasks and rollouts. They are derived by comparing two states, so no command can change one of these
//! without an event.

use super::{delivery, replacements, tasks};
use crate::diff::{Changed, changed_values};
use crate::event::{Category, NewEvent};
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, RolloutState};
use crate::flows::secrets::SecretRolloutKind;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use longshore_wire::level::NAMED_TARGETS;
use longshore_wire::task::NodeState;

/// Returns the events that describe all differences between two versions of the replicated state.
pub(crate) fn between(before: &Flows, now: &Flows, changed_tasks: &[Changed<'_, Task>]) -> Vec<NewEvent> {
    let mut events = Vec::new();
    if before.level() != now.level() {
        let text = format!("the feature level is now {}", now.level());
        events.push(NewEvent::new(Category::Cluster, "cluster.level", text).with("level", now.level()));
    }
    events
        .extend(changed_values(&before.nodes().by_id, &now.nodes().by_id).flat_map(|(old, new)| node_events(old, new)));
    events.extend(replacements::between(&before.auth, &now.auth));
    events.extend(
        changed_values(&before.instances.by_name, &now.instances.by_name)
            .flat_map(|(old, new)| instance_events(old, new, before.level())),
    );
    for &(old, new) in changed_tasks {
        events.extend(tasks::events(before, old, new));
        events.extend(delivery::task_events(before, old, new));
    }
    for (old, new) in changed_values(&before.instances.by_name, &now.instances.by_name) {
        events.extend(delivery::instance_events(old, new));
    }
    events
}

/// Returns the events for a change of one node record. `None` means that the node does not exist in that state.
fn node_events(before: Option<&Node>, now: Option<&Node>) -> Vec<NewEvent> {
    let Some(node) = now.or(before) else { return Vec::new() };
    let role = if node.is_worker() { "worker" } else { "control node" };
    let event = |kind, description: &str| {
        NewEvent::new(Category::Nodes, kind, format!("{role} {} {description}", node.name))
            .with_node(node.id, &node.name)
    };
    let Some(before) = before else { return vec![event("node.joined", "joined").with("release", &node.release)] };
    if now.is_none() {
        return vec![event("node.removed", "was removed")];
    }
    let mut events = Vec::new();
    if before.generation != node.generation {
        events.push(event("node.restarted", "restarted").with("release", &node.release));
    }
    let old = reported_state(before);
    let new = reported_state(node);
    let change = match (old, new) {
        _ if old == new => None,
        (_, NodeState::NotConnected) => Some(event("node.lost", "is not connected")),
        (NodeState::NotConnected, _) => Some(event("node.connected", "is connected again")),
        (NodeState::Launching, _) => Some(event("node.connected", "is connected")),
        _ => Some(event("node.state", &format!("is {new}"))),
    };
    events.extend(change.map(|event| event.with("state", new).with("before", old)));
    events
}

/// The node's last reported state. The displayed state is unsuitable, since it changes whenever a worker's owner does.
fn reported_state(node: &Node) -> NodeState {
    match (node.is_worker(), node.alive) {
        (true, _) => node.state,
        (false, true) => NodeState::Ready,
        (false, false) => NodeState::NotConnected,
    }
}

/// Returns the rollout events for a change of one instance.
fn instance_events(before: Option<&Instance>, now: Option<&Instance>, level: u32) -> Vec<NewEvent> {
    let Some((before, now)) = before.zip(now) else { return Vec::new() };
    let mut events = Vec::new();
    if let Some(rollout) = &now.rollout {
        // One command both fails a rollout and starts its automatic rollback.
        if let Some(failed) = &rollout.undoes
            && before.rollout.as_ref().is_none_or(|old| old.revision != rollout.revision)
        {
            events.extend(rollout_events(before, failed, &spec_target(before, failed, level)));
        }
        events.extend(rollout_events(before, rollout, &spec_target(before, rollout, level)));
    }
    if let Some(current) = &now.secret_rollout {
        let age = if current.kind == SecretRolloutKind::Rollback { "previous" } else { "new" };
        let (secrets, labels) = (&current.secrets, &current.labels);
        let names = secrets.iter().cloned().chain(labels.iter().map(|name| format!("the label {name}")));
        let target = format!("the {age} value of {}", Vec::from_iter(names).join(", "));
        for event in rollout_events(before, &current.rollout, &target) {
            let event = event.with("secrets", secrets);
            events.push(if labels.is_empty() { event } else { event.with("labels", labels) });
        }
    }
    events
}

/// Names the target of a specification's rollout, given the instance before the change.
fn spec_target(before: &Instance, rollout: &Rollout, level: u32) -> String {
    match rollout.spec {
        Some(spec) if rollout.to == before.version && level < NAMED_TARGETS => format!("specification {spec}"),
        Some(_) if rollout.to == before.version => format!("version {} with other settings", rollout.to),
        _ => format!("version {}", rollout.to),
    }
}

/// Returns the start, completion and failure events of a rollout, given the instance before the change.
fn rollout_events(before: &Instance, rollout: &Rollout, target: &str) -> Vec<NewEvent> {
    let Instance { name, app, .. } = before;

    let event = |kind, description: &str| {
        let event = NewEvent::new(Category::Cluster, kind, format!("the rollout of {name} to {target} {description}"));
        let event = event.with("instance", name).with("app", app).with("version", rollout.to);
        match rollout.spec {
            Some(spec) => event.with("specification", spec),
            None => event,
        }
    };
    let mut earlier = before.rollout.iter().chain(before.secret_rollout.iter().map(|last| &last.rollout));
    let old = earlier.find(|old| old.revision == rollout.revision);
    let old_state = old.map(|old| old.state);
    let mut events = Vec::new();
    if old_state.is_none() {
        events.push(event("rollout.started", "started").with("from", before.version));
    }
    match (old.is_some_and(Rollout::awaits_promotion), rollout.awaits_promotion()) {
        (false, true) => {
            events.push(event("rollout.held", "is held after its canaries, until `longshore flow promote`"))
        }
        (true, false) => events.push(event("rollout.promoted", "was promoted")),
        _ => (),
    }
    let ended = match rollout.state {
        state if old_state == Some(state) => None,
        RolloutState::Running => None,
        RolloutState::Complete => Some(event("rollout.finished", "finished")),
        RolloutState::Failed => {
            let reason = rollout.reason.as_deref().unwrap_or("its tasks failed");
            Some(event("rollout.failed", &format!("failed: {reason}")).with("reason", reason))
        }
    };
    events.extend(ended.map(|event| event.with("failures", rollout.failures)));
    events
}
