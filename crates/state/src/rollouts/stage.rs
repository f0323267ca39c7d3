//! A task's stage in a rollout, derived from its worker's last report.
//!
//! ```text
//! waiting ─▶ preparing ─▶ staged ─▶ switching ─▶ verifying ─▶ passed
//!                │                      │            │
//!                └──────────────────────┴────────────┴──────▶ failed
//! ```
//!
//! Preparing, switching and verifying are *active*, and have deadlines. A task whose worker is disconnected or
//! below the floor is skipped, and continues from where it is later. The worker judges the process (`longshore_wire::verdict`);
//! the leader adds only that a task is overdue, or that its worker is lost.

use crate::flows::Flows;
use crate::flows::record::AppVersion;
use crate::flows::rollout::{Baseline, RolloutSubject};
use crate::flows::tasks::Task;
use crate::flows::view::secrets_change_reason;
use crate::nodes::record::Node;
use crate::timers::{Timer, Timers};
use longshore_wire::app::Flow;
use longshore_wire::deployment::{Change, PROGRESS_INTERVAL_MS, Phase};
use longshore_wire::task::{NodeState, TaskState};
use longshore_wire::verdict::Verdict;

/// No preparation counts as stalled before this time, because progress is reported only at intervals.
const MIN_STALL_TIME_MS: u64 = 3 * PROGRESS_INTERVAL_MS;
/// The extra time for each MiB of an archive. Unpacking and verifying report no progress.
const UNPACK_MS_PER_MIB: u64 = 1000;
/// The extra time for each GiB of a download, in which a control node verifies both versions and indexes the older.
const INDEX_MS_PER_GIB: u64 = 100_000;
/// The extra time for a pull that has begun. The engine reports every 512 KiB, which takes this long at 10 kbit/s.
const PULL_STEP_MS: u64 = 420_000;

/// A reason continues a sentence that starts with the task's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Stage {
    /// The change has not been sent to the task's worker.
    Waiting,
    Preparing,
    /// The change can start, and waits for the window or for its wave.
    Staged,
    /// The old process is stopping.
    Switching,
    /// The new process has no verdict yet.
    Verifying,
    Passed,
    Failed(String),
    Skipped(Skip),
}

/// Why a task counts neither for nor against a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Skip {
    /// The rollout does not concern the task.
    Unaffected,
    /// Its worker is disconnected or below the floor, and had not switched.
    Offline,
    /// Its worker has disconnected after it stopped the old process.
    Lost { is_overdue: bool },
    /// It has failed for this reason, but was failing before the rollout.
    AlreadyFailing(String),
}

impl Stage {
    pub(super) const fn is_active(&self) -> bool {
        matches!(self, Self::Preparing | Self::Switching | Self::Verifying)
    }
}

/// A change that has been sent to a task's worker.
pub(super) struct Attempt<'a> {
    pub(super) flows: &'a Flows,
    pub(super) task: &'a Task,
    pub(super) node: &'a Node,
    pub(super) subject: RolloutSubject,
    pub(super) baseline: Baseline,
    /// A process that started before this revision has been kept, so its earlier failures are not the change's.
    pub(super) since: u64,
    /// How long a preparation may make no progress.
    pub(super) stall_deadline_ms: u64,
    /// How long a prepared task may take to become ready.
    pub(super) ready_deadline_ms: u64,
    /// How long its worker may be lost before the task has passed.
    pub(super) lost_deadline_ms: u64,
    /// The bytes that all the instance's workers have received of their current downloads.
    pub(super) downloaded_bytes: u64,
}

