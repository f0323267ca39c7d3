//! The tasks of a simulated worker. Each passes through the states of a real one, without a process.
//!
//! ```text
//! downloading ─▶ switching ─▶ running ─ min_ready ─▶ healthy
//! ```

use longshore_wire::deployment::{Deployment, DeploymentStatus, MIN_READY_TIME_MS, Phase, WaveWait};
use longshore_wire::task::{NodeState, TaskSpec, TaskState, TaskStatus};
use longshore_wire::verdict::Verdict;
use longshore_wire::worker::{Report, WorkerCommand};
use longshore_wire::{Digest, TaskId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::Instant;

/// From the end of a download until the new process runs. It is long enough to get a report of its own.
const SWITCH_TIME: Duration = Duration::from_millis(60);

#[derive(Default)]
pub(super) struct Tasks {
    by_id: BTreeMap<TaskId, Task>,
    pub(super) archives: BTreeSet<Digest>,
}

struct Task {
    deployment: Box<Deployment>,
    /// The specification of the process, if there is one, and when it started in Unix milliseconds.
    running: Option<(TaskSpec, u64)>,
    stage: Stage,
    /// Whether it was sent another version, with the instruction to wait.
    is_due: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Downloading,
    Switching { until: Instant },
    Running { until: Instant },
    Healthy,
}

impl Tasks {
    /// Carries out the commands about tasks and archives.
    pub(super) fn obey(&mut self, command: WorkerCommand) {
        match command {
            WorkerCommand::Deploy(mut deployment) => {
                let (old, spec) = (self.by_id.remove(&deployment.spec.task), &mut deployment.spec);
                let running = old.as_ref().and_then(|old| old.running.clone());
                let held =
                    running.as_ref().map(|(running, _)| running).filter(|_| deployment.wave_wait != WaveWait::Never);
                let is_due = held.is_some_and(|held| held.digest != spec.digest);
                if let Some(held) = held {
                    (spec.version, spec.digest) = (held.version, held.digest);
                }
                let must_restart = running.as_ref().is_some_and(|(it, _)| deployment.restart_revision > it.revision);
                let is_same = |old: &Task| {
                    old.deployment.spec.digest == spec.digest && has_same_values(&old.deployment.spec, spec)
                };
                let stage = old.filter(|old| is_same(old) && !must_restart).map_or(Stage::Downloading, |old| old.stage);
                self.by_id.insert(spec.task.clone(), Task { deployment, running, stage, is_due });
            }
            WorkerCommand::Stop { task, .. } => drop(self.by_id.remove(&task)),
            WorkerCommand::DropArchives { digests } => self.archives.retain(|digest| !digests.contains(digest)),
            _ => {}
        }
    }

    /// Starts every task again, as after a boot.
    pub(super) fn restart(&mut self) {
        for task in self.by_id.values_mut() {
            (task.running, task.stage) = (None, Stage::Downloading);
        }
    }

    /// Moves the tasks on to their current stages.
    pub(super) fn advance(&mut self) {
        let now = Instant::now();
        for task in self.by_id.values_mut() {
            task.stage = match task.stage {
                Stage::Downloading if self.archives.contains(&task.deployment.spec.digest) => {
                    Stage::Switching { until: now + SWITCH_TIME }
                }
                Stage::Switching { until } if until <= now => {
                    let unix_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
                    task.running = Some((task.deployment.spec.clone(), unix_ms));
                    let min_ready_ms = task.deployment.min_ready_ms.unwrap_or(MIN_READY_TIME_MS);
                    Stage::Running { until: until + Duration::from_millis(min_ready_ms) }
                }
                Stage::Running { until } if until <= now => Stage::Healthy,
                stage => stage,
            };
        }
    }

    /// When the next stage ends by itself.
    pub(super) fn next_change(&self) -> Option<Instant> {
        let end = |task: &Task| match task.stage {
            Stage::Switching { until } | Stage::Running { until } => Some(until),
            Stage::Downloading | Stage::Healthy => None,
        };
        self.by_id.values().filter_map(end).min()
    }

    pub(super) fn report(&mut self) -> Report {
        self.advance();
        let tasks = self.by_id.values().map(Task::status).collect();
        Report { state: NodeState::Ready, tasks, archives: self.archives.iter().copied().collect() }
    }
}

impl Task {
    fn status(&self) -> TaskStatus {
        let desired = &self.deployment.spec;
        let (spec, since_ms) = self.running.as_ref().map_or((desired, 0), |(spec, since_ms)| (spec, *since_ms));
        let (state, phase, verdict) = match (self.stage, self.running.is_some()) {
            (Stage::Downloading, false) => (TaskState::Fetching, Some(Phase::Downloading), Verdict::Pending),
            (Stage::Downloading, true) => (TaskState::Running, Some(Phase::Downloading), Verdict::Healthy),
            (Stage::Switching { .. }, false) => (TaskState::Starting, None, Verdict::Pending),
            (Stage::Switching { .. }, true) => (TaskState::Stopping, Some(Phase::Switching), Verdict::Pending),
            (Stage::Running { .. }, _) => (TaskState::Running, None, Verdict::Pending),
            (Stage::Healthy, _) => (TaskState::Running, None, Verdict::Healthy),
        };
        let change = phase.or(self.is_due.then_some(Phase::Due)).map(Into::into);
        let (change, secrets_change) = if has_same_values(spec, desired) { (change, None) } else { (None, change) };
        let deployment = DeploymentStatus {
            version: spec.version,
            started_revision: spec.revision,
            secrets: spec.secrets.clone(),
            labels: spec.labels.clone(),
            verdict: Some(verdict),
            change,
            secrets_change,
            ..DeploymentStatus::default()
        };
        TaskStatus {
            task: desired.task.clone(),
            revision: desired.revision,
            update: desired.update,
            state,
            restarts: 0,
            exit_code: None,
            since_ms,
            message: None,
            health: None,
            schedule: None,
            partitions: Vec::new(),
            deployment: Some(Box::new(deployment)),
            delivery: None,
        }
    }
}

/// A specification without labels reads none, so those that a restored cluster sends change nothing for it.
fn has_same_values(current: &TaskSpec, next: &TaskSpec) -> bool {
    current.secrets == next.secrets && (current.labels.is_none() || current.labels == next.labels)
}
