//! Finds the rollouts of an instance, and describes their progress.

use crate::common::instance::unsettled;
use crate::common::task;
use crate::output;
use crate::output::display_text;
use longshore_api::instances::GateReason;
use longshore_api::instances::UnsettledReason;
use longshore_api::instances::{FailedRollout, Instance, Rollout, RolloutKind, RolloutState, SecretOperation};
use longshore_api::tasks::{ChangePhase, RolloutStage, Task, TaskState};

/// The progress of a smaller archive would be printed as `0.0 of 0.0 MiB`.
const MIN_DETAILED_DOWNLOAD_BYTES: u64 = 100 << 10;

/// Whether a rollout changes secret values rather than the specification.
pub(crate) fn is_of_secrets(rollout: &Rollout) -> bool {
    rollout.kind == Some(RolloutKind::Secrets)
}

/// Returns the last rollout of a specification, unless it is complete and a rollout of secrets has started since.
pub(crate) fn spec_rollout(instance: &Instance) -> Option<&Rollout> {
    instance.upgrade.as_ref().filter(|rollout| !is_of_secrets(rollout))
}

/// Returns the rollout that is running or waiting for `flow promote`, if any. A rollout of a specification takes
/// precedence over one of secrets.
pub(crate) fn active_rollout(instance: &Instance) -> Option<&Rollout> {
    instance.upgrade.as_ref().filter(|rollout| rollout.state.is_in_progress())
}

/// Whether the last rollout of a specification failed and needs an operator's action.
pub(crate) fn has_failed(instance: &Instance) -> bool {
    spec_rollout(instance).is_some_and(|rollout| rollout.state == RolloutState::Failed)
}

/// Returns what the instance's rollout waits for, if that is `flow promote` or its maintenance window.
pub(crate) fn suspension(instance: &Instance) -> Option<UnsettledReason> {
    [UnsettledReason::Promotion, UnsettledReason::Window].into_iter().find(|it| unsettled(instance, *it).is_some())
}

/// Whether this rollout waits for the instance's maintenance window to open.
pub(crate) fn waits_for_window(instance: &Instance, rollout: &Rollout) -> bool {
    rollout.waiting_for_window && suspension(instance) == Some(UnsettledReason::Window)
}

/// Says why the next wave may not interrupt its tasks, if it may not.
pub(crate) fn describe_wait(instance: &Instance) -> Option<String> {
    let wait = instance.waiting.as_ref()?;
    let others = if wait.count > 1 { format!(" ({} tasks wait in all)", wait.count) } else { String::new() };
    Some(format!("{}{others}", output::sanitize(&wait.message)))
}

/// Whether the next wave waits only for broken tasks, and so perhaps for an operator.
pub(crate) fn waits_for_fault(instance: &Instance) -> bool {
    instance.waiting.as_ref().is_some_and(|wait| wait.reason == GateReason::NotReady)
}

/// Whether a task has switched to the specification that a rollout leads to.
pub(crate) fn runs_target(task: &Task, rollout: &Rollout) -> bool {
    task.specification == rollout.specification && task.version == rollout.to && task.change.is_none()
}

/// Returns the noun for a rollout's kind. Releases before 0.5 report no kind.
pub(crate) fn noun(rollout: &Rollout) -> &'static str {
    match rollout.kind {
        Some(RolloutKind::Upgrade) => "upgrade",
        Some(RolloutKind::Update) => "update",
        Some(RolloutKind::Rollback) => "rollback",
        None if rollout.undoes.is_some() => "rollback",
        _ if rollout.secret_operation == Some(SecretOperation::Rollback) => "rollback",
        _ => "rollout",
    }
}

/// Names a specification by its version. If several share that version, says whether it is the latest of them.
pub(crate) fn describe_spec(instance: &Instance, version: u32, specification: Option<u32>) -> String {
    let of_version = || instance.specifications.iter().filter(|spec| spec.version == version);
    match specification {
        Some(number) if of_version().any(|it| it.number > number) => format!("version {version} with earlier settings"),
        Some(_) if of_version().count() > 1 => format!("version {version} with its latest settings"),
        _ => format!("version {version}"),
    }
}

