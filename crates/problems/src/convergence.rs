//! Says whether an instance has reached its desired state, and why it has not. Commands that wait only show this.

use crate::scan::Inputs;
use longshore_api::instances::{Convergence, Unsettled, UnsettledReason as Reason};
use longshore_state::placement::UnplacedCause;
use longshore_state::{DesiredInstanceState, Distribution, Instance, RolloutState, SkipReason, Task, TaskView};
use longshore_wire::Runtime;
use longshore_wire::condition::{Activity, Condition};
use longshore_wire::deployment::Phase;
use longshore_wire::task::{NodeState, TaskState};
use longshore_wire::verdict::Verdict;

/// Compares an instance with its desired state. `inputs` needs only the states of the instance's workers.
pub fn convergence(inputs: &Inputs, instance: &Instance) -> Convergence {
    let flows = inputs.state.flows();
    let mut convergence = Convergence::default();
    let rollout = rollout_reason(inputs, instance);
    for (reason, message) in rollout.map(|reason| (reason, None)).into_iter().chain(placement_reason(inputs, instance))
    {
        convergence.reasons.push(Unsettled { reason, count: 1, task: None, message });
    }
    for task in flows.tasks().of_instance(&instance.name) {
        let (view, condition) = flows.condition(task, inputs.worker_state(task.node), (inputs.now_ms, 0));
        let of_process = process_reason(inputs, instance, task, (&view, &condition));
        convergence.working += usize::from(task.assigned && matches!(of_process, None | Some(Reason::MinReady)));
        for reason in of_process.into_iter().chain(change_reason(inputs, instance, task, &view)) {
            match convergence.reasons.iter_mut().find(|known| known.reason == reason) {
                Some(known) => known.count += 1,
                None => convergence.reasons.push(Unsettled {
                    reason,
                    count: 1,
                    task: Some(task.id.to_string()),
                    message: None,
                }),
            }
        }
    }
    Convergence { settled: convergence.reasons.is_empty(), ..convergence }
}

fn rollout_reason(inputs: &Inputs, instance: &Instance) -> Option<Reason> {
    let of_secrets = instance.secret_rollout.as_ref().map(|secrets| &secrets.rollout);
    let mut rollouts = instance.rollout.iter().chain(of_secrets);
    match &instance.rollout {
        _ if instance.desired_state == DesiredInstanceState::Stopped => None,
        Some(rollout) if rollout.state == RolloutState::Failed => Some(Reason::RolloutFailed),
        Some(rollout) if rollout.state == RolloutState::Running && rollout.awaits_promotion() => {
            Some(Reason::Promotion)
        }
        Some(rollout) if rollout.state == RolloutState::Running && waits_for_window(inputs, instance) => {
            Some(Reason::Window)
        }
        _ => rollouts.any(|rollout| rollout.state == RolloutState::Running).then_some(Reason::Rollout),
    }
}

/// Between two waves in an open window, a rollout does not wait for it.
fn waits_for_window(inputs: &Inputs, instance: &Instance) -> bool {
    let freeze = instance.freeze();
    let mut tasks = inputs.state.flows().placed_tasks(instance);
    inputs.state.rollouts().is_waiting_for_window(instance)
        && !tasks.any(|(task, node)| task.phase() == Some(Phase::Due) && node.takes_changes() && !freeze.matches(node))
}

fn placement_reason(inputs: &Inputs, instance: &Instance) -> Option<(Reason, Option<String>)> {
    use UnplacedCause::{InsufficientResources, MissingLabel, NoWorker, NotConnected};
    let state = &inputs.state;
    let unplaced = state.unplaced(instance, inputs.now_ms)?;
    let lacks_worker = matches!(unplaced.cause, NoWorker | InsufficientResources | MissingLabel | NotConnected);
    if lacks_worker && instance.desired_state == DesiredInstanceState::Paused {
        return None;
    }
    let awaits_workers = match unplaced.cause {
        NotConnected => true,
        InsufficientResources => false,
        // Workers match, but none of them can run the flow.
        _ if state.skipped_workers(instance).into_keys().eq([SkipReason::NoRuntime]) => false,
        NoWorker if instance.per.is_some() => unplaced.groups.is_empty(),
        _ => instance.on == Distribution::All && lacks_worker,
    };
    Some((if awaits_workers { Reason::NoWorker } else { Reason::Placement }, Some(unplaced.reason)))
}

