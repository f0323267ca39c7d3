//! What must hold after every step. The checks look at the simulated processes, not at what the workers report.

use super::MAX_SITES;
use super::alerts::{self, Service};
use super::app::{App, Behavior, LEDGER, SITE_LABEL, TILL};
use super::convergence::holds_values_back;
use super::coverage::{Coverage, Invariant};
use super::exclusions::Exclusion;
use super::interruptions::{self, Interruptions};
use super::site::Message;
use super::stops::Expectation;
use super::task::Transition;
use super::world::World;
use longshore_state::{Batch, RolloutState, State, Task};
use longshore_wire::TaskId;
use longshore_wire::data::DataPolicy;
use longshore_wire::deployment::Phase;
use longshore_wire::task::{TaskSpec, TaskState};
use longshore_wire::verdict::Verdict;
use longshore_wire::worker::LEASE_TERM_MS;
use std::collections::{BTreeMap, BTreeSet};

/// What the invariants remember of earlier steps.
#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Each site, instance and secret version with which a process has started.
    used_values: BTreeSet<(usize, String, u64)>,
    /// For each instance, the newest secret version at the last time that one of its rollouts of values had failed.
    failed_values: BTreeMap<String, u64>,
    /// Each instance, with the versions that the operator has allowed it to leave for an older one.
    pub(super) leavable_versions: BTreeSet<(String, u32)>,
    /// Whether the cluster has had the level of the floor.
    pub(super) began_at_floor: bool,
    pub(super) had_restore: bool,
    /// The tasks that the last restored snapshot was about to end.
    pub(super) stopping_in_snapshot: BTreeSet<TaskId>,
    /// The sites that must have a till whatever happens to their labels and machines.
    pub(super) shops: BTreeSet<usize>,
    pub(super) has_lost_versions: bool,
    /// Whether a rollout has started while no task of its instance was running.
    pub(super) had_idle_rollout: bool,
    /// The tasks that worked when a wave took them, each with that wave's rollout.
    pub(super) released: BTreeMap<TaskId, u64>,
    /// The tasks that were failing before the unfinished rollouts reached them.
    already_failing: BTreeSet<TaskId>,
    /// Whether the operator has used `--batch 100%`.
    pub(super) had_full_batch: bool,
    /// The last task that has crashed once, and the rollout that was complete without a failure by then.
    pub(super) unrelated_crash: Option<(TaskId, u64)>,
    pub(super) services: [Service; MAX_SITES],
    pub(super) adoptions: super::adoptions::Adoptions,
    pub(super) images: super::images::Images,
    pub(super) interruptions: Interruptions,
    pub(super) pins: super::pins::Pins,
    pub(super) expected_starts: Vec<Expectation>,
    /// How often the process of each site and revision has taken its machine down while it could be rolled back.
    pub(super) machine_crashes: BTreeMap<(usize, u64), u32>,
}

/// A change of a process in the latest step.
struct Observation {
    /// The index of the simulated worker on which the process has changed.
    site: usize,
    instance: String,
    transition: Transition,
}

/// Checks the latest step. Panics if it has violated an invariant.
pub(super) fn check(world: &mut World) {
    note_failed_values(world);
    for observation in take_observations(world) {
        working_process_is_stopped_only_for_a_prepared_one(&observation, &world.coverage);
        secrets_move_forward(&observation, world);
        connected_site_keeps_its_lease(&observation, world);
        older_version_starts_only_on_request(&observation, world);
    }
    data_is_scratch_only_while_its_version_says_so(world);
    exclusive_task_runs_at_most_once(world);
    interruptions::check(world);
    super::pins::check(world);
    alerts::check(world);
    super::conditions::check(world);
    super::adoptions::check(world);
    super::images::check(world);
}

/// A revoked or removed value never leaves the cluster again.
pub(super) fn erased_value_is_not_sent(message: &Message, app: &App, coverage: &Coverage) {
    let Message::Deploy(_, values) = message else { return };
    coverage.reach_if(app.values.values().any(|value| value.is_erased), Invariant::ErasedValueIsNotSent);
    for version in values {
        assert!(!app.values[version].is_erased, "an erased value was sent: {version} in {message}");
    }
}

