//! Events of nodes, tasks and rollouts. They are derived by comparing two states, so no command can change one of these
//! without an event.

use super::body::{EventBody, NodeChange, NodeEvent, RolloutEvent, RolloutStep, RolloutTarget};
use super::{delivery, replacements, replay, tasks};
use crate::diff::{Changed, changed_values};
use crate::event::NodeRef;
use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, RolloutState};
use crate::flows::secrets::SecretRolloutKind;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use longshore_wire::task::NodeState;

/// Returns the events that describe all differences between two versions of the replicated state.
pub(crate) fn between(before: &Flows, now: &Flows, changed_tasks: &[Changed<'_, Task>]) -> Vec<EventBody> {
    let mut events = Vec::new();
    if before.level() != now.level() {
        events.push(EventBody::Level(now.level()));
    }
    for (old, new) in changed_values(&before.nodes().by_id, &now.nodes().by_id) {
        events.extend(node_events(old, new).into_iter().map(EventBody::Node));
    }
    events.extend(replacements::between(&before.auth, &now.auth).into_iter().map(EventBody::Node));
    for (old, new) in changed_values(&before.instances.by_name, &now.instances.by_name) {
        events.extend(instance_events(old, new).into_iter().map(EventBody::Rollout));
    }
    for &(old, new) in changed_tasks {
        events.extend(tasks::events(before, old, new).into_iter().map(EventBody::Task));
    }
    for (old, new) in changed_values(&before.instances.by_name, &now.instances.by_name) {
        events.extend(delivery::instance_events(old, new).into_iter().map(EventBody::Overflow));
    }
    events.into_iter().map(|event| replay::reword(event, before.nodes())).collect()
}

/// Returns the events for a change of one node record. `None` means that the node does not exist in that state.
fn node_events(before: Option<&Node>, now: Option<&Node>) -> Vec<NodeEvent> {
    let Some(node) = now.or(before) else { return Vec::new() };
    let event = |change| NodeEvent {
        node: NodeRef { id: node.id, name: node.name.clone() },
        is_worker: node.is_worker(),
        change,
    };
    let Some(before) = before else { return vec![event(NodeChange::Joined { release: node.release.to_string() })] };
    if now.is_none() {
        return vec![event(NodeChange::Removed)];
    }
    let mut events = Vec::new();
    if before.generation != node.generation {
        events.push(event(NodeChange::Restarted { release: node.release.to_string() }));
    }
    let (old, new) = (reported_state(before), reported_state(node));
    if old != new {
        events.push(event(NodeChange::State { old, new }));
    }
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
fn instance_events(before: Option<&Instance>, now: Option<&Instance>) -> Vec<RolloutEvent> {
    let Some((before, now)) = before.zip(now) else { return Vec::new() };
    let mut events = Vec::new();
    if let Some(rollout) = &now.rollout {
        // One command both fails a rollout and starts its automatic rollback.
        if let Some(failed) = &rollout.undoes
            && before.rollout.as_ref().is_none_or(|old| old.revision != rollout.revision)
        {
            events.extend(rollout_events(before, failed, &spec_target(before, failed)));
        }
        events.extend(rollout_events(before, rollout, &spec_target(before, rollout)));
    }
    if let Some(current) = &now.secret_rollout {
        let target = RolloutTarget::Values {
            secrets: current.secrets.iter().cloned().collect(),
            labels: current.labels.iter().cloned().collect(),
            is_rollback: current.kind == SecretRolloutKind::Rollback,
        };
        events.extend(rollout_events(before, &current.rollout, &target));
    }
    events
}

/// What a specification's rollout changes, given the instance before the change.
const fn spec_target(before: &Instance, rollout: &Rollout) -> RolloutTarget {
    if rollout.spec.is_some() && rollout.to == before.version {
        RolloutTarget::Settings
    } else {
        RolloutTarget::Version
    }
}

/// Returns the start, completion and failure events of a rollout, given the instance before the change.
fn rollout_events(before: &Instance, rollout: &Rollout, target: &RolloutTarget) -> Vec<RolloutEvent> {
    let mut earlier = before.rollout.iter().chain(before.secret_rollout.iter().map(|last| &last.rollout));
    let old = earlier.find(|old| old.revision == rollout.revision);
    let mut steps = Vec::new();
    if old.is_none() {
        steps.push(RolloutStep::Started { from: before.version });
    }
    match (old.is_some_and(Rollout::awaits_promotion), rollout.awaits_promotion()) {
        (false, true) => steps.push(RolloutStep::Held),
        (true, false) => steps.push(RolloutStep::Promoted),
        _ => (),
    }
    let failures = rollout.failures;
    match rollout.state {
        state if old.is_some_and(|old| old.state == state) => (),
        RolloutState::Running => (),
        RolloutState::Complete => steps.push(RolloutStep::Finished { failures }),
        RolloutState::Failed => steps.push(RolloutStep::Failed { reason: rollout.reason.clone(), failures }),
    }
    let event = |step| RolloutEvent {
        instance: before.name.clone(),
        app: before.app.clone(),
        version: rollout.to,
        spec: rollout.spec,
        target: target.clone(),
        step,
    };
    steps.into_iter().map(event).collect()
}
