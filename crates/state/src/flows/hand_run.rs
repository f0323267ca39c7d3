//! A task whose worker has found a project to adopt runs the specification "hand-run". It is behind its instance's
//! specification, and catches up like any other task (docs/internals/decisions/0049-adoption.md).

use crate::flows::Flows;
use crate::flows::options::StartFlags;
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, RolloutState, RolloutSubject};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::ApplyContext;
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::deployment::{Phase, WaveWait};
use longshore_wire::level::ADOPTION_WAVES;
use longshore_wire::{Code, Failure, NodeId};

/// The number of the specification "hand-run". It is never stored, and comes before all others.
pub(crate) const HAND_RUN_SPEC: u32 = 0;

impl Task {
    pub fn adoption(&self) -> Option<AdoptionStage> {
        self.deployment_status()?.adoption
    }

    /// Whether the project that the task is to adopt still runs in its place.
    pub fn is_hand_run(&self) -> bool {
        self.adoption() == Some(AdoptionStage::HandRun)
    }

    /// Whether the task has stopped a hand-run project, and has no verdict yet.
    pub fn is_adopting(&self) -> bool {
        self.adoption() == Some(AdoptionStage::OnTrial)
    }

    /// Whether the task's adoption was refused or undone.
    pub fn has_failed_adoption(&self) -> bool {
        self.is_hand_run() && self.phase().is_some_and(Phase::is_failure)
    }

    /// Whether the task's adoption has failed before it stopped anything.
    pub fn has_refused_adoption(&self) -> bool {
        self.is_hand_run() && self.phase() == Some(Phase::PrepareFailed)
    }

    /// Whether the worker may stop the hand-run project, or has done so since its last report. An instruction to wait
    /// counts only once the worker has acknowledged it.
    pub(crate) fn may_begin_adoption(&self) -> bool {
        self.is_hand_run() && !(self.waits_for_wave() && self.has_current_switch_policy())
    }

    pub(super) fn has_switch_policy_for_adoption(&self) -> bool {
        self.deployment.as_ref().is_some_and(|record| record.previous_spec == HAND_RUN_SPEC)
    }
}

impl Flows {
    /// Returns the task whose refused adoption has made a rollout fail, if that is the cause.
    pub fn refusing_task(&self, rollout: &Rollout) -> Option<&Task> {
        self.task(rollout.failed_task.as_ref()?).filter(|task| task.has_refused_adoption())
    }

    /// Says why a rollout has failed. A refusal is long, and is shown with its own task.
    pub fn failure_reason(&self, rollout: &Rollout) -> Option<String> {
        match self.refusing_task(rollout) {
            Some(task) => Some(format!("'{}' has not begun its adoption", self.nodes().node_name(task.node))),
            None => rollout.reason.clone(),
        }
    }

    /// Follows a task that has reported a switch to or from a hand-run project.
    pub(super) fn track_adoption(&mut self, ctx: ApplyContext, name: &str, worker: NodeId) {
        let Some(task) = self.tasks.at(name, worker).filter(|task| task.should_run()) else { return };
        if task.is_hand_run() == task.has_switch_policy_for_adoption() {
            return;
        }
        let mut task = task.clone();
        let (number, version) = (task.spec(), task.version);
        if task.is_hand_run() {
            // A wave that has added or changed the task has not asked the gate about this project.
            let is_undone = task.phase() == Some(Phase::RolledBack);
            task.turns.spec.take_if(|turn| turn.result.is_none() && !is_undone);
            let record = task.reissue(task.revision);
            (record.previous_spec, record.wave_wait) = (HAND_RUN_SPEC, WaveWait::Always);
            if self
                .instances
                .get(name)
                .is_some_and(|instance| self.catch_ups().missed_rollout(instance, RolloutSubject::Spec).is_none())
            {
                self.open_waves(ctx, name, &StartFlags::default());
            }
            self.outdate_plans(ctx, name);
        } else if let Some(record) = &mut task.deployment {
            (record.previous_spec, record.previous_version) = (number, version);
            self.track_running_spec(&mut task);
        }
        self.tasks.insert(task);
    }

    /// Applies the flags of a start to the instance's adoptions, unless those of an earlier rollout continue.
    pub(super) fn start_adoptions(&mut self, ctx: ApplyContext, name: &str, flags: &StartFlags) {
        let adopts =
            |instance: &Instance| instance.rollout.is_none() && self.apps.adopts_project(instance, instance.version);
        if self.level() >= ADOPTION_WAVES && self.instances.get(name).is_some_and(adopts) {
            self.open_waves(ctx, name, flags);
        }
    }

    /// Gives an instance that has had no rollout the waves in which it takes over what already runs.
    pub(super) fn open_waves(&mut self, ctx: ApplyContext, name: &str, flags: &StartFlags) {
        let Some(instance) = self.instances.by_name.get(name).cloned() else { return };
        let options = flags.options.over(instance.rollout_defaults.options());
        let waves = self.new_rollout(ctx, &instance, instance.spec(), options);
        let waves = Rollout { state: RolloutState::Complete, now: flags.overrides.now, ..waves };
        self.instances.modify(name, |instance| instance.previous_rollout = Some(Box::new(waves)));
    }

    /// Checks that a return to the specification `to` ends no task that has taken the place of a hand-run project.
    pub(crate) fn check_keeps_adopted(&self, instance: &Instance, to: u32) -> Result<(), Failure> {
        let may_have_adopted = |(task, node): &(&Task, &Node)| match task.adoption() {
            Some(AdoptionStage::HandRun) => task.may_begin_adoption() && !task.has_failed_adoption(),
            Some(_) => true,
            None => {
                let was_restored = self.nodes().lost_history().is_some();
                let is_unknown = self.level().min(node.supported_level()) < ADOPTION_WAVES
                    || (was_restored && task.status.is_none());
                is_unknown && self.apps.adopts_project(instance, task.version)
            }
        };
        if !self.moves().moves_tasks(instance, to) {
            return Ok(());
        }
        let name = &instance.name;
        let leaving = self.moves().workers_leaving(instance, to);
        let mut tasks = leaving.into_iter().filter_map(|id| self.tasks.at(name, id).zip(self.nodes().node(id)));
        let Some((task, node)) = tasks.find(may_have_adopted) else { return Ok(()) };
        let message = format!(
            "going back to the earlier placement would end task {} on '{}', and with it the project that it has adopted; name the version and the workers that you want, in `longshore apply` or `longshore flow update {name} --app-version VERSION --where SELECTOR`",
            task.id, node.name
        );
        Err(Failure::new(Code::Conflict, message))
    }
}

impl Instance {
    /// Whether the instance was started with `--now` while this worker was connected, as it has been since.
    pub(crate) fn was_started_now_on(&self, node: &Node) -> bool {
        self.rollout.is_none()
            && self.previous_rollout.as_ref().is_some_and(|waves| waves.now)
            && node.since_ms <= self.started_ms
    }
}