/// One command never has all working tasks of a site restart, if there are several, unless the batch is 100 %.
pub(super) fn wave_leaves_each_site_a_task(world: &World, before: &State) {
    let state = world.state();
    let Some(rollout) = state.flows().instances().get(TILL).and_then(|till| till.rollout.as_ref()) else { return };
    let has_changed = before.flows().instances().get(TILL).and_then(|till| till.rollout.as_ref()) != Some(rollout);
    let of_secrets = state.flows().instances().get(TILL).and_then(|till| Some(&till.secret_rollout.as_ref()?.rollout));
    let is_all_at_once = of_secrets
        .into_iter()
        .filter(|it| it.state == RolloutState::Running)
        .chain([rollout])
        .any(|it| it.options.batch == Batch::Percent(100));
    if !has_changed || is_all_at_once {
        return;
    }
    let per =
        state.flows().instances().get(TILL).and_then(|till| till.for_placement().per.clone().or(till.per.clone()));
    let mut restarts = BTreeMap::<_, Vec<bool>>::new();
    for old in before.flows().tasks().of_instance(TILL) {
        let Some(new) = state.flows().task(&old.id) else { continue };
        let node = before.nodes().node(old.node).unwrap();
        let is_ready = old.state() == TaskState::Running && !node.is_disconnected();
        let is_stable = old.current_status().is_some_and(|status| {
            status.restarts == 0 && status.deployment.as_ref().is_none_or(|it| it.secrets_change.is_none())
        });
        if let Some(site) = node.group(per.as_deref().unwrap_or(SITE_LABEL)) {
            restarts.entry(site).or_default().push(is_ready && is_stable && is_released(&world.app, old, new));
        }
    }
    for (site, restarts) in restarts {
        world.coverage.reach_if(restarts.len() > 1 && restarts.contains(&true), Invariant::WaveLeavesEachSiteATask);
        assert!(restarts.len() == 1 || restarts.contains(&false), "a wave takes all tasks of a site: {site}");
    }
}

/// A rollout and its catch-up take no frozen task, and bring a version that does not work to no more working sites than
/// one wave and the tolerated failures. A switch of which the cluster has not learned, as in the window of an offline
/// site, is the only exception.
pub(super) fn bad_version_stays_within_one_wave(world: &mut World, before: &State) {
    let World { cluster, memory, app, sites, coverage, .. } = world;
    let (state, flows) = (&cluster.state, cluster.state.flows());
    let Some((till, rollout)) = flows.instances().get(TILL).and_then(|till| Some((till, till.rollout.as_ref()?)))
    else {
        return;
    };
    memory.released.retain(|task, revision| *revision == rollout.revision && flows.task(task).is_some());
    let mut newly_released = Vec::new();
    for old in before.flows().tasks().of_instance(TILL).filter(|old| old.current_status().is_some()) {
        let (verdict, has_failed) =
            (before.flows().verdicts().of(old), before.flows().verdicts().change_failure(old).is_some());
        if (verdict.is_failing() || has_failed) && !memory.released.contains_key(&old.id) {
            memory.already_failing.insert(old.id.clone());
        }
        let Some(new) = flows.task(&old.id).filter(|new| is_released(app, old, new)) else { continue };
        if new.runs_desired_spec() || (new.spec() == old.spec() && !old.is_staged()) {
            continue;
        }
        let has_freeze = till.change_freeze.is_some() || till.rollout_defaults.freeze.is_some();
        coverage.reach_if(has_freeze, Invariant::FrozenTaskKeepsItsSpecification);
        assert!(!till.freeze().matches(state.nodes().node(new.node).unwrap()), "a frozen task changes: {}", new.id);
        if verdict == Verdict::Healthy && !has_failed && new.version == rollout.to && !rollout.is_rollback() {
            memory.released.insert(new.id.clone(), rollout.revision);
            newly_released.push(&new.id);
        }
    }
    if newly_released.is_empty() {
        return;
    }
    let is_exposed = |task: &&Task| {
        let site = sites.iter().position(|site| site.host.node == task.node);
        let behavior = site.map(|site| app.contents(rollout.to).behavior(site));
        let is_excused = || coverage.excludes(Exclusion::AlreadyFailing, memory.already_failing.contains(&task.id));
        let has_switched =
            task.change().map_or(task.runs_desired_spec(), |change| change.phase == Phase::RolledBack && !is_excused());
        matches!(behavior, Some(Behavior::CrashesAtStart | Behavior::CrashesWhenReady | Behavior::NeverReady))
            && memory.released.contains_key(&task.id)
            && (has_switched || newly_released.contains(&&task.id))
    };
    let exposed = flows.placed_tasks(till).map(|(task, _)| task).filter(is_exposed).count();
    let limit = rollout.options.batch.size_for(sites.len()).saturating_add(rollout.options.max_failures);
    coverage.reach_if(exposed > 0 && limit < sites.len(), Invariant::BadVersionStaysWithinOneWave);
    assert!(exposed <= limit, "a bad version reaches too many sites: {exposed} of {limit}");
}

/// Whether a command has let a task switch to other contents.
fn is_released(app: &App, old: &Task, new: &Task) -> bool {
    !new.is_staged()
        && (old.is_staged() || new.revision > old.revision)
        && app.contents(new.version) != app.contents(old.running_version())
}

/// A version that takes its machine down at each start is rolled back like one that crashes.
pub(super) fn crashing_machine_is_rolled_back(world: &mut World, site: usize) {
    let worker = &world.sites[site];
    let task = worker.task(TILL).unwrap();
    let Some(status) = task.machine.status(worker.host.now).deployment else { return };
    let can_start = |spec: &TaskSpec| task.prepare(spec, &worker.host, &world.app).is_ok();
    let can_roll_back = task.has_trial && status.change.is_none() && status.last_good_version.is_some();
    if can_roll_back && task.machine.specs.startable().all(can_start) {
        let revision = task.process.as_ref().map_or(0, |process| process.spec.revision);
        let crashes = world.memory.machine_crashes.entry((site, revision)).or_default();
        *crashes += 1;
        world.coverage.reach(Invariant::CrashingMachineIsRolledBack);
        assert!(*crashes <= 3, "a version keeps taking its machine down: site {site}");
    }
}

