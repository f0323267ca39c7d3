//! Derives task events from two successive reports. Reports can skip states, and even whole runs while the worker is
//! disconnected.

use super::body::{EndReason, TaskEvent, Transition};
use crate::flows::Flows;
use crate::flows::tasks::Task;
use longshore_wire::deployment::{Change, Phase};
use longshore_wire::level::{SINGLE_END, UNKNOWN_STOPS};
use longshore_wire::task::TaskState::{self, Failed, Paused, Pending, Running, Starting, Stopping};
use longshore_wire::task::TaskStatus;

/// Returns the events for a change of one task. `flows` is the state before the change.
pub(super) fn events(flows: &Flows, before: Option<&Task>, now: Option<&Task>) -> Vec<TaskEvent> {
    let Some(task) = now.or(before) else { return Vec::new() };
    let [old, new] = [before, now].map(|task| task.and_then(|task| task.status.as_ref()));
    // A task is `unknown` while its health check cannot run: its process is running, but does not count as ready.
    let unchecked = old.filter(|old| old.state == TaskState::Unknown && old.health.is_some());
    let unchecked = unchecked.map(|old| TaskStatus { state: Starting, ..old.clone() });
    let failure_kind = |task: &Task| task.recorded_change_failure().map(|_| (task.attempt(), task.phase()));
    let is_new_failure = before.and_then(failure_kind) != failure_kind(task);
    let rollback = now.and_then(Task::change).filter(|change| is_new_failure && change.phase == Phase::RolledBack);
    let mut transitions = match (unchecked.as_ref().or(old), new) {
        (old, Some(new)) if rollback.is_some() => {
            let mut transitions = failed_trial_transitions(old, task);
            transitions.extend(transitions_with_health(flows.level(), None, new));
            transitions
        }
        (old, Some(new)) => {
            super::services::transitions(old, new, |old| transitions_with_health(flows.level(), old, new))
        }
        (Some(old), None) if is_live(old.state) || old.state == Paused => {
            let (reason, failed) = match before {
                _ if flows.nodes().node(task.node).is_none_or(|node| node.is_disconnected()) => {
                    (EndReason::WorkerLost, true)
                }
                Some(before) if before.must_stop() => (EndReason::Stopped, false),
                _ if now.is_none() => (EndReason::Removed, false),
                _ => (EndReason::Missing, true),
            };
            vec![Transition::Ended { reason, exit_code: None, failed }]
        }
        _ => Vec::new(),
    };
    if let Some(failure) = now.and_then(Task::recorded_change_failure)
        && is_new_failure
    {
        let (version, exit_code) = (task.version, rollback.and_then(|change| change.exit_code));
        transitions.push(Transition::ChangeFailed { version, failure, rolled_back: rollback.is_some(), exit_code });
    }
    transitions.extend(super::delivery::transitions(before, now));
    let event = |transition| TaskEvent {
        task: task.id.clone(),
        instance: task.instance.clone(),
        app: task.app.clone(),
        node: flows.nodes().node_ref(task.node),
        version: task.current_status().map(|_| task.running_version()),
        restarts: task.status.as_ref().map(|status| status.restarts),
        transition,
    };
    transitions.into_iter().map(event).collect()
}

/// Derives the transitions up to the failure that made the worker roll back. The task's status already describes the
/// version that it returned to, so only its `change` has the result of the failed run.
fn failed_trial_transitions(old: Option<&TaskStatus>, task: &Task) -> Vec<Transition> {
    let Some(Change { reason, exit_code, .. }) = task.change() else { return Vec::new() };
    let mut transitions = Vec::new();
    let live = old.filter(|old| is_live(old.state));
    // While a change is pending, a status describes the process from before it.
    let has_pending_change =
        |old: &TaskStatus| old.deployment.as_ref().is_some_and(|reported| reported.change.is_some());
    let was_on_trial = live.is_some_and(|old| old.revision >= task.attempt() && !has_pending_change(old));
    if live.is_some() && !was_on_trial {
        transitions.push(Transition::Ended { reason: EndReason::Replaced, exit_code: None, failed: false });
    }
    let reason = EndReason::new(reason.as_ref(), *exit_code);
    transitions.push(Transition::Ended { reason, exit_code: *exit_code, failed: true });
    transitions
}

