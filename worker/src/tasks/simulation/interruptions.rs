//! Rollouts and reboots interrupt nothing that could have been spared. The simulated processes show what works.

use super::MAX_SITES;
use super::app::{Behavior, LEDGER, REPORT, SITE_LABEL, TILL};
use super::coverage::Invariant;
use super::exclusions::Exclusion;
use super::task::Process;
use super::world::{REPORT_MS, World};
use longshore_state::{Batch, DesiredInstanceState, Instance, RolloutState, State, Task};
use longshore_wire::data::DataPolicy;
use longshore_wire::deployment::MIN_READY_TIME_MS;
use longshore_wire::task::DesiredNodeState;
use longshore_wire::verdict::STABLE_RUN_MS;

/// What these invariants remember of earlier steps.
#[derive(Debug, Default)]
pub(super) struct Interruptions {
    /// Since when each worker has had a till, but no process that is ready. A change of a label makes new neighbours,
    /// and starts these times again.
    pub(super) down_since: [Option<u64>; MAX_SITES],
    /// The rebooting machine that has the ledger's data, until the operator's next command.
    pub(super) awaited_ledger: Option<usize>,
    /// The workers that were frozen at the latest change of the till, if that had `--now`.
    pub(super) outside_plan: Vec<usize>,
}

/// Checks the latest step.
pub(super) fn check(world: &mut World) {
    for site in 0..world.sites.len() {
        let is_up = world.sites[site].is_hand_run()
            || process(world, site, TILL).is_some_and(|it| it.is_up(world.sites[site].host.now));
        let task = world.state().flows().tasks().at(TILL, world.sites[site].host.node);
        let is_expected = is_running(world, TILL) && task.is_some_and(Task::should_run);
        let since = &mut world.memory.interruptions.down_since[site];
        *since = if is_up || !is_expected { None } else { since.or(Some(world.now)) };
    }
    world.memory.interruptions.awaited_ledger.take_if(|site| world.sites[*site].is_powered);
    if let Some(home) = world.memory.interruptions.awaited_ledger {
        let is_released = world.state().flows().tasks().at(LEDGER, world.sites[home].host.node).is_none();
        world.coverage.reach_if(is_released, Invariant::DataWaitsForItsMachine);
        let runs = (0..world.sites.len()).any(|site| process(world, site, LEDGER).is_some());
        assert!(!runs, "a reboot has moved a task away from its data: site {home}");
    }
}

/// Checks a machine that is about to go down for `node reboot`.
pub(super) fn check_reboot(world: &mut World, site: usize) {
    world.memory.interruptions.awaited_ledger =
        world.memory.interruptions.awaited_ledger.or(has_ledger_data(world, site).then_some(site));
    let now = world.sites[site].host.now;
    for other in neighbours(world, site) {
        world.coverage.reach(Invariant::SiteHasOneRebootAtATime);
        assert!(!is_rebooting(world, other), "two machines of a site reboot together: {site} and {other}");
    }
    if !world.is_in_contact(site) {
        return;
    }
    world.coverage.reach_if(world.sites[site].task(REPORT).is_some(), Invariant::RebootSparesScheduledRun);
    let run = process(world, site, REPORT).filter(|_| is_running(world, REPORT));
    assert!(
        !run.is_some_and(|run| run.is_working(now) && run.age(now) > REPORT_MS),
        "a reboot ends a run: site {site}"
    );
    for process in world.sites[site].tasks.values().filter_map(|task| task.process.as_ref()) {
        world.coverage.reach(Invariant::RebootWaitsForChange);
        let is_stopping = process.replaced_at.is_some_and(|time| time + REPORT_MS < now);
        assert!(!is_stopping, "a reboot comes while a task is being replaced: site {site}");
    }
    assert!(
        !is_last_working(world, world.state(), site, Invariant::RebootSparesLastWorkingTask),
        "a reboot stops the last working task of its site: site {site}"
    );
}

/// Checks the tasks that a plan has let switch to another version.
pub(super) fn check_wave(world: &World, before: &State) {
    let Some(till) = world.state().flows().instances().get(TILL) else { return };
    for (site, worker) in world.sites.iter().enumerate() {
        let task = |state: &'_ State| state.flows().tasks().at(TILL, worker.host.node).cloned();
        let Some((old, new)) = task(before).zip(task(world.state())) else { continue };
        let runs_other = process(world, site, TILL)
            .is_some_and(|it| world.app.contents(it.spec.version) != world.app.contents(new.version));
        let is_new = old.is_staged() || old.version != new.version;
        if !runs_other || !is_new || new.is_staged() || new.version == old.running_version() {
            continue;
        }
        flags_cover_only_their_plan(world, till, site, &new);
        if !is_all_at_once(world, till, &new)
            && is_last_working(world, before, site, Invariant::RolloutSparesLastWorkingTask)
        {
            let cause = if neighbours(world, site).any(|it| is_rebooting(world, it)) { "reboots" } else { "is down" };
            panic!("a rollout stops the last working task of its site while another {cause}: site {site}");
        }
    }
}

