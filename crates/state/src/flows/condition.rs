//! Tells [`Condition`] what the cluster knows of a task.

use crate::flows::Flows;
use crate::flows::rollout::RolloutSubject;
use crate::flows::tasks::Task;
use crate::flows::view::TaskView;
use longshore_wire::condition::{Condition, Expectation, Observation};
use longshore_wire::deployment::{MIN_READY_TIME_MS, NO_SECRET_VALUE};
use longshore_wire::task::{NodeState, TaskState};
use longshore_wire::verdict::STARTING_GRACE_MS;

impl Flows {
    /// Returns a task's displayed state and its condition. `worker` is the displayed state of its worker, whose clock is
    /// `skew_ms` ahead.
    pub fn condition(
        &self,
        task: &Task,
        worker: Option<NodeState>,
        (now_ms, skew_ms): (u64, i64),
    ) -> (TaskView, Condition) {
        let view = self.task_views().of(task, worker, now_ms);
        // A time in the future means that the clock was set back since.
        let age_ms = view.since_ms.map_or(0, |since_ms| now_ms.saturating_add_signed(skew_ms).abs_diff(since_ms));
        let missing_runtime = self.missing_runtime(task);
        let seen = Observation {
            state: view.state,
            status: task.last_status(),
            is_current: task.current_status().is_some(),
            verdict: &self.verdicts().after(task, age_ms),
            down_ms: task.down_since_ms().map_or(0, |since_ms| now_ms.saturating_sub(since_ms)).max(age_ms),
            is_connected: worker.is_some_and(NodeState::is_connected),
            is_withheld: task.start_error.is_some()
                || self.task_views().worker_too_old_reason(task).is_some()
                || self.leases().restore_wait_reason(task).is_some(),
            missing_runtime: missing_runtime.as_deref(),
            site_run_failure: self.site_run_failure(task),
        };
        let expected = Expectation {
            keeps_running: self.verdicts().has_finished_unexpectedly(task),
            is_exclusive: task.exclusive,
            start_ms: self.allowed_start_ms(task),
        };
        let condition = Condition::of(&seen, &expected);
        (view, condition)
    }

    /// A task's condition by its last report alone, for a caller that has no clock. A task keeps serving until its
    /// worker has received a new revision, so that report may be about an earlier one.
    pub(crate) fn reported_condition(&self, task: &Task) -> Condition {
        let seen = Observation {
            state: task.last_status().map_or(TaskState::Pending, |status| status.state),
            status: task.last_status(),
            is_current: true,
            verdict: &self.verdicts().of(task),
            down_ms: 0,
            is_connected: true,
            is_withheld: false,
            missing_runtime: None,
            site_run_failure: None,
        };
        Condition::of(&seen, &Expectation { keeps_running: false, is_exclusive: task.exclusive, start_ms: u64::MAX })
    }

    /// Why a running task would not come back if its process were stopped now, as far as that is known.
    pub fn restart_obstacle(&self, task: &Task) -> Option<String> {
        let is_running = task.last_status().is_some_and(|status| status.state == TaskState::Running);
        if !is_running || !task.should_run() || self.catalog().schedule_of(task).is_some() {
            return None;
        }
        let reported = || Some(self.reported_condition(task).start_obstacle?.to_string());
        // A worker before 0.9.0 does not report this, and one before 0.5.0 keeps its values.
        let missing_secret = || {
            let instance = self.instances.get(&task.instance).filter(|_| self.nodes().can_stage(task.node))?;
            let versions = self.resolver().secret_versions(task);
            let mut declared = self.apps.declared_secrets(instance, task.running_version());
            let name = declared.find(|name| versions.get(*name) == Some(&NO_SECRET_VALUE))?;
            Some(format!("the secret '{name}' has no value for its worker"))
        };
        self.missing_runtime(task).or_else(reported).or_else(missing_secret)
    }

    fn missing_runtime(&self, task: &Task) -> Option<String> {
        let missing = &self.nodes().node(task.node)?.missing_runtimes;
        if missing.is_empty() || task.is_done() {
            return None;
        }
        let instance = self.instances.get(&task.instance)?;
        let (app, flow) = self.apps.flow_of(instance, instance.version)?;
        let name = app.manifest.runtime_of(flow);
        missing.contains(name).then(|| format!("its machine lacks the runtime '{name}'"))
    }

    /// A start may take as long as its rollout allows. An adoption counts as starting until its trial has passed.
    fn allowed_start_ms(&self, task: &Task) -> u64 {
        let Some(instance) = self.instances.get(&task.instance) else { return u64::MAX };
        let running = instance.active_rollout(RolloutSubject::Spec);
        let deadline_ms = running.map(|rollout| rollout.options.deadline_ms).or(instance.rollout_defaults.deadline_ms);
        let allowance_ms = self.catalog().running_settings(task).map_or(0, |settings| settings.start_allowance_ms());
        let trial_ms =
            if task.is_adopting() { self.instances.min_ready_ms(task).unwrap_or(MIN_READY_TIME_MS) } else { 0 };
        deadline_ms.unwrap_or(0).max(STARTING_GRACE_MS).saturating_add(allowance_ms).saturating_add(trial_ms)
    }
}
