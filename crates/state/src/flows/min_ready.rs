//! Decides for how long a task's process must stay ready. Its worker measures that time, so it continues while the
//! leader or the owner changes.

use crate::flows::Flows;
use crate::flows::record::Instance;
use crate::flows::rollout::RolloutState;
use crate::flows::tables::Instances;
use crate::flows::tasks::Task;
use longshore_wire::NodeId;
use longshore_wire::deployment::MIN_READY_TIME_MS;
use longshore_wire::level::MIN_READY;
use std::collections::BTreeSet;

/// A warning names at most this many workers.
const MAX_NAMED_WORKERS: usize = 5;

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

impl Flows {
    /// Warns of the workers that would ignore the `min_ready` of a new rollout, or else the stored one. `before` is
    /// `None` for a new instance, and `joining` are the workers that have yet to get a task.
    pub fn min_ready_warning(&self, before: Option<&Instance>, after: &Instance, joining: &[NodeId]) -> Option<String> {
        let min_ready_ms = match before {
            Some(before) if before.rollout != after.rollout => after.rollout.as_ref()?.options.min_ready_ms,
            Some(before) if before.secret_rollout != after.secret_rollout => {
                after.secret_rollout.as_ref()?.rollout.options.min_ready_ms
            }
            _ => after.own_min_ready_ms(),
        };
        if min_ready_ms? == MIN_READY_TIME_MS {
            return None;
        }
        let joining = joining.iter().filter_map(|id| self.nodes().node(*id));
        let workers = self.placed_tasks(after).map(|(_, node)| node).chain(joining);
        let older: BTreeSet<&str> =
            workers.filter(|node| node.supported_level() < MIN_READY).map(|node| node.name.as_str()).collect();
        if older.is_empty() {
            return None;
        }
        let mut names = older.iter().copied().take(MAX_NAMED_WORKERS).collect::<Vec<_>>().join(", ");
        if older.len() > MAX_NAMED_WORKERS {
            names += &format!(" and {} more", older.len() - MAX_NAMED_WORKERS);
        }
        Some(format!(
            "workers before 0.7.0 ignore the `min_ready` of '{}', and keep {} s: {names}",
            after.name,
            MIN_READY_TIME_MS / 1000
        ))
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
