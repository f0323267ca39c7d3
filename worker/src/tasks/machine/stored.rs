//! The content of `task.json`. The previous release reads it after a failed upgrade, so no serialized name may change,
//! and a new field needs a default. The fields are documented on [`TaskMachine`] and its parts.

use super::adoption::Progress;
use super::specs::Staged;
use super::{RestartReason, Run, RunHistory, ScheduledJob, TaskMachine, TotalLosses};
use longshore_wire::data::is_default;
use longshore_wire::deployment::{Trial, WaveWait, Window};
use longshore_wire::task::{TaskSpec, TaskState};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::mem::swap;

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
    calendar: Option<ScheduledJob>,
    /// Releases before 0.5.0 neither write nor read it, so the other fields have the
    /// [revisions](TaskMachine::stored_revisions) that those releases must see.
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

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct DeploymentState {
    staged: Option<Staged>,
    last_good: Option<TaskSpec>,
    attempt: u64,
    hold: WaveWait,
    #[serde(skip_serializing_if = "is_default")]
    holds_adoption: bool,
    #[serde(skip_serializing_if = "is_default")]
    adoption: Option<Progress>,
    #[serde(skip_serializing_if = "is_default")]
    has_adopted: bool,
    window: Option<Window>,
    #[serde(skip_serializing_if = "Option::is_none")]
    windows_missed_ms: Option<u64>,
    trial: Option<Trial>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_ready_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_min_ready_ms: Option<u64>,
    requested_revision: u64,
    started_revision: u64,
    restart: Option<RestartReason>,
    is_new: bool,
    has_been_ready: bool,
    #[serde(skip_serializing_if = "is_default")]
    excused_services: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default")]
    unlisted_secrets: BTreeSet<String>,
    #[serde(skip_serializing_if = "is_default", deserialize_with = "longshore_wire::labels::deserialize_merged")]
    labels: Option<longshore_wire::Labels>,
}

impl StoredTask {
    /// Returns the task without the times at which its state last changed and its process started.
    pub(crate) fn without_progress(mut self) -> Self {
        self.since = None;
        if let Some(run) = &mut self.run {
            run.started = None;
        }
        self
    }
}

impl From<TaskMachine> for StoredTask {
    fn from(mut machine: TaskMachine) -> Self {
        let (revision, run_revision) = machine.stored_revisions();
        let mut deployment = StoredDeployment { revision, run_revision, state: DeploymentState::default() };
        deployment.exchange(&mut machine);
        Self {
            spec: machine.specs.active,
            stop_requested: machine.process.stop_requested,
            run: machine.process.run,
            history: machine.process.history,
            total_losses: machine.losses,
            since: machine.since,
            calendar: machine.scheduled.has_had_schedule.then_some(machine.scheduled),
            deployment: Some(deployment),
            must_replace_containers: machine.project.must_replace_containers,
        }
    }
}

impl From<StoredTask> for TaskMachine {
    fn from(stored: StoredTask) -> Self {
        let mut machine = Self::known(stored.spec);
        machine.process.stop_requested = stored.stop_requested;
        machine.process.run = stored.run;
        machine.process.history = stored.history;
        machine.losses = stored.total_losses;
        machine.since = stored.since;
        let has_had_schedule = stored.calendar.is_some();
        machine.scheduled = stored.calendar.unwrap_or_default();
        machine.scheduled.has_had_schedule = has_had_schedule;
        machine.project.must_replace_containers = stored.must_replace_containers;
        match stored.deployment {
            Some(mut deployment) => deployment.exchange(&mut machine),
            None => machine.restore_deployment_state(),
        }
        machine
    }
}

impl StoredDeployment {
    /// Swaps each field with its place in the machine. Both directions use this list, so what is stored is restored.
    fn exchange(&mut self, TaskMachine { specs, process, project, adoption, timing, .. }: &mut TaskMachine) {
        swap(&mut self.revision, &mut specs.active.revision);
        if let (Some(revision), Some(run)) = (&mut self.run_revision, &mut process.run) {
            swap(revision, &mut run.spec.revision);
        }
        swap(&mut self.state.staged, &mut specs.staged);
        swap(&mut self.state.last_good, &mut specs.last_good);
        swap(&mut self.state.attempt, &mut specs.attempt);
        swap(&mut self.state.hold, &mut timing.wave_wait);
        swap(&mut self.state.holds_adoption, &mut adoption.is_held);
        swap(&mut self.state.adoption, &mut adoption.progress);
        swap(&mut self.state.has_adopted, &mut adoption.has_adopted);
        swap(&mut self.state.window, &mut timing.window);
        swap(&mut self.state.windows_missed_ms, &mut timing.windows_missed_ms);
        swap(&mut self.state.trial, &mut specs.trial);
        swap(&mut self.state.min_ready_ms, &mut process.timer.min_ready_ms);
        swap(&mut self.state.next_min_ready_ms, &mut process.timer.next_min_ready_ms);
        swap(&mut self.state.requested_revision, &mut specs.requested_revision);
        swap(&mut self.state.started_revision, &mut process.started_revision);
        swap(&mut self.state.restart, &mut process.restart);
        swap(&mut self.state.is_new, &mut specs.is_new);
        swap(&mut self.state.has_been_ready, &mut specs.has_been_ready);
        swap(&mut self.state.excused_services, &mut project.excused_services);
        swap(&mut self.state.unlisted_secrets, &mut specs.unlisted_secrets);
        swap(&mut self.state.labels, &mut specs.labels.of_owner);
    }
}
