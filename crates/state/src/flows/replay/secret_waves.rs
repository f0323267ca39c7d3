//! The waves of a secret rollout at feature level 9.

use super::WaveResult;
use crate::flows::record::Instance;
use crate::flows::replay::ReplayCommands;
use crate::flows::rollout::RolloutState;
use crate::flows::tasks::Task;
use crate::outcome::ApplyContext;

impl ReplayCommands<'_> {
    /// Records the result of a secret wave, then starts the next wave, or completes or fails the rollout.
    pub(crate) fn end_secret_wave(&mut self, ctx: ApplyContext, mut instance: Instance, result: &WaveResult) {
        let Some(mut current) = instance.secret_rollout.clone() else { return };
        let erases = current.kind.erases();
        current.rollout.record_result(result, self.flows.next_revision(ctx));
        let must_wait = self.flows.secret_wait_reason(&instance, &current).is_some();
        let rollout = &mut current.rollout;
        let waiting = self
            .flows
            .placed_tasks(&instance)
            .filter(|(task, node)| !node.is_disconnected() && self.flows.resolver().awaits_secrets(task));
        let mut wave: Vec<_> = waiting.collect();
        wave.sort_by_key(|(task, node)| (!task.is_down(), node.short_id));
        wave.truncate(rollout.options.batch.size_for(self.flows.placed_tasks(&instance).count()));
        let wave: Vec<Task> = wave.into_iter().map(|(task, _)| task.clone()).collect();
        let has_failed = rollout.failures > rollout.options.max_failures
            || (wave.is_empty() && rollout.succeeded == 0 && rollout.failures > 0);
        if has_failed && (!erases || wave.is_empty()) {
            rollout.state = RolloutState::Failed;
        } else if wave.is_empty() && !must_wait {
            rollout.state = RolloutState::Complete;
        } else if !must_wait {
            rollout.wave += 1;
            for mut task in wave {
                let earlier = task.deployment.as_ref().and_then(|record| record.secret_update);
                self.flows.release_secrets(&mut task, rollout.wave_revision);
                // A failure that this series of rollouts has caused does not count as an earlier one.
                if let Some(earlier) = earlier.filter(|earlier| earlier.revision >= rollout.first_revision)
                    && let Some(update) = task.deployment.as_mut().and_then(|record| record.secret_update.as_mut())
                {
                    update.was_failing = earlier.was_failing;
                }
                self.flows.tasks.insert(task);
            }
        }
        instance.secret_rollout = Some(current);
        self.flows.instances.modify(&instance.name.clone(), |stored| *stored = instance);
    }
}
