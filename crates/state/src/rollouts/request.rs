//! Decides what an operator's command does to an instance: which rollout it starts, continues or is refused.

use super::options::resolve_canary;
use super::plan_builder::{PlanBuilder, draft_context};
use super::stage::is_kept_since;
use crate::command::Command;
use crate::flows::Flows;
use crate::flows::instances::check_settings;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{
    Canary, Failover, RolloutOverrides, UpgradeOptions, UpgradeTarget, WhenLost, WindowChange,
};
use crate::flows::record::Instance;
use crate::flows::rollout::{
    Baseline, Purpose, Rollout, RolloutPlan, RolloutSubject, Step, TaskStep, TurnResult, Update, VersionWarning,
};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::selector::Selector;
use longshore_wire::deployment::Phase;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::TaskState;
use longshore_wire::verdict::{Lifetime, Verdict};
use longshore_wire::{Code, Failure, NodeId};
use std::collections::BTreeMap;

/// An upgrade or an update.
struct Change<'a> {
    desired: Specification,
    options: UpgradeOptions,
    overrides: &'a RolloutOverrides,
    /// Whether the command names the version, which may then start on the data of a newer one.
    names_version: bool,
    /// Whether it names the placement, and so may end a task that has adopted a project.
    names_placement: bool,
    /// Whether the command, if it asks for the current specification, is meant for the tasks that have not reached it.
    is_upgrade: bool,
}

pub(super) fn upgrade(
    builder: &mut PlanBuilder,
    target: UpgradeTarget,
    options: UpgradeOptions,
    overrides: &RolloutOverrides,
) -> Result<(), Failure> {
    if target == UpgradeTarget::Previous || overrides.undoes_spec {
        set_freeze(builder, overrides, false)?;
        return roll_back(builder, target, UpgradeOptions { auto_rollback: false, ..options });
    }
    let instance = builder.instance();
    let version = builder.state.flows.apps.resolve_version(&instance, target).unwrap_or(instance.version);
    let desired = Specification { version, ..instance.base_spec() };
    mark_rolled_back(builder, &|_, left| left.version > version)?;
    change(
        builder,
        &Change { desired, options, overrides, names_version: true, names_placement: false, is_upgrade: true },
    )
}

pub(super) fn update(builder: &mut PlanBuilder, update: &Update) -> Result<(), Failure> {
    let instance = builder.instance();
    if update.expected.is_some_and(|expected| expected != instance.spec_revision()) {
        return Err(conflict(format!("the instance '{}' was modified concurrently; try again", instance.name)));
    }
    if update.resets_when_lost {
        check_default_pins(&builder.state, "`--when-lost auto`")?;
    }
    let desired = builder.state.flows.updated_spec(&instance, update)?;
    let defaults = update.rollout_defaults.as_ref().unwrap_or(&instance.rollout_defaults);
    let window = match &update.window {
        Some(WindowChange::Set(window)) => Some(window),
        Some(WindowChange::Remove) => None,
        None => instance.window.as_ref(),
    };
    check_settings(window, defaults, desired.when_lost)?;
    let managed_by = update.managed_by.as_ref().or(instance.managed_by.as_ref());
    builder.push(Step::Configure(managed_by.cloned(), defaults.clone(), window.cloned()))?;
    // An instance that gets its first leases without a stated `replace` keeps its pins.
    let is_chosen =
        update.chooses_when_lost() || (instance.when_lost, desired.when_lost) == (WhenLost::Wait, WhenLost::Replace);
    let failover = Failover::for_stated(update.when_lost);
    if is_chosen && failover != instance.failover && builder.state.level() >= SAFE_DEFAULTS {
        builder.push(Step::SetFailover(failover))?;
    }
    let Update { options, overrides, .. } = update;
    // A canary that the command stores is no reason to refuse its change of placement.
    let only_stores_canary = update.rollout_defaults.as_ref().is_some_and(|stored| stored.canary == overrides.canary)
        && (!(update.changes_spec() || overrides.now)
            || !builder.state.flows.specs().work_differs(
                &instance,
                &instance.specification(instance.spec()),
                &desired,
            ));
    let overrides = &RolloutOverrides {
        canary: overrides.canary.clone().filter(|_| !only_stores_canary),
        // A selector that the command stores must end when it is no longer stored.
        freeze: overrides.freeze.clone().filter(|given| Some(given) != defaults.freeze.as_ref()),
        ..overrides.clone()
    };
    // The options of a command that only stores them, or only sets the window, start no rollout.
    let continues_rollout = update.rollout_defaults.is_none() && instance.running_rollout().is_some();
    if update.changes_settings() && !update.changes_spec() && !overrides.need_rollout() && !continues_rollout {
        return set_freeze(builder, overrides, false);
    }
    let names_placement = update.selector.is_some() || update.on.is_some() || update.per.is_some();
    let names_version = update.version.is_some();
    change(
        builder,
        &Change { desired, options: *options, overrides, names_version, names_placement, is_upgrade: false },
    )
}

