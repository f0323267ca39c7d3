//! Checks each task: whether it works, and whether changes and secrets have reached it.

use super::finding::Finding;
use super::scan::Inputs;
use crate::api::{changes, delivery, tasks};
use longshore_api::status::ProblemKind as Kind;
use longshore_api::tasks::TaskHealth;
use longshore_state::{DesiredInstanceState, Instance, RolloutState, State, Task, TaskView};
use longshore_wire::NodeId;
use longshore_wire::deployment::Phase;
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{RestartPolicy, TaskState, TaskStatus};
use std::collections::HashMap;

/// Every task is pending for a moment, for example until its first lease.
const PENDING_GRACE_MS: u64 = 30_000;
const STARTING_GRACE_MS: u64 = 600_000;
/// A run of this length ends a crash loop, as it resets the worker's backoff.
const STABLE_RUN_MS: u64 = 60_000;
/// The exit code after SIGTERM, with which a shutdown or an expired lease stops a task.
const TERMINATED_EXIT_CODE: i32 = 143;

/// Also returns the worker and the displayed state of each task, which saves a second pass.
pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) -> Vec<(NodeId, String)> {
    let state = &*inputs.state;
    let skews: HashMap<_, _> = inputs.reports().flat_map(|(_, report)| report.clocks.iter().copied()).collect();
    let mut states = Vec::new();
    for task in state.tasks() {
        let worker = inputs.worker_state(task.node);
        let view = state.task_view(task, worker, inputs.now_ms);
        let blockage = delivery::blockage(state, task, worker, inputs.now_ms);
        states.push((task.node, if blockage.is_some() { "blocked".to_owned() } else { view.state.to_string() }));
        let Some(instance) = state.instance(&task.instance) else { continue };
        if !task.assigned || instance.desired_state == DesiredInstanceState::Stopped {
            continue;
        }
        if let Some(blockage) = blockage {
            let finding = Finding::for_task(Kind::TaskBlocked, task, "blocked", blockage.advice).critical();
            findings.push(finding.listed_as("blocked").detail(blockage.cause).since(blockage.since));
        }
        let worker_now_ms = inputs.now_ms.saturating_add_signed(skews.get(&task.node).copied().unwrap_or(0));
        // A time in the future means that the clock was set back since.
        let age_ms = view.since_ms.map_or(0, |since_ms| worker_now_ms.abs_diff(since_ms));
        findings.extend(check_process(inputs, task, &view, age_ms));
        findings.extend(check_change(task, &view));
        check_secrets(state, instance, task, findings);
    }
    states
}

/// `age_ms` is the time for which the task has been in its state.
fn check_process(inputs: &Inputs, task: &Task, view: &TaskView, age_ms: u64) -> Option<Finding> {
    let state = &*inputs.state;
    let status = task.current_status();
    let finding = |kind, predicate, action: &str, command: &str| {
        let advice = format!("{action}: `longshore task {command} {}`", task.id);
        Finding::for_task(kind, task, predicate, advice).detail(view.reason.clone())
    };
    let broken = |kind, predicate| finding(kind, predicate, "Read its log", "logs").critical();
    let stopped =
        |predicate| finding(Kind::TaskStopped, predicate, "Start it again", "restart").critical_if(task.exclusive);
    let found = match view.state {
        TaskState::Failed => broken(Kind::TaskFailed, "failed"),
        TaskState::Lost => finding(Kind::TaskLost, "lost", "Reconnect or replace its worker", "show").critical(),
        TaskState::Unknown => finding(Kind::TaskUnknown, "out of contact", "Check its worker", "show"),
        TaskState::Stopped => stopped("stopped"),
        TaskState::Complete if is_server(state, task) => stopped("exited"),
        TaskState::Complete | TaskState::Paused => return None,
        _ if tasks::health(task, view.state) == Some(TaskHealth::Unhealthy) => {
            let reason = status?.health.as_ref()?.reason.as_ref().map(ToString::to_string);
            return Some(broken(Kind::TaskUnhealthy, "unhealthy").listed_as("unhealthy").detail(reason));
        }
        // A failed run stays a problem while the next one is in progress.
        _ if task.failed_run().is_some() => {
            let reason = task.failed_run()?.failure.as_ref().map(|error| format!("its last run failed: {error}"));
            return Some(broken(Kind::TaskFailed, "failed").detail(reason));
        }
        _ if status.is_some_and(|status| is_crashing(status, age_ms)) => {
            let exit = format!("its last run exited with code {}", status?.exit_code?);
            return Some(broken(Kind::TaskCrashing, "crashing").detail(view.reason.clone().unwrap_or(exit)));
        }
        TaskState::Pending | TaskState::Fetching if is_stuck(inputs, task, view.state, age_ms) => {
            finding(Kind::TaskPending, "waiting to start or restart", "See why", "show").critical_if(task.exclusive)
        }
        TaskState::Starting if age_ms >= STARTING_GRACE_MS => {
            finding(Kind::TaskPending, "still not ready", "Read its log", "logs").critical_if(task.exclusive)
        }
        TaskState::Starting | TaskState::Running
            if keeps_exiting(status?, flow_settings(state, task)?.restart, age_ms) =>
        {
            finding(Kind::TaskPending, "restarting repeatedly", "Read its log", "logs").critical_if(task.exclusive)
        }
        _ => return None,
    };
    Some(found.listed_as(view.state).since(view.since_ms))
}

