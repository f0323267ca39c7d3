//! The content of `task.json`. The previous release reads it after a failed upgrade, so no serialized name may change,
//! and a new field needs a default. The fields are documented on [`TaskMachine`].

use super::{Calendar, DeploymentState, Run, RunHistory, TaskMachine, TotalLosses};
use longshore_wire::data::is_default;
use longshore_wire::task::{TaskSpec, TaskState};
use serde::{Deserialize, Serialize};

/// The stored form of a task. It omits the lease and the backoff: a restarted worker requests a new lease, and retries
/// immediately.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredTask {
    spec: TaskSpec,
    #[serde(rename = "leaves")]
    stop_requested: bool,
    run: Option<Run>,
    history: RunHistory,
    #[serde(default, skip_serializing_if = "is_default")]
    total_losses: TotalLosses,
    since: Option<(TaskState, u64)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    calendar: Option<Calendar>,
    /// Absent after a start command. Releases before 0.5.0 ignore it, so the other fields have the
    /// [revisions](TaskMachine::legacy_revisions) that those releases must see.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    deployment: Option<StoredDeployment>,
    #[serde(default, skip_serializing_if = "is_default")]
    must_replace_containers: bool,
}

#[derive(Serialize, Deserialize)]
struct StoredDeployment {
    /// The revision of the latest deployment.
    revision: u64,
    /// The revision under which the current run was started.
    run_revision: Option<u64>,
    state: DeploymentState,
}

impl From<TaskMachine> for StoredTask {
    fn from(mut machine: TaskMachine) -> Self {
        let (revision, run_revision) = machine.swap_revisions(machine.legacy_revisions());
        let deployment = StoredDeployment { revision, run_revision, state: machine.deployment };
        Self {
            spec: machine.spec,
            stop_requested: machine.stop_requested,
            run: machine.run,
            history: machine.history,
            total_losses: machine.total_losses,
            since: machine.since,
            calendar: machine.calendar,
            deployment: (!machine.has_legacy_owner).then_some(deployment),
            must_replace_containers: machine.must_replace_containers,
        }
    }
}

impl From<StoredTask> for TaskMachine {
    fn from(stored: StoredTask) -> Self {
        let mut machine = Self {
            stop_requested: stored.stop_requested,
            run: stored.run,
            history: stored.history,
            total_losses: stored.total_losses,
            since: stored.since,
            calendar: stored.calendar,
            must_replace_containers: stored.must_replace_containers,
            has_legacy_owner: stored.deployment.is_none(),
            ..Self::from_start(stored.spec)
        };
        if let Some(StoredDeployment { revision, run_revision, state }) = stored.deployment {
            machine.swap_revisions((revision, run_revision));
            machine.deployment = state;
        } else {
            machine.restore_deployment_state();
        }
        machine
    }
}

impl TaskMachine {
    /// Sets the revisions of the task and of its run, and returns the previous ones.
    fn swap_revisions(&mut self, (revision, run_revision): (u64, Option<u64>)) -> (u64, Option<u64>) {
        let of_run =
            self.run.as_mut().zip(run_revision).map(|(run, new)| std::mem::replace(&mut run.spec.revision, new));
        (std::mem::replace(&mut self.spec.revision, revision), of_run)
    }
}