/// Derives a task's lifecycle and health transitions from two successive status reports.
fn transitions_with_health(level: u32, old: Option<&TaskStatus>, new: &TaskStatus) -> Vec<Transition> {
    let mut transitions = match &new.schedule {
        Some(schedule) => super::runs::transitions(old, new, schedule),
        None => process_transitions(level, old, new),
    };
    let Some(health) = &new.health else { return transitions };
    let old_health =
        old.filter(|old| old.started_revision() == new.started_revision()).and_then(|old| old.health.as_ref());
    let has_failed = health.failures > old_health.map_or(0, |before| before.failures);
    if has_failed {
        transitions.insert(0, Transition::Unhealthy(health.reason.as_ref().map(ToString::to_string)));
    }
    if health.reason.is_none() && (has_failed || old_health.is_some_and(|before| before.reason.is_some())) {
        transitions.push(Transition::Healthy);
    }
    transitions
}

/// Whether a task is being stopped deliberately, in which case its exit is not a failure.
fn is_stopping(status: &TaskStatus) -> bool {
    status.state == Stopping && !is_unhealthy(status)
}

/// Whether the status reports a failing health check.
fn is_unhealthy(status: &TaskStatus) -> bool {
    status.health.as_ref().is_some_and(|health| health.reason.is_some())
}

/// Derives the lifecycle transitions of an unscheduled task from two successive status reports.
fn process_transitions(level: u32, old: Option<&TaskStatus>, new: &TaskStatus) -> Vec<Transition> {
    let mut transitions = Vec::new();
    if old.is_some_and(|old| old.started_revision() != new.started_revision() && is_live(old.state)) {
        transitions.push(Transition::Ended { reason: EndReason::Replaced, exit_code: None, failed: false });
    }
    let old = old.filter(|old| old.started_revision() == new.started_revision());
    let old_is_stopping = old.is_some_and(is_stopping);
    let exit_is_failure = new.exit_code != Some(0) || is_unhealthy(new) || old.is_some_and(is_unhealthy);
    // A run that has ended without an exit code, as in a power cut, shows only in that the task is pending again.
    let is_end_recorded =
        |old: &TaskStatus| has_exited(old) || (level >= SINGLE_END && old.state == Pending && new.exit_code.is_none());
    // An earlier run exited between the two reports. `exit_code` belongs to the most recent run that exited.
    if new.restarts > old.map_or(0, |old| old.restarts.saturating_add(is_end_recorded(old).into())) {
        let exit_code = if has_exited(new) { None } else { new.exit_code };
        let failed = !old_is_stopping && exit_is_failure;
        transitions.push(Transition::Ended { reason: EndReason::of_exit(exit_code), exit_code, failed });
    }
    let old = old.filter(|old| old.restarts == new.restarts);
    let old_state = old.map_or(Pending, |old| old.state);
    match new.state {
        Paused if old_state != Paused => transitions.push(Transition::Paused),
        Running if old_state == Paused => transitions.push(Transition::Resumed),
        Running if old_state == Starting => transitions.push(Transition::Ready),
        Running if old_state != Running => transitions.extend([Transition::Started, Transition::Ready]),
        Starting if old_state != Starting => transitions.push(Transition::Started),
        Stopping if old_state == TaskState::Unknown && level >= UNKNOWN_STOPS => {}
        Stopping if !is_live(old_state) && old_state != Paused => transitions.push(Transition::Started),
        state if (has_exited(new) && !old.is_some_and(has_exited)) || (state == Pending && is_live(old_state)) => {
            if old_state != Paused && !is_live(old_state) && new.exit_code.is_some() {
                transitions.push(Transition::Started);
            }
            let reason = EndReason::new(new.message.as_ref(), new.exit_code);
            let failed = state == Failed || (state == Pending && !old_is_stopping && exit_is_failure);
            transitions.push(Transition::Ended { reason, exit_code: new.exit_code, failed });
        }
        _ => {}
    }
    transitions
}

