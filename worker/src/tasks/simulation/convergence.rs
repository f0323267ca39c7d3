//! The last part of a run: the faults end, and the sites must converge. This takes two phases.
//!
//! 1. Every site reconnects, every instance is resumed, and the operator does nothing. Every rollout must end or await promotion.
//!    Each task must then run its desired version with the newest secrets, or the cluster must show why it does not.
//! 2. The operator repairs what only an operator can, and every site must run the newest version that works there:
//!    - Every freeze ends.
//!    - A right value is put for each secret entry, if any value is wrong, missing or outdated.
//!    - A canary of the till is promoted, because an upgrade would inherit its placement.
//!    - The till is upgraded to each version that is the newest to work on some site, oldest first, and then to the
//!      newest version of all. Each upgrade uses `--auto-rollback --now --no-canary`, and tolerates every failure.
//!    - If a failed move has left an instance with a selector that matches no worker, the upgrade also clears it.
//!    - The ledger, which has no local rollback, is upgraded to the newest version that works on its site.
//!    - A rollout of the ledger that already awaited promotion at that version is promoted.
//!
//! The operator never restarts a task, and changes no label.

use super::app::{Behavior, LEDGER, PRINTER_LABEL, REPORT, SECRETS, SITE_LABEL, TILL};
use super::coverage::Invariant;
use super::exclusions::Exclusion;
use super::operator::{DEADLINE_MS, Earlier, Operator, Value, secret_name};
use super::settling::{is_held_back, settle, waits_for_neighbour};
use super::site::Host;
use super::task::Task as WorkerTask;
use super::world::World;
use longshore_state::{
    Batch, Canary, Command, DesiredInstanceState, Instance, Rollout, RolloutOptions, RolloutOverrides, RolloutState,
    SecretRollout, Task, Update, UpgradeOptions, UpgradeTarget,
};
use longshore_wire::deployment::{NO_SECRET_VALUE, Phase};
use longshore_wire::kv::KvRequest;
use longshore_wire::rights::TopicRight;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::verdict::{Cause, Verdict};
use longshore_wire::worker::Fence;
use std::collections::BTreeSet;

/// One task, as the cluster records it and as it is on its site.
struct Placed<'a> {
    world: &'a World,
    instance: &'a Instance,
    /// The task as the cluster state records it.
    record: &'a Task,
    host: &'a Host,
    /// The task as it is on the simulated worker.
    actual: &'a WorkerTask,
}

/// Ends the faults, and checks both phases. Panics if a check fails.
pub(super) fn check(operator: &mut Operator) {
    operator.world.trace(format_args!("the faults end"));
    for site in 0..operator.world.sites.len() {
        operator.world.repair_runtime(site);
        operator.world.connect(site);
        operator.set_state(site, DesiredNodeState::Ready);
    }
    for instance in operator.instances.clone() {
        operator.set_instance(instance, DesiredInstanceState::Running);
    }
    if operator.world.state().flows().instances().get(TILL).unwrap().adopt_after.is_some() {
        operator.world.run_for(DEADLINE_MS);
        operator.send(Command::ReleaseInstance(TILL.to_owned()));
    }
    settle(operator.world);
    for task in placed_tasks(operator.world) {
        outdated_secrets_are_reported(&task);
        running_version_is_reported(&task);
        missed_version_is_explained(&task);
        secrets_are_newest_unless_held_back(&task);
        erased_values_are_gone(&task);
        frozen_task_keeps_its_rights(&task);
        past_crash_halts_no_catch_up(&task);
        exclusive_process_may_write(&task);
        dead_task_is_not_shown_as_fine(&task);
        if operator.always_rolls_back && !task.passes_as_job() {
            site_keeps_its_service(&task);
        }
    }
    operator.world.trace(format_args!("the operator repairs"));
    thaw(operator);
    repair_secrets(operator);
    if operator
        .world
        .state()
        .flows()
        .instances()
        .get(TILL)
        .unwrap()
        .rollout
        .as_ref()
        .is_some_and(Rollout::awaits_promotion)
    {
        operator.promote(TILL, true);
        settle(operator.world);
    }
    upgrade_to_working_versions(operator);
    for task in placed_tasks(operator.world) {
        running_version_is_reported(&task);
        exclusive_process_may_write(&task);
        runs_newest_working_version(&task);
    }
}

