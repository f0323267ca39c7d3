//! Canaries: the first wave of a rollout is chosen by the operator, and the rest waits for a promotion.

use super::WaveResult;
use crate::flows::options::Canary;
use crate::flows::record::Instance;
use crate::flows::replay::{ReplayCommands, ReplayRules};
use crate::flows::rollout::{CanaryPhase, Rollout};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome};
use longshore_wire::deployment::Phase;
use longshore_wire::task::TaskStatus;
use longshore_wire::{Code, Failure};

impl<'a> ReplayRules<'a> {
    /// Chooses the canary of a new rollout to `to`: the requested one, or else that of a rollout which was never
    /// promoted, or else the stored one. A rollout that restarts no task has nothing to test.
    pub(super) fn choose_canary(
        self,
        instance: &Instance,
        to: u32,
        requested: Option<&Canary>,
    ) -> Result<Option<Canary>, Failure> {
        let unpromoted = instance.unfinished_rollout().filter(|last| last.canary_phase != Some(CanaryPhase::Promoted));
        let inherited = unpromoted.and_then(|last| last.canary.as_ref());
        let canary = match requested.or(inherited).or(instance.rollout_defaults.canary.as_ref()) {
            None | Some(Canary::Off) => return Ok(None),
            Some(canary) => canary,
        };
        canary.check()?;
        let has_tasks = self.flows.placed_tasks(instance).next().is_some();
        let restarts_tasks = has_tasks && self.flows.specs().process_differs(instance, instance.spec(), to);
        let is_canary = canary.matcher();
        let mut canaries = self.flows.placed_tasks(instance).filter(|(_, node)| is_canary(node)).peekable();
        let name = &instance.name;
        let error = if canaries.peek().is_none() && (restarts_tasks || requested.is_some()) {
            format!("the canary `{canary}` matches no task of '{name}'; see `longshore flow show {name}`")
        } else if restarts_tasks && canaries.all(|(_, node)| node.is_disconnected()) {
            format!("no worker that matches the canary `{canary}` of '{name}' is connected; choose another `--canary`")
        } else {
            return Ok(restarts_tasks.then(|| canary.clone()));
        };
        Err(Failure::new(Code::Conflict, error))
    }

    /// Narrows the tasks that need the target specification to the canaries among them.
    pub(super) fn select_canaries(self, instance: &Instance, rollout: &Rollout, tasks: &mut Vec<(&Task, &Node)>) {
        let Some(canary) = &rollout.canary else { return };
        let is_canary = canary.matcher();
        tasks.retain(|(_, node)| is_canary(node));
        if let Canary::Count(count) = canary {
            let is_unchosen = |task: &Task| tasks.iter().all(|(other, _)| other.id != task.id);
            let tested = self.tested_canaries(instance, rollout).take(*count + tasks.len());
            let tested = tested.filter(|task| is_unchosen(task)).take(*count).count();
            // Earlier canaries are reused. A task that already fails would prove nothing.
            tasks.sort_by_key(|(task, node)| (task.spec() == instance.spec(), task.is_failing(), node.short_id));
            tasks.truncate(count - tested);
        }
    }

    /// Whether no canary has switched yet, and one still can. After a label change the selector may match no task. The
    /// rollout then waits, and only a forced promotion continues it.
    pub(super) fn awaits_canary(self, instance: &Instance, rollout: &Rollout) -> bool {
        let is_canary = rollout.canary.as_ref().unwrap_or(&Canary::Off).matcher();
        let mut placed = self.flows.placed_tasks(instance).peekable();
        let may_get_canary = placed.peek().is_none() || placed.any(|(_, node)| is_canary(node));
        may_get_canary && self.tested_canaries(instance, rollout).next().is_none()
    }

    /// The canaries that have switched to the rollout's target.
    pub(super) fn tested_canaries(self, instance: &Instance, rollout: &Rollout) -> impl Iterator<Item = &'a Task> {
        let is_canary = rollout.canary.as_ref().unwrap_or(&Canary::Off).matcher();
        let target = instance.specification(rollout.spec()).into_owned();
        let is_tested = move |task: &Task| {
            let has_switched = task.runs_desired_spec() || task.phase() == Some(Phase::AfterRun);
            has_switched && !task.is_staged() && !self.flows.needs_restart(instance, task, &target)
        };
        self.flows
            .placed_tasks(instance)
            .filter(move |(task, node)| is_canary(node) && is_tested(task))
            .map(|(task, _)| task)
    }

    /// For a rollout that waits for `flow promote`: why its canaries no longer show that the target works; `None` if
    /// they still do.
    fn canary_problem(self, instance: &Instance, rollout: &Rollout) -> Option<String> {
        let tested: Vec<&Task> = self.tested_canaries(instance, rollout).collect();
        let others =
            self.flows.placed_tasks(instance).map(|(task, _)| task).filter(|task| task.spec() == rollout.spec());
        let describe = |task: &Task| {
            let has_crashed =
                |status: &TaskStatus| status.restarts > 0 && status.exit_code.is_some_and(|code| code != 0);
            let problem = if task.is_failing() {
                "is failing"
            } else if task.failed_run().is_some() {
                "has failed in its last run"
            } else if task.status.as_ref().is_some_and(has_crashed)
                && !task.was_not_restarted_since(rollout.first_revision)
            {
                "has crashed since its wave"
            } else {
                return None;
            };
            Some(format!("the canary task {} on '{}' {problem}", task.id, self.flows.nodes().node_name(task.node)))
        };
        let problem = tested.iter().copied().chain(others).filter(|task| !task.is_already_failing()).find_map(describe);
        problem.or_else(|| tested.is_empty().then(|| "no canary task is left".to_owned()))
    }
}

impl ReplayCommands<'_> {
    /// Continues a rollout that waits for `flow promote` after its canaries. Unless `force` is set, the canaries must
    /// still work.
    pub(crate) fn promote(&mut self, ctx: ApplyContext, name: &str, force: bool) -> Outcome {
        let instance = self.flows.instances.find_active(name)?;
        let Some(rollout) = instance.rollout.as_ref().filter(|rollout| rollout.awaits_promotion()) else {
            let message = format!(
                "cannot promote '{name}': no rollout is waiting for promotion; see `longshore flow show {name}`"
            );
            return Err(Failure::new(Code::Conflict, message));
        };
        if !force && let Some(problem) = self.flows.replay().canary_problem(instance, rollout) {
            let message = format!(
                "cannot promote '{name}': {problem}; run `longshore flow rollback {name}`, or promote with --force"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let start =
            WaveResult { instance: name.to_owned(), wave_revision: rollout.wave_revision, ..Default::default() };
        self.flows.instances.modify(name, |instance| {
            if let Some(rollout) = &mut instance.rollout {
                rollout.canary_phase = Some(CanaryPhase::Promoted);
            }
        });
        self.end_wave(ctx, &start)
    }
}
