//! How far a change of placement has come.
//!
//! An exclusive task exits before its replacement is placed, so no worker would prepare a new version while the task
//! serves. Before the first wave, one such task therefore stages the target without switching: the *preflight*.

use super::RolloutView;
use crate::flows::rollout::{Baseline, Rollout};
use crate::flows::tasks::Task;
use crate::gate::is_up;
use crate::nodes::record::Node;
use crate::rollouts::stage::Stage;
use crate::timers::{Timer, Timers};
use longshore_wire::NodeId;

impl<'a> RolloutView<'a> {
    /// See [`Input::moves`](crate::rollouts::planner::Input::moves).
    pub(super) fn moves(&self, leaving: &[NodeId], timers: &mut Timers) -> Stage {
        match self.rollout.filter(|rollout| rollout.limit.is_some()) {
            None => Stage::Passed,
            Some(rollout) if rollout.wave == 0 && !leaving.is_empty() => self.preflight_stage(rollout, leaving, timers),
            Some(rollout) => self.wave_stage(rollout, timers),
        }
    }

    /// See [`Input::preflight`](crate::rollouts::planner::Input::preflight).
    pub(super) fn due_preflight(&self, leaving: &[NodeId]) -> Option<NodeId> {
        let rollout = self.rollout?;
        let (task, node) = self.preflight_task(rollout, leaving)?;
        (!has_been_sent(task, rollout)).then_some(node.id)
    }

    fn preflight_task(&self, rollout: &Rollout, leaving: &[NodeId]) -> Option<(&'a Task, &'a Node)> {
        if rollout.wave > 0 || rollout.failures > 0 || rollout.is_rollback {
            return None;
        }
        let (flows, placement) = (&self.state.flows, self.moving_placement()?);
        let tasks =
            leaving.iter().filter_map(|id| flows.tasks.at(&self.instance.name, *id).zip(flows.nodes().node(*id)));
        let candidates = tasks.filter(|(task, node)| {
            let is_replaced = !placement.is_compatible(task) || (task.exclusive && !placement.keeps(flows, task, node));
            is_replaced
                && !self.has_target_work(task.running_spec())
                && is_up(task)
                && node.takes_changes()
                && !flows.verdicts().of(task).is_failing()
                && placement.is_supported_by(node)
        });
        candidates.min_by_key(|(task, _)| !has_been_sent(task, rollout))
    }

    fn preflight_stage(&self, rollout: &Rollout, leaving: &[NodeId], timers: &mut Timers) -> Stage {
        let sent = self.preflight_task(rollout, leaving).filter(|(task, _)| has_been_sent(task, rollout));
        let Some((task, node)) = sent else { return Stage::Passed };
        match self.attempt(task, node, Baseline::Working).spec_stage(timers) {
            Stage::Failed(reason) => Stage::Failed(format!(
                "task {} on '{}' {reason}; if the new worker can start it, move the task with `--max-failures 1`",
                task.id, node.name
            )),
            stage => stage,
        }
    }

    fn wave_stage(&self, rollout: &Rollout, timers: &mut Timers) -> Stage {
        let Self { state, instance, .. } = *self;
        let delay = match state.flows.moves().stopping_task_in_wave(instance) {
            // The task's lease will expire, so the wait is bounded.
            Some((_, node)) if node.is_disconnected() => return Stage::Switching,
            Some((task, node)) => format!("task {} on '{}' did not stop", task.id, node.name),
            None if state.flows.moves().is_placing_wave(instance) => "a new task was not placed".to_owned(),
            None => return Stage::Passed,
        };
        let deadline_ms = self.ready_deadline_ms(rollout.to);
        if timers.poll(Timer::Wave(rollout.wave_revision)) < deadline_ms {
            return Stage::Switching;
        }
        let detail = state.unplaced(instance, 0).map(|unplaced| format!(": {}", unplaced.reason));
        Stage::Failed(format!("{delay} within {} s{}", deadline_ms / 1000, detail.unwrap_or_default()))
    }
}

fn has_been_sent(task: &Task, rollout: &Rollout) -> bool {
    task.spec() == rollout.spec() && task.attempt() >= rollout.revision
}
