//! Warnings about an instance: matching workers that got no task, missing topics, a version that failed before, and
//! tasks that a change or a secret value has not reached.

use crate::common::apps::details_without_files;
use crate::common::progress;
use crate::common::task;
use crate::output::display_text;
use crate::output::warn;
use crate::output::{self, format_count, format_names};
use longshore_api::apps::VersionWarning;
use longshore_api::instances::{Instance, OutdatedSecret, Rollout, RolloutState, SkipReason, SkippedWorkers};
use longshore_api::tasks::{Task, TaskState, Verdict};
use longshore_api::{Client, topics};
use longshore_wire::Runtime;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the instance's warnings as pairs of heading and text.
pub(crate) fn warnings(instance: &Instance) -> Vec<(&'static str, String)> {
    let runtime = display_text(&instance.runtime).into();
    let skipped = instance.skipped.iter().map(|group| ("skipped", describe_skipped(group, &runtime)));
    skipped.chain(version_warning(instance).map(|warning| ("warning", warning))).collect()
}

/// Warns about the matching workers that have no task because they lack the runtime.
pub(crate) fn print_missing_runtime(instance: &Instance) {
    warn(describe_missing_runtime(instance, "skipped").as_deref());
}

pub(crate) fn describe_missing_runtime(instance: &Instance, verb: &str) -> Option<String> {
    let group = instance.skipped.iter().find(|group| group.reason == SkipReason::NoRuntime)?;
    let workers = describe_skipped(group, &display_text(&instance.runtime).into());
    Some(format!("{}: {verb} {workers}", display_text(&instance.instance)))
}

/// Returns the declared topics that do not exist. The API has declarations only for an app's newest version.
pub(crate) async fn missing_topics(client: &Client, instance: &Instance) -> anyhow::Result<Vec<String>> {
    let mut app = details_without_files(client, &instance.app).await?;
    if app.version != instance.version {
        return Ok(Vec::new());
    }
    let mut names = app.flows.remove(&instance.flow).map(|flow| flow.topics).unwrap_or_default();
    if !names.is_empty() {
        let existing = client.call(topics::LIST, []).await?;
        names.retain(|name| existing.iter().all(|topic| topic.name != *name));
    }
    Ok(names)
}

/// Describes a group of workers on which an instance's tasks are not placed, with the reason.
fn describe_skipped(group: &SkippedWorkers, runtime: &Runtime) -> String {
    let reason = match group.reason {
        SkipReason::NoRuntime if *runtime == Runtime::Troy => "without the runtime 'troy' (longshore-flow)".to_owned(),
        SkipReason::NoRuntime if *runtime == Runtime::Compose => {
            "without the runtime 'compose' (`longshore doctor` there names what is missing; if worker.runtimes lacks the runtime, add it with `longshore node configure`)".to_owned()
        }
        SkipReason::NoRuntime => format!("without the runtime '{runtime}'"),
        SkipReason::MissingLabel => {
            "whose label for `--per` is not set by the cluster (see `longshore node label`)".to_owned()
        }
        SkipReason::InsufficientResources => "without room for the reservation".to_owned(),
        SkipReason::Outdated => "on a release before 0.9.0".to_owned(),
        SkipReason::Standby => "on standby".to_owned(),
        other => other.to_string().replace('_', " "),
    };
    format!("{} {reason}: {}", group.count, format_first(&group.nodes, group.count))
}

/// Formats the first names of a list that has `count` in total.
fn format_first(names: &[String], count: usize) -> String {
    match count.saturating_sub(names.len()) {
        0 => format_names(names),
        more => format!("{} and {more} more", format_names(names)),
    }
}

/// Returns a warning if the instance's app version has previously failed an upgrade or been rolled back.
fn version_warning(instance: &Instance) -> Option<String> {
    let problem = match instance.version_warning? {
        VersionWarning::RolledBack => "was rolled back",
        _ => "failed in an upgrade",
    };
    let app = display_text(&instance.app);
    let version = &instance.version;
    Some(format!(
        "version {version} of {app} {problem}; select another with `flow start --app-version N` or `flow upgrade --to N`"
    ))
}

