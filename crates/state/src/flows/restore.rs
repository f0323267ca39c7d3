//! After a restore the workers are ahead of the state. Their tasks keep running, and no exclusive one may run twice.
//!
//! No lease is granted until those of the old Raft group have expired. Tasks without a lease never expire, so
//! `adoption` waits for their workers to report them.

mod adoption;
mod kept;
mod lost_history;
pub(super) mod reports;

pub(crate) use adoption::instance_of;

use crate::flows::Flows;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::DesiredInstanceState;
use crate::flows::tasks::Task;
use longshore_wire::level::DURABLE_WORKERS;
use longshore_wire::task::TaskStatus;
use std::sync::Arc;

impl Task {
    /// Whether the task may be started on a worker that has reported these tasks. A worker with a new short id may still
    /// be running an exclusive task under its old id, and that task must stop first.
    pub fn may_start(&self, reported: &[TaskStatus]) -> bool {
        let is_reported = || reported.iter().any(|status| status.task == self.id);
        let has_same_instance = || reported.iter().any(|status| instance_of(&status.task) == self.instance);
        !self.unconfirmed && (!self.exclusive || is_reported() || !has_same_instance())
    }
}

impl Flows {
    /// Blocks exclusive tasks from starting after a restore. Must run before the revision counter jumps, because
    /// revisions above the snapshot's identify the lost history.
    pub(crate) fn suspend_exclusive_tasks(&mut self) {
        if self.level() < DURABLE_WORKERS {
            return;
        }
        if let Some(cluster) = &mut self.nodes_mut().cluster {
            Arc::make_mut(cluster).lease_wait = true;
        }
        let live = self.instances.iter().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped);
        let unleased = live.filter(|instance| instance.on != Distribution::All && instance.when_lost == WhenLost::Wait);
        let names: Vec<String> = unleased.map(|instance| instance.name.clone()).collect();
        let snapshot_revision = self.nodes().last_revision;
        for name in names {
            self.instances.modify(&name, |instance| {
                instance.adopt_after = instance.adopt_after.or(Some(snapshot_revision));
                instance.adopted_groups.clear();
            });
            let active = self.tasks.of_instance(&name).filter(|task| task.should_run() && !task.is_done());
            for task in active.cloned().collect::<Vec<_>>() {
                self.tasks.insert(Task { unconfirmed: true, ..task });
            }
            self.end_adoption_if_complete(&name);
        }
    }
}

/// The message that explains why an instance's task is not started after a restore.
pub(crate) fn adoption_reason(instance: &str) -> String {
    format!(
        "after the restore, the task may still run on a worker that has not reconnected; if it is not running there, start it with `longshore flow release {instance}`"
    )
}
