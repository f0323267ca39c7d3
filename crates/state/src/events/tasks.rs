//! Derives task events from two successive reports. Reports can skip states, and even whole runs while the worker is
//! disconnected.

use crate::event::{Category, NewEvent};
use crate::flows::Flows;
use crate::flows::tasks::Task;
use longshore_wire::schedule::RunResult;
use longshore_wire::task::TaskState::{self, Failed, Paused, Pending, Running, Starting, Stopping};
use longshore_wire::task::TaskStatus;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transition {
    Started,
    Ready,
    Paused,
    Resumed,
    Ended { reason: String, exit_code: Option<i32>, failed: bool },
    RunEnded(RunResult),
    Unhealthy(String),
    Healthy,
}

/// Returns the events for a change of one task. `flows` is the state before the change.
pub(super) fn events(flows: &Flows, before: Option<&Task>, now: Option<&Task>) -> Vec<NewEvent> {
    let Some(task) = now.or(before) else { return Vec::new() };
    let [was, is] = [before, now].map(|task| task.and_then(|task| task.status.as_ref()));
    // A task is `unknown` while its health check cannot run: its process is running, but does not count as ready.
    let unchecked = was.filter(|was| was.state == TaskState::Unknown && was.health.is_some());
    let unchecked = unchecked.map(|was| TaskStatus { state: Starting, ..was.clone() });
    let transitions = match (unchecked.as_ref().or(was), is) {
        (was, Some(is)) => with_health(was, is),
        (Some(was), None) if is_live(was.state) || was.state == Paused => {
            let (reason, failed) = match before {
                _ if flows.node(task.node).is_none_or(|node| node.is_away()) => ("its worker was lost", true),
                Some(before) if before.must_end() => ("it was stopped", false),
                _ if now.is_none() => ("it was removed from its worker", false),
                _ => ("its worker no longer has it", true),
            };
            vec![Transition::Ended { reason: reason.to_owned(), exit_code: None, failed }]
        }
        _ => Vec::new(),
    };
    let worker = flows.node_name(task.node);
    let event = |kind, what: &str| {
        let event = NewEvent::new(Category::Tasks, kind, format!("task {} on {worker} {what}", task.id));
        event
            .with("task", &task.id)
            .with("instance", &task.instance)
            .with("app", &task.app)
            .with_node(task.node, &worker)
    };
    let describe = |transition| match transition {
        Transition::Started => event("task.started", "started")
            .with("version", task.current().map(|_| task.version))
            .with("restarts", is.map(|is| is.restarts)),
        Transition::Ready => event("task.ready", "is ready"),
        Transition::Paused => event("task.paused", "is paused"),
        Transition::Resumed => event("task.resumed", "runs again"),
        Transition::Ended { reason, exit_code, failed } => event("task.ended", &format!("ended: {reason}"))
            .with("reason", reason)
            .with("exit_code", exit_code)
            .with("failed", failed),
        Transition::RunEnded(run) => event("task.ended", &format!("ended: {}", super::runs::reason(&run)))
            .with("reason", super::runs::reason(&run))
            .with("exit_code", run.exit_code)
            .with("failed", run.failure.is_some())
            .with("started", run.started_ms)
            .with("duration_ms", run.duration_ms)
            .with("skipped", run.skipped),
        Transition::Unhealthy(reason) => {
            event("task.unhealthy", &format!("is unhealthy: {reason}")).with("reason", reason)
        }
        Transition::Healthy => event("task.healthy", "is healthy again"),
    };
    transitions.into_iter().map(describe).collect()
}

fn with_health(was: Option<&TaskStatus>, is: &TaskStatus) -> Vec<Transition> {
    let mut seen = match &is.schedule {
        Some(schedule) => super::runs::transitions(was, is, schedule),
        None => transitions(was, is),
    };
    let Some(now) = &is.health else { return seen };
    let before = was.filter(|was| was.revision == is.revision).and_then(|was| was.health.as_ref());
    let has_failed = now.failures > before.map_or(0, |before| before.failures);
    if has_failed {
        let reason = now.reason.as_ref().map_or_else(|| "it has recovered since".to_owned(), ToString::to_string);
        seen.insert(0, Transition::Unhealthy(reason));
    }
    if now.reason.is_none() && (has_failed || before.is_some_and(|before| before.reason.is_some())) {
        seen.push(Transition::Healthy);
    }
    seen
}

/// Whether a task is being stopped deliberately, in which case its exit is not a failure.
fn is_stopping(status: &TaskStatus) -> bool {
    status.state == Stopping && !is_unhealthy(status)
}