/// Whether a task in this state has a process that is starting, running or stopping.
pub(super) const fn is_live(state: TaskState) -> bool {
    matches!(state, Starting | Running | Stopping)
}

/// Whether the current run has exited. `restarts` only increases when the next run starts, so this includes a task that
/// is waiting to be restarted.
fn has_exited(status: &TaskStatus) -> bool {
    status.state.is_final() || (status.state == Pending && (status.exit_code.is_some() || status.restarts > 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::TaskId;
    use longshore_wire::task::TaskState::Complete;

    /// Formats the transitions between successive reports, each given as revision, restarts, state and exit code.
    fn format_transitions(reports: &[(u64, u32, TaskState, Option<i32>)]) -> String {
        format_at_level(SINGLE_END, reports)
    }

    fn format_at_level(level: u32, reports: &[(u64, u32, TaskState, Option<i32>)]) -> String {
        let mut old = None;
        let mut words = Vec::new();
        for &(revision, restarts, state, exit_code) in reports {
            let new = TaskStatus {
                task: TaskId("t-1".into()),
                revision,
                update: 0,
                state,
                restarts,
                exit_code,
                since_ms: 0,
                message: None,
                health: None,
                schedule: None,
                partitions: vec![],
                deployment: None,
                delivery: None,
            };
            let transitions = process_transitions(level, old.as_ref(), &new);
            words.extend(transitions.into_iter().map(|transition| match transition {
                Transition::Ended { reason, failed, .. } => {
                    format!("{}({reason})", if failed { "Failed" } else { "Ended" })
                }
                other => format!("{other:?}"),
            }));
            assert_eq!(process_transitions(level, Some(&new), &new), [], "a repeated report must cause no transition");
            old = Some(new);
        }
        words.join(" ")
    }

    #[test]
    fn crash_is_recorded_once_even_if_reports_are_skipped() {
        let first = (1, 0, Running, None);
        let second = (1, 1, Running, Some(3));
        let all = [
            (1, 0, Pending, None),
            (1, 0, Starting, None),
            first,
            (1, 0, Pending, Some(3)),
            (1, 1, Starting, Some(3)),
            second,
        ];
        assert_eq!(format_transitions(&all), "Started Ready Failed(exit code 3) Started Ready");
        assert_eq!(format_transitions(&[first, second]), format_transitions(&all));
        assert_eq!(
            format_transitions(&[(1, 0, Pending, Some(3)), (1, 1, Pending, Some(4))]),
            "Started Failed(exit code 3) Started Failed(exit code 4)"
        );
    }

    #[test]
    fn first_run_without_an_exit_code_ends_once() {
        let reports = [(1, 0, Running, None), (1, 0, Pending, None), (1, 1, Starting, None)];
        let ended = "Failed(the cause is unknown; its machine may have lost power or rebooted)";
        assert_eq!(format_transitions(&reports), format!("Started Ready {ended} Started"));
        assert_eq!(format_transitions(&[reports[0], reports[2]]), format_transitions(&reports));
        assert_eq!(format_at_level(SINGLE_END - 1, &reports), format!("Started Ready {ended} {ended} Started"));
    }

    #[test]
    fn completions_pauses_and_upgrades_are_not_failures() {
        let running = (1, 0, Running, None);
        assert_eq!(format_transitions(&[(1, 0, Complete, Some(0))]), "Started Ended(exit code 0)");
        assert_eq!(format_transitions(&[running, (1, 0, Paused, None), running]), "Started Ready Paused Resumed");
        assert_eq!(
            format_transitions(&[running, (1, 0, Stopping, None), (2, 0, Starting, None)]),
            "Started Ready Ended(it was replaced) Started"
        );
    }
}
