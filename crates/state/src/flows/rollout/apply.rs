//! Checks and stores the steps of a plan. Nothing here decides which task changes, or when.

use super::{CanaryPhase, Purpose, Rollout, RolloutState, RolloutSubject, Step, TaskStep, Turn, TurnResult};
use crate::flows::Flows;
use crate::flows::deployments::CatchUp;
use crate::flows::options::{Canary, Distribution, RolloutOptions, UpgradeOptions};
use crate::flows::record::Instance;
use crate::flows::tasks::Task;
use crate::outcome::ApplyContext;
use longshore_wire::{Code, Failure, NodeId, ShortId};

impl Flows {
    /// Makes the plans stale that were made for an instance until now.
    pub(crate) fn outdate_plans(&mut self, ctx: ApplyContext, name: &str) {
        if !self.nodes().replays_old_rollouts() {
            let revision = self.next_revision(ctx);
            self.instances.modify(name, |instance| instance.plan_revision = revision);
        }
    }

    /// Applies one step. After an error, the caller must discard the state.
    pub(crate) fn apply_step(&mut self, ctx: ApplyContext, name: &str, step: &Step) -> Result<(), Failure> {
        let mut instance = self.instances.find_active(name)?.clone();
        let revision = self.next_revision(ctx);
        match step {
            Step::Configure(managed_by, defaults, window) => {
                if instance.window != *window {
                    self.resend_window(ctx, name);
                }
                set_rollout_defaults(&mut instance, defaults);
                instance.managed_by.clone_from(managed_by);
                instance.window.clone_from(window);
            }
            Step::DefineSpec(number, spec) => {
                let replaced = instance.specs.insert(*number, (**spec).clone());
                ensure(replaced.is_none_or(|replaced| replaced.eq_ignoring_secrets(spec)))?;
            }
            Step::Choose(number) => instance.specs.get_mut(number).ok_or_else(misfit)?.chosen_revision = revision,
            Step::Begin(to, purpose, canary) => {
                self.begin(ctx, instance, *to, (*purpose, canary.clone()))?;
                self.update_default_pins(name);
                return Ok(());
            }
            Step::SetOptions(options, now) => {
                let rollout = running(&mut instance, RolloutSubject::Spec)?;
                rollout.options = *options;
                rollout.now = *now;
            }
            Step::SetFreeze(selector) => instance.change_freeze.clone_from(selector),
            Step::BeginSecretRollback(options) => {
                let rollout = Rollout { options: *options, ..self.new_secret_rollout(ctx, &instance) };
                return self.roll_back_secrets(ctx, instance, rollout).map(drop);
            }
            Step::StartWave(subject) => {
                let rollout = running(&mut instance, *subject)?;
                rollout.wave += 1;
                rollout.wave_revision = revision;
            }
            Step::SetLimit(limit) => running(&mut instance, RolloutSubject::Spec)?.limit = Some(*limit),
            Step::Tasks(TaskStep::Add, workers) => {
                let workers = self.node_ids(workers)?;
                self.add_tasks(&instance, &workers, revision)?;
                instance.forget_stopped_tasks(&workers);
            }
            Step::Tasks(step, workers) => {
                self.node_ids(workers)?
                    .iter()
                    .try_for_each(|worker| self.change_task(&mut instance, *worker, *step, revision))?;
            }
            Step::FailMove => {
                let rollout = running(&mut instance, RolloutSubject::Spec)?;
                rollout.failures += 1;
                rollout.wave_revision = revision;
            }
            Step::SetReason(subject, reason, task) => {
                let rollout = self.with_waves(&mut instance, *subject)?;
                rollout.reason = Some(reason.clone());
                rollout.failed_task.clone_from(task);
            }
            Step::AwaitPromotion => set_canary_phase(&mut instance, CanaryPhase::AwaitingPromotion)?,
            Step::Promote => set_canary_phase(&mut instance, CanaryPhase::Promoted)?,
            Step::Fail(subject) => self.end(&mut instance, *subject, RolloutState::Failed, revision)?,
            Step::Complete(subject) => self.end(&mut instance, *subject, RolloutState::Complete, revision)?,
            Step::SetFailover(failover) => instance.failover = *failover,
            Step::ReleasePins(workers) => workers.iter().for_each(|worker| self.release_pin(name, *worker)),
        }
        self.instances.insert(instance);
        if changes_pins(step) {
            self.update_default_pins(name);
        }
        Ok(())
    }

