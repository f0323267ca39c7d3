//! Decides what a worker may do by itself with a change that has not taken effect.
//!
//! - It switches only while its task is in a wave. A task leaves its wave if its worker disconnects or its window
//!   closes, and a later wave or the catch-up takes it again.
//! - Offline, it may switch in the window if it can roll back by itself. It begins no adoption then.
//! - It never switches to the target of a rollout that has failed, awaits promotion or was replaced, or of a halted
//!   catch-up, or while it is frozen.
//!
//! The policy is derived anew in every plan, so a changed option reaches the tasks that are already staged.

use crate::flows::Flows;
use crate::flows::deployments::SwitchPolicy;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, RolloutSubject};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use longshore_wire::deployment::{Phase, Trial, WaveWait};

/// Whether a task has been sent a change for which its process has not been stopped.
pub(super) fn is_pending(task: &Task) -> bool {
    task.is_before_switch() || (task.is_staged() && task.phase() != Some(Phase::Switching))
}

/// Whether a task's switch to specification `to` waits for the window. A return to an earlier one never does.
pub(crate) fn uses_window(flows: &Flows, instance: &Instance, task: &Task, to: u32) -> bool {
    let target = instance.specification(to);
    let node = flows.nodes().node(task.node);
    let is_in_plan = || node.is_some_and(|node| !target.outside_plan.contains(&node.short_id));
    let applies = match rollout_to(instance, to) {
        Some(rollout) if task.is_hand_run() && rollout.is_rollback => instance.window.is_some(),
        None if task.is_hand_run() => {
            instance.window.is_some() && !node.is_some_and(|it| instance.was_started_now_on(it))
        }
        Some(rollout) if !rollout.now => instance.uses_window(rollout),
        Some(_) => instance.window.is_some() && !is_in_plan(),
        None => instance.window.is_some() && !(target.ignores_window && is_in_plan()),
    };
    applies && flows.new_tasks().is_autonomous(task) && to > task.running_spec()
}

/// The policy of a task whose wave has come.
pub(super) fn released(flows: &Flows, instance: &Instance, task: &Task, to: u32) -> SwitchPolicy {
    let target = instance.specification(to);
    let is_protected = target.auto_rollback || task.running_spec() < target.protects_below;
    let trial = if is_protected || task.is_hand_run() { flows.new_tasks().trial(instance, task, to) } else { None };
    SwitchPolicy {
        wave_wait: WaveWait::Never,
        uses_window: uses_window(flows, instance, task, to),
        trial: trial.map(|trial| Trial { only_adoption: !is_protected, ..trial }),
    }
}

/// The policy of a task that waits for its wave.
pub(super) fn staged(flows: &Flows, instance: &Instance, task: &Task, to: u32) -> SwitchPolicy {
    let switch_policy = released(flows, instance, task, to);
    let may_switch_offline = switch_policy.uses_window && switch_policy.trial.is_some() && !task.is_hand_run();
    SwitchPolicy {
        wave_wait: if may_switch_offline { WaveWait::WhileConnected } else { WaveWait::Always },
        ..switch_policy
    }
}

/// The policy that a task with a pending change must have now.
pub(super) fn current(flows: &Flows, instance: &Instance, task: &Task, node: &Node) -> SwitchPolicy {
    let (to, last) = (task.spec(), task.switch_policy());
    let has_window_closed = last.uses_window && task.phase() == Some(Phase::Staged) && task.has_current_switch_policy();
    let is_in_wave =
        last.wave_wait == WaveWait::Never && node.takes_changes() && !has_window_closed && !task.has_failed_adoption();
    let has_turn =
        rollout_to(instance, to).is_some_and(|it| task.turn_since(RolloutSubject::Spec, it.revision).is_some());
    let catches_up = || {
        !flows.specs().work_differs(instance, &instance.specification(to), &instance.specification(instance.spec()))
            && (is_in_wave || flows.catch_ups().halted_rollout(instance, RolloutSubject::Spec).is_none())
    };
    let is_target =
        (has_turn || catches_up()) && !instance.freeze().matches(node) && !flows.catch_ups().is_kept(instance, task);
    if !is_target {
        SwitchPolicy { wave_wait: WaveWait::Always, ..last }
    } else if is_in_wave {
        let switch_policy = released(flows, instance, task, to);
        // A task that was released outside the window, as a canary or by `task restart`, does not wait for it later.
        SwitchPolicy { uses_window: switch_policy.uses_window && last.uses_window, ..switch_policy }
    } else {
        staged(flows, instance, task, to)
    }
}

fn rollout_to(instance: &Instance, to: u32) -> Option<&Rollout> {
    instance.running_rollout().filter(|rollout| rollout.spec() == to)
}