/// The cluster shows the version that a task's process runs, or one that differs only in unwatched files.
fn running_version_is_reported(task: &Placed) {
    let Some(process) = &task.actual.process else { return };
    let (shown, actual) = (task.record.running_version(), process.spec.version);
    let app = &task.world.app;
    task.world.coverage.reach(Invariant::RunningVersionIsReported);
    assert!(app.contents(shown) == app.contents(actual), "the wrong version is shown: {task}: {shown}, not {actual}");
}

/// A frozen task may still append to its topic, although later versions have renamed that.
fn frozen_task_keeps_its_rights(task: &Placed) {
    let Placed { world, instance, record, .. } = *task;
    let is_frozen = instance.freeze().matches(world.state().nodes().node(record.node).unwrap());
    let Some(process) = task.actual.process.as_ref().filter(|_| is_frozen) else { return };
    if !world.coverage.excludes(Exclusion::LostByRestore, world.memory.had_restore) {
        world.coverage.reach_if(process.spec.version != instance.version, Invariant::FrozenTaskKeepsItsRights);
        let topic = world.app.contents(process.spec.version).topic();
        let right = world.state().flows().rights().check_topic_right(record, &topic, TopicRight::Append);
        assert!(right.is_ok(), "a frozen task has lost a right: {task}: {right:?}");
    }
}

/// A task that has crashed once after a rollout, and works again, keeps no other task from catching up.
fn past_crash_halts_no_catch_up(task: &Placed) {
    let Some(((crashed, revision), rollout)) =
        task.world.memory.unrelated_crash.as_ref().zip(task.instance.rollout.as_ref())
    else {
        return;
    };
    let works =
        task.actual.process.as_ref().is_some_and(|it| it.is_working(task.host.now) && it.spec.version == rollout.to);
    if *crashed == task.record.id && *revision == rollout.revision && works {
        task.world.coverage.reach(Invariant::PastCrashHaltsNoCatchUp);
        let is_blamed = rollout.failures == 1 && rollout.failed_task.as_ref() == Some(crashed);
        assert!(
            !(is_blamed && task.world.state().flows().catch_ups().is_halted(task.instance)),
            "a past crash halts a catch-up: {task}"
        );
    }
}

/// A server without a working process has neither the verdict `Healthy` nor, if it is known as one, `Completed`.
fn dead_task_is_not_shown_as_fine(task: &Placed) {
    let is_fine = match task.world.state().flows().verdicts().of(task.record) {
        Verdict::Healthy => task.instance.name != REPORT,
        Verdict::Completed => task.world.app.has_health_check || task.actual.machine.spec().long_running,
        Verdict::Pending | Verdict::Failed(_) => false,
    };
    task.world
        .coverage
        .reach_if(task.instance.name != REPORT && task.actual.process.is_none(), Invariant::DeadTaskIsNotShownAsFine);
    assert!(!is_fine || task.actual.process.is_some(), "a dead task is shown as fine: {task}");
}

/// After a complete rollout, a task runs its target, or the cluster says why not.
fn missed_version_is_explained(task: &Placed) {
    let is_complete = task.instance.rollout.as_ref().is_none_or(|rollout| rollout.state == RolloutState::Complete);
    // A process that ended in a lost history runs no version, and a worker before 0.6.0 does not call that a failure.
    if is_complete && task.record.running_version() != task.instance.version {
        task.world.coverage.reach(Invariant::MissedVersionIsExplained);
        let awaits_end_of_run = task.instance.name == REPORT
            && task.actual.process.is_some()
            && task.record.change().is_some_and(|change| change.phase == Phase::AfterRun);
        assert!(
            task.world.state().flows().verdicts().change_failure(task.record).is_some()
                || is_held_back(task.world, task.record)
                || awaits_end_of_run,
            "a missed version is not explained: {task}"
        );
    }
}

/// The cluster names every secret of which a process lacks the newest value.
fn outdated_secrets_are_reported(task: &Placed) {
    let reported = task.world.state().flows().resolver().outdated_secrets(task.record);
    for name in task.outdated_secrets() {
        task.world.coverage.reach(Invariant::OutdatedSecretIsExplained);
        assert!(reported.iter().any(|it| it.declared == name), "an older secret is not reported: {task}: {name}");
    }
}

