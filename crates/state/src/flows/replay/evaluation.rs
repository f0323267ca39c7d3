//! Decides whether the tasks of a rollout wave have succeeded or failed.

use super::WaveResult;
use crate::flows::Flows;
use crate::flows::deployments::ready_deadline_ms;
use crate::flows::record::Instance;
use crate::flows::rollout::Rollout;
use crate::flows::secrets::SecretRollout;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::timers::{Timer, Timers};
use longshore_wire::deployment::{Change, MIN_READY_TIME_MS, PROGRESS_INTERVAL_MS, Phase};
use longshore_wire::task::{NodeState, TaskState};

/// A download is not judged as stalled before this time, however short the deadline, because progress is reported only
/// at intervals.
const MIN_STALL_TIME_MS: u64 = 3 * PROGRESS_INTERVAL_MS;
/// The extra time for each MiB of a complete download. Unpacking reports no progress, and is slow for many small files.
const UNPACK_MS_PER_MIB: u64 = 1000;
/// The rollout failure reason for a long-running task whose new version exits immediately with code 0.
const UNEXPECTED_EXIT_REASON: &str = "exited with code 0, but the previous version kept running; a long-running task must stay in the foreground, and a job can declare restart.policy = \"never\"";

/// The evaluation of one task in a rollout wave, which is a batch of tasks that are updated together.
enum Judgement {
    /// The task has neither succeeded nor failed yet.
    Undecided,
    Succeeded,
    /// The task did not try the target, and counts neither way.
    Skipped,
    /// The worker disconnected after it had started the target.
    Lost {
        /// Whether the deadline for the task to become ready has passed.
        is_overdue: bool,
    },
    /// The task failed for this reason, which continues a sentence that starts with the task's name.
    Failed(String),
}

/// The deadlines and other inputs by which all tasks of a rollout wave are evaluated.
struct Criteria<'a> {
    state: &'a Flows,
    /// How long a prepared task may take to become ready.
    ready_deadline_ms: u64,
    /// How long a download may make no progress.
    stall_deadline_ms: u64,
    /// Whether an immediate exit with code 0 is a failure.
    must_keep_running: bool,
    /// The bytes that the instance's workers have received of their current downloads.
    downloaded_bytes: u64,
}

impl<'a> Criteria<'a> {
    /// Derives the criteria from the rollout's options and the instance's flow in app version `version`.
    fn new(state: &'a Flows, instance: &Instance, rollout: &Rollout, version: u32) -> Option<Self> {
        let downloads = state.tasks.of_instance(&instance.name).filter_map(|task| task.change()?.download);
        Some(Self {
            state,
            ready_deadline_ms: ready_deadline_ms(state.apps.flow_of(instance, version)?.1, &rollout.options),
            stall_deadline_ms: rollout.options.deadline_ms.max(MIN_STALL_TIME_MS),
            must_keep_running: false,
            downloaded_bytes: downloads.fold(0, |sum: u64, download| sum.wrapping_add(download.bytes)),
        })
    }
}

impl WaveResult {
    /// Creates an empty result for the rollout's current wave.
    fn for_wave(instance: &Instance, rollout: &Rollout) -> Self {
        Self { instance: instance.name.clone(), wave_revision: rollout.wave_revision, ..Self::default() }
    }

    /// Counts a task's failure. That of a task which was already failing does not replace another reason.
    fn add_failure(&mut self, state: &Flows, task: &Task, reason: &str, was_failing: bool) {
        if was_failing {
            self.already_failing += 1;
        } else {
            self.failures += 1;
        }
        if !was_failing || self.failures == 0 {
            self.reason = Some(format!("task {} on '{}' {reason}", task.id, state.nodes().node_name(task.node)));
            self.failed_task = state.nodes().has_deployments().then(|| task.id.clone());
        }
    }
}

/// Evaluates waves on the leader.
pub(crate) struct Evaluator<'a> {
    pub(crate) timers: &'a mut Timers,
    /// Explains why an instance lacks tasks.
    pub(crate) unplaced_reason: &'a dyn Fn(&Instance) -> Option<String>,
}

