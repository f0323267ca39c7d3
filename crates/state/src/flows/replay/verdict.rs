//! Derives a verdict from the report of a worker before 0.6.0, as far as its counters allow.

use crate::flows::tasks::Task;
use longshore_wire::deployment::{MIN_READY_TIME_MS, Phase};
use longshore_wire::task::{RestartPolicy, TaskState, TaskStatus};
use longshore_wire::verdict::{CRASH_LOOP_FAILURES, Cause, Course, Lifetime, STABLE_RUN_MS, Verdict};

/// The exit code after SIGTERM, with which a shutdown or an expired lease stops a task.
const TERMINATED_EXIT_CODE: i32 = 143;

/// `age_ms` is the time for which the task has been in its state.
pub(in crate::flows) fn derive(task: &Task, lifetime: Lifetime, restart: RestartPolicy, age_ms: u64) -> Verdict {
    let Some(status) = &task.status else { return Verdict::Pending };
    let message = || {
        let health = status.health.as_ref().and_then(|health| health.reason.clone());
        let exit = || Some(format!("exited with code {}", status.exit_code?).into());
        health.or_else(|| status.message.clone()).or_else(exit)
    };
    let persistent = |cause| Verdict::failed(cause, Course::Persistent, message());
    let is_healthy = status.state == TaskState::Running && age_ms >= MIN_READY_TIME_MS;
    match status.state {
        TaskState::Failed | TaskState::Stopped => persistent(Cause::Crashed),
        TaskState::Pending | TaskState::Fetching if task.phase() == Some(Phase::PrepareFailed) => {
            persistent(Cause::Unprepared)
        }
        TaskState::Complete if lifetime.must_keep_running(task.has_been_healthy) => persistent(Cause::Exited),
        TaskState::Complete => Verdict::Completed,
        _ if status.schedule.is_some() => match task.failed_run() {
            Some(run) => Verdict::failed(Cause::RunFailed, Course::Retrying, run.failure.clone()),
            None if task.is_on_schedule() => Verdict::Healthy,
            None => Verdict::Pending,
        },
        _ => match cause(status, restart) {
            None | Some(Cause::Interrupted) if is_healthy => Verdict::Healthy,
            Some(Cause::Interrupted) if task.has_been_healthy && status.state != TaskState::Pending => Verdict::Pending,
            Some(cause) => Verdict::failed(cause, course(status, age_ms), message()),
            None => Verdict::Pending,
        },
    }
}

/// The value of [`Task::has_been_healthy`] once the task has the status `new`.
pub(in crate::flows) fn has_been_healthy(task: &Task, new: Option<&TaskStatus>) -> bool {
    let Some((old, new)) = task.status.as_ref().zip(new) else { return false };
    let has_verdict = new.deployment.as_ref().is_some_and(|reported| reported.verdict.is_some());
    let was_ready = old.state == TaskState::Running && new.since_ms.saturating_sub(old.since_ms) >= MIN_READY_TIME_MS;
    !has_verdict && old.started_revision() == new.started_revision() && (task.has_been_healthy || was_ready)
}

/// Why the last run of an unscheduled task has ended, if one has.
fn cause(status: &TaskStatus, restart: RestartPolicy) -> Option<Cause> {
    if status.health.as_ref().is_some_and(|health| health.failures > 0 || health.reason.is_some()) {
        return Some(Cause::Unhealthy);
    }
    if status.restarts == 0 {
        // Before the first restart, the exit code is that of the previous revision's process, or it will be restarted.
        let is_undrained = status.state == TaskState::Running && status.exit_code.is_some_and(|code| code != 0);
        return is_undrained.then_some(Cause::Undrained);
    }
    Some(match status.exit_code {
        Some(0) if restart == RestartPolicy::Always => Cause::Exited,
        None | Some(0 | TERMINATED_EXIT_CODE) if !is_in_crash_loop(status) => Cause::Interrupted,
        _ => Cause::Crashed,
    })
}

fn course(status: &TaskStatus, age_ms: u64) -> Course {
    match status.state {
        _ if is_in_crash_loop(status) => Course::Persistent,
        TaskState::Pending if status.restarts >= CRASH_LOOP_FAILURES => Course::Persistent,
        TaskState::Running | TaskState::Paused if status.restarts <= 1 || age_ms >= STABLE_RUN_MS => Course::Recovered,
        _ => Course::Retrying,
    }
}

fn is_in_crash_loop(status: &TaskStatus) -> bool {
    status.deployment.as_ref().is_some_and(|reported| reported.is_failing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::health::HealthStatus;
    use serde_json::json;

    fn status(state: &str, restarts: u32, code: i32) -> TaskStatus {
        let status = json!({"task": "a-1", "revision": 1, "state": state, "restarts": restarts, "exit_code": code, "since_ms": 0});
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn ordered_stop_is_no_crash() {
        for (policy, restarts, code, expected) in [
            (RestartPolicy::Always, 0, 1, None),
            (RestartPolicy::Always, 1, 1, Some(Cause::Crashed)),
            (RestartPolicy::Always, 2, 0, Some(Cause::Exited)),
            (RestartPolicy::Always, 5, 143, Some(Cause::Interrupted)),
            (RestartPolicy::OnFailure, 5, 0, Some(Cause::Interrupted)),
        ] {
            assert_eq!(cause(&status("starting", restarts, code), policy), expected, "{restarts} {code}");
        }
    }

    #[test]
    fn exit_after_sigterm_is_a_failure_if_the_worker_has_counted_one() {
        let mut status = status("running", 3, 143);
        status.deployment.get_or_insert_default().is_failing = true;
        assert_eq!(cause(&status, RestartPolicy::OnFailure), Some(Cause::Crashed));
        status.deployment = None;
        status.health = Some(HealthStatus { failures: 1, ..HealthStatus::default() });
        assert_eq!(cause(&status, RestartPolicy::OnFailure), Some(Cause::Unhealthy));
    }

    #[test]
    fn crash_loop_lasts_until_a_stable_run() {
        for (state, restarts, age_ms, expected) in [
            ("pending", 1, 0, Course::Retrying),
            ("pending", 3, 0, Course::Persistent),
            ("running", 1, 0, Course::Recovered),
            ("running", 5, 59_000, Course::Retrying),
            ("running", 5, 60_000, Course::Recovered),
        ] {
            assert_eq!(course(&status(state, restarts, 1), age_ms), expected, "{state} {restarts}");
        }
    }
}