/// A process has the newest values, unless their rollout has failed or was rolled back, or it cannot start with them.
fn secrets_are_newest_unless_held_back(task: &Placed) {
    let Some(name) = task.outdated_secrets().next() else { return };
    let instance = task.instance;
    let last = instance.secret_rollout.as_ref();
    // A revocation may have followed the rollout that failed.
    let is_wrong = |site: &super::site::Site| {
        site.task(&instance.name).is_some_and(|other| {
            let change = other.machine.status(site.host.now).deployment.and_then(|it| it.secrets_change);
            task.world.app.has_wrong_value(other.machine.spec())
                || other.is_failing(site.host.now)
                || change.is_some_and(|change| change.phase.is_failure())
        })
    };
    let has_failed = last.is_some_and(SecretRollout::holds_values_back) || task.world.sites.iter().any(is_wrong);
    let newest = &task.world.app.values[&task.newest_value(name).unwrap()];
    let was_rolled_back = newest.rolled_back_on.contains(instance.name.as_str());
    let active = task.actual.machine.spec();
    let can_restart = task.host.render(task.world.app.contents(active.version)).is_ok()
        && active.secrets.values().all(|version| *version != NO_SECRET_VALUE);
    assert!(
        has_failed || was_rolled_back || !can_restart || waits_for_neighbour(task.world, instance),
        "an older secret stays without a rollback: {task}: {name}"
    );
}

/// A worker stores no value that was revoked or removed, or is another site's.
fn erased_values_are_gone(task: &Placed) {
    let own_selector = task.site_label().map(|site| format!("{SITE_LABEL}={site}"));
    task.world.coverage.reach_if(task.world.app.values.values().any(|it| it.is_erased), Invariant::ErasedValuesAreGone);
    for version in &task.actual.stored_values {
        let value = &task.world.app.values[version];
        let is_own = value.secret.selector.is_empty() || Some(&value.secret.selector) == own_selector.as_ref();
        // A task that has been moved to another site keeps its values until its wave.
        let awaits_wave = task.record.outdated_labels().any(|name| name == SITE_LABEL);
        assert!(
            (is_own || awaits_wave) && !value.is_erased,
            "a worker retains a value that it must erase: {task}: {version}"
        );
    }
}

/// Asserts that the cluster still accepts the writes of a working exclusive process, even if it has outlived a
/// deployment.
fn exclusive_process_may_write(task: &Placed) {
    let Some(process) = task.actual.process.as_ref().filter(|_| task.record.leased) else { return };
    task.world.coverage.reach(Invariant::ExclusiveProcessMayWrite);
    let write = Box::new(Command::Kv(KvRequest::put("key", "value")));
    let fence = Fence { revision: process.spec.revision, partition: None };
    let mut cluster = super::Cluster::new(task.world.state().without_outcomes());
    let outcome = cluster.apply(Command::Fenced { task: task.record.id.clone(), fence, write }, task.world.now);
    assert!(outcome.is_ok() || !process.is_working(task.host.now), "a write is rejected: {task}: {outcome:?}");
}

/// Asserts that, under auto-rollback, a non-exclusive task works for as long as the version that last worked on its
/// worker still can.
fn site_keeps_its_service(task: &Placed) {
    let Some(proven) = task.world.sites[task.host.site].data[&task.instance.name].proven_version else { return };
    if task.instance.name != TILL {
        return;
    }
    let app = &task.world.app;
    // A wave may have given this task a wrong value. `values` checks that it reaches no more than that wave.
    let mut startable = task.actual.machine.specs.startable();
    let has_right_values = app.contents(proven).secrets().iter().all(|name| task.newest_value(name).is_some())
        && startable.all(|spec| !app.has_wrong_value(spec) && spec.secrets.values().all(|it| *it != NO_SECRET_VALUE));
    let verdict = task.world.state().flows().verdicts().of(task.record);
    let is_blocked =
        verdict.fault().is_some_and(|fault| task.actual.machine.specs.is_new || fault.cause == Cause::NewerData);

    let is_unprotected =
        task.world.memory.has_lost_versions || (task.world.memory.had_restore && !task.actual.has_trial);
    let coverage = &task.world.coverage;
    if works(task.world, task.host, proven)
        && has_right_values
        && !coverage.excludes(Exclusion::LostByRestore, is_unprotected)
        && !coverage.excludes(Exclusion::NothingToRollBack, is_blocked)
    {
        coverage.reach(Invariant::SiteKeepsItsService);
        assert!(task.is_working(), "a site has lost its service: {task}: version {proven} would work");
    }
}