/// Whether the operator may have asked for this task's change with `--batch 100%`.
fn is_all_at_once(world: &World, till: &Instance, task: &Task) -> bool {
    match till.rollout.as_ref().filter(|it| it.spec() == task.spec() && it.state != RolloutState::Failed) {
        Some(rollout) => rollout.options.batch == Batch::Percent(100),
        None => world.memory.had_full_batch,
    }
}

/// A site that was frozen during a change with `--now` later catches up in its window.
fn flags_cover_only_their_plan(world: &World, till: &Instance, site: usize, task: &Task) {
    let is_catch_up = till.rollout.as_ref().is_some_and(|it| it.state == RolloutState::Complete && !it.is_rollback());
    let has_window = till.window.is_some() && !task.leased && task.version > task.running_version();
    if world.memory.interruptions.outside_plan.contains(&site) && is_catch_up && has_window {
        world.coverage.reach(Invariant::FlagsCoverOnlyTheirPlan);
        let deployment = world.state().flows().deployments().of(task).unwrap();
        assert!(deployment.window.is_some(), "an old `--now` switches an unfrozen site: site {site}");
    }
}

/// Whether a till works, while the cluster can know that all others of its site do not. `before` is the state from
/// which the cluster has decided to interrupt it.
fn is_last_working(world: &World, before: &State, site: usize, invariant: Invariant) -> bool {
    if !is_running(world, TILL) || !world.is_in_contact(site) || !works(world, site) {
        return false;
    }
    let is_down = |other: usize| {
        let down_since = world.memory.interruptions.down_since[other];
        let has_lasted = down_since.is_some_and(|it| it + REPORT_MS < world.now);
        let has_exited = before.flows().tasks().at(TILL, world.sites[other].host.node).is_some_and(Task::is_done);
        !world.coverage.excludes(Exclusion::ExitPassesAsJob, has_exited)
            && ((down_since.is_some() && is_rebooting(world, other)) || (has_lasted && world.is_in_contact(other)))
    };
    let others = Vec::from_iter(neighbours(world, site));
    world.coverage.reach_if(!others.is_empty(), invariant);
    !others.is_empty() && others.into_iter().all(is_down)
}

/// Whether another till of this one's site does not work. That fault lasts until the operator repairs it.
pub(super) fn has_broken_neighbour(world: &World, site: usize) -> bool {
    let mut tills = neighbours(world, site)
        .filter(|other| !world.sites[*other].task(TILL).is_some_and(|it| it.machine.specs.is_hand_run()));
    tills.any(|other| process(world, other, TILL).is_none_or(|it| it.behavior != Behavior::Works))
}

/// Whether a till has worked for so long that its earlier failures no longer count.
pub(super) fn works(world: &World, site: usize) -> bool {
    let now = world.sites[site].host.now;
    let is_proven = |process: &Process| {
        let has_failed = world.sites[site].task(TILL).is_some_and(|task| task.machine.status(now).restarts > 0);
        process.age(now) > REPORT_MS + if has_failed { STABLE_RUN_MS } else { MIN_READY_TIME_MS }
    };
    process(world, site, TILL).is_some_and(|process| process.is_working(now) && is_proven(process))
}

/// The other workers that should run a till in the site of this one's till.
pub(super) fn neighbours(world: &World, site: usize) -> impl Iterator<Item = usize> {
    let state = world.state();
    let per =
        state.flows().instances().get(TILL).and_then(|till| till.for_placement().per.clone().or(till.per.clone()));
    let site_of = move |site: usize| {
        let node = state
            .nodes()
            .node(world.sites[site].host.node)
            .filter(|node| node.desired_state != DesiredNodeState::Drained)?;
        state.flows().tasks().at(TILL, node.id).filter(|task| task.should_run())?;
        node.group(per.as_deref().unwrap_or(SITE_LABEL))
    };
    let own = site_of(site);
    (0..world.sites.len()).filter(move |other| *other != site && own.is_some() && site_of(*other) == own)
}

fn is_rebooting(world: &World, site: usize) -> bool {
    let is_forgotten = || world.coverage.excludes(Exclusion::LostByRestore, world.memory.had_restore);
    !world.sites[site].is_powered && !is_forgotten()
}

/// Whether the ledger runs here on data that must be kept, and no command is taking it away.
fn has_ledger_data(world: &World, site: usize) -> bool {
    let (state, worker) = (world.state(), &world.sites[site]);
    let now = worker.host.now;
    let Some(ledger) = state.flows().instances().get(LEDGER) else { return false };
    process(world, site, LEDGER).is_some_and(|it| it.is_working(now) && it.age(now) > REPORT_MS)
        && world.is_in_contact(site)
        && worker.data[LEDGER].policy == DataPolicy::Keep
        && !world.app.scratch_versions.contains(&ledger.version)
        && ledger.unfinished_rollout().is_none()
        && state.nodes().node(worker.host.node).is_some_and(|node| node.desired_state == DesiredNodeState::Ready)
}

fn is_running(world: &World, instance: &str) -> bool {
    world.state().flows().instances().get(instance).is_some_and(|it| it.desired_state == DesiredInstanceState::Running)
}

pub(super) fn process<'a>(world: &'a World, site: usize, instance: &str) -> Option<&'a Process> {
    world.sites[site].task(instance)?.process.as_ref()
}
