//! Follows one rollout until it ends, or waits for promotion or its window. The cluster runs the rollout; the CLI only
//! polls.
//!
//! A rollout of a specification and one of secrets can run at the same time, so the rollout is identified by its id.

use crate::common::delivery;
use crate::common::instance::unsettled;
use crate::common::progress;
use crate::common::progress::describe_failure;
use crate::common::progress::describe_spec;
use crate::common::progress::is_of_secrets;
use crate::common::task;
use crate::common::wait;
use crate::common::warnings;
use crate::error::{CliError, Exit};
use crate::output::display_text;
use crate::output::warn;
use crate::output::{self, Progress};
use longshore_api::Client;
use longshore_api::instances::{FailedRollout, Instance, InstanceState, Rollout, RolloutState, SecretOperation};
use longshore_api::instances::{Unsettled, UnsettledReason};
use longshore_api::tasks::TaskState;
use std::time::{Duration, Instant};

/// Prints the progress of `rollout`, and of its automatic rollback. Fails if it fails or stalls.
///
/// `instance` is kept up to date, also after an error. `since` is its revision before this command, so that older
/// failures are not attributed to the command.
pub(crate) async fn follow(
    client: &Client,
    instance: &mut Instance,
    mut rollout: Rollout,
    since: u64,
) -> anyhow::Result<()> {
    let name = display_text(&instance.instance);
    let reverted = |rollout: &Rollout| rollout.undoes.clone().filter(|failed| failed.id >= since);
    let mut last_line = String::new();
    let started = Instant::now();
    let mut last_change = started;
    let mut status = Progress::new(name.clone(), 0);
    while rollout.state == RolloutState::Running && !progress::waits_for_window(instance, &rollout) {
        let line = progress::describe(instance, &rollout) + &wait_suffix(instance);
        if line != last_line {
            output::message(&format!("{name}: {line}"));
            last_line = line;
            last_change = Instant::now();
        }
        status.show(|| wait::describe_status(instance, (rollout.ready, rollout.tasks), started));
        let noun = progress::noun(&rollout);
        let has_stalled = (rollout.waits.is_some() || progress::waits_for_fault(instance))
            && last_change.elapsed() > client.timeout();
        if instance.wanted == InstanceState::Paused || has_stalled {
            let advice = if instance.wanted == InstanceState::Paused {
                format!("is waiting for `longshore flow resume {name}`")
            } else {
                format!("is waiting, and will resume automatically; see `longshore flow show {name}`")
            };
            return Err(match reverted(&rollout).map(|failed| describe_failure(instance, &failed)) {
                Some(failure) => CliError::new(Exit::Failed, format!("{name}: {failure}. The rollback {advice}")),
                None => CliError::new(Exit::TimedOut, format!("the {noun} of {name} {advice}")),
            }
            .into());
        }
        let detach_note = format!("the {noun} continues in the background; see `longshore flow show {name}`");
        *instance = wait::poll(client, instance).await.inspect_err(|_| output::message(&detach_note))?;
        rollout = find_again(instance, &rollout)?;
    }
    drop(status);
    if let Some(failed) = reverted(&rollout) {
        return Err(CliError::new(Exit::Failed, describe_automatic_rollback(instance, &rollout, &failed)).into());
    }
    warn(warnings::describe_already_failing(instance, &rollout).as_deref());
    warn(delivery::rollout_warning(client, instance, started.elapsed()).await.as_deref());
    report_result(instance, &rollout)?;
    // A rollout does not count the tasks that were failing before it, but a change after which none works is no success.
    if rollout.state == RolloutState::Complete && !is_of_secrets(&rollout) {
        wait::check_any_task_works(instance)?;
    }
    Ok(())
}