/// Warns about failed changes, missing rollout safeguards and outdated secrets. Every command that changes an instance
/// ends with this.
pub(crate) fn print_after_change(instance: &Instance) {
    let name = display_text(&instance.instance);
    print_failed_changes(instance);
    if let Some(warning) = progress::describe_wait(instance) {
        warn(Some(&format!("{name}: {warning}")));
    }
    print_outdated_secrets(instance);
}

pub(crate) fn print_failed_changes(instance: &Instance) {
    for failure in describe_failed_changes(instance) {
        warn(Some(&format!("{}: {failure}", display_text(&instance.instance))));
    }
}

/// Warns about each secret whose newest value some tasks lack, unless a rollout is bringing it.
pub(crate) fn print_outdated_secrets(instance: &Instance) {
    let running = instance.secret_rollout.as_ref().filter(|rollout| rollout.state == RolloutState::Running);
    for outdated in &instance.outdated_secrets {
        if outdated.withdrawn || running.is_none_or(|rollout| !rollout.secrets.contains(&outdated.secret)) {
            warn(Some(&format!("{}: {}", instance.instance, describe_outdated_secret(instance, outdated))));
        }
    }
}

/// Warns about each secret whose newest value a rollback has withdrawn, and which is therefore not rolled out.
pub(crate) fn print_withdrawn_secrets(instance: &Instance) {
    for outdated in instance.outdated_secrets.iter().filter(|outdated| outdated.withdrawn) {
        warn(Some(&format!("{}: {}", instance.instance, describe_outdated_secret(instance, outdated))));
    }
}

/// Describes each secret whose newest value some tasks lack.
pub(crate) fn describe_outdated_secrets(instance: &Instance) -> Vec<String> {
    instance.outdated_secrets.iter().map(|outdated| describe_outdated_secret(instance, outdated)).collect()
}

/// Says which tasks lack the newest value of a secret, and why.
fn describe_outdated_secret(instance: &Instance, outdated: &OutdatedSecret) -> String {
    let secret = display_text(&outdated.secret);
    let tasks: Vec<&Task> =
        instance.tasks.iter().filter(|task| task.outdated_secrets.contains(&outdated.secret)).collect();
    let rollout = instance.secret_rollout.as_ref().filter(|rollout| rollout.secrets.contains(&outdated.secret));
    let put = format!("`longshore secret put {secret}`");
    let cause = match rollout.map(|rollout| rollout.state) {
        _ if outdated.withdrawn => format!("a rollback withdrew the newest one; {put} rolls out a value again"),
        Some(RolloutState::Failed) => format!("its rollout failed; {put} tries again"),
        Some(RolloutState::Running) => "its rollout is in progress".to_owned(),
        _ if !tasks.is_empty() && tasks.iter().all(|task| task::is_offline(task)) => {
            "the newest one arrives when the worker reconnects".to_owned()
        }
        _ if let Some(reason) = tasks.iter().find_map(|task| task.reason.as_ref()) => display_text(reason),
        _ => format!("see `longshore task list --instance {}`", display_text(&instance.instance)),
    };
    let workers: Vec<String> = tasks.iter().map(|task| task::worker_name(task)).collect();
    let workers = if workers.is_empty() { String::new() } else { format!(" ({})", format_names(&workers)) };
    let verb = if outdated.tasks == 1 { "has" } else { "have" };
    format!("{}{workers} {verb} an older value of the secret {secret}: {cause}", format_count(outdated.tasks, "task"))
}