    pub(in crate::flows) fn begin(
        &mut self,
        ctx: ApplyContext,
        mut instance: Instance,
        to: u32,
        (purpose, canary): (Purpose, Option<Canary>),
    ) -> Result<(), Failure> {
        self.check_runnable(&instance, to)?;
        let mut rollout = self.new_rollout(ctx, &instance, to, UpgradeOptions::default());
        rollout.is_retry = purpose == Purpose::Retry;
        self.replay().inherit_rollback(&instance, &mut rollout);
        if let Some(first_revision) = self.catch_ups().open_series(&instance, to) {
            rollout.first_revision = first_revision;
        }
        instance.previous_rollout =
            self.catch_ups().missed_rollout(&instance, RolloutSubject::Spec).cloned().map(Box::new);
        rollout.is_rollback = matches!(purpose, Purpose::Rollback | Purpose::AutoRollback);
        rollout.canary_phase = canary.is_some().then_some(CanaryPhase::Testing);
        rollout.canary = canary;
        if purpose == Purpose::AutoRollback {
            rollout.undoes = instance.rollout.clone().map(|failed| Box::new(Rollout { undoes: None, ..failed }));
        }
        if to <= instance.spec() {
            self.new_tasks().forget_started_specs(&mut instance, to);
        }
        self.store_rollout(instance, rollout);
        Ok(())
    }

    fn end(
        &mut self,
        instance: &mut Instance,
        subject: RolloutSubject,
        state: RolloutState,
        revision: u64,
    ) -> Result<(), Failure> {
        let rollout = running(instance, subject)?;
        rollout.state = state;
        rollout.wave_revision = revision;
        if subject == RolloutSubject::Spec {
            let rollout = rollout.clone();
            self.update_version_warning(instance, &rollout);
            if state == RolloutState::Complete {
                self.specs().make_current(instance, rollout.spec());
                self.new_tasks().forget_started_specs(instance, rollout.spec());
                self.new_tasks().expire_stopped_tasks(instance);
            }
            instance.previous_rollout.take_if(|_| rollout.has_catch_up());
        }
        Ok(())
    }

    /// Exclusive tasks are added only by the placer, whose assignments are checked against the instance's count.
    fn add_tasks(&mut self, instance: &Instance, workers: &[NodeId], revision: u64) -> Result<(), Failure> {
        let target = instance.for_placement();
        for worker in workers {
            let node = self.nodes().node(*worker).ok_or_else(misfit)?;
            ensure(target.on == Distribution::All && self.tasks.at(&instance.name, *worker).is_none())?;
            ensure(self.capacity().room_check(&target, self.capacity().new_task_reservation(&target)).fits(node))?;
            let mut task = Task::new(&target, node, revision);
            self.new_tasks().initialize(instance, &mut task);
            self.tasks.insert(task);
        }
        Ok(())
    }

