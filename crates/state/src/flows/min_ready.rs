//! Decides for how long a task's process must stay ready. Its worker measures that time, so it continues while the
//! leader or the owner changes.

use crate::flows::record::Instance;
use crate::flows::rollout::RolloutState;
use crate::flows::tables::Instances;
use crate::flows::tasks::Task;
use longshore_wire::deployment::MIN_READY_TIME_MS;

impl Instances {
    /// A task's `min_ready`: that of the rollout which has changed it last, or else the stored one. If a rollout of a
    /// specification and one of secrets both judge its process, the longer time applies. `None` means the default.
    pub fn min_ready_ms(&self, task: &Task) -> Option<u64> {
        let instance = self.get(&task.instance)?;
        let record = task.deployment.as_deref();
        let secrets_revision = record.and_then(|record| record.secret_update).map_or(0, |update| update.revision);
        let is_deployment_latest =
            record.is_some_and(|record| record.attempt > record.restart_revision.max(secrets_revision));
        let of_spec = instance.rollout.as_ref().filter(|rollout| {
            rollout.spec() == task.spec() && (rollout.state == RolloutState::Running || is_deployment_latest)
        });
        let of_secrets = instance.running_secret_rollout().map(|secrets| &secrets.rollout);
        let of_secrets = of_secrets.filter(|rollout| secrets_revision >= rollout.revision);
        let times = of_spec.into_iter().chain(of_secrets).map(|rollout| rollout.options.min_ready_ms);
        times.max_by_key(|time| time.unwrap_or(MIN_READY_TIME_MS)).unwrap_or_else(|| instance.own_min_ready_ms())
    }
}

impl Instance {
    /// The `min_ready` of the tasks that no rollout judges.
    fn own_min_ready_ms(&self) -> Option<u64> {
        let is_start_latest = self.rollout.as_ref().is_none_or(|last| last.revision < self.revision);
        let of_start = if is_start_latest { self.first_min_ready_ms } else { None };
        of_start.or(self.rollout_defaults.min_ready_ms)
    }
}