/// Waits until the connected workers that have missed the last rollout, or have a project to adopt, have switched.
/// Fails if their catch-up is halted, or makes no progress for `timeout`.
pub(crate) async fn follow_catch_up(client: &Client, instance: &mut Instance, timeout: Duration) -> anyhow::Result<()> {
    let name = display_text(&instance.instance);
    let mut last_line = String::new();
    let mut last_change = Instant::now();
    while instance.wanted == InstanceState::Running {
        if let Some(reason) = &instance.halted {
            let is_adopting = instance.tasks.iter().any(|task| task.hand_run);
            let subject = if is_adopting { "the adoptions are" } else { "the catch-up is" };
            let message = format!("{name}: {subject} halted: {}", output::sanitize(reason));
            return Err(CliError::new(Exit::Failed, message).into());
        }
        let (count, activity) =
            match [UnsettledReason::Adoption, UnsettledReason::CatchUp].map(|it| unsettled(instance, it)) {
                [Some(Unsettled { count, .. }), _] => (count, "yet to complete an adoption"),
                [None, Some(Unsettled { count, .. })] => (count, "catching up"),
                [None, None] => break,
            };
        let step = progress::describe_downloads(instance).or_else(|| progress::describe_preparation(instance));
        let step = step.map(|text| format!(", {text}")).unwrap_or_default();
        let line = format!("{name}: {} {activity}{step}{}", output::format_count(count, "task"), wait_suffix(instance));
        if line != last_line {
            output::message(&line);
            (last_line, last_change) = (line, Instant::now());
        } else if progress::waits_for_fault(instance) && unsettled(instance, UnsettledReason::Failed).is_some() {
            // The caller reports the task that has failed.
            break;
        } else if last_change.elapsed() > timeout && (instance.waiting.is_none() || progress::waits_for_fault(instance))
        {
            let adopting = unsettled(instance, UnsettledReason::Adoption).and_then(|it| wait::example(instance, &it));
            let detail = adopting.map(|it| format!(": {}", task::describe_task(it))).unwrap_or_default();
            return Err(
                CliError::new(Exit::TimedOut, format!("{line}{detail}; see `longshore flow show {name}`")).into()
            );
        }
        *instance = wait::poll(client, instance).await?;
    }
    Ok(())
}

fn wait_suffix(instance: &Instance) -> String {
    progress::describe_wait(instance).map(|wait| format!("; {wait}")).unwrap_or_default()
}

/// Returns the current state of the followed rollout, or the rollout that continues it. Fails if it was superseded.
fn find_again(instance: &Instance, followed: &Rollout) -> Result<Rollout, CliError> {
    let mut visible = instance.upgrade.iter().chain(&instance.secret_rollout);
    if let Some(rollout) = visible.find(|rollout| continues(rollout, followed)) {
        return Ok(rollout.clone());
    }
    let name = display_text(&instance.instance);
    let noun = progress::noun(followed);
    // A later rollout of secrets hides that of a specification as soon as it, or its automatic rollback, is complete.
    if is_of_secrets(followed) || !instance.upgrade.as_ref().is_some_and(is_of_secrets) {
        return Err(CliError::new(Exit::Conflict, format!("another command has superseded this {noun} of {name}")));
    }
    if instance.specification != followed.specification {
        let subject = progress::describe_subject(instance, followed);
        let current = describe_spec(instance, instance.version, instance.specification);
        let message = format!("{name}: {subject} was rolled back to {current}; `longshore events` shows why");
        return Err(CliError::new(Exit::Failed, message));
    }
    Ok(completed(instance, followed))
}

/// Whether `rollout` is the followed one, its automatic rollback, or a later rollout of the same secrets.
fn continues(rollout: &Rollout, followed: &Rollout) -> bool {
    if is_of_secrets(rollout) != is_of_secrets(followed) {
        return false;
    }
    if rollout.id == followed.id || rollout.undoes.as_ref().is_some_and(|failed| failed.id == followed.id) {
        return true;
    }
    // A `put` takes over the secrets that an unfinished rollout had left.
    let moves_forward = |rollout: &Rollout| rollout.secret_operation != Some(SecretOperation::Rollback);
    is_of_secrets(rollout)
        && moves_forward(rollout)
        && moves_forward(followed)
        && followed.secrets.iter().all(|secret| rollout.secrets.contains(secret))
}