fn is_unhealthy(status: &TaskStatus) -> bool {
    status.health.as_ref().is_some_and(|health| health.reason.is_some())
}

fn transitions(was: Option<&TaskStatus>, is: &TaskStatus) -> Vec<Transition> {
    let mut seen = Vec::new();
    if was.is_some_and(|was| was.revision != is.revision && is_live(was.state)) {
        seen.push(Transition::Ended { reason: "it was replaced".to_owned(), exit_code: None, failed: false });
    }
    let was = was.filter(|was| was.revision == is.revision);
    let was_stopping = was.is_some_and(is_stopping);
    let is_bad = is.exit_code != Some(0) || is_unhealthy(is) || was.is_some_and(is_unhealthy);
    // An earlier run exited between the two reports. `exit_code` belongs to the most recent run that exited.
    if is.restarts > was.map_or(0, |was| was.restarts.saturating_add(has_ended(was).into())) {
        let exit_code = if has_ended(is) { None } else { is.exit_code };
        let failed = !was_stopping && is_bad;
        seen.push(Transition::Ended { reason: exit_reason(exit_code), exit_code, failed });
    }
    let was = was.filter(|was| was.restarts == is.restarts);
    let before = was.map_or(Pending, |was| was.state);
    match is.state {
        Paused if before != Paused => seen.push(Transition::Paused),
        Running if before == Paused => seen.push(Transition::Resumed),
        Running if before == Starting => seen.push(Transition::Ready),
        Running if before != Running => seen.extend([Transition::Started, Transition::Ready]),
        Starting if before != Starting => seen.push(Transition::Started),
        Stopping if !is_live(before) && before != Paused => seen.push(Transition::Started),
        state if (has_ended(is) && !was.is_some_and(has_ended)) || (state == Pending && is_live(before)) => {
            if before != Paused && !is_live(before) && is.exit_code.is_some() {
                seen.push(Transition::Started);
            }
            let reason = is.message.as_ref().map_or_else(|| exit_reason(is.exit_code), ToString::to_string);
            let failed = state == Failed || (state == Pending && !was_stopping && is_bad);
            seen.push(Transition::Ended { reason, exit_code: is.exit_code, failed });
        }
        _ => {}
    }
    seen
}

const fn is_live(state: TaskState) -> bool {
    matches!(state, Starting | Running | Stopping)
}

/// Whether the current run has exited. `restarts` only increases when the next run starts, so this includes a task that
/// is waiting to be restarted.
fn has_ended(status: &TaskStatus) -> bool {
    status.state.is_final() || (status.state == Pending && (status.exit_code.is_some() || status.restarts > 0))
}

fn exit_reason(code: Option<i32>) -> String {
    code.map_or_else(|| "its exit code was not reported".to_owned(), |code| format!("exit code {code}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::TaskId;
    use longshore_wire::task::TaskState::Complete;

    /// Formats the transitions between successive reports, each given as revision, restarts, state and exit code.
    fn story(reports: &[(u64, u32, TaskState, Option<i32>)]) -> String {
        let mut was = None;
        let mut words = Vec::new();
        for &(revision, restarts, state, exit_code) in reports {
            let is = TaskStatus {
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
            };
            words.extend(transitions(was.as_ref(), &is).into_iter().map(|transition| match transition {
                Transition::Ended { reason, failed, .. } => {
                    format!("{}({reason})", if failed { "Failed" } else { "Ended" })
                }
                other => format!("{other:?}"),
            }));
            assert_eq!(transitions(Some(&is), &is), [], "a repeated report must cause no transition");
            was = Some(is);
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
        assert_eq!(story(&all), "Started Ready Failed(exit code 3) Started Ready");
        assert_eq!(story(&[first, second]), story(&all));
        assert_eq!(
            story(&[(1, 0, Pending, Some(3)), (1, 1, Pending, Some(4))]),
            "Started Failed(exit code 3) Started Failed(exit code 4)"
        );
    }

    #[test]
    fn completions_pauses_and_upgrades_are_not_failures() {
        let running = (1, 0, Running, None);
        assert_eq!(story(&[(1, 0, Complete, Some(0))]), "Started Ended(exit code 0)");
        assert_eq!(story(&[running, (1, 0, Paused, None), running]), "Started Ready Paused Resumed");
        assert_eq!(
            story(&[running, (1, 0, Stopping, None), (2, 0, Starting, None)]),
            "Started Ready Ended(it was replaced) Started"
        );
    }
}