/// Names a rollout by its kind and target, such as `the upgrade to version 2`.
pub(crate) fn describe_subject(instance: &Instance, rollout: &Rollout) -> String {
    if !is_of_secrets(rollout) {
        return format!("the {} to {}", noun(rollout), describe_spec(instance, rollout.to, rollout.specification));
    }
    let noun = if rollout.secrets.len() == 1 { "secret" } else { "secrets" };
    let secrets = format!("the {noun} {}", output::format_names(&rollout.secrets));
    let noun = if rollout.labels.len() == 1 { "label" } else { "labels" };
    let labels = format!("the {noun} {}", output::format_names(&rollout.labels));
    match rollout.secret_operation {
        Some(SecretOperation::Rollback) => format!("the rollback to an older value of {secrets}"),
        Some(SecretOperation::Revoke) => format!("the revocation of the earlier values of {secrets}"),
        Some(SecretOperation::Remove) => format!("the removal of a value of {secrets}"),
        _ if rollout.labels.is_empty() => format!("the rollout of {secrets}"),
        _ if rollout.secrets.is_empty() => format!("the rollout of {labels}"),
        _ => format!("the rollout of {secrets} and {labels}"),
    }
}

/// Describes the failure that triggered an automatic rollback.
pub(crate) fn describe_failure(instance: &Instance, failed: &FailedRollout) -> String {
    let target = describe_spec(instance, failed.to, Some(failed.specification));
    format!("the rollout of {target} failed in wave {} ({})", failed.wave, display_text(&failed.reason))
}

/// Describes the progress of a rollout in one line.
pub(crate) fn describe(instance: &Instance, rollout: &Rollout) -> String {
    format!("{}: {}", describe_state(instance, rollout), describe_counts(instance, rollout))
}

fn describe_state(instance: &Instance, rollout: &Rollout) -> String {
    let subject = describe_subject(instance, rollout);
    let wave = rollout.wave;
    match rollout.state {
        RolloutState::Held => {
            format!("{subject} is waiting for promotion after its canary ({})", display_text(&rollout.canary))
        }
        RolloutState::Running if waits_for_window(instance, rollout) => match rollout.window_opens {
            Some(opens) => format!("{subject} is waiting for its window at {}", output::format_timestamp(opens)),
            None => format!("{subject} is waiting for its window"),
        },
        RolloutState::Running if rollout.waits.is_some() => {
            format!("{subject} is waiting because {}", display_text(&rollout.waits))
        }
        RolloutState::Running if wave == 0 => format!("{subject} is being prepared"),
        RolloutState::Running => format!("{subject} is in wave {wave}"),
        RolloutState::Failed if wave == 0 => format!("{subject} failed before its first wave"),
        RolloutState::Failed => format!("{subject} failed in wave {wave}"),
        _ if is_of_secrets(rollout) => format!("{subject} has finished"),
        _ => match &instance.failed_changes {
            Some(failed) => {
                format!("{subject} did not take effect on {}", output::format_count(failed.count, "worker"))
            }
            None if noun(rollout) == "rollback" => format!("{subject} has finished"),
            None => format!("{} is rolled out", describe_spec(instance, rollout.to, rollout.specification)),
        },
    }
}

