//! Describes the progress of rollouts.

use super::options::describe_canary;
use crate::api::views::enums;
use crate::clock::now_ms;
use longshore_api::instances as api;
use longshore_state::{Instance, Rollout, RolloutState, SecretRollout, State, Task};
use longshore_wire::deployment::Phase;
use longshore_wire::task::TaskState;

/// Describes the instance's unfinished rollout of a specification, or else its most recent rollout of any kind.
pub(super) fn latest_rollout(state: &State, instance: &Instance) -> Option<api::Rollout> {
    let latest = instance.latest_rollout().filter(|_| !instance.is_stopped())?;
    Some(match &instance.secret_rollout {
        Some(secrets) if secrets.rollout.revision == latest.revision => secret_rollout(state, instance, secrets),
        _ => spec_rollout(state, instance, latest),
    })
}

/// Says why the next wave may not interrupt its tasks, if it may not.
pub(super) fn waiting(state: &State, instance: &Instance) -> Option<api::Wait> {
    let waits = state.rollouts().waits(instance);
    let (worker, wait) = waits.first()?;
    let message = format!("{} waits {}", state.nodes().node_name(*worker), wait.describe(state));
    Some(api::Wait { reason: enums::gate_reason(wait.reason), message, count: waits.len() })
}

/// Describes a rollout of secret values.
pub(super) fn secret_rollout(state: &State, instance: &Instance, secrets: &SecretRollout) -> api::Rollout {
    api::Rollout {
        kind: Some(api::RolloutKind::Secrets),
        secrets: secrets.secrets.iter().cloned().collect(),
        labels: secrets.labels.iter().cloned().collect(),
        secret_operation: Some(enums::secret_operation(secrets.kind)),
        ..describe(state, instance, &secrets.rollout, |task| !task.has_pending_secrets())
    }
}

/// Converts a rollout's state to the API's type. A rollout that waits for promotion after its canary tasks is stored as
/// `Running`, but reported as `Held`.
pub(crate) fn rollout_state(rollout: &Rollout) -> api::RolloutState {
    match rollout.state {
        RolloutState::Running if rollout.awaits_promotion() => api::RolloutState::Held,
        RolloutState::Running => api::RolloutState::Running,
        RolloutState::Failed => api::RolloutState::Failed,
        RolloutState::Complete => api::RolloutState::Complete,
    }
}

/// Describes an upgrade, an update or a rollback.
fn spec_rollout(state: &State, instance: &Instance, rollout: &Rollout) -> api::Rollout {
    let has_target = |task: &Task| task.spec() == rollout.spec() && !task.is_staged() && task.runs_desired_spec();
    let mut described = api::Rollout {
        kind: Some(spec_rollout_kind(instance, rollout)),
        canary: describe_canary(rollout.pending_canary()),
        waiting_for_window: state.rollouts().is_waiting_for_window(instance),
        ..describe(state, instance, rollout, has_target)
    };
    if rollout.awaits_promotion() {
        described.reason = state.rollouts().canary_problem(instance, rollout);
    }
    if rollout.state == RolloutState::Running && described.waits.is_none() {
        described.waits = state.rollouts().stall_reason(instance, now_ms());
    }
    let freeze = instance.freeze();
    let connected =
        state.flows().placed_tasks(instance).filter(|(_, node)| node.takes_changes() && !freeze.matches(node));
    for change in connected.filter_map(|(task, _)| task.change()) {
        described.staged += usize::from(matches!(change.phase, Phase::Staged | Phase::Due));
        described.downloading += usize::from(change.phase == Phase::Downloading);
        if change.phase == Phase::Staged {
            described.window_opens = described.window_opens.into_iter().chain(change.opens_ms).min();
        }
    }
    described
}

/// Classifies a rollout as a rollback, an upgrade to another app version, or an update within the same version.
fn spec_rollout_kind(instance: &Instance, rollout: &Rollout) -> api::RolloutKind {
    let from_version = if rollout.state == RolloutState::Complete { instance.previous } else { Some(instance.version) };
    if rollout.is_rollback() {
        api::RolloutKind::Rollback
    } else if from_version.is_some_and(|from| from != rollout.to) {
        api::RolloutKind::Upgrade
    } else {
        api::RolloutKind::Update
    }
}

/// Returns the id of the task that last failed in a rollout, unless the task is gone or hidden from a site token.
fn failed_task(state: &State, rollout: &Rollout) -> Option<String> {
    Some(state.flows().task(rollout.failed_task.as_ref()?)?.id.to_string())
}

/// Describes what all kinds of rollouts have in common. `has_target` says whether the change has taken effect on a task.
fn describe(state: &State, instance: &Instance, rollout: &Rollout, has_target: impl Fn(&Task) -> bool) -> api::Rollout {
    let mut described = api::Rollout {
        id: rollout.revision,
        to: rollout.to,
        specification: Some(rollout.spec()),
        state: rollout_state(rollout),
        wave: rollout.wave,
        failures: rollout.failures,
        excused: rollout.already_failing,
        reason: state.flows().failure_reason(rollout),
        failed_task: failed_task(state, rollout).or_else(|| failed_task(state, rollout.undoes.as_ref()?)),
        waits: state.flows().rollout_wait_reason(instance, rollout).map(Into::into),
        undoes: rollout.undoes.as_ref().map(|failed| api::FailedRollout {
            id: failed.revision,
            to: failed.to,
            specification: failed.spec(),
            wave: failed.wave,
            reason: failed.reason.clone(),
            failed_task: failed_task(state, failed),
        }),
        ..api::Rollout::default()
    };
    let is_of_spec = instance.rollout.as_ref().is_some_and(|last| last.revision == rollout.revision);
    for (task, node) in state.flows().placed_tasks(instance) {
        let is_working = (task.state() == TaskState::Running || task.is_on_schedule())
            && !state.flows().verdicts().of(task).is_failing();
        described.tasks += 1;
        if is_of_spec && state.flows().catch_ups().is_frozen_behind(instance, task, node) {
            described.frozen += 1;
        } else if has_target(task) {
            let is_ready = task.is_done() || (is_working && !node.is_disconnected());
            *if is_ready { &mut described.ready } else { &mut described.not_ready } += 1;
            described.complete += usize::from(task.has_completed());
        } else {
            described.away += usize::from(!node.takes_changes());
            described.awaiting_upgrade += usize::from(node.is_below_floor());
        }
    }
    described
}