    fn change_task(
        &mut self,
        instance: &mut Instance,
        worker: NodeId,
        step: TaskStep,
        revision: u64,
    ) -> Result<(), Failure> {
        let Some(mut task) = self.tasks.at(&instance.name, worker).cloned() else { return Ok(()) };
        match step {
            TaskStep::Remove => task.assigned = false,
            _ if !task.should_run() => return Ok(()),
            TaskStep::Add => return Err(misfit()),
            TaskStep::Enroll(subject, baseline) => {
                let rollout = self.with_waves(instance, subject)?;
                rollout.has_had_tasks = true;
                *task.turns.get_mut(subject) = Some(Turn::new(rollout.revision, baseline, None));
            }
            TaskStep::Reopen => {
                ensure(task.turns.spec.take().is_some_and(|turn| turn.result == Some(TurnResult::Failed)))?;
                let rollout = self.with_waves(instance, RolloutSubject::Spec)?;
                rollout.failures = rollout.failures.saturating_sub(1);
                if rollout.failures == 0 {
                    (rollout.reason, rollout.failed_task) = (None, None);
                }
            }
            TaskStep::Record(subject, result) => {
                let turn = task.turns.get_mut(subject).as_mut().ok_or_else(misfit)?;
                // A promotion accepts a canary of a rollout that has no waves at that moment.
                let rollout = match result {
                    TurnResult::Accepted => running(instance, subject)?,
                    _ => self.with_waves(instance, subject)?,
                };
                let earlier = turn.result.replace(result);
                ensure(turn.rollout == rollout.revision)?;
                match earlier {
                    None => (),
                    Some(TurnResult::Passed) => rollout.succeeded = rollout.succeeded.saturating_sub(1),
                    Some(TurnResult::Relapsed) => rollout.failures = rollout.failures.saturating_sub(1),
                    Some(_) => return Err(misfit()),
                }
                match result {
                    TurnResult::Passed | TurnResult::Accepted => rollout.succeeded += 1,
                    TurnResult::Failed | TurnResult::Relapsed => rollout.failures += 1,
                    TurnResult::AlreadyFailing => rollout.already_failing += 1,
                }
            }
            TaskStep::Renumber(to) => {
                let target = instance.specs.get(&to).ok_or_else(misfit)?;
                ensure(!self.specs().work_differs(instance, &instance.specification(task.spec()), target))?;
                task.set_spec(instance, to);
            }
            TaskStep::Deploy(to, switch_policy) => {
                self.check_runnable(instance, to)?;
                task.deploy(instance, to, switch_policy, revision);
                task.retain_fallbacks(instance);
            }
            TaskStep::SetSwitchPolicy(switch_policy) => {
                task.amend_deployment(revision, |record| record.set_switch_policy(switch_policy))
            }
            TaskStep::Restart => task.restart(task.revision),
            TaskStep::Resend => task.update = revision,
            TaskStep::Watch => task.amend_deployment(task.update, |record| record.catch_up = Some(CatchUp::default())),
            TaskStep::UpdateSecrets | TaskStep::ReplaceErasedSecrets if task.is_done() => (),
            TaskStep::ReplaceErasedSecrets => self.replace_erased_secrets(&mut task, revision),
            TaskStep::UpdateSecrets => self.release_secrets(&mut task, revision),
        }
        self.tasks.insert(task);
        Ok(())
    }

    /// The rollout in which tasks take their turns: the active one, or else the one with which they catch up.
    fn with_waves<'a>(&self, instance: &'a mut Instance, subject: RolloutSubject) -> Result<&'a mut Rollout, Failure> {
        let rollout = instance.active_rollout(subject).or_else(|| self.catch_ups().missed_rollout(instance, subject));
        let revision = rollout.ok_or_else(misfit)?.revision;
        if instance.rollout_of(subject).is_some_and(|last| last.revision == revision) {
            instance.rollout_mut(subject).ok_or_else(misfit)
        } else {
            instance.previous_rollout.as_deref_mut().ok_or_else(misfit)
        }
    }

    fn node_ids(&self, workers: &[ShortId]) -> Result<Vec<NodeId>, Failure> {
        let ids: Vec<_> = workers.iter().filter_map(|worker| self.nodes().short_ids.get(worker).copied()).collect();
        ensure(ids.len() == workers.len())?;
        Ok(ids)
    }

    /// Checks that a specification is stored, and that its version has not been pruned.
    pub(crate) fn check_runnable(&self, instance: &Instance, number: u32) -> Result<(), Failure> {
        ensure(instance.specs.get(&number).is_some_and(|spec| self.apps.flow_of(instance, spec.version).is_some()))
    }
}

fn running(instance: &mut Instance, subject: RolloutSubject) -> Result<&mut Rollout, Failure> {
    instance.rollout_mut(subject).filter(|rollout| rollout.state == RolloutState::Running).ok_or_else(misfit)
}

fn ensure(condition: bool) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(misfit()) }
}

fn misfit() -> Failure {
    Failure::new(Code::Conflict, "a step of the rollout does not fit the instance's state")
}

fn set_rollout_defaults(instance: &mut Instance, defaults: &RolloutOptions) {
    if instance.rollout_defaults.min_ready_ms != defaults.min_ready_ms {
        instance.first_min_ready_ms = None;
    }
    instance.rollout_defaults = defaults.clone();
}

fn set_canary_phase(instance: &mut Instance, phase: CanaryPhase) -> Result<(), Failure> {
    running(instance, RolloutSubject::Spec)?.canary_phase = Some(phase);
    Ok(())
}

/// Whether a step may change which of the instance's data is pinned by default.
const fn changes_pins(step: &Step) -> bool {
    matches!(step, Step::SetFailover(_) | Step::Fail(RolloutSubject::Spec) | Step::Complete(RolloutSubject::Spec))
}