fn runs_newest_working_version(task: &Placed) {
    // Without a local rollback, the task stays on the last version that was tried.
    if task.instance.name == REPORT || task.passes_as_job() {
        return;
    }
    let expected = newest_working_version(task.world, task.host);

    if task.hangs_later(expected) {
        return;
    }
    task.world.coverage.reach(Invariant::NewestWorkingVersionRuns);
    assert!(task.is_working(), "a task does not work after the repair: {task}");
    // A task that has not been given a label's failed removal can still run the versions that need the label.
    let keeps_labels = task.record.outdated_labels().next().is_some()
        && task.instance.secret_rollout.as_ref().is_some_and(SecretRollout::holds_values_back);
    let version = task.record.running_version();
    assert!(
        version == expected || (keeps_labels && version > expected),
        "a newer version would work: {task}: version {expected}"
    );
    assert!(task.outdated_secrets().next().is_none(), "a secret is outdated after the repair: {task}");
}

fn thaw(operator: &mut Operator) {
    for name in operator.instances.clone() {
        let stored = operator.world.state().flows().instances().get(name).unwrap().rollout_defaults.clone();
        let update = Update {
            instance: name.to_owned(),
            rollout_defaults: Some(RolloutOptions { freeze: None, ..stored }),
            overrides: RolloutOverrides { freeze: Some(String::new()), ..RolloutOverrides::default() },
            ..Update::default()
        };
        assert!(operator.send(Command::Update(Box::new(update))));
    }
}

/// Stores a working value for every secret entry if any value is wrong, missing or outdated, and waits for the
/// rollouts.
fn repair_secrets(operator: &mut Operator) {
    let world = &*operator.world;
    let needs_repair = world.app.values.values().any(|value| value.is_wrong || !value.rolled_back_on.is_empty())
        || SECRETS.iter().any(|name| world.app.newest_value(name, None).is_none())
        || world
            .state()
            .flows()
            .instances()
            .iter()
            .filter_map(|it| it.secret_rollout.as_ref())
            .any(|last| holds_values_back(&last.rollout))
        || placed_tasks(world).any(|task| task.outdated_secrets().next().is_some());
    if !needs_repair {
        return;
    }
    let site_entries = world.state().flows().secrets().iter().map(|stored| &stored.secret);
    let mut entries: Vec<_> = site_entries.filter(|secret| !secret.selector.is_empty()).cloned().collect();
    entries.extend(SECRETS.map(|name| secret_name(name, None)));
    for secret in entries {
        operator.put(secret, Value::Right, Earlier::Revoke);
    }
    settle(operator.world);
}

/// Upgrades the instances so that each simulated worker ends up on the newest version that works there.
fn upgrade_to_working_versions(operator: &mut Operator) {
    let world = &*operator.world;
    let mut versions: BTreeSet<u32> =
        world.sites.iter().map(|site| newest_working_version(world, &site.host)).collect();
    versions.extend(world.versions().pop());
    let ledger_version = upgrade_ledger(operator, None);
    for version in versions {
        upgrade(operator, TILL, version);
        settle(operator.world);
    }
    // A reboot that has waited for a broken till may have moved the ledger since.
    upgrade_ledger(operator, ledger_version);
}

/// Upgrades the ledger to the newest version that works on its site, unless that is `current`. Returns that version.
fn upgrade_ledger(operator: &mut Operator, current: Option<u32>) -> Option<u32> {
    let ledger = placed_tasks(operator.world).find(|task| task.instance.name == LEDGER)?;
    let version = newest_working_version(operator.world, ledger.host);
    if current != Some(version) {
        upgrade(operator, LEDGER, version);
        settle(operator.world);
    }
    Some(version)
}