impl Evaluator<'_> {
    /// Returns the results of the waves that have ended.
    pub(crate) fn evaluate(&mut self, state: &Flows) -> Vec<WaveResult> {
        let waves = state.instances.iter().filter_map(|it| self.evaluate_wave(state, it, it.running_rollout()?));
        let mut results: Vec<_> = waves.collect();
        let waves =
            state.instances.iter().filter_map(|it| self.evaluate_secret_wave(state, it, it.running_secret_rollout()?));
        results.extend(waves);
        results
    }

    /// Returns the result of the current wave, or `None` while it is undecided. Disconnected workers are ignored,
    /// unless the new version may have caused the disconnect.
    fn evaluate_wave(&mut self, state: &Flows, instance: &Instance, rollout: &Rollout) -> Option<WaveResult> {
        if state.rollout_wait_reason(instance, rollout).is_some() {
            return None;
        }
        let must_keep_running = state.replay().must_keep_running(instance, rollout);
        let criteria = Criteria { must_keep_running, ..Criteria::new(state, instance, rollout, rollout.to)? };
        let mut result = WaveResult::for_wave(instance, rollout);
        let mut is_undecided = false;
        let mut lost_worker = None;
        for task in state.tasks.of_instance(&instance.name) {
            let Some(node) = state.nodes().node(task.node) else { continue };
            let was_failing = task.is_already_failing();
            // A staged task delays no wave, but its failure is known long before its window opens.
            if rollout.has_staged(task)
                && let Some(Judgement::Failed(reason)) = self.judge_staged_task(&criteria, task, node)
            {
                result.add_failure(state, task, &reason, was_failing);
                result.failed_staged.push(node.id);
            }
            if !rollout.is_in_wave(task) {
                continue;
            }
            match self.judge_wave_task(&criteria, task, node) {
                Judgement::Undecided => is_undecided = true,
                Judgement::Succeeded => result.succeeded += 1,
                Judgement::Skipped => (),
                Judgement::Lost { is_overdue } => lost_worker = Some((node, is_overdue)),
                Judgement::Failed(reason) => result.add_failure(state, task, &reason, was_failing),
            }
        }
        if let Some((node, is_overdue)) = lost_worker
            && rollout.succeeded + result.succeeded == 0
            && rollout.spec() != instance.spec()
        {
            is_undecided |= !is_overdue;
            if is_overdue {
                result.failures += 1;
                result.reason = Some(format!("worker '{}' was lost after it had started this version", node.name));
            }
        }
        is_undecided |= self.poll_moves(state, instance, criteria.ready_deadline_ms, &mut result);
        if rollout.failures + result.failures > rollout.max_failures() {
            return Some(result);
        }
        let is_empty = result == WaveResult::for_wave(instance, rollout)
            && !state.tasks.of_instance(&instance.name).any(|task| rollout.is_in_wave(task));
        let must_wait = is_undecided || (is_empty && state.replay().is_rollout_idle(instance, rollout));
        (!must_wait).then_some(result)
    }

    /// Returns the result of the current wave of a secret rollout, or `None` while it is undecided.
    fn evaluate_secret_wave(
        &mut self,
        state: &Flows,
        instance: &Instance,
        current: &SecretRollout,
    ) -> Option<WaveResult> {
        if state.secret_wait_reason(instance, current).is_some() {
            return None;
        }
        let rollout = &current.rollout;
        let criteria = Criteria::new(state, instance, rollout, instance.version)?;
        let mut result = WaveResult::for_wave(instance, rollout);
        let mut is_undecided = false;
        for task in state.tasks.of_instance(&instance.name) {
            let (Some(update), Some(node)) = (task.secret_update_in_wave(rollout), state.nodes().node(task.node))
            else {
                continue;
            };
            // A task that is changing its version at the same time says nothing about the new value.
            let is_changing = task.attempt() > update.revision
                || instance.unfinished_rollout().is_some_and(|other| other.is_in_wave(task));
            match self.judge_secret_task(&criteria, task, node, update.revision) {
                Judgement::Undecided => is_undecided = true,
                Judgement::Succeeded => result.succeeded += 1,
                Judgement::Failed(reason) if !is_changing => {
                    result.add_failure(state, task, &reason, update.was_failing)
                }
                Judgement::Failed(_) | Judgement::Skipped | Judgement::Lost { .. } => (),
            }
        }
        let has_failed = !current.kind.erases() && rollout.failures + result.failures > rollout.options.max_failures;
        (!is_undecided || has_failed).then_some(result)
    }

    /// Evaluates a task in the wave of a specification's rollout.
    fn judge_wave_task(&mut self, criteria: &Criteria, task: &Task, node: &Node) -> Judgement {
        if node.is_disconnected() && task.status_since_attempt().is_none() {
            return Judgement::Skipped;
        }
        if let Some(change) = task.change() {
            let verdict = self.judge_change(criteria, task, node, change);
            return verdict.unwrap_or_else(|| self.await_switch(criteria, task, node));
        }
        // A process that a failed rollout has just made the worker return to must prove itself like any other.
        let needs_verifying = task
            .deployment
            .as_ref()
            .is_some_and(|record| record.follows_local_rollback && !record.previous_change_failed);
        if task.runs_desired_spec()
            && task.was_not_restarted_since(task.attempt())
            && !is_restarting(task)
            && !needs_verifying
        {
            return Judgement::Succeeded;
        }
        self.judge_process(criteria, task, node)
    }

    /// Evaluates a task that waits for its wave. Its worker must acknowledge the deployment within the deadline.
    fn judge_staged_task(&mut self, criteria: &Criteria, task: &Task, node: &Node) -> Option<Judgement> {
        match task.change() {
            Some(change) => self.judge_change(criteria, task, node, change),
            None if node.is_disconnected() => None,
            None => Some(self.judge_process(criteria, task, node)),
        }
    }

    /// Evaluates a task that was sent new secret values under `revision`.
    fn judge_secret_task(&mut self, criteria: &Criteria, task: &Task, node: &Node, revision: u64) -> Judgement {
        if node.is_disconnected() {
            return Judgement::Skipped;
        }
        if task.current_status().is_none() {
            return self.judge_process(criteria, task, node);
        }
        match task.deployment_status().and_then(|reported| reported.secrets_change.as_ref()) {
            Some(Change { phase: Phase::AfterRun, .. }) => Judgement::Succeeded,
            Some(Change { phase: Phase::PrepareFailed, reason, .. }) => {
                let reason = reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
                Judgement::Failed(format!("cannot use the new value{reason}"))
            }
            Some(_) => self.await_switch(criteria, task, node),
            None if task.was_not_restarted_since(revision) || task.state() == TaskState::Paused => Judgement::Succeeded,
            None => self.judge_process(criteria, task, node),
        }
    }

    /// Evaluates a change that has not taken effect. Returns `None` while the previous process is stopping.
    fn judge_change(&mut self, criteria: &Criteria, task: &Task, node: &Node, change: &Change) -> Option<Judgement> {
        Some(match change.phase {
            Phase::PrepareFailed | Phase::RolledBack => Judgement::Failed(task.recorded_change_failure()?),
            Phase::AfterRun => Judgement::Succeeded,
            Phase::Staged => Judgement::Skipped,
            Phase::Downloading | Phase::Preparing | Phase::Due if node.is_disconnected() => Judgement::Skipped,
            Phase::Downloading => self.judge_download(criteria, task, change),
            // A released task is due only until its worker learns that the instance was resumed.
            Phase::Preparing | Phase::Due => Judgement::Undecided,
            Phase::Switching => return None,
        })
    }

    /// Fails a download that has made no progress for the deadline. One that has not started may be queued behind the
    /// others at its control node, so their progress counts for it.
    fn judge_download(&mut self, criteria: &Criteria, task: &Task, change: &Change) -> Judgement {
        let download = change.download.filter(|download| download.bytes > 0);
        let progress = download.map_or(criteria.downloaded_bytes, |download| download.bytes);
        let unpacking_mib =
            download.filter(|download| download.bytes >= download.size).map_or(0, |done| done.size >> 20);
        let deadline_ms = criteria.stall_deadline_ms.saturating_add(unpacking_mib * UNPACK_MS_PER_MIB);
        if self.timers.poll(Timer::Download(task.attempt(), task.node, progress)) < deadline_ms {
            return Judgement::Undecided;
        }
        let detail = match (&task.start_error, download) {
            (Some(error), _) => format!(": {error}"),
            (None, Some(download)) => format!(", after {download}"),
            (None, None) => String::new(),
        };
        let seconds = deadline_ms / 1000;
        Judgement::Failed(format!("made no progress downloading version {} for {seconds} s{detail}", task.version))
    }

    /// Waits for the previous process to exit. Its health says nothing about the new one.
    fn await_switch(&mut self, criteria: &Criteria, task: &Task, node: &Node) -> Judgement {
        let is_overdue = self.timers.poll(Timer::InWave(task.revision, node.id)) >= criteria.ready_deadline_ms;
        if node.is_disconnected() {
            Judgement::Lost { is_overdue }
        } else if is_overdue {
            let seconds = criteria.ready_deadline_ms / 1000;
            Judgement::Failed(format!("was not ready within {seconds} s: its previous process is still stopping"))
        } else {
            Judgement::Undecided
        }
    }

    /// Evaluates the process that a wave has started.
    fn judge_process(&mut self, criteria: &Criteria, task: &Task, node: &Node) -> Judgement {
        let state = criteria.state;
        let is_overdue = self.timers.poll(Timer::InWave(task.revision, node.id)) >= criteria.ready_deadline_ms;
        let is_ready = task.state() == TaskState::Running && state.nodes().node_state(node) != NodeState::Connecting;
        let is_stable = self.is_stable(task, is_ready && !node.is_disconnected());
        let missed_deadline_ms = (is_overdue && !node.is_disconnected()).then_some(criteria.ready_deadline_ms);
        let mut reason = failure_reason(task, missed_deadline_ms);
        if reason.is_none() && criteria.must_keep_running && !is_stable && task.state() == TaskState::Complete {
            reason = Some(UNEXPECTED_EXIT_REASON.to_owned());
        }
        if let Some(reason) = reason {
            let cause = state.task_views().worker_too_old_reason(task).or_else(|| state.resolver().secret_error(task));
            let detail = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
            Judgement::Failed(format!("{reason}{detail}"))
        } else if node.is_disconnected() && !task.is_done() {
            Judgement::Lost { is_overdue }
        } else if task.is_done() || is_stable || task.is_on_schedule() {
            Judgement::Succeeded
        } else {
            Judgement::Undecided
        }
    }

    /// Whether a task has been ready for [`MIN_READY_TIME_MS`], or had been by the time it completed.
    fn is_stable(&mut self, task: &Task, is_ready: bool) -> bool {
        let stable_timer = Timer::Stable(task.revision, task.node);
        let is_stable = match task.state() {
            TaskState::Complete => self.timers.was_running(stable_timer),
            _ => is_ready && self.timers.poll(Timer::Ready(task.revision, task.node)) >= MIN_READY_TIME_MS,
        };
        if is_stable {
            self.timers.poll(stable_timer);
        }
        is_stable
    }

    /// Whether the wave is still waiting for a task to stop or to be placed. Past the deadline, this adds a failure to
    /// `result` instead.
    fn poll_moves(&mut self, state: &Flows, instance: &Instance, deadline_ms: u64, result: &mut WaveResult) -> bool {
        let is_overdue = self.timers.poll(Timer::Wave(result.wave_revision)) >= deadline_ms;
        let delay = match state.moves().stopping_task_in_wave(instance) {
            // The task's lease will expire, so the wait is bounded.
            Some((_, node)) if node.is_disconnected() => return true,
            Some((task, node)) => format!("task {} on '{}' did not stop", task.id, node.name),
            None if state.moves().is_placing_wave(instance) => "a new task was not placed".to_owned(),
            None => return false,
        };
        if is_overdue {
            let detail = (self.unplaced_reason)(instance).map(|reason| format!(": {reason}"));
            result.failures += 1;
            result.reason = Some(format!("{delay} within {} s{}", deadline_ms / 1000, detail.unwrap_or_default()));
        }
        !is_overdue
    }
}