/// Whether the task is meant to keep running. For any other, exit code 0 is the normal end of a job.
fn is_server(state: &State, task: &Task) -> bool {
    flow_settings(state, task).is_some_and(|settings| settings.health.is_some() || !settings.serves.is_empty())
}

fn flow_settings<'a>(state: &'a State, task: &Task) -> Option<&'a TaskSettings> {
    let version = state.app(&task.app)?.versions.get(&task.running_version())?;
    Some(&version.manifest.flows.get(&state.instance(&task.instance)?.flow)?.settings)
}

/// A program that exits with code 0 at once, such as one that daemonizes, must not look healthy during each attempt.
/// Under the other policies, a restart after code 0 follows an ordered stop.
fn keeps_exiting(status: &TaskStatus, policy: RestartPolicy, age_ms: u64) -> bool {
    let is_stable = status.state == TaskState::Running && age_ms >= STABLE_RUN_MS;
    policy == RestartPolicy::Always && status.exit_code == Some(0) && status.restarts > 1 && !is_stable
}

/// A task in a crash loop runs for part of the time, and must not look healthy then.
fn is_crashing(status: &TaskStatus, age_ms: u64) -> bool {
    // Only the worker can tell an ordered stop from a failed health check or another process's SIGTERM.
    let is_failing = status.deployment.as_ref().is_some_and(|deployment| deployment.is_failing);
    let has_crashed = match status.exit_code {
        None => false,
        Some(0) => is_failing && status.health.as_ref().is_some_and(|health| health.failures > 0),
        Some(TERMINATED_EXIT_CODE) => is_failing,
        Some(_) => true,
    };
    if status.schedule.is_some() || !has_crashed {
        return false;
    }
    match status.state {
        // Before the first restart, the exit code may be that of the previous revision.
        TaskState::Pending | TaskState::Starting => status.restarts > 0,
        TaskState::Running => status.restarts > 1 && age_ms < STABLE_RUN_MS,
        _ => false,
    }
}

/// Whether a pending or fetching task is held up by more than the normal steps of a start.
fn is_stuck(inputs: &Inputs, task: &Task, displayed_state: TaskState, age_ms: u64) -> bool {
    let state = &inputs.state;
    if state.secret_error(task).is_some() {
        // `check_secrets` reports this.
        return false;
    }
    let has_obstacle = task.start_error.is_some()
        || !inputs.is_worker_connected(task.node)
        || state.worker_too_old_reason(task).is_some()
        || state.restore_wait_reason(task).is_some();
    let Some(status) = task.current_status() else { return has_obstacle };
    let is_slow = age_ms >= PENDING_GRACE_MS;
    // A download over a thin link, and the wait for a window, may take hours.
    let is_waiting = match displayed_state {
        TaskState::Fetching => is_slow && status.message.is_some(),
        _ => status.restarts > 1 || (is_slow && task.change().is_none()),
    };
    has_obstacle || is_waiting
}