/// Reconstructs the final state of a complete rollout that the API no longer shows.
fn completed(instance: &Instance, last_seen: &Rollout) -> Rollout {
    let assigned = || instance.tasks.iter().filter(|task| task.assigned);
    let count = |states: &[TaskState]| {
        assigned().filter(|task| progress::runs_target(task, last_seen) && states.contains(&task.state)).count()
    };
    Rollout {
        state: RolloutState::Complete,
        tasks: assigned().count(),
        ready: count(&[TaskState::Running, TaskState::Scheduled, TaskState::Complete]),
        complete: count(&[TaskState::Complete]),
        staged: 0,
        downloading: 0,
        ..last_seen.clone()
    }
}

/// Describes a failed rollout and the result of its automatic rollback.
fn describe_automatic_rollback(instance: &Instance, rollback: &Rollout, failed: &FailedRollout) -> String {
    let name = display_text(&instance.instance);
    let result = if rollback.state == RolloutState::Failed {
        format!("The rollback also failed: {}", progress::describe(instance, rollback))
    } else {
        let current = describe_spec(instance, instance.version, instance.specification);
        match rollback.away {
            0 => format!("It was rolled back to {current}"),
            away => format!(
                "It was rolled back to {current}, except on {} not connected",
                output::format_count(away, "worker")
            ),
        }
    };
    let task = display_text(failed.failed_task.as_ref().unwrap_or(&instance.instance));
    format!("{name}: {}. {result}; `longshore task logs {task}` shows the output", describe_failure(instance, failed))
}

/// Prints the result of a rollout that is no longer advancing, or returns an error with advice if it failed.
fn report_result(instance: &Instance, rollout: &Rollout) -> Result<(), CliError> {
    let name = display_text(&instance.instance);
    let line = format!("{name}: {}", progress::describe(instance, rollout));
    // A revocation continues after failures, but they still need the operator's attention.
    let is_failed_revocation = rollout.secret_operation == Some(SecretOperation::Revoke) && rollout.failures > 0;
    if rollout.state == RolloutState::Failed || is_failed_revocation {
        let task = display_text(rollout.failed_task.as_ref().unwrap_or(&instance.instance));
        let advice = describe_recovery(instance, rollout);
        let message = format!("{line}. `longshore task logs {task}` shows the output; {advice}");
        return Err(CliError::new(Exit::Failed, message));
    }
    output::message(&line);
    warn_of_withdrawn_versions(instance);
    if rollout.state == RolloutState::Held
        && let Some(problem) = &rollout.reason
    {
        let advice = format!("`longshore flow rollback {name}` undoes the change");
        return Err(CliError::new(Exit::Failed, format!("{name}: {}; {advice}", display_text(problem))));
    }
    if rollout.state.is_in_progress() {
        output::message(&progress::describe_next_step(instance, rollout));
    }
    Ok(())
}

/// Names the disconnected workers that still switch to a version which has been withdrawn.
fn warn_of_withdrawn_versions(instance: &Instance) {
    let unaware = instance.tasks.iter().filter(|task| task.withdrawn_version.is_some() && task::is_offline(task));
    let workers: Vec<String> =
        unaware.map(|task| task.node_name.clone().unwrap_or_else(|| task.node.clone())).collect();
    if !workers.is_empty() {
        output::message(&format!(
            "warning: these workers are offline with the withdrawn version staged, and switch to it in the window unless they reconnect first: {}",
            output::format_names(&workers)
        ));
    }
}

/// Returns the unfinished rollout of a specification, if it has reached the task on which new secret values have failed.
fn simultaneous_change<'a>(instance: &'a Instance, secrets: &Rollout) -> Option<&'a Rollout> {
    let task = instance.tasks.iter().find(|task| secrets.failed_task.as_ref() == Some(&task.task))?;
    progress::spec_rollout(instance)
        .filter(|other| other.specification != instance.specification && progress::runs_target(task, other))
}

