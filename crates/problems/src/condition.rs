//! Tells [`Condition`] what the cluster knows of a task.

use longshore_state::{RolloutState, State, Task, TaskView};
use longshore_wire::condition::{Condition, Expectation, Observation};
use longshore_wire::deployment::MIN_READY_TIME_MS;
use longshore_wire::task::NodeState;
use longshore_wire::verdict::STARTING_GRACE_MS;

/// Returns a task's displayed state and its condition. `worker` is the displayed state of its worker, whose clock is
/// `skew_ms` ahead.
pub fn of_task(
    state: &State,
    task: &Task,
    worker: Option<NodeState>,
    (now_ms, skew_ms): (u64, i64),
) -> (TaskView, Condition) {
    let flows = state.flows();
    let view = flows.task_views().of(task, worker, now_ms);
    // A time in the future means that the clock was set back since.
    let age_ms = view.since_ms.map_or(0, |since_ms| now_ms.saturating_add_signed(skew_ms).abs_diff(since_ms));
    let seen = Observation {
        state: view.state,
        status: task.last_status(),
        is_current: task.current_status().is_some(),
        verdict: &flows.verdicts().after(task, age_ms),
        down_ms: task.down_since_ms().map_or(0, |since_ms| now_ms.saturating_sub(since_ms)).max(age_ms),
        is_connected: is_connected(worker),
        is_withheld: task.start_error.is_some()
            || flows.task_views().worker_too_old_reason(task).is_some()
            || flows.leases().restore_wait_reason(task).is_some(),
    };
    let expected = Expectation {
        keeps_running: flows.verdicts().has_finished_unexpectedly(task),
        is_exclusive: task.exclusive,
        start_ms: allowed_start_ms(state, task),
    };
    let condition = Condition::of(&seen, &expected);
    (view, condition)
}

pub(crate) const fn is_connected(worker: Option<NodeState>) -> bool {
    !matches!(worker, None | Some(NodeState::Launching | NodeState::Connecting | NodeState::NotConnected))
}

/// A start may take as long as its rollout allows. An adoption counts as starting until its trial has passed.
fn allowed_start_ms(state: &State, task: &Task) -> u64 {
    let flows = state.flows();
    let Some(instance) = flows.instances().get(&task.instance) else { return u64::MAX };
    let running = instance.rollout.as_ref().filter(|it| it.state == RolloutState::Running && !it.awaits_promotion());
    let deadline_ms = running.map(|rollout| rollout.options.deadline_ms).or(instance.rollout_defaults.deadline_ms);
    let allowance_ms = flows.catalog().running_settings(task).map_or(0, |settings| settings.start_allowance_ms());
    let trial_ms =
        if task.is_adopting() { flows.instances().min_ready_ms(task).unwrap_or(MIN_READY_TIME_MS) } else { 0 };
    deadline_ms.unwrap_or(0).max(STARTING_GRACE_MS).saturating_add(allowance_ms).saturating_add(trial_ms)
}