fn older_version_starts_only_on_request(Observation { site, instance, transition }: &Observation, world: &World) {
    let Transition::Started(spec, Some(last)) = transition else { return };
    let is_older = spec.version < *last && world.app.contents(spec.version) != world.app.contents(*last);
    if is_older {
        world.coverage.reach(Invariant::OlderVersionStartsOnlyOnRequest);
        assert!(
            world.memory.leavable_versions.contains(&(instance.clone(), *last)),
            "an older version starts on newer data: {instance} on site {site} has {} after {last}",
            spec.version
        );
    }
}

fn data_is_scratch_only_while_its_version_says_so(world: &World) {
    for site in &world.sites {
        for spec in site.tasks.values().map(|task| task.machine.spec()) {
            let is_scratch = site.data.get(&spec.instance).is_some_and(|data| data.policy == DataPolicy::Scratch);
            let may_be_scratch = world.app.scratch_versions.contains(&spec.version);
            world.coverage.reach_if(is_scratch, Invariant::KeptDataIsNeverScratch);
            assert!(!is_scratch || may_be_scratch, "data that must be kept is disposable: {}", spec.task);
        }
    }
}

/// A worker stops a working process only if the specification that replaces it can start at that moment.
fn working_process_is_stopped_only_for_a_prepared_one(
    Observation { site, instance, transition }: &Observation,
    coverage: &Coverage,
) {
    coverage.reach_if(matches!(transition, Transition::Replacing(_)), Invariant::OnlyPreparedTaskReplacesWorkingOne);
    if let Transition::Replacing(Err(reason)) = transition {
        panic!("a working task was stopped for one that cannot start: {instance} on site {site}: {reason}");
    }
}

fn note_failed_values(World { cluster, memory, app, .. }: &mut World) {
    for instance in cluster.state.flows().instances().iter() {
        if instance.secret_rollout.as_ref().is_some_and(|last| holds_values_back(&last.rollout)) {
            memory.failed_values.insert(instance.name.clone(), app.values.keys().last().copied().unwrap_or(0));
        }
    }
}

/// A process gets an older value than one of its predecessors only after an explicit rollback of secrets, or if the
/// newer one has failed.
fn secrets_move_forward(Observation { site, instance, transition }: &Observation, world: &mut World) {
    let World { app, memory, coverage, .. } = world;
    let Transition::Started(spec, _) = transition else { return };
    for version in spec.secrets.values() {
        let secret = &app.values[version].secret;
        coverage.reach_if(
            app.values.range(..version).any(|(_, older)| older.secret == *secret),
            Invariant::SecretsMoveForward,
        );
        for (newer, value) in app.values.range(version + 1..).filter(|(_, value)| value.secret == *secret) {
            let was_used = memory.used_values.contains(&(*site, instance.clone(), *newer));
            let has_failed = memory.failed_values.get(instance).is_some_and(|failed| newer <= failed);
            assert!(
                !was_used || has_failed || value.rolled_back_on.contains(instance.as_str()),
                "an older secret is back without a rollback: {instance} on site {site} has {version} after {newer}"
            );
        }
        memory.used_values.insert((*site, instance.clone(), *version));
    }
}

/// No change lets the lease of a task expire while its worker is connected.
fn connected_site_keeps_its_lease(Observation { site, instance, transition }: &Observation, world: &World) {
    world.coverage.reach_if(matches!(transition, Transition::LeaseExpired), Invariant::ConnectedSiteKeepsItsLease);
    if matches!(transition, Transition::LeaseExpired)
        && world.sites[*site].is_online()
        && !world.state().flows().nodes().is_waiting_for_old_leases()
    {
        let connected_ms = world.now - world.proxies[*site].attached_at;
        assert!(connected_ms < LEASE_TERM_MS, "a lease has expired on a connected site: {instance} on site {site}");
    }
}

fn exclusive_task_runs_at_most_once(world: &World) {
    let tasks = world.sites.iter().filter_map(|site| site.task(LEDGER));
    let running = tasks.filter(|task| task.process.is_some()).count();
    world.coverage.reach_if(running > 0, Invariant::ExclusiveTaskRunsOnce);
    assert!(running <= 1, "an exclusive task runs twice");
}

fn take_observations(world: &mut World) -> Vec<Observation> {
    let mut observations = Vec::new();
    for (site, worker) in world.sites.iter_mut().enumerate() {
        for task in worker.tasks.values_mut() {
            while let Some(transition) = task.transitions.pop_front() {
                observations.push(Observation { site, instance: task.machine.spec().instance.clone(), transition });
            }
        }
    }
    observations
}
