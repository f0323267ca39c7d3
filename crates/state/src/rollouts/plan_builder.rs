//! Turns the planner's decisions into steps. Each step is applied to a copy of the state, from which planning
//! continues. So a target and its first wave form one plan, and so do a failure and its automatic rollback.

use super::planner::{self, Decision, Next, Wave};
use super::request::is_long_running;
use super::stage::Stage;
use super::switch_policy;
use super::view::{Need, RolloutView};
use crate::flows::deployments::SwitchPolicy;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Distribution, UpgradeOptions};
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::rollout::{
    Purpose, Rollout, RolloutPlan, RolloutSubject, Step, TaskStep, TurnResult, VersionWarning,
};
use crate::flows::tasks::Task;
use crate::gate::is_up;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::outcome::ApplyContext;
use crate::placement::UnplacedCause;
use crate::timers::{Timer, Timers};
use longshore_wire::deployment::{Phase, WaveWait};
use longshore_wire::task::TaskState;
use longshore_wire::verdict::Verdict;
use longshore_wire::{Failure, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;

/// A plan for one instance, while it is being made.
pub(super) struct PlanBuilder {
    /// The state after the steps so far.
    pub(super) state: State,
    plan: RolloutPlan,
}

type TaskSteps = Vec<(NodeId, TaskStep)>;

impl PlanBuilder {
    /// Plans the steps of a request, and those that follow at once.
    pub(super) fn plan(
        state: &State,
        name: &str,
        request: impl FnOnce(&mut Self) -> Result<(), Failure>,
    ) -> Result<RolloutPlan, Failure> {
        let mut builder = Self::new(state, state.flows.instances.find_active(name)?);
        request(&mut builder)?;
        builder.advance(&mut Timers::default())?;
        builder.resend_min_ready(state)?;
        Ok(builder.plan)
    }

    /// Plans the steps that are due, if there are any.
    pub(super) fn plan_progress(state: &State, instance: &Instance, timers: &mut Timers) -> Option<RolloutPlan> {
        if !has_work(state, instance, RolloutSubject::Spec) && !has_work(state, instance, RolloutSubject::Secrets) {
            return None;
        }
        let mut builder = Self::new(state, instance);
        let result = builder.advance(timers);
        debug_assert_eq!(result, Ok(()), "after {:?}", builder.plan);
        (!builder.plan.steps.is_empty()).then_some(builder.plan)
    }

    fn new(state: &State, instance: &Instance) -> Self {
        let plan =
            RolloutPlan { instance: instance.name.clone(), based_on: state.nodes().last_revision, steps: Vec::new() };
        Self { state: state.clone(), plan }
    }

    pub(super) fn instance(&self) -> Arc<Instance> {
        Arc::clone(&self.state.flows.instances.by_name[&self.plan.instance])
    }

    pub(super) fn push(&mut self, step: Step) -> Result<(), Failure> {
        let ctx = draft_context(&self.state);
        self.state.flows.apply_step(ctx, &self.plan.instance, &step)?;
        self.plan.steps.push(step);
        Ok(())
    }

    /// Adds one step for each group of workers with the same one. A worker may occur only once.
    fn push_tasks(&mut self, mut steps: TaskSteps) -> Result<(), Failure> {
        while let Some(&(_, step)) = steps.first() {
            let workers = steps
                .extract_if(.., |(_, other)| *other == step)
                .filter_map(|(worker, _)| Some(self.state.nodes().node(worker)?.short_id))
                .collect();
            self.push(Step::Tasks(step, workers))?;
        }
        Ok(())
    }

    /// Adds a step for the tasks that satisfy a predicate.
    pub(super) fn push_where(
        &mut self,
        step: TaskStep,
        predicate: &dyn Fn(&State, &Task) -> bool,
    ) -> Result<(), Failure> {
        let tasks = self.state.flows.tasks.of_instance(&self.plan.instance).filter(|task| predicate(&self.state, task));
        self.push_tasks(tasks.map(|task| (task.node, step)).collect())
    }

    /// Allows a specification to start on the data of newer versions, and tells the tasks that may wait for that.
    pub(super) fn choose(&mut self, spec: u32) -> Result<(), Failure> {
        self.push(Step::Choose(spec))?;
        self.push_where(TaskStep::Resend, &|_, task| {
            task.spec() == spec && (task.has_newer_data() || !task.runs_desired_spec())
        })
    }

    /// Records that a specification has failed or is rolled back, or that neither holds any more.
    pub(super) fn set_warning(&mut self, number: u32, warning: Option<VersionWarning>) -> Result<(), Failure> {
        let spec = self.instance().specification(number).into_owned();
        if spec.warning == warning {
            return Ok(());
        }
        self.push(Step::DefineSpec(number, Box::new(Specification { warning, ..spec })))
    }

    /// Records before new values whether the tasks keep running, because with a wrong one, a server may exit with code 0.
    pub(super) fn record_lifetime(&mut self, long_running: bool) -> Result<(), Failure> {
        let instance = self.instance();
        let spec = Specification { long_running, ..instance.specification(instance.spec()).into_owned() };
        if instance.specs.get(&instance.spec()) == Some(&spec) {
            return Ok(());
        }
        self.push(Step::DefineSpec(instance.spec(), Box::new(spec)))
    }

    /// Tells the tasks that have yet to pass with the target if a request has changed their `min_ready`.
    fn resend_min_ready(&mut self, before: &State) -> Result<(), Failure> {
        let instance = self.instance();
        let target = instance.running_rollout().map_or(instance.spec(), Rollout::spec);
        self.push_where(TaskStep::Resend, &|after, task| {
            let has_changed = before.flows.task(&task.id).is_some_and(|old| {
                old.revision == task.revision
                    && before.flows.instances.min_ready_ms(old) != after.flows.instances.min_ready_ms(task)
            });
            let has_passed = || {
                task.runs_desired_spec()
                    && task.current_status().is_some()
                    && matches!(after.flows.verdicts().of(task), Verdict::Healthy | Verdict::Completed)
            };
            has_changed && task.spec() == target && !has_passed()
        })
    }

    /// Secrets come first, so that a task which catches up with both starts its new version with the new values.
    fn advance(&mut self, timers: &mut Timers) -> Result<(), Failure> {
        self.advance_track(RolloutSubject::Secrets, timers)?;
        self.advance_track(RolloutSubject::Spec, timers)
    }

    fn advance_track(&mut self, subject: RolloutSubject, timers: &mut Timers) -> Result<(), Failure> {
        let instance = self.instance();
        if !has_work(&self.state, &instance, subject) {
            return Ok(());
        }
        if instance.active_rollout(RolloutSubject::Spec).is_none() {
            let recovered = TaskStep::Record(RolloutSubject::Spec, TurnResult::Passed);
            self.push_where(recovered, &|state, task| has_recovered(state, &instance, task))?;
            self.push_where(TaskStep::Reopen, &|state, task| is_prepared_after_failure(state, &instance, task))?;
        }
        let instance = self.instance();
        let rollout = instance.active_rollout(subject);
        let must_wait = match rollout {
            Some(rollout) => self.state.flows.rollout_wait_reason(&instance, rollout).is_some(),
            None => instance.desired_state == DesiredInstanceState::Paused,
        };
        if subject == RolloutSubject::Spec {
            self.update_switch_policy()?;
        }
        if must_wait || (subject == RolloutSubject::Spec && is_resuming(&self.state, &instance, timers)) {
            return Ok(());
        }
        if subject == RolloutSubject::Spec {
            self.adopt_unchanged()?;
        } else if instance.running_secret_rollout().is_some_and(|it| it.rollout.wave == 0 && !it.labels.is_empty()) {
            self.record_lifetime(is_long_running(&self.state.flows, &instance))?;
        }
        let state = self.state.clone();
        let view = RolloutView::new(&state, &instance, subject, rollout);
        let input = view.input(timers);
        if view.waves.is_none() {
            return self.send_wave(&view, subject, &planner::next_wave(&input, input.tally));
        }
        let Decision { results, reason, next } = planner::plan(&input);
        let has_failure = results.iter().any(|(_, result)| *result == TurnResult::Failed);
        self.record(subject, results)?;
        if matches!(input.moves, Stage::Failed(_)) {
            self.push(Step::FailMove)?;
        }
        if let Some((worker, reason)) = reason {
            let task = worker.and_then(|worker| state.flows.tasks.at(&instance.name, worker));
            let prefix = task.map(|task| format!("task {} on '{}' ", task.id, state.nodes().node_name(task.node)));
            self.push(Step::SetReason(
                subject,
                prefix.unwrap_or_default() + &reason,
                task.map(|task| task.id.clone()),
            ))?;
        }
        match (next, subject) {
            (Next::Wait, _) => return Ok(()),
            (Next::Preflight(worker), _) => {
                let switch_policy = SwitchPolicy { wave_wait: WaveWait::Always, ..SwitchPolicy::default() };
                return self.push_tasks(vec![(worker, TaskStep::Deploy(view.to, switch_policy))]);
            }
            // Together with the failures of earlier commands, these may halt the wave.
            (Next::Wave(_), RolloutSubject::Secrets) if has_failure => (),
            (Next::Wave(wave), _) if rollout.is_none() => return self.send_wave(&view, subject, &wave),
            (Next::Wave(wave), _) => return self.start_wave(&view, subject, &wave),
            (Next::AwaitPromotion, _) => self.push(Step::AwaitPromotion)?,
            (Next::Fail, RolloutSubject::Spec) => self.fail()?,
            (Next::Complete, RolloutSubject::Spec) => self.complete()?,
            // Secrets are never rolled back automatically: the old value may have leaked.
            (Next::Fail, RolloutSubject::Secrets) => self.push(Step::Fail(subject))?,
            (Next::Complete, RolloutSubject::Secrets) => self.push(Step::Complete(subject))?,
        }
        self.advance_track(subject, timers)
    }

    fn record(&mut self, subject: RolloutSubject, results: Vec<(NodeId, TurnResult)>) -> Result<(), Failure> {
        let instance = self.instance();
        let can_recover = subject == RolloutSubject::Spec && instance.active_rollout(subject).is_none();
        let steps = results.into_iter().map(|(worker, result)| {
            let earlier = self.state.flows.tasks.at(&instance.name, worker).and_then(|task| task.turns.spec?.result);
            let is_relapse = can_recover && result == TurnResult::Failed && earlier == Some(TurnResult::Passed);
            (worker, TaskStep::Record(subject, if is_relapse { TurnResult::Relapsed } else { result }))
        });
        self.push_tasks(steps.collect())
    }

    fn update_switch_policy(&mut self) -> Result<(), Failure> {
        let (flows, instance) = (&self.state.flows, self.instance());
        let mut steps = Vec::new();
        for (task, node) in flows.placed_tasks(&instance).filter(|(task, _)| switch_policy::is_pending(task)) {
            let switch_policy = switch_policy::current(flows, &instance, task, node);
            if switch_policy != task.switch_policy() {
                steps.push((node.id, TaskStep::SetSwitchPolicy(switch_policy)));
            }
        }
        self.push_tasks(steps)
    }

    /// Gives the target's number to the tasks that stay and need no restart. Before the promotion, only to canaries.
    fn adopt_unchanged(&mut self) -> Result<(), Failure> {
        let (state, instance) = (self.state.clone(), self.instance());
        let view =
            RolloutView::new(&state, &instance, RolloutSubject::Spec, instance.active_rollout(RolloutSubject::Spec));
        let leaving = view
            .moving_placement()
            .map(|placement| state.flows.moves().workers_to_remove(&instance, view.to, placement));
        let leaving = BTreeSet::from_iter(leaving.unwrap_or_default());
        let can_be_canary = view.canary_matcher();
        let (mut renumbered, mut enrolled) = (Vec::new(), Vec::new());
        for (task, node) in state.flows.placed_tasks(&instance) {
            let is_included = if view.canary().is_some() { can_be_canary(node) } else { !leaving.contains(&node.id) };
            let need = view.need(task, node);
            if is_included && matches!(need, Need::Renumber | Need::Verify) {
                renumbered.push((node.id, TaskStep::Renumber(view.to)));
            }
            if is_included && need == Need::Verify {
                enrolled.push((node.id, TaskStep::Enroll(RolloutSubject::Spec, view.baseline(task))));
            }
        }
        self.push_tasks(renumbered)?;
        self.push_tasks(enrolled)
    }

    fn start_wave(&mut self, view: &RolloutView, subject: RolloutSubject, wave: &Wave) -> Result<(), Failure> {
        if wave.switch.len() + wave.add.len() + wave.remove.len() > 0 {
            self.push(Step::StartWave(subject))?;
        }
        self.send_wave(view, subject, wave)?;
        let Some(placement) = view.moving_placement() else { return Ok(()) };
        // A removed task leaves room for its replacement, which the placer adds once it has exited.
        self.push(Step::SetLimit(self.state.flows.tasks.assigned(&placement.target).count() + wave.add.len()))?;
        self.push_tasks(wave.remove.iter().map(|worker| (*worker, TaskStep::Remove)).collect())?;
        if placement.target.on == Distribution::All {
            self.push_tasks(wave.add.iter().map(|worker| (*worker, TaskStep::Add)).collect())?;
        }
        Ok(())
    }

    /// Sends the target to the tasks that a wave stages or switches.
    fn send_wave(&mut self, view: &RolloutView, subject: RolloutSubject, wave: &Wave) -> Result<(), Failure> {
        let (state, instance, to) = (&self.state, self.instance(), view.to);
        let [mut sent, mut restarted, mut enrolled, mut watched] = [const { Vec::new() }; 4];
        let staged = wave.stage.iter().map(|worker| (*worker, true));
        for (worker, is_staged) in staged.chain(wave.switch.iter().map(|worker| (*worker, false))) {
            let Some((task, node)) = state.flows.tasks.at(&instance.name, worker).zip(state.nodes().node(worker))
            else {
                continue;
            };
            let need = view.need(task, node);
            let released = switch_policy::released(&state.flows, &instance, task, to);
            let step = match need {
                _ if subject == RolloutSubject::Secrets && view.holds_values_back(task) => {
                    TaskStep::ReplaceErasedSecrets
                }
                _ if subject == RolloutSubject::Secrets => TaskStep::UpdateSecrets,
                _ if is_staged => TaskStep::Deploy(to, switch_policy::staged(&state.flows, &instance, task, to)),
                Need::Sent => TaskStep::SetSwitchPolicy(released),
                _ => TaskStep::Deploy(to, SwitchPolicy { uses_window: false, ..released }),
            };
            sent.push((worker, step));
            if need == Need::Restart {
                restarted.push((worker, TaskStep::Restart));
            }
            if view.waves.is_some() {
                enrolled.push((worker, TaskStep::Enroll(subject, view.baseline(task))));
            }
            if subject == RolloutSubject::Spec && instance.active_rollout(subject).is_none() {
                watched.push((worker, TaskStep::Watch));
            }
        }
        [sent, restarted, enrolled, watched].into_iter().try_for_each(|steps| self.push_tasks(steps))
    }

    fn fail(&mut self) -> Result<(), Failure> {
        let instance = self.instance();
        let (Some(failed), current) = (&instance.rollout, instance.spec()) else { return Ok(()) };
        let mut rolls_back =
            (failed.options.auto_rollback || is_stranded(&self.state, &instance)) && failed.spec() != current;
        if rolls_back && let Err(refusal) = self.state.flows.check_rollback(&instance, current) {
            let reason = format!("{}; {}", failed.reason.as_deref().unwrap_or_default(), refusal.message);
            self.push(Step::SetReason(RolloutSubject::Spec, reason, failed.failed_task.clone()))?;
            rolls_back = false;
        }
        self.push(Step::Fail(RolloutSubject::Spec))?;
        if failed.spec() != current {
            self.set_warning(failed.spec(), Some(VersionWarning::UpgradeFailed))?;
        }
        if rolls_back {
            self.choose(current)?;
            self.push(Step::Begin(current, Purpose::AutoRollback, None))?;
            self.push(Step::SetOptions(UpgradeOptions { auto_rollback: false, ..failed.options }, false))?;
        }
        Ok(())
    }

    fn complete(&mut self) -> Result<(), Failure> {
        let before = self.instance();
        let revision = before.rollout.as_ref().map_or(0, |rollout| rollout.revision);
        self.push_where(TaskStep::Watch, &|_, task| {
            task.turn_since(RolloutSubject::Spec, revision).is_some_and(|turn| turn.result.is_none())
        })?;
        self.push(Step::Complete(RolloutSubject::Spec))?;
        self.set_warning(self.instance().spec(), None)?;
        // A task's data policy depends on the instance's version too.
        if self.state.flows.apps.data_policy(&before) != self.state.flows.apps.data_policy(&self.instance()) {
            self.push_where(TaskStep::Resend, &|_, _| true)?;
        }
        Ok(())
    }
}

/// Whether a move has stopped every task that worked, for replacements that could not start. Undoing it has the result
/// that a failed preparation has on one worker: the old version runs.
fn is_stranded(state: &State, instance: &Instance) -> bool {
    let has_never_run = |task: &Task| {
        task.leased
            && task.deployment.is_none()
            && task.status.as_ref().is_none_or(|status| {
                status.exit_code.is_none()
                    && matches!(status.state, TaskState::Pending | TaskState::Fetching | TaskState::Failed)
            })
    };
    instance.moving_rollout().is_some_and(|rollout| rollout.wave > 0 && !rollout.is_rollback)
        && state.flows.tasks.assigned(instance).all(has_never_run)
}

/// The context for steps that are only tried. No step depends on the time.
pub(super) fn draft_context(state: &State) -> ApplyContext {
    ApplyContext { index: state.applied() + 1, now_ms: 0, reply_budget: 0 }
}

/// A quick test that spares an idle instance a view of its tasks, which the leader would repeat several times a second.
pub(super) fn has_work(state: &State, instance: &Instance, subject: RolloutSubject) -> bool {
    let takes_changes = |task: &Task| state.nodes().node(task.node).is_some_and(Node::takes_changes);
    let freeze = instance.freeze();
    let is_frozen = |task: &Task| state.nodes().node(task.node).is_some_and(|node| freeze.matches(node));
    let missed = state.flows.catch_ups().missed_rollout(instance, subject).map(|rollout| rollout.revision);
    let has_open_turn = |task: &Task| {
        task.should_run()
            && task.turn_since(subject, 0).is_some_and(|turn| Some(turn.rollout) == missed && turn.result.is_none())
    };
    let is_behind = |task: &Task| match subject {
        _ if has_open_turn(task) && takes_changes(task) => true,
        RolloutSubject::Spec if switch_policy::is_pending(task) || has_recovered(state, instance, task) => true,
        RolloutSubject::Spec => task.spec() != instance.spec() && takes_changes(task) && !is_frozen(task),
        RolloutSubject::Secrets => task.secrets.has_previous() && takes_changes(task),
    };
    instance.active_rollout(subject).is_some() || state.flows.tasks.of_instance(&instance.name).any(is_behind)
}

/// The result with which a task counts in the current catch-up.
fn catch_up_result(state: &State, instance: &Instance, task: &Task) -> Option<TurnResult> {
    let (turn, missed) = task.turns.spec.zip(state.flows.catch_ups().missed_rollout(instance, RolloutSubject::Spec))?;
    let counts =
        task.should_run() && instance.active_rollout(RolloutSubject::Spec).is_none() && missed.revision == turn.rollout;
    turn.result.filter(|_| counts)
}

/// Whether a task works again after it has failed during a catch-up.
fn has_recovered(state: &State, instance: &Instance, task: &Task) -> bool {
    let works = |verdict: Verdict| !verdict.is_failing() && verdict != Verdict::Pending;
    catch_up_result(state, instance, task) == Some(TurnResult::Relapsed)
        && is_up(task)
        && works(state.flows.verdicts().of(task))
}

/// Whether a task waits for a wave with a change that it could not prepare before. Its own failure must not halt it.
/// A failed retry and a refused adoption wait for the operator.
fn is_prepared_after_failure(state: &State, instance: &Instance, task: &Task) -> bool {
    // `task restart` also stages a change again that has run and failed.
    let was_restarted =
        task.turns.spec.zip(task.deployment.as_ref()).is_some_and(|(turn, it)| it.restart_revision > turn.rollout);
    catch_up_result(state, instance, task) == Some(TurnResult::Failed)
        && task.spec() == instance.spec()
        && instance.unfinished_rollout().is_none_or(|rollout| !rollout.is_retry)
        && task.is_staged()
        && !task.is_hand_run()
        && matches!(task.phase(), Some(Phase::Staged | Phase::Due))
        && !was_restarted
}

/// Whether the tasks of a stopped instance are still starting again. Until then a wave would take them for broken ones.
fn is_resuming(state: &State, instance: &Instance, timers: &mut Timers) -> bool {
    let waves = instance
        .active_rollout(RolloutSubject::Spec)
        .or_else(|| state.flows.catch_ups().missed_rollout(instance, RolloutSubject::Spec));
    let Some(waves) = waves.filter(|waves| waves.wave_revision < instance.revision) else { return false };
    let is_placing = || {
        let cause = state.unplaced(instance, 0).map(|unplaced| unplaced.cause);
        let mut stopping = state.flows.tasks.of_instance(&instance.name).filter(|task| !task.assigned);
        cause == Some(UnplacedCause::Placing)
            || stopping.any(|task| state.nodes().node(task.node).is_some_and(|node| !node.is_disconnected()))
    };
    let is_starting = state.flows.placed_tasks(instance).any(|(task, node)| {
        task.turns.spec.is_none()
            && node.takes_changes()
            && !is_up(task)
            && state.flows.verdicts().of(task) == Verdict::Pending
    });
    timers.poll(Timer::Wave(instance.revision)) < waves.options.deadline_ms && (is_starting || is_placing())
}