fn describe_counts(instance: &Instance, rollout: &Rollout) -> String {
    let Rollout { state, ready, complete, tasks, away, failures, staged, excused, .. } = *rollout;
    // The API counts complete tasks as ready.
    // A task that goes down after the rollout has still been updated.
    let down = if state == RolloutState::Complete { rollout.not_ready } else { 0 };
    let mut text = format!("{} of {tasks} tasks updated", ready.saturating_sub(complete) + down);
    if down != 0 {
        text += &format!(", {down} not ready now");
    }
    if complete != 0 {
        text += &format!(", {complete} complete");
    }
    let verifying = instance.tasks.iter().filter(|task| task.rollout_stage == Some(RolloutStage::Verifying));
    let watched = verifying.filter(|task| task.state == TaskState::Running).count();
    if watched != 0 && state == RolloutState::Running && !is_of_secrets(rollout) {
        text += &format!(", {watched} waiting for min_ready");
    }
    if staged != 0 {
        text += &format!(", {staged} staged");
    }
    if rollout.downloading != 0
        && let Some(downloads) = describe_downloads(instance)
    {
        text += &format!(", {downloads}");
    }
    if let Some(step) = describe_preparation(instance) {
        text += &format!(", {step}");
    }
    if let Some(silent) = describe_silent_workers(instance, rollout) {
        text += &format!(", {silent}");
    }
    if rollout.awaiting_upgrade != 0 && state != RolloutState::Failed {
        text += &format!(", {} will follow when their workers are upgraded", rollout.awaiting_upgrade);
    }
    let away = away.saturating_sub(rollout.awaiting_upgrade);
    if away != 0 && (state == RolloutState::Held || instance.halted.is_some()) {
        text += &format!(", {away} not connected");
    } else if away != 0 && state != RolloutState::Failed {
        text += &format!(", {away} will follow when their workers connect");
    }
    if rollout.frozen != 0 {
        text += &format!(", {} frozen", rollout.frozen);
    }
    if excused != 0 {
        text += &format!(", {excused} already failing before");
    }
    if failures != 0 {
        text += &format!(", {failures} failed ({})", display_text(&rollout.reason));
    } else if matches!(state, RolloutState::Failed | RolloutState::Held) && rollout.reason.is_some() {
        text += &format!(" ({})", display_text(&rollout.reason));
    }
    text
}

/// Names the workers that owe a running rollout a report: they have not acknowledged the change, or have disconnected
/// between their switch and their verdict.
fn describe_silent_workers(instance: &Instance, rollout: &Rollout) -> Option<String> {
    if rollout.state != RolloutState::Running || rollout.waits.is_some() || is_of_secrets(rollout) {
        return None;
    }
    let is_silent = |task: &&Task| match task.rollout_stage {
        Some(RolloutStage::Preparing) => task.change.is_none(),
        // A return to the instance's own specification also skips the tasks that have never left it.
        Some(RolloutStage::Skipped) if task::is_offline(task) && rollout.specification != instance.specification => {
            runs_target(task, rollout) || task::phase(task) == Some(ChangePhase::Switching)
        }
        _ => false,
    };
    let workers: Vec<String> = instance.tasks.iter().filter(is_silent).map(task::worker_name).collect();
    (!workers.is_empty()).then(|| format!("no response yet from {}", output::format_names(&workers)))
}

/// Counts the connected workers that are downloading an archive, and describes the one that has the most left.
pub(crate) fn describe_downloads(instance: &Instance) -> Option<String> {
    let connected = instance.tasks.iter().filter(|task| !task::is_offline(task));
    let tasks: Vec<_> = connected.filter(|task| task::phase(task) == Some(ChangePhase::Downloading)).collect();
    if tasks.is_empty() {
        return None;
    }
    let downloads = tasks.iter().filter_map(|task| Some((task, task::download(task)?)));
    Some(match downloads.max_by_key(|(_, download)| download.size.saturating_sub(download.bytes)) {
        Some((task, download)) if download.size >= MIN_DETAILED_DOWNLOAD_BYTES => {
            format!(
                "{} downloading ({}: {})",
                tasks.len(),
                task::worker_name(task),
                task::describe_download(task, download)
            )
        }
        _ => format!("{} downloading", tasks.len()),
    })
}

/// Describes the step of a project that is still being prepared, such as the copy of its adoption.
pub(crate) fn describe_preparation(instance: &Instance) -> Option<String> {
    let starting = instance.tasks.iter().filter(|task| task.state == TaskState::Starting);
    let mut preparing = starting.filter(|task| task::phase(task) == Some(ChangePhase::Preparing));
    preparing.find_map(|task| {
        Some(format!("{}: {}", task::worker_name(task), display_text(task.change.as_ref()?.reason.as_ref()?)))
    })
}