/// Promotes a rollout. Unless `force` is set, its canaries must still show that the target works.
pub(super) fn promote(builder: &mut PlanBuilder, force: bool) -> Result<(), Failure> {
    let instance = builder.instance();
    let name = &instance.name;
    let Some(rollout) = instance.rollout.as_ref().filter(|rollout| rollout.awaits_promotion()) else {
        return Err(conflict(format!(
            "cannot promote '{name}': no rollout is waiting for promotion; see `longshore flow show {name}`"
        )));
    };
    if !force && let Some(problem) = canary_problem(&builder.state.flows, &instance, rollout) {
        let advice = format!("run `longshore flow rollback {name}`, or promote with --force");
        return Err(conflict(format!("cannot promote '{name}': {problem}; {advice}")));
    }
    builder.push_where(TaskStep::Record(RolloutSubject::Spec, TurnResult::Accepted), &|state, task| {
        let result = task.turn_since(RolloutSubject::Spec, rollout.revision).and_then(|turn| turn.result);
        force && result == Some(TurnResult::Passed) && state.flows.verdicts().of(task).fault().is_some()
    })?;
    // `--now` belongs to the command that gave it, which may have been days ago.
    if rollout.now {
        let target = instance.specification(rollout.spec()).into_owned();
        define(builder, rollout.spec(), Specification { ignores_window: false, ..target })?;
        builder.push(Step::SetOptions(rollout.options, false))?;
    }
    builder.push(Step::Promote)
}

impl State {
    /// The command that lets an instance start without its data on these workers. It is stale once the instance changes.
    ///
    /// # Errors
    /// If the instance is stopped, or the cluster's feature level is too low.
    pub fn release_pins_command(&self, name: &str, workers: Vec<NodeId>) -> Result<Command, Failure> {
        check_default_pins(self, "releasing a pin")?;
        let plan = PlanBuilder::plan(self, name, |builder| builder.push(Step::ReleasePins(workers)))?;
        Ok(Command::Planned { request: Some(Box::new(Command::ReleaseInstance(name.to_owned()))), plans: vec![plan] })
    }
}

fn check_default_pins(state: &State, subject: &str) -> Result<(), Failure> {
    if state.level() >= SAFE_DEFAULTS {
        return Ok(());
    }
    let message = format!("{subject} needs feature level {SAFE_DEFAULTS}; see `longshore cluster level`");
    Err(Failure::new(Code::Unsupported, message))
}

/// Plans the first waves of the rollouts that a change of a secret starts.
pub(super) fn change_secret(state: &State, command: &Command) -> Result<Vec<RolloutPlan>, Failure> {
    let mut after = state.clone();
    after.execute(draft_context(state), command)?;
    let mut plans = Vec::new();
    for instance in after.flows.instances.iter().filter(|instance| instance.plan_revision > state.nodes().last_revision)
    {
        let long_running = is_long_running(&state.flows, instance);
        let plan = PlanBuilder::plan(&after, &instance.name, |builder| builder.record_lifetime(long_running))?;
        plans.push(RolloutPlan { based_on: state.nodes().last_revision, ..plan });
    }
    Ok(plans)
}