impl Attempt<'_> {
    /// The stage of a change of specification.
    pub(super) fn spec_stage(&self, timers: &mut Timers) -> Stage {
        let task = self.task;
        let stage = match task.change().map(|change| (change.phase, change)) {
            None if task.runs_desired_spec() => self.verifying(timers),
            Some((Phase::PrepareFailed | Phase::RolledBack, _)) => {
                Stage::Failed(task.recorded_change_failure().map(|failure| failure.to_string()).unwrap_or_default())
            }
            Some((Phase::AfterRun, _)) => Stage::Passed,
            Some((Phase::Switching, _)) => self.until_deadline(Stage::Switching, timers),
            _ if !self.node.takes_changes() && task.is_adopting() => self.until_deadline(Stage::Switching, timers),
            _ if !self.node.takes_changes() => Stage::Skipped(Skip::Offline),
            Some((Phase::Downloading | Phase::Preparing, change)) => self.preparing(change, timers),
            Some((Phase::Staged, _)) if task.has_current_switch_policy() => Stage::Staged,
            Some((Phase::Due, _)) if task.has_current_switch_policy() && task.waits_for_wave() => Stage::Staged,
            // The worker has yet to acknowledge what it was sent.
            _ => self.until_deadline(Stage::Preparing, timers),
        };
        self.skip_if_already_failing(stage)
    }

    /// The stage of a change of secret values.
    pub(super) fn secrets_stage(&self, timers: &mut Timers) -> Stage {
        let task = self.task;
        let stage = match task.deployment_status().and_then(|reported| reported.secrets_change.as_ref()) {
            _ if !self.node.takes_changes() => Stage::Skipped(Skip::Offline),
            _ if task.current_status().is_none() => self.until_deadline(Stage::Preparing, timers),
            Some(Change { phase: Phase::AfterRun, .. }) => Stage::Passed,
            Some(Change { phase: Phase::PrepareFailed, reason, .. }) => {
                Stage::Failed(with_detail("cannot use the new value".to_owned(), reason.as_ref()))
            }
            Some(_) => self.until_deadline(Stage::Switching, timers),
            None if task.state() == TaskState::Paused || task.is_hand_run() => Stage::Passed,
            None => self.verifying(timers),
        };
        self.skip_if_already_failing(stage)
    }

    fn skip_if_already_failing(&self, stage: Stage) -> Stage {
        match (stage, self.baseline) {
            (Stage::Failed(reason), Baseline::Failing) => Stage::Skipped(Skip::AlreadyFailing(reason)),
            // The change has failed again, but the task still has its process.
            (Stage::Failed(reason), Baseline::Behind) if self.task.change().is_some() => {
                Stage::Skipped(Skip::AlreadyFailing(reason))
            }
            (stage, _) => stage,
        }
    }

    /// Fails a preparation that has made no progress for the deadline.
    fn preparing(&self, change: &Change, timers: &mut Timers) -> Stage {
        let task = self.task;
        let download = change.download.filter(|download| download.bytes > 0);
        let (timer, extra_ms, action) = if change.phase == Phase::Downloading {
            // A download that has not started may be queued behind the others, so their progress counts for it.
            let bytes = download.map_or(self.downloaded_bytes, |download| download.bytes);
            let extra_ms = match download {
                Some(done) if done.bytes >= done.size => unpack_time_ms(done.size),
                // Each new stream may have to wait for the control node.
                _ => self.flow().map_or(0, |(app, _)| (app.size >> 30) * INDEX_MS_PER_GIB),
            };
            (Timer::Download(task.attempt(), task.node, bytes), extra_ms, "downloading")
        } else {
            let timer = Timer::Preparation(task.attempt(), task.node, change.pull_progress);
            (timer, self.extra_preparation_ms(change).unwrap_or(0), "preparing")
        };
        let deadline_ms = self.stall_deadline_ms.max(MIN_STALL_TIME_MS).saturating_add(extra_ms);
        if timers.poll(timer) < deadline_ms {
            return Stage::Preparing;
        }
        let summary = format!("made no progress {action} version {} for {} s", task.version, deadline_ms / 1000);
        Stage::Failed(match (task.start_error.as_ref().or(change.reason.as_ref()), download) {
            (None, Some(download)) => format!("{summary}, after {download}"),
            (detail, _) => with_detail(summary, detail),
        })
    }

    fn flow(&self) -> Option<(&AppVersion, &Flow)> {
        self.flows.apps.flow_of(self.flows.instances.get(&self.task.instance)?, self.task.version)
    }

    fn extra_preparation_ms(&self, change: &Change) -> Option<u64> {
        let (app, _) = self.flow()?;
        let pull_ms = if change.pull_progress > 0 { PULL_STEP_MS } else { 0 };
        Some(unpack_time_ms(app.size) + pull_ms)
    }

    fn verifying(&self, timers: &mut Timers) -> Stage {
        let Self { flows, task, node, .. } = *self;
        let is_ready = task.state() == TaskState::Running
            && !matches!(flows.nodes().node_state(node), NodeState::Connecting | NodeState::NotConnected);
        let is_kept = is_kept_since(task, self.since);
        let verdict = if is_kept {
            flows.verdicts().of(task)
        } else {
            flows.verdicts().after(task, if is_ready { timers.poll(Timer::Ready(task.revision, node.id)) } else { 0 })
        };
        match &verdict {
            // Its worker has yet to remove the old containers, or to start them again.
            _ if task.is_adopting() => self.until_deadline(Stage::Verifying, timers),
            Verdict::Healthy | Verdict::Completed => Stage::Passed,
            Verdict::Failed(_) if is_kept && (!verdict.is_failing() || self.baseline == Baseline::Failing) => {
                Stage::Passed
            }
            // The change has not started this process, so it has time to show that it has recovered.
            Verdict::Failed(_) if is_kept && is_ready && !verdict.is_persistent() => Stage::Verifying,
            Verdict::Failed(fault) => Stage::Failed(fault.to_string()),
            Verdict::Pending if is_ready => Stage::Verifying,
            Verdict::Pending => self.until_deadline(Stage::Verifying, timers),
        }
    }

    /// Returns `stage` until the task is overdue, or its worker is lost.
    pub(super) fn until_deadline(&self, stage: Stage, timers: &mut Timers) -> Stage {
        let Self { flows, task, node, ready_deadline_ms, lost_deadline_ms, .. } = *self;
        if node.is_disconnected() {
            let is_overdue = timers.poll(Timer::Lost(task.revision, node.id)) >= lost_deadline_ms;
            return Stage::Skipped(Skip::Lost { is_overdue });
        }
        let timer = match self.subject {
            RolloutSubject::Spec => Timer::InWave(task.revision, node.id),
            RolloutSubject::Secrets => Timer::InSecretsWave(task.revision, node.id),
        };
        if timers.poll(timer) < ready_deadline_ms {
            return stage;
        }
        let detail = if stage == Stage::Switching {
            secrets_change_reason(task).or_else(|| Some("its previous process is still stopping".to_owned()))
        } else {
            let message = task.current_status().and_then(|status| status.message.as_ref());
            let message = message.or(task.start_error.as_ref()).map(ToString::to_string);
            flows.task_views().worker_too_old_reason(task).or_else(|| flows.resolver().secret_error(task)).or(message)
        };
        Stage::Failed(with_detail(format!("was not ready within {} s", ready_deadline_ms / 1000), detail))
    }
}

/// Whether the task's process was started before this revision.
pub(super) fn is_kept_since(task: &Task, revision: u64) -> bool {
    task.status.as_ref().is_some_and(|status| status.started_revision() < revision)
}

const fn unpack_time_ms(bytes: u64) -> u64 {
    (bytes >> 20) * UNPACK_MS_PER_MIB
}

fn with_detail(summary: String, detail: Option<impl std::fmt::Display>) -> String {
    match detail {
        Some(detail) => format!("{summary}: {detail}"),
        None => summary,
    }
}