/// Whether the worker has yet to carry out a forced restart.
fn is_restarting(task: &Task) -> bool {
    task.was_not_restarted_since(task.deployment.as_ref().map_or(task.revision, |record| record.restart_revision))
}

/// Describes how a task in a wave has failed, if it has. `missed_deadline_ms` is set once the deadline has passed.
fn failure_reason(task: &Task, missed_deadline_ms: Option<u64>) -> Option<String> {
    let status = task.current_status();
    if let Some(status) = status
        && status.schedule.is_none()
        && let Some(reason) = status.health.as_ref().and_then(|health| health.reason.as_ref())
    {
        return Some(format!("is unhealthy: {reason}"));
    }
    let summary = match task.state() {
        _ if task.is_on_schedule() => return None,
        TaskState::Failed | TaskState::Stopped => "has failed".to_owned(),
        _ if status.is_some_and(|status| status.restarts > 0) => "had to be restarted".to_owned(),
        // The task has not restarted, so the exit code belongs to the process that it replaced.
        TaskState::Running if status.is_some_and(|status| status.exit_code.is_some_and(|code| code != 0)) => {
            "was replaced with events in flight".to_owned()
        }
        TaskState::Running | TaskState::Complete => return None,
        _ => format!("was not ready within {} s", missed_deadline_ms? / 1000),
    };
    let message = status.and_then(|status| status.message.as_ref()).or(task.start_error.as_ref());
    Some(match (message, status.and_then(|status| status.exit_code)) {
        (Some(message), _) => format!("{summary}: {message}"),
        (None, Some(code)) => format!("{summary}: exited with code {code}"),
        (None, None) => summary,
    })
}