/// Upgrades an instance on all workers at once, and promotes the rollout if it awaits promotion.
fn upgrade(operator: &mut Operator, instance: &str, version: u32) {
    let running = |operator: &Operator| {
        let rollout = operator.world.state().flows().instances().get(instance).unwrap().rollout.clone();
        rollout.filter(|it| it.state == RolloutState::Running && it.to == version)
    };
    // A rollback may still wait for a broken neighbour. It has nothing to return to.
    let is_rolling_back = running(operator).is_some_and(|it| it.is_rollback());
    let batch = Batch::Percent(100);
    let options = UpgradeOptions {
        batch,
        max_failures: usize::MAX,
        deadline_ms: DEADLINE_MS,
        min_ready_ms: None,
        // The ledger's version works, but a till may still take its machine down.
        auto_rollback: instance == TILL && !is_rolling_back,
    };
    let to = UpgradeTarget::Version(version);
    // So may a canary, and `--no-canary` is refused until it has been promoted.
    if running(operator).is_some_and(|it| it.pending_canary().is_some() && !it.awaits_promotion()) {
        let overrides = RolloutOverrides { now: true, ..RolloutOverrides::default() };
        assert!(operator.roll_out(Command::Upgrade { instance: instance.to_owned(), to, options, overrides }));
        settle(operator.world);
    }
    if running(operator).is_some_and(|it| it.awaits_promotion()) {
        operator.promote(instance, true);
    }
    let overrides = RolloutOverrides { canary: Some(Canary::Off), now: true, ..RolloutOverrides::default() };
    let instance = instance.to_owned();
    if operator.roll_out(Command::Upgrade { instance: instance.clone(), to, options, overrides: overrides.clone() }) {
        return;
    }
    let world = &*operator.world;
    let has_printer = world.sites.iter().any(|site| site.host.labels.get(PRINTER_LABEL).is_some());
    let needs_printer = world.state().flows().instances().get(&instance).unwrap().selector == PRINTER_LABEL;
    assert!(needs_printer && !has_printer, "an upgrade is refused");
    let (version, selector) = (Some(version), Some(String::new()));
    let update = Update { instance, version, selector, options, overrides, ..Update::default() };
    assert!(operator.roll_out(Command::Update(Box::new(update))));
}

/// Whether a version renders and passes its trial on a site, given the right secret values.
fn works(world: &World, host: &Host, version: u32) -> bool {
    let contents = world.app.contents(version);
    matches!(contents.behavior(host.site), Behavior::Works | Behavior::Hangs) && host.render(contents).is_ok()
}

fn newest_working_version(world: &World, host: &Host) -> u32 {
    world.versions().into_iter().rfind(|version| works(world, host, *version)).unwrap()
}

/// The tasks that are both in the state and on their sites.
fn placed_tasks(world: &World) -> impl Iterator<Item = Placed<'_>> {
    world.sites.iter().flat_map(move |site| {
        world.state().flows().tasks().on(site.host.node).filter_map(move |record| {
            let instance = world.state().flows().instances().get(&record.instance)?;
            Some(Placed { world, instance, record, host: &site.host, actual: site.tasks.get(&record.id)? })
        })
    })
}

impl Placed<'_> {
    /// Whether a version has exited with code 0, and the worker cannot have known that it must keep running. No
    /// rollback returns to what a job has replaced.
    fn passes_as_job(&self) -> bool {
        let is_told = !self.world.memory.had_idle_rollout;
        let has_exited = self.world.sites[self.host.site].data[&self.instance.name].has_exited_at_start;
        self.world
            .coverage
            .excludes(Exclusion::ExitPassesAsJob, has_exited && !is_told && !self.world.app.has_health_check)
    }

    fn is_working(&self) -> bool {
        self.hangs_later(self.actual.machine.spec().version)
            || self.actual.process.as_ref().is_some_and(|process| process.is_working(self.host.now))
    }

    fn hangs_later(&self, version: u32) -> bool {
        let behavior = self.world.app.contents(version).behavior(self.host.site);
        self.world.coverage.excludes(Exclusion::HangsLater, behavior == Behavior::Hangs)
    }

    fn site_label(&self) -> Option<&str> {
        self.host.labels.get(SITE_LABEL).flatten()
    }

    /// Returns the version of the newest value of the secret `name` that applies to this task's worker.
    fn newest_value(&self, name: &str) -> Option<u64> {
        self.world.app.newest_value(name, self.site_label())
    }

    /// The secrets for which there is a newer value than the task's process has.
    fn outdated_secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.actual.process.iter().flat_map(|process| &process.spec.secrets);
        let outdated = secrets.filter(|(name, version)| self.newest_value(name).is_some_and(|it| it != **version));
        outdated.map(|(name, _)| name.as_str())
    }
}

impl std::fmt::Display for Placed<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} on site {}", self.instance.name, self.host.site)
    }
}

/// Whether a rollout of secrets has failed, or has too many failures for returning workers to catch up.
pub(super) fn holds_values_back(rollout: &Rollout) -> bool {
    rollout.state == RolloutState::Failed || rollout.failures > rollout.options.max_failures
}