/// As in a wave, no canary may have failed, and one must work.
pub(super) fn canary_problem(flows: &Flows, instance: &Instance, rollout: &Rollout) -> Option<String> {
    let others_keep_running = is_long_running(flows, instance);
    let mut lack_of_proof = Some("no canary task is left".to_owned());
    for (task, node) in flows.placed_tasks(instance).filter(|(task, _)| task.spec() == rollout.spec()) {
        let Some(turn) = task.turn_since(RolloutSubject::Spec, rollout.first_revision) else { continue };
        let describe = |problem: &str| format!("the canary task {} on '{}' {problem}", task.id, node.name);
        let verdict = flows.verdicts().of(task);
        let failure = match &verdict {
            _ if task.phase().is_some_and(Phase::is_failure) => {
                task.recorded_change_failure().map(|failure| failure.to_string())
            }
            _ if !task.runs_desired_spec() => None,
            Verdict::Failed(_) if !verdict.is_failing() && is_kept_since(task, rollout.first_revision) => None,
            Verdict::Failed(fault) => Some(fault.to_string()),
            // A canary has not proved to be healthy until it is promoted.
            Verdict::Completed if others_keep_running && flows.catalog().lifetime(task).must_keep_running(false) => {
                Some("has exited, while the other tasks keep running".to_owned())
            }
            _ => None,
        };
        let was_failing = turn.baseline != Baseline::Working && turn.result != Some(TurnResult::Passed);
        let is_ready =
            task.phase() == Some(Phase::AfterRun) || (task.runs_desired_spec() && verdict != Verdict::Pending);
        let doubt = match &failure {
            Some(failure) if !was_failing => return Some(describe(failure)),
            Some(failure) => Some(failure.as_str()),
            None if !node.takes_changes() && !task.is_done() => Some("is out of contact"),
            None => (!is_ready).then_some("has not proved to be healthy"),
        };
        lack_of_proof = lack_of_proof.and(doubt.map(describe));
    }
    lack_of_proof
}

fn roll_back(builder: &mut PlanBuilder, target: UpgradeTarget, options: UpgradeOptions) -> Result<(), Failure> {
    let instance = builder.instance();
    let name = &instance.name;
    let may_concern_values = target == UpgradeTarget::Previous;
    if may_concern_values && builder.state.flows.has_unfinished_labels(&instance) {
        return Err(conflict(format!(
            "cannot roll back '{name}': its last change is a label; set that back with `longshore node label`, or add `--undo version`"
        )));
    }
    if may_concern_values && instance.rolls_back_secrets() {
        return builder.push(Step::BeginSecretRollback(options));
    }
    let advice = format!("choose one with `longshore flow upgrade {name} --to VERSION`");
    if instance.is_rolled_back() {
        return Err(conflict(format!(
            "nothing to undo: the last change of '{name}' was rolled back automatically, to version {}; for an earlier version, {advice}",
            instance.version
        )));
    }
    let Some(to) = instance.rollback_spec() else {
        return Err(conflict(format!("the instance '{name}' has no previous version; {advice}")));
    };
    builder.state.flows.check_rollback(&instance, to)?;
    mark_rolled_back(builder, &|number, _| number != to)?;
    builder.choose(to)?;
    if instance.running_rollout().is_none_or(|running| running.spec() != to || !running.is_rollback) {
        // A rollback may overcommit a worker: refusing it would leave a faulty version running.
        builder.state.flows.check_target(&instance, to)?;
        begin(builder, to, Purpose::Rollback, None)?;
    }
    builder.push(Step::SetOptions(options, false))
}

/// Marks the current specification and the target of the unfinished rollout, if the operator goes back from them.
fn mark_rolled_back(builder: &mut PlanBuilder, is_left: &dyn Fn(u32, &Specification) -> bool) -> Result<(), Failure> {
    let instance = builder.instance();
    let in_use = instance.unfinished_rollout().map(Rollout::spec).into_iter().chain([instance.spec()]);
    let mut left = in_use.filter(|number| is_left(*number, &instance.specification(*number)));
    left.try_for_each(|number| builder.set_warning(number, Some(VersionWarning::RolledBack)))
}

/// Starts a rollout, or gives the running one to the same target the command's options.
fn change(builder: &mut PlanBuilder, change: &Change) -> Result<(), Failure> {
    let Change { options, overrides, .. } = *change;
    let mut instance = Instance::clone(&builder.instance());
    let to = instance.find_or_add_spec(BTreeMap::new(), change.desired.clone());
    let is_new_target = to != instance.spec() && instance.unfinished_rollout().is_none_or(|last| last.spec() != to);
    set_freeze(builder, overrides, is_new_target)?;
    instance.change_freeze.clone_from(&builder.instance().change_freeze);
    let running = instance.running_rollout().filter(|running| running.spec() == to);
    let now = overrides.now || running.is_some_and(|running| running.now);
    if !running.is_some_and(Rollout::is_rollback) {
        define(builder, to, with_protections(&builder.state.flows, &instance, to, change, now))?;
    }
    if change.names_version {
        builder.choose(to)?;
    } else if running.is_none() {
        check_keeps_version(&builder.state.flows, &instance, &change.desired)?;
    }
    if let Some(running) = running
        && keeps_canary(&builder.state.flows, &instance, running, overrides.canary.as_ref())?
    {
        // Unlike an update, an upgrade inherits no stored option here.
        if change.is_upgrade && options.auto_rollback && running.is_rollback {
            return Err(conflict(format!(
                "`--auto-rollback` cannot apply: '{}' is already rolling back to that version",
                instance.name
            )));
        }
        let auto_rollback = options.auto_rollback && !running.is_rollback;
        return builder.push(Step::SetOptions(UpgradeOptions { auto_rollback, ..options }, now));
    }

    let flows: &Flows = &builder.state.flows;
    let Some(purpose) = purpose(flows, &instance, to, change) else { return Ok(()) };
    flows.check_target(&instance, to)?;
    if !change.names_placement && instance.running_rollout().is_none() {
        flows.check_keeps_adopted(&instance, to)?;
    }
    flows.check_room(&instance, to)?;
    let canary = resolve_canary(flows, &instance, to, overrides.canary.as_ref())?;
    begin(builder, to, purpose, canary)?;
    builder.push(Step::SetOptions(options, now))
}