/// Says what the operator can do after a rollout has failed.
fn describe_recovery(instance: &Instance, failed: &Rollout) -> String {
    let name = display_text(&instance.instance);
    if is_of_secrets(failed) {
        let command = match (failed.secrets.is_empty(), failed.labels.is_empty()) {
            (true, false) => "`longshore node label`",
            (false, false) => "`longshore secret put` or `longshore node label`",
            (_, true) => "`longshore secret put`",
        };
        let mut retry =
            format!("{command} with a corrected value continues, and so does the same value once that task works");
        if let Some(other) = simultaneous_change(instance, failed) {
            let subject = progress::describe_subject(instance, other);
            retry = format!("{subject} has also changed that task, and may be the cause. {retry}");
        }
        if instance.rollback.as_ref().is_some_and(|rollback| !rollback.secrets.is_empty()) {
            return format!("{retry}, and `longshore flow rollback {name} --undo secret` returns to the older value");
        }
        return retry;
    }
    if failed.specification.is_some() && failed.specification == instance.specification {
        return format!("`longshore flow rollback {name} --dry-run` shows what a rollback would change");
    }
    let version = instance.version;
    let command =
        if failed.to < version { format!("upgrade {name} --to {version}") } else { format!("rollback {name}") };
    format!("`longshore flow {command}` returns to {}", describe_spec(instance, version, instance.specification))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::instances::RolloutKind;

    /// Builds a running rollout with this id, which upgrades to app version 2 and specification 2.
    fn upgrade(id: u64) -> Rollout {
        let kind = Some(RolloutKind::Upgrade);
        Rollout { id, kind, to: 2, specification: Some(2), state: RolloutState::Running, ..Rollout::default() }
    }

    /// Builds a running rollout with this id, which applies `operation` to the secret `web/db`.
    fn secret_rollout(id: u64, operation: SecretOperation) -> Rollout {
        let secrets = vec!["web/db".to_owned()];
        Rollout { kind: Some(RolloutKind::Secrets), secret_operation: Some(operation), secrets, ..upgrade(id) }
    }

    /// Builds an instance from its current specification number, its latest rollout, and its latest rollout of secrets.
    fn instance(specification: u32, latest: &Rollout, secrets: &Rollout) -> Instance {
        Instance {
            specification: Some(specification),
            upgrade: Some(latest.clone()),
            secret_rollout: Some(secrets.clone()),
            ..Instance::default()
        }
    }

    /// Returns the id and state of the rollout to follow next, or the command's exit code.
    fn next(instance: &Instance, followed: &Rollout) -> Result<(u64, RolloutState), u8> {
        find_again(instance, followed).map(|rollout| (rollout.id, rollout.state)).map_err(|error| error.exit_code())
    }

    #[test]
    fn concurrent_rollouts_are_told_apart() {
        let put = secret_rollout(6, SecretOperation::Put);
        let both = instance(1, &upgrade(5), &put);
        assert_eq!(next(&both, &upgrade(5)), Ok((5, RolloutState::Running)));
        assert_eq!(next(&both, &put), Ok((6, RolloutState::Running)));
        assert_eq!(next(&both, &upgrade(4)), Err(Exit::Conflict as u8));
    }

    #[test]
    fn upgrade_hidden_by_a_secret_rollout_succeeds_only_if_its_target_is_current() {
        let put = secret_rollout(6, SecretOperation::Put);
        assert_eq!(next(&instance(2, &put, &put), &upgrade(5)), Ok((5, RolloutState::Complete)));
        assert_eq!(next(&instance(1, &put, &put), &upgrade(5)), Err(Exit::Failed as u8));
    }

    #[test]
    fn put_is_continued_by_a_later_put_but_not_by_a_rollback() {
        let put = secret_rollout(6, SecretOperation::Put);
        let after = |operation| {
            let later = secret_rollout(7, operation);
            next(&instance(1, &later, &later), &put)
        };
        assert_eq!(after(SecretOperation::Put), Ok((7, RolloutState::Running)));
        assert_eq!(after(SecretOperation::Rollback), Err(Exit::Conflict as u8));
    }
}
