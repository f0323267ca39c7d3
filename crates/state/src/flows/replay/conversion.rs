//! Converts all rollouts when the cluster reaches feature level 10. No task gets another revision or attempt, because a
//! higher one would retry a version that its worker has rolled back.

use crate::flows::record::Instance;
use crate::flows::replay::ReplayCommands;
use crate::flows::rollout::{Baseline, Rollout, RolloutState, Turn, TurnResult};
use crate::flows::tasks::Task;
use crate::outcome::ApplyContext;
use longshore_wire::task::TaskState;

impl ReplayCommands<'_> {
    pub(crate) fn convert_rollouts(&mut self, ctx: ApplyContext) {
        let update = self.flows.next_revision(ctx);
        for mut instance in
            self.flows.instances.active().map(|it| self.flows.specs().with_stored_specs(it)).collect::<Vec<_>>()
        {
            let has_completed = self.flows.tasks.of_instance(&instance.name).any(Task::has_completed);
            convert_specs(&mut instance, has_completed);
            let secret_rollout = instance.secret_rollout.as_ref().map(|last| &last.rollout);
            let secret_rollout = secret_rollout.filter(|rollout| rollout.state != RolloutState::Complete);
            let mut has_had_tasks = false;
            for mut task in self.flows.tasks.of_instance(&instance.name).cloned().collect::<Vec<_>>() {
                task.turns.spec = instance.unfinished_rollout().and_then(|rollout| turn(&instance, rollout, &task));
                task.turns.secrets = secret_rollout.and_then(|rollout| secret_turn(rollout, &task));
                task.has_been_healthy = matches!(task.state(), TaskState::Running | TaskState::Complete)
                    && task.turns.spec.is_none_or(|turn| turn.result == Some(TurnResult::Passed));
                if task.turns.spec.is_some() {
                    // Its worker must learn the new fields of the specification.
                    task.update = update;
                    has_had_tasks = true;
                }
                self.flows.tasks.insert(task);
            }
            if let Some(rollout) = &mut instance.rollout {
                rollout.has_had_tasks = has_had_tasks;
            }
            self.flows.instances.modify(&instance.name.clone(), |stored| *stored = instance);
        }
        self.flows.choose_specs_again(ctx);
    }
}

/// Derives the fields that level 10 adds. Each `chosen_revision` is only a rank until the specifications are chosen.
fn convert_specs(instance: &mut Instance, has_completed: bool) {
    let current = instance.spec();
    let last = instance.rollout.as_ref();
    let is_unfinished = last.is_some_and(|last| last.state != RolloutState::Complete);
    let mut protected = None;
    for (number, spec) in &mut instance.specs {
        protected.take_if(|(_, version)| *version != spec.version);
        if spec.auto_rollback {
            protected = Some((*number, spec.version));
        }
        spec.protects_below = protected.map_or(0, |(number, _)| number);
        let rollout = last.filter(|last| last.spec() == *number);
        spec.long_running =
            rollout.is_some_and(|last| last.long_running && !last.is_rollback) && (is_unfinished || !has_completed);
        spec.chosen_revision = if rollout.is_some() && is_unfinished { 2 } else { u64::from(*number == current) };
    }
    instance.started_specs.retain(|_, number| instance.specs.contains_key(number));
}

fn turn(instance: &Instance, rollout: &Rollout, task: &Task) -> Option<Turn> {
    let baseline = match task.deployment.as_deref() {
        Some(record) if record.was_failing => Baseline::Failing,
        Some(record) if record.previous_change_failed => Baseline::Behind,
        _ => Baseline::Working,
    };
    if task.spec() != rollout.spec() || task.attempt() < rollout.revision {
        let is_of_series = task.attempt() >= rollout.first_revision && task.spec() != instance.spec();
        return is_of_series.then_some(Turn::new(rollout.first_revision, baseline, None));
    }
    let was_skipped =
        task.deployment.as_ref().is_some_and(|record| record.catch_up.is_some() && !record.failure_counted);
    let result = if rollout.is_in_wave(task) || rollout.has_staged(task) || was_skipped {
        None
    } else if task.is_failing() {
        Some(TurnResult::Failed)
    } else {
        task.runs_desired_spec().then_some(TurnResult::Passed)
    };
    Some(Turn::new(rollout.revision, baseline, result))
}

fn secret_turn(rollout: &Rollout, task: &Task) -> Option<Turn> {
    let update = task.deployment.as_ref()?.secret_update.filter(|it| it.revision >= rollout.first_revision)?;
    let baseline = if update.was_failing { Baseline::Failing } else { Baseline::Working };
    let earlier_result = if task.is_down() { TurnResult::Failed } else { TurnResult::Passed };
    let result = task.secret_update_in_wave(rollout).is_none().then_some(earlier_result);
    Some(Turn::new(rollout.revision, baseline, result))
}
