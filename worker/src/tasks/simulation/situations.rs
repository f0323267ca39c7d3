//! Recognizes the rare situations in which the simulation has once found a fault.
//!
//! Almost any change to the simulation changes what a seed does. `just simulate` prints the first seed that reaches each
//! situation, for [`SEEDS`].

use super::app::APP;
use super::world::World;
use longshore_state::{
    Command, Instance, Rollout, RolloutState, SecretCommand, SecretRolloutKind, Selector, State, Task, UpgradeTarget,
};
use longshore_wire::NodeId;
use longshore_wire::deployment::Waiting;
use longshore_wire::task::{DesiredNodeState, NodeState};
use std::collections::BTreeMap;

/// Declares the situations, each with a seed that reaches it.
macro_rules! situations {
    ($($name:ident: $seed:literal,)*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Situation {
            $($name,)*
        }

        pub(super) const SEEDS: &[(Situation, u64)] = &[$((Situation::$name, $seed),)*];
    };
}

situations! {
    DrainOfLastTaskWithOldValue: 35,
    DrainOfTaskThatRolloutLeftBehind: 297,
    DrainDuringRevocation: 39,
    DrainBeforeValuesAreJudged: 115,
    PutDuringWave: 3,
    PutAfterFailedValue: 19,
    SecretChangesOnLostVersion: 146,
    RevocationDuringWave: 3,
    RevocationDuringWrongValue: 2699,
    RevocationAfterFailureOnLostWorker: 486,
    RevocationOfUnlistedSecret: 223,
    UpgradeToVersionThatRefusedNewerData: 28,
    BadVersionReplacesRetry: 4201,
    ReturnWithCrashingService: 208,
    RestoreBeforeTaskWasMoved: 110,
    RestoreBeforeAutomaticRollback: 1223,
    RestoreBeforeRollbackOfCanaries: 11,
    RestoreBeforeReturnToOlderValue: 2647,
    RestoreBeforeArgumentsOfFrozenTask: 6776,
    RestoreBeforeFormerSiteLostValue: 3881,
}

pub(super) fn before_command(world: &World, command: &Command) {
    let flows = world.state().flows();
    match command {
        Command::SetDesiredState { nodes, desired: DesiredNodeState::Drained, .. } => {
            for task in nodes.iter().flat_map(|node| flows.tasks().on(*node)).filter(|task| task.should_run()) {
                before_drain(world, task);
            }
        }
        Command::Secret(SecretCommand::Put { .. }) => before_secret_change(world, None),
        Command::Secret(SecretCommand::Revoke { secret, .. }) => before_secret_change(world, Some(&secret.name)),
        Command::Upgrade { instance, to: UpgradeTarget::Version(version), .. } => {
            before_upgrade(world, instance, *version);
        }
        Command::Upgrade { instance, to: UpgradeTarget::Newest, .. } => {
            before_upgrade(world, instance, *world.versions().last().unwrap());
        }
        Command::SetConnected { node, state: NodeState::Ready, .. } => before_return(world, *node),
        _ => (),
    }
}

fn before_drain(world: &World, task: &Task) {
    let flows = world.state().flows();
    let Some(last) = flows.instances().get(&task.instance).and_then(|it| it.secret_rollout.as_ref()) else { return };
    let meet_if = |condition, situation| world.coverage.meet_if(condition, situation);
    let is_outdated = !flows.resolver().outdated_secrets(task).is_empty();
    let is_running = last.rollout.state == RolloutState::Running;
    let with_same_values = flows.tasks().of_instance(&task.instance).filter(|other| values(other) == values(task));
    meet_if(is_outdated && with_same_values.count() == 1, Situation::DrainOfLastTaskWithOldValue);
    meet_if(is_outdated && last.rollout.state == RolloutState::Complete, Situation::DrainOfTaskThatRolloutLeftBehind);
    meet_if(is_running && is_outdated && last.kind == SecretRolloutKind::Revoke, Situation::DrainDuringRevocation);
    let is_on_trial = !is_outdated && !flows.verdicts().has_worked_with_secrets(task);
    meet_if(is_running && is_on_trial, Situation::DrainBeforeValuesAreJudged);
}