/// Starts a rollout, and releases the pins that its placement excludes. The command's plan names that as a danger.
fn begin(builder: &mut PlanBuilder, to: u32, purpose: Purpose, canary: Option<Canary>) -> Result<(), Failure> {
    builder.push(Step::Begin(to, purpose, canary))?;
    let excluded = builder.state.flows.excluded_pins(&builder.instance());
    if excluded.is_empty() {
        return Ok(());
    }
    builder.push(Step::ReleasePins(excluded.iter().map(|pin| pin.node).collect()))
}

/// The purpose of the rollout that a command starts; `None` if every connected task has what it asks for.
fn purpose(flows: &Flows, instance: &Instance, to: u32, change: &Change) -> Option<Purpose> {
    let now = change.overrides.now;
    let freeze = instance.freeze();
    let is_behind = |task: &Task| {
        task.has_newer_data() || task.phase().is_some_and(|phase| phase.is_failure() || (now && phase == Phase::Staged))
    };
    let is_retried = |task: &Task| {
        (is_behind(task) && (change.is_upgrade || change.overrides.need_rollout()))
            || ((task.has_failed_adoption() || flows.catch_ups().is_kept(instance, task)) && change.names_version)
    };
    let retries_tasks = flows.placed_tasks(instance).any(|(task, node)| is_retried(task) && !freeze.matches(node));
    let has_stragglers = || {
        flows.catch_ups().is_halted(instance)
            || flows.catch_ups().stragglers(instance).any(|(_, node)| node.takes_changes())
    };
    match instance.unfinished_rollout() {
        _ if to != instance.spec() => Some(Purpose::Change),
        Some(last) if !last.is_retry => Some(Purpose::Change),
        Some(_) => Some(Purpose::Retry),
        None => (retries_tasks || has_stragglers()).then_some(Purpose::Retry),
    }
}

/// Applies a command's own freeze. That of an earlier command ends with the next change.
fn set_freeze(builder: &mut PlanBuilder, overrides: &RolloutOverrides, is_new_target: bool) -> Result<(), Failure> {
    let current = builder.instance().change_freeze.clone();
    let kept = current.clone().filter(|_| !is_new_target);
    let selector = overrides.freeze.clone().or(kept).filter(|text| !text.is_empty());
    selector.as_deref().map(Selector::parse_for_flow).transpose()?;
    if selector == current { Ok(()) } else { builder.push(Step::SetFreeze(selector)) }
}

/// Whether a running rollout already does what the given canary asks for. Another one starts the rollout again.
fn keeps_canary(
    flows: &Flows,
    instance: &Instance,
    running: &Rollout,
    given: Option<&Canary>,
) -> Result<bool, Failure> {
    match given {
        Some(Canary::Off) if running.pending_canary().is_some() => Err(conflict(format!(
            "`--no-canary` cannot apply: the rollout of '{0}' has started its canaries; continue it with `longshore flow promote {0}`",
            instance.name
        ))),
        None | Some(Canary::Off) => Ok(true),
        Some(_) => {
            let has_lost_its_canaries = running.awaits_promotion()
                && flows.placed_tasks(instance).all(|(task, _)| task.spec() != running.spec());
            Ok(running.canary.as_ref() == given && !has_lost_its_canaries)
        }
    }
}

