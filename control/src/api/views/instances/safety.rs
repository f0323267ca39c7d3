//! Describes where changes have not taken effect, which workers lack protections, and what a rollback would change.

use super::{MAX_LISTED_WORKERS, specification};
use crate::api::views::{changes, tasks};
use longshore_api::instances as api;
use longshore_state::{
    Command, DesiredInstanceState, Instance, RolloutOverrides, RolloutState, SecretRolloutKind, State, UpgradeOptions,
    UpgradeTarget,
};
use longshore_wire::deployment::Phase;
use std::collections::BTreeMap;

/// Counts, for each secret, the instance's tasks that lack its newest value.
pub(super) fn outdated_secrets(state: &State, instance: &Instance) -> Vec<api::OutdatedSecret> {
    let mut by_name = BTreeMap::<String, api::OutdatedSecret>::new();
    for outdated in state
        .flows()
        .tasks()
        .of_instance(&instance.name)
        .flat_map(|task| state.flows().resolver().outdated_secrets(task))
    {
        let entry = by_name.entry(outdated.newest.qualified()).or_default();
        entry.tasks += 1;
        entry.withdrawn |= outdated.is_withdrawn;
    }
    by_name.into_iter().map(|(secret, counted)| api::OutdatedSecret { secret, ..counted }).collect()
}

/// Describes the instance's tasks on which the latest change failed. Returns `None` if there are none.
pub(super) fn failed_changes(state: &State, instance: &Instance) -> Option<api::FailedChanges> {
    let failed = state
        .flows()
        .tasks()
        .of_instance(&instance.name)
        .filter(|task| state.flows().verdicts().change_failure(task).is_some());
    let failed: Vec<_> = tasks::sorted(state, failed).collect();
    let listed = failed.iter().take(MAX_LISTED_WORKERS).map(|task| api::FailedChange {
        task: task.id.to_string(),
        node: state.nodes().node_name(task.node),
        version: task.running_version(),
        reason: state.flows().verdicts().change_failure(task).unwrap_or_default(),
        rolled_back: task.change().is_some_and(|change| change.phase == Phase::RolledBack),
    });
    (!failed.is_empty()).then(|| api::FailedChanges { count: failed.len(), tasks: listed.collect() })
}

/// Describes what a rollback would change. Returns `None` if there is nothing to roll back.
pub(super) fn rollback_preview(state: &State, instance: &Instance) -> Option<api::RollbackPreview> {
    if instance.desired_state == DesiredInstanceState::Stopped {
        return None;
    }
    if state.flows().has_unfinished_labels(instance) {
        return None;
    }
    if instance.rolls_back_secrets() {
        return secret_rollback_preview(state, instance);
    }
    if instance.is_rolled_back() {
        return None;
    }
    let to = specification(state, instance, instance.rollback_spec()?);
    let unfinished = instance.rollout.as_ref().filter(|rollout| rollout.state != RolloutState::Complete);
    let from = match unfinished {
        // Repeating a rollback continues it.
        Some(rollout) if rollout.is_rollback() => {
            rollout.undoes.as_ref().map_or(instance.spec(), |failed| failed.spec())
        }
        Some(rollout) => rollout.spec(),
        None => instance.spec(),
    };
    let from = specification(state, instance, from);
    Some(api::RollbackPreview { from, to, secrets: Vec::new(), restored_secrets: Vec::new() })
}

/// Describes a rollback of the instance's last change of secrets. Returns `None` if the earlier values are erased.
fn secret_rollback_preview(state: &State, instance: &Instance) -> Option<api::RollbackPreview> {
    let last = Some(instance.secret_rollout.as_ref()?.last_of_secrets()).filter(|last| !last.kind.erases())?;
    // A rollback of a finished rollback reverses it, which may bring the newest values back.
    let is_reversed = last.kind == SecretRolloutKind::Rollback && last.rollout.state == RolloutState::Complete;
    let reverted = is_reversed.then(|| reverted_secrets(state, instance));
    let is_reverted = |secret: &String| reverted.as_ref().is_none_or(|reverted| reverted.contains(secret));
    let (secrets, restored_secrets) = last.secrets.iter().cloned().partition(is_reverted);
    let current = specification(state, instance, instance.spec());
    Some(api::RollbackPreview { from: current.clone(), to: current, secrets, restored_secrets })
}

/// Simulates a rollback, and returns the secrets that go back to an older value.
fn reverted_secrets(state: &State, instance: &Instance) -> Vec<String> {
    let rollback = Command::Upgrade {
        instance: instance.name.clone(),
        to: UpgradeTarget::Previous,
        options: UpgradeOptions::default(),
        overrides: RolloutOverrides::default(),
    };
    let secrets = changes::plan_before_commit(state, &rollback).into_iter().flat_map(|plan| plan.secrets);
    secrets.filter(|change| change.older).map(|change| change.secret).collect()
}