/// Says how to continue or undo a rollout that waits for `flow promote` or for its maintenance window.
pub(crate) fn describe_next_step(instance: &Instance, rollout: &Rollout) -> String {
    let name = display_text(&instance.instance);
    let undo = format!("`longshore flow rollback {name}` undoes it");
    if rollout.state == RolloutState::Held && rollout.reason.is_some() {
        return format!("{undo}, and `longshore flow promote {name} --force` continues the rollout anyway");
    }
    if rollout.state == RolloutState::Held {
        return format!("`longshore flow promote {name}` continues the rollout, and {undo}");
    }
    let now = format!("longshore flow upgrade {name} --to {} --now", rollout.to);
    format!("the workers will switch in the window; `{now}` switches them now, and {undo}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_api::instances::{FailedChanges, Specification};
    use longshore_api::nodes::NodeState;
    use longshore_api::tasks::TaskChange;

    /// Builds an upgrade to version 2 in this state, in its first wave, with one of two tasks updated.
    fn upgrade(state: RolloutState) -> Rollout {
        Rollout { state, kind: Some(RolloutKind::Upgrade), to: 2, wave: 1, tasks: 2, ready: 1, ..Rollout::default() }
    }

    /// Builds an instance with a single task, on the worker `w1`, that has this pending change.
    fn instance_with(change: TaskChange) -> Instance {
        let task = Task { node: "w1".to_owned(), change: Some(change), ..Task::default() };
        Instance { tasks: vec![task], ..Instance::default() }
    }

    #[test]
    fn version_is_not_called_rolled_out_while_a_worker_has_failed_to_run_it() {
        let rollout = upgrade(RolloutState::Complete);
        assert_eq!(describe(&Instance::default(), &rollout), "version 2 is rolled out: 1 of 2 tasks updated");
        let failed_changes = Some(FailedChanges { count: 1, tasks: Vec::new() });
        assert_eq!(
            describe(&Instance { failed_changes, ..Instance::default() }, &rollout),
            "the upgrade to version 2 did not take effect on 1 worker: 1 of 2 tasks updated"
        );
    }

    #[test]
    fn settings_are_mentioned_only_if_a_version_has_several_specifications() {
        let spec = |number, version| Specification { number, version, ..Specification::default() };
        let instance = Instance { specifications: vec![spec(4, 4), spec(5, 5), spec(6, 5)], ..Instance::default() };
        assert_eq!(describe_spec(&instance, 4, Some(4)), "version 4");
        assert_eq!(describe_spec(&instance, 5, Some(5)), "version 5 with earlier settings");
        assert_eq!(describe_spec(&instance, 5, Some(6)), "version 5 with its latest settings");
    }

    #[test]
    fn progress_names_a_worker_that_has_not_acknowledged_the_change_until_it_is_skipped() {
        let line = |stage, node_state| {
            let task = Task {
                node: "w1".to_owned(),
                node_state: Some(node_state),
                rollout_stage: Some(stage),
                version: 1,
                specification: Some(2),
                ..Task::default()
            };
            let rollout = Rollout { specification: Some(2), ..upgrade(RolloutState::Running) };
            describe(&Instance { tasks: vec![task], ..Instance::default() }, &rollout)
        };
        assert!(line(RolloutStage::Preparing, NodeState::Ready).ends_with("no response yet from w1"));
        assert!(line(RolloutStage::Waiting, NodeState::Ready).ends_with("tasks updated"));
        assert!(line(RolloutStage::Skipped, NodeState::NotConnected).ends_with("tasks updated"));
    }

    #[test]
    fn progress_includes_the_download() {
        let instance = instance_with(TaskChange {
            phase: ChangePhase::Downloading,
            bytes: Some(1 << 20),
            size: Some(16 << 20),
            bytes_per_second: Some(64 << 10),
            ..TaskChange::default()
        });
        let line = describe(&instance, &Rollout { downloading: 1, ..upgrade(RolloutState::Running) });
        assert!(line.ends_with("1 downloading (w1: 1.0 of 16.0 MiB at 64 KiB/s)"), "{line}");
    }
}