/// Returns specification `to` with what a worker needs that gets it outside a wave.
fn with_protections(flows: &Flows, instance: &Instance, to: u32, change: &Change, now: bool) -> Specification {
    let current = instance.specification(instance.spec());
    let mut spec = instance.specification(to).into_owned();
    let auto_rollback = change.options.auto_rollback;
    if flows.specs().work_differs(instance, &current, &spec) {
        let inherited = if spec.version == current.version { current.protects_below } else { 0 };
        spec.protects_below = if auto_rollback { to } else { inherited };
        spec.auto_rollback = auto_rollback;
        spec.ignores_window = now;
    } else {
        // The protections belong to the rollout that brought this version and these arguments. Only a repetition of
        // that upgrade changes them.
        spec.protects_below = current.protects_below;
        spec.auto_rollback = current.auto_rollback;
        spec.ignores_window = current.ignores_window || now;
        let is_repetition = change.is_upgrade && instance.unfinished_rollout().is_none_or(|last| last.is_retry);
        if is_repetition && auto_rollback != (current.protects_below > 0) {
            spec.protects_below = if auto_rollback { to } else { 0 };
            spec.auto_rollback = auto_rollback;
        }
    }
    if change.overrides.now || flows.specs().work_differs(instance, &instance.base_spec(), &spec) {
        spec.outside_plan = flows.catch_ups().frozen_workers(instance);
    }
    if to != instance.spec() {
        let flow = flows.apps.flow_of(instance, spec.version);
        let is_job = flow.is_some_and(|(_, flow)| Lifetime::of(&flow.settings, true) == Lifetime::Job);
        spec.long_running = !is_job && is_long_running(flows, instance);
    }
    spec
}

/// Whether the instance's tasks keep running: none of its current specification has completed, and one runs or did so
/// at an earlier rollout.
pub(super) fn is_long_running(flows: &Flows, instance: &Instance) -> bool {
    let tasks = || flows.tasks.assigned(instance);
    let has_completed = instance.completed > 0
        || !instance.completed_partitions.is_empty()
        || tasks()
            .filter(|task| task.spec() == instance.spec())
            .any(|task| task.state() == TaskState::Complete && !flows.verdicts().of(task).is_failing());
    let mut statuses = tasks().filter_map(|task| task.status.as_ref()).filter(|status| status.schedule.is_none());
    let mut earlier = instance.unfinished_rollout().map(Rollout::spec).into_iter().chain([instance.spec()]);
    !has_completed
        && (statuses.any(|status| matches!(status.state, TaskState::Running | TaskState::Paused))
            || earlier.any(|number| instance.specification(number).long_running))
}

/// Refuses a change that names no version, but would take tasks away from that of a failed rollout or a lost one.
fn check_keeps_version(flows: &Flows, instance: &Instance, desired: &Specification) -> Result<(), Failure> {
    let names_args = desired.args != instance.base_spec().args;
    let would_revert = |task: &&Task| task.running_version() != desired.version || !names_args;
    if let Some(task) = flows.catch_ups().kept_tasks(instance).find(would_revert) {
        return Err(conflict(format!(
            "this change would give task {} the snapshot's version {} and arguments, in place of what it has run since before the restore; name the version that you want with `--app-version`, or apply your file",
            task.id, desired.version
        )));
    }
    let mut started = flows.specs().started(instance);
    for task in flows.tasks.of_instance(&instance.name).filter(|task| task.revision > instance.revision) {
        started.insert(task.running_spec());
        let is_connected = flows.nodes().node(task.node).is_some_and(|node| !node.is_disconnected());
        if !is_connected || matches!(task.phase(), None | Some(Phase::Switching)) {
            started.insert(task.spec());
        }
    }
    let is_newer =
        |spec: &&Specification| spec.version > desired.version && spec.chosen_revision > desired.chosen_revision;
    let Some(newer) = started.iter().filter_map(|number| instance.specs.get(number)).rfind(is_newer) else {
        return Ok(());
    };
    Err(conflict(format!(
        "this change would start version {0} on the data of version {1}, whose rollout has failed; add `--app-version {0}` or `--app-version {1}`, or run `longshore flow rollback {2}` first",
        desired.version, newer.version, instance.name
    )))
}

fn define(builder: &mut PlanBuilder, number: u32, spec: Specification) -> Result<(), Failure> {
    if builder.instance().specs.get(&number) == Some(&spec) {
        return Ok(());
    }
    builder.push(Step::DefineSpec(number, Box::new(spec)))
}

fn conflict(message: String) -> Failure {
    Failure::new(Code::Conflict, message)
}