fn check_change(task: &Task, view: &TaskView) -> Option<Finding> {
    let advice = || format!("Remove the cause, or roll back; see `longshore task show {}`", task.id);
    if let Some(reason) = task.change_failure() {
        let predicate = match task.change() {
            Some(change) if change.phase == Phase::RolledBack => {
                format!("went back to version {}", task.running_version())
            }
            _ => "on which the last change failed".to_owned(),
        };
        return Some(Finding::for_task(Kind::ChangeFailed, task, &predicate, advice()).critical().detail(reason));
    }
    let error = task.start_error.as_ref()?;
    let finding = Finding::for_task(Kind::RolloutStalled, task, "cannot receive the last change", advice());
    matches!(view.state, TaskState::Running | TaskState::Scheduled).then(|| finding.detail(error.to_string()))
}

fn check_secrets(state: &State, instance: &Instance, task: &Task, findings: &mut Vec<Finding>) {
    if task.is_done() {
        return;
    }
    if let Some(reason) = task.lost_secret_reason().or_else(|| state.secret_error(task)) {
        let advice = "Store a value for this worker with `longshore secret put`";
        let finding = Finding::for_task(Kind::SecretMissing, task, "with a missing secret", advice);
        findings.push(finding.critical_if(task.state() != TaskState::Running).detail(reason));
    }
    let running = instance.secret_rollout.as_ref().filter(|secrets| secrets.rollout.state == RolloutState::Running);
    for outdated in state.outdated_secrets(task) {
        let secret = changes::qualified_name(&outdated.newest);
        let advice = if outdated.is_withdrawn {
            format!("A rollback withdrew the newest value. To replace the older one: `longshore secret put {secret}`")
        } else if running.is_some_and(|rollout| rollout.secrets.contains(&secret)) {
            continue;
        } else {
            format!("See what it waits for: `longshore task show {}`", task.id)
        };
        let predicate = format!("with an older value of secret {secret}");
        findings.push(Finding::for_task(Kind::SecretOutdated, task, &predicate, advice).listed_as("outdated"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::health::HealthStatus;
    use serde_json::json;

    #[test]
    fn repeated_clean_exits_are_a_loop_only_if_they_cause_the_restarts() {
        for (policy, state, restarts, code, age_ms, expected) in [
            (RestartPolicy::Always, "starting", 2, 0, 60_000, true),
            (RestartPolicy::Always, "running", 2, 0, 59_000, true),
            (RestartPolicy::Always, "running", 2, 0, 60_000, false),
            (RestartPolicy::Always, "starting", 1, 0, 0, false),
            (RestartPolicy::Always, "starting", 5, 143, 0, false),
            (RestartPolicy::OnFailure, "starting", 5, 0, 0, false),
        ] {
            let status = json!({
                "task": "a-1", "revision": 1, "state": state, "restarts": restarts, "exit_code": code, "since_ms": 0
            });
            assert_eq!(
                keeps_exiting(&serde_json::from_value(status.clone()).unwrap(), policy, age_ms),
                expected,
                "{status}"
            );
        }
    }

    #[test]
    fn exits_after_sigterm_are_a_crash_loop_if_the_worker_counts_them_as_failures() {
        for (code, is_failing, health_failures, expected) in [
            (143, true, 0, true),
            (143, false, 3, false),
            (0, true, 3, true),
            (0, true, 0, false),
            (0, false, 3, false),
        ] {
            let status = json!({
                "task": "a-1", "revision": 1, "state": "running", "restarts": 3, "exit_code": code, "since_ms": 0,
                "health": HealthStatus { failures: health_failures, ..HealthStatus::default() },
                "deployment": {"version": 1, "started_revision": 1, "is_failing": is_failing}
            });
            assert_eq!(is_crashing(&serde_json::from_value(status.clone()).unwrap(), 0), expected, "{status}");
        }
    }

    #[test]
    fn crash_loop_lasts_until_a_stable_run_and_excludes_ordered_stops() {
        for (state, restarts, code, age_ms, expected) in [
            ("pending", 1, 1, 0, true),
            ("running", 5, 137, 59_000, true),
            ("running", 5, 137, 60_000, false),
            ("running", 1, 1, 0, false),
            ("starting", 0, 1, 0, false),
            ("starting", 5, 143, 0, false),
            ("pending", 5, 0, 0, false),
        ] {
            let status = json!({
                "task": "a-1", "revision": 1, "state": state, "restarts": restarts, "exit_code": code, "since_ms": 0
            });
            assert_eq!(is_crashing(&serde_json::from_value(status.clone()).unwrap(), age_ms), expected, "{status}");
        }
    }
}