/// `revoked` is the name of the secret if the change is a revocation.
fn before_secret_change(world: &World, revoked: Option<&str>) {
    let (flows, nodes) = (world.state().flows(), world.state().nodes());
    let meet_if = |condition, situation| world.coverage.meet_if(condition, situation);
    let processes = || world.sites.iter().flat_map(|site| site.tasks.values()).filter_map(|it| it.process.as_ref());
    let Some(app) = flows.apps().get(APP) else { return };
    let is_lost = |digest| app.versions.values().all(|version| version.digest != digest);
    meet_if(processes().any(|process| is_lost(process.spec.digest)), Situation::SecretChangesOnLostVersion);
    let mut reports =
        world.proxies.iter().flat_map(|proxy| &proxy.report.tasks).filter_map(|it| it.deployment.as_ref());
    let is_unlisted = revoked.is_some_and(|name| reports.any(|report| report.unlisted_secrets.contains_key(name)));
    meet_if(is_unlisted, Situation::RevocationOfUnlistedSecret);

    let last_rollouts = flows.instances().iter().filter_map(|instance| instance.secret_rollout.as_ref());
    for last in last_rollouts.filter(|last| last.kind == SecretRolloutKind::Put) {
        let failed_task = last.rollout.failed_task.as_ref().and_then(|id| flows.task(id));
        let is_failed_task_connected = failed_task
            .and_then(|task| nodes.node(task.node))
            .is_some_and(|node| nodes.node_state(node) != NodeState::NotConnected);
        match (last.rollout.state, revoked) {
            (RolloutState::Running, None) => meet_if(true, Situation::PutDuringWave),
            (RolloutState::Running, Some(_)) => {
                meet_if(true, Situation::RevocationDuringWave);
                let has_wrong_value = processes().any(|process| world.app.has_wrong_value(&process.spec));
                meet_if(has_wrong_value, Situation::RevocationDuringWrongValue);
            }
            (RolloutState::Failed, None) => meet_if(is_failed_task_connected, Situation::PutAfterFailedValue),
            (RolloutState::Failed, Some(_)) => {
                meet_if(!is_failed_task_connected, Situation::RevocationAfterFailureOnLostWorker);
            }
            (RolloutState::Complete, _) => (),
        }
    }
}

fn before_upgrade(world: &World, name: &str, version: u32) {
    let flows = world.state().flows();
    let Some(instance) = flows.instances().get(name) else { return };
    let has_refused = |task: &Task| {
        task.version == version && task.deployment_status().is_some_and(|it| it.waiting == Some(Waiting::NewerData))
    };
    let has_refusal = flows.tasks().of_instance(name).any(has_refused);
    world.coverage.meet_if(has_refusal, Situation::UpgradeToVersionThatRefusedNewerData);
    let is_retrying = running(instance).is_some_and(|it| it.spec() == instance.spec() && !it.is_rollback());
    let is_bad = version != instance.version && world.app.versions.get(&version).is_some_and(|it| it.defect.is_some());
    world.coverage.meet_if(is_retrying && is_bad, Situation::BadVersionReplacesRetry);
}

fn before_return(world: &World, node: NodeId) {
    for site in world.sites.iter().filter(|site| site.host.node == node) {
        let is_crashing = site.tasks.values().any(|task| task.process.is_some() && task.is_failing(site.host.now));
        world.coverage.meet_if(world.app.adopts && is_crashing, Situation::ReturnWithCrashingService);
    }
}

/// Compares the snapshot with the state that its restore discards.
pub(super) fn before_restore(world: &World, snapshot: &State) {
    let meet_if = |condition, situation| world.coverage.meet_if(condition, situation);
    let lost = world.state().flows();
    for old in snapshot.flows().instances().iter() {
        let Some(new) = lost.instances().get(&old.name) else { continue };
        if let Some((rollout, later)) = running(old).zip(new.rollout.as_ref()) {
            let was_undone = later.undoes.as_ref().is_some_and(|failed| failed.revision == rollout.revision);
            meet_if(was_undone, Situation::RestoreBeforeAutomaticRollback);
            let had_canaries = rollout.pending_canary().is_some() && later.revision != rollout.revision;
            meet_if(had_canaries && later.is_rollback(), Situation::RestoreBeforeRollbackOfCanaries);
        }
        for task in snapshot.flows().tasks().of_instance(&old.name) {
            let Some((now, node)) = lost.task(&task.id).zip(world.state().nodes().node(task.node)) else { continue };
            let was_moved = running(old).is_some_and(|it| task.spec() != it.spec() && now.spec() == it.spec());
            meet_if(was_moved, Situation::RestoreBeforeTaskWasMoved);
            let is_older = |(name, version)| values(now).and_then(|now| now.get(name)).is_some_and(|now| now < version);
            meet_if(values(task).into_iter().flatten().any(is_older), Situation::RestoreBeforeReturnToOlderValue);
            let has_other_arguments = now.version == task.version && now.spec() != task.spec();
            let is_frozen = lost.catch_ups().is_frozen_behind(new, now, node);
            meet_if(is_frozen && has_other_arguments, Situation::RestoreBeforeArgumentsOfFrozenTask);
            meet_if(has_value_of_former_site(world, snapshot, task), Situation::RestoreBeforeFormerSiteLostValue);
        }
    }
}

fn has_value_of_former_site(world: &World, state: &State, task: &Task) -> bool {
    let Some(node) = state.nodes().node(task.node) else { return false };
    let held = values(task).into_iter().flatten().filter_map(|(_, version)| world.app.values.get(version));
    held.filter_map(|value| Selector::parse(&value.secret.selector).ok()).any(|it| !it.matches(node, node.state))
}

fn running(instance: &Instance) -> Option<&Rollout> {
    instance.rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running)
}

/// The version of each secret with which a task runs.
fn values(task: &Task) -> Option<&BTreeMap<String, u64>> {
    Some(&task.deployment_status()?.secrets)
}