/// Describes each worker on which the latest change failed. Equal refusals of an adoption share a line.
pub(crate) fn describe_failed_changes(instance: &Instance) -> Vec<String> {
    let Some(failed) = &instance.failed_changes else { return Vec::new() };
    let mut refusals = BTreeMap::<&String, Vec<String>>::new();
    let mut described = BTreeSet::new();
    for task in instance.tasks.iter().filter(|task| task::has_refused_adoption(task)) {
        if let Some(reason) = &task.change_failure {
            refusals.entry(reason).or_default().push(task::worker_name(task));
            described.insert(&task.task);
        }
    }
    let describe = |(reason, workers): (_, Vec<_>)| format!("on {}: {}", format_names(&workers), display_text(reason));
    let mut lines = Vec::from_iter(refusals.into_iter().map(describe));
    for change in failed.tasks.iter().filter(|change| described.insert(&change.task)) {
        let [worker, task, reason] = [&change.node, &change.task, &change.reason].map(display_text);
        lines.push(format!("{worker} (task {task}, version {}): {reason}", change.version));
    }
    if failed.count > described.len() {
        let workers = format_count(failed.count - described.len(), "more worker");
        let name = display_text(&instance.instance);
        lines.push(format!("the change failed on {workers}; see `longshore task list --instance {name}`"));
    }
    lines
}

/// Names the tasks that are failing when a rollout starts, for commands that do not wait for its result.
pub(crate) fn describe_failing_tasks(instance: &Instance) -> Option<String> {
    let has_failed = |task: &&Task| task.assigned && task.verdict == Some(Verdict::Failed);
    let failing: Vec<String> = instance.tasks.iter().filter(has_failed).map(name_task).collect();
    (!failing.is_empty()).then(|| format!("already failing before this change: {}", format_names(&failing)))
}

/// Describes the tasks that were failing before a rollout and still are. The API only counts them, so they are named
/// only if they can be told apart from the tasks that failed in the rollout.
pub(crate) fn describe_already_failing(instance: &Instance, rollout: &Rollout) -> Option<String> {
    if rollout.excused == 0 {
        return None;
    }
    let is_failing = |task: &&Task| {
        task.change_failure.is_some() || matches!(task.verdict, Some(Verdict::Retrying | Verdict::Failed))
    };
    let mut failing: Vec<&Task> = instance.tasks.iter().filter(|task| task.assigned).filter(is_failing).collect();
    if rollout.failures > 0 {
        failing.retain(|task| rollout.failed_task.as_ref() != Some(&task.task));
    }
    let details = if failing.len() == rollout.excused {
        format_names(&failing.into_iter().map(name_task).collect::<Vec<_>>())
    } else {
        format!("see `longshore task list --instance {}`", display_text(&instance.instance))
    };
    let verb = if rollout.excused == 1 { "was" } else { "were" };
    Some(format!("{} {verb} already failing before the rollout: {details}", format_count(rollout.excused, "task")))
}

/// Prints what the tasks say about their data, and warns of one that runs but reports a problem.
pub(crate) fn print_task_notes(instance: &Instance) {
    let mut by_note: BTreeMap<&String, Vec<String>> = BTreeMap::new();
    for task in instance.tasks.iter().filter(|task| task.assigned && !task::is_offline(task)) {
        task.data_note.iter().for_each(|note| by_note.entry(note).or_default().push(task::worker_name(task)));
    }
    for (note, workers) in by_note {
        output::message(&output::sanitize(&format!("{} on {}: {note}", instance.instance, format_names(&workers))));
    }
    warn(describe_running_with_reason(instance).as_deref());
}

/// Describes the first task that runs but reports a problem, such as a template with a wrong value.
fn describe_running_with_reason(instance: &Instance) -> Option<String> {
    let is_settled = |task: &&Task| task.state == TaskState::Running && task.change.is_none() && !task.frozen;
    let task = instance.tasks.iter().filter(is_settled).find(|task| task.reason.is_some())?;
    Some(format!("task {}: {}", name_task(task), task.reason.as_ref()?))
}

/// Names a task and its worker.
fn name_task(task: &Task) -> String {
    format!("{} on {}", display_text(&task.task), task::worker_name(task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_worker_list_is_abbreviated() {
        let group = SkippedWorkers { reason: SkipReason::NotConnected, count: 40, nodes: vec!["a".into(), "b".into()] };
        assert_eq!(describe_skipped(&group, &Runtime::Exec), "40 not connected: a, b and 38 more");
    }
}
