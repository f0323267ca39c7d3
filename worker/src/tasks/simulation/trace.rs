//! Describes the steps of a run, for the developer who investigates a failed seed.

use super::site::Message;
use super::world::World;
use longshore_state::{Outcome, Rollout, State};
use longshore_wire::deployment::Deployment;
use longshore_wire::task::TaskStatus;
use std::fmt;

/// Prints a rejection, or the rollouts that a command has changed.
pub(super) fn print_changes(world: &World, before: &State, outcome: &Outcome) {
    if let Err(failure) = outcome {
        world.trace(format_args!("  rejected: {failure}"));
    }
    for instance in world.state().flows().instances().iter() {
        let Some(earlier) = before.flows().instances().get(&instance.name) else { continue };
        let name = &instance.name;
        if let Some(rollout) = instance.rollout.as_ref().filter(|_| earlier.rollout != instance.rollout) {
            let (spec, version) = (rollout.spec(), rollout.to);
            world.trace(format_args!("  {name}: to specification {spec}, version {version}: {}", describe(rollout)));
        }
        if let Some(last) =
            instance.secret_rollout.as_ref().filter(|_| earlier.secret_rollout != instance.secret_rollout)
        {
            world.trace(format_args!("  {name}: {:?} of secrets: {}", last.kind, describe(&last.rollout)));
        }
    }
}

/// Prints the statuses of a site's tasks that differ from `before`.
pub(super) fn print_statuses(world: &World, site: usize, before: &[TaskStatus], after: &[TaskStatus]) {
    for status in after.iter().filter(|status| !before.contains(status)) {
        let TaskStatus { task, revision, state, restarts, .. } = status;
        let deployment = status.deployment.clone().unwrap_or_default();
        let changes = [&deployment.change, &deployment.secrets_change].map(|change| Some(change.as_ref()?.phase));
        world.trace(format_args!(
            "site {site}: {task}@{revision} {state} v{} good {:?} {:?} restarts {restarts} {changes:?} {:?} {}",
            deployment.version,
            deployment.last_good_version,
            deployment.secrets,
            deployment.verdict,
            status.message.as_ref().map(ToString::to_string).unwrap_or_default(),
        ));
    }
}

fn describe(rollout: &Rollout) -> String {
    let Rollout { state, wave, succeeded, failures, already_failing, reason, .. } = rollout;
    let promotion = if rollout.awaits_promotion() { ", awaits promotion" } else { "" };
    let rollback = if rollout.is_rollback() { ", rollback" } else { "" };
    let reason = reason.as_deref().unwrap_or_default();
    format!(
        "{state:?}{promotion}{rollback}, wave {wave}, {succeeded} good, {failures} failed, {already_failing} already failing {reason}"
    )
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Deploy(deployment, _) => {
                let Deployment { spec, attempt, restart_revision, secrets, wave_wait, window, trial, .. } =
                    &**deployment;
                write!(f, "{}@{} v{} {:?} {secrets:?} ", spec.task, spec.revision, spec.version, spec.args)?;
                write!(f, "attempt {attempt} restart {restart_revision} {wave_wait:?}")?;
                write!(f, "{}", if window.is_some() { ", window" } else { "" })?;
                write!(f, "{}", if trial.is_some() { ", trial" } else { "" })
            }
            Self::Fetch(digest) => write!(f, "a request to download archive {}", digest.0[0]),
            other => write!(f, "{other:?}"),
        }
    }
}