/// Why a task's process is not as its instance wants it.
fn process_reason(
    inputs: &Inputs,
    instance: &Instance,
    task: &Task,
    (view, condition): (&TaskView, &Condition),
) -> Option<Reason> {
    let is_offline = inputs.worker_state(task.node) == Some(NodeState::NotConnected);
    let is_passed_by = inputs.state.nodes().node(task.node).is_some_and(|node| node.is_below_floor());
    let desired = match instance.desired_state {
        DesiredInstanceState::Running => TaskState::Running,
        DesiredInstanceState::Paused => TaskState::Paused,
        DesiredInstanceState::Stopped if is_offline => return (!view.state.is_final()).then_some(Reason::NotConnected),
        // A connected worker also removes a task that has ended, and until then its app cannot be removed.
        DesiredInstanceState::Stopped => return Some(Reason::Transition),
    };
    let age_ms = view.since_ms.map_or(0, |since_ms| inputs.now_ms.abs_diff(since_ms));
    let is_current = task.current_status().is_some() || view.state == TaskState::Running;
    let verdict = if is_current { inputs.state.flows().verdicts().after(task, age_ms) } else { Verdict::Pending };
    let is_scheduled = inputs.state.flows().catalog().schedule_of(task).is_some();
    let has_next_run = task.schedule_status().is_some_and(|schedule| schedule.next_ms.is_some());
    match view.state {
        _ if !task.assigned => None,
        // The site is down, or may be, so the loss of its worker excuses nothing.
        _ if task.is_adopting() && desired == TaskState::Running => Some(Reason::Adoption),
        state if is_offline && !state.is_final() => Some(Reason::NotConnected),
        state if is_passed_by && state != desired && !state.is_final() && !condition.has_failed && !is_scheduled => {
            Some(Reason::NotConnected)
        }
        _ if task.is_hand_run() && desired == TaskState::Running => hand_run_reason(inputs, instance, task),
        _ if verdict.is_persistent() && is_failing_now(inputs, task, view.state) => {
            Some(if is_being_replaced(instance, task) { Reason::Problem } else { Reason::Failed })
        }
        // It waits for its next run, even if the last has failed. Its preparation may still find that it cannot run.
        TaskState::Scheduled | TaskState::Failed if view.state == TaskState::Scheduled || has_next_run => {
            let is_preparing = matches!(task.phase(), Some(Phase::Downloading | Phase::Preparing));
            (desired != TaskState::Running || is_preparing).then_some(Reason::Transition)
        }
        state if state.is_final() => None,
        state if state != desired => {
            // A project may start while a service is down, and a job after a failed run.
            let has_problem = matches!(&condition.activity, Activity::Down(outage) if outage.is_critical);
            Some(if has_problem { Reason::Problem } else { Reason::Transition })
        }
        _ if is_scheduled || desired != TaskState::Running => None,
        _ if condition.has_failed => Some(Reason::Recovering),
        _ if condition.activity == Activity::OnTrial => Some(Reason::MinReady),
        _ => None,
    }
}

fn hand_run_reason(inputs: &Inputs, instance: &Instance, task: &Task) -> Option<Reason> {
    match task.phase() {
        _ if instance.freeze().matches(inputs.state.nodes().node(task.node)?) => None,
        Some(Phase::PrepareFailed | Phase::RolledBack) => Some(Reason::Failed),
        Some(Phase::Staged) => Some(Reason::Window),
        _ => Some(Reason::Adoption),
    }
}

/// Whether a task that has kept failing is failing now. A process that runs again may have recovered, but a project runs
/// while its services fail.
fn is_failing_now(inputs: &Inputs, task: &Task, shown: TaskState) -> bool {
    match shown {
        TaskState::Running => {
            let runtime =
                inputs.state.flows().instances().get(&task.instance).and_then(|it| inputs.state.runtime_of(it));
            runtime.is_some_and(|runtime| *runtime == Runtime::Compose)
        }
        // A service that is not restarted keeps its project from ever becoming ready.
        TaskState::Starting => {
            let failure = task.current_status().and_then(|status| status.deployment.as_ref()?.service_failure.as_ref());
            failure.is_some_and(|failure| failure.restarts == 0)
        }
        TaskState::Paused | TaskState::Stopping => false,
        TaskState::Unknown => task.state() == TaskState::Unknown,
        _ => true,
    }
}

/// Whether a change that needs no operator is on its way to a task, such as a rollback.
fn is_being_replaced(instance: &Instance, task: &Task) -> bool {
    let running = instance.rollout.as_ref().filter(|it| it.state == RolloutState::Running && !it.awaits_promotion());
    matches!(task.phase(), Some(Phase::Downloading | Phase::Preparing | Phase::Switching))
        || running.is_some_and(|rollout| task.spec() != rollout.spec() || task.phase() == Some(Phase::Due))
}

/// Why a task on a connected worker does not run the instance's specification, unless it waits for a window or an operator.
fn change_reason(inputs: &Inputs, instance: &Instance, task: &Task, view: &TaskView) -> Option<Reason> {
    let node = inputs.state.nodes().node(task.node)?;
    let is_offline = inputs.worker_state(task.node) == Some(NodeState::NotConnected) || node.is_below_floor();
    if instance.desired_state == DesiredInstanceState::Stopped || is_offline || instance.freeze().matches(node) {
        return None;
    }
    let is_kept = inputs.state.flows().catch_ups().is_kept(instance, task) && task.change().is_some();
    let is_too_old =
        task.last_status().is_some() && inputs.state.flows().task_views().worker_too_old_reason(task).is_some();
    if is_kept || is_too_old || inputs.state.flows().verdicts().change_failure(task).is_some() {
        return Some(Reason::ChangeFailed);
    }
    let is_behind = task.spec() != instance.spec() || task.running_version() != instance.version;
    let is_in_rollout = instance.rollout.as_ref().is_some_and(|rollout| rollout.state != RolloutState::Complete);
    let can_switch = task.assigned && !view.state.is_final() && task.phase() != Some(Phase::Staged);
    (is_behind && !is_in_rollout && can_switch).then_some(Reason::CatchUp)
}
