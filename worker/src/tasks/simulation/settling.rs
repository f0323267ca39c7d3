//! Once the faults have ended, every operation ends too. A till that stays broken is a fault that has not ended, so a
//! rollout or a reboot may keep waiting for it.

use super::app::{Behavior, REPORT, TILL};
use super::coverage::Invariant;
use super::exclusions::Exclusion;
use super::interruptions::has_broken_neighbour;
use super::operator::DEADLINE_MS;
use super::site::Site;
use super::world::World;
use longshore_state::queue::TargetState;
use longshore_state::{Instance, Rollout, RolloutState, Task};
use longshore_wire::deployment::{Change, NO_SECRET_VALUE, Phase};
use longshore_wire::task::TaskState;

/// The world has settled if nothing is in progress at two checks this far apart. It is longer than a trial.
const SETTLE_INTERVAL_MS: u64 = DEADLINE_MS + 2000;
/// The world must settle within this time.
const MAX_SETTLE_MS: u64 = 30 * 60_000;

/// Runs until no rollout, reboot, download, preparation or trial is in progress.
pub(super) fn settle(world: &mut World) {
    let deadline = world.now + MAX_SETTLE_MS;
    let mut was_settled = false;
    loop {
        world.run_for(SETTLE_INTERVAL_MS);
        let busy = world.sites.iter().position(|site| !is_settled(world, site) || awaits_reboot(world, site));
        let is_settled = !is_rolling_out(world) && busy.is_none();
        if is_settled && was_settled {
            return world.coverage.reach(Invariant::EveryOperationEnds);
        }
        was_settled = is_settled;
        assert!(world.now < deadline, "the cluster does not settle; the first busy site is {busy:?}");
    }
}

/// Whether a simulated worker has no download or change of a task in progress, and no process whose fate is still open.
fn is_settled(world: &World, site: &Site) -> bool {
    let records = || world.state().flows().tasks().on(site.host.node);
    let is_task_settled = |record: &Task| {
        let Some(actual) = site.tasks.get(&record.id) else {
            return record.is_done() || world.state().flows().resolver().secret_error(record).is_some();
        };
        let Some(reported) = record.current_status().and_then(|status| status.deployment.as_ref()) else {
            return false;
        };
        let is_in_progress = |change: &Change| match change.phase {
            Phase::Staged | Phase::Due => {
                record.spec() == world.state().flows().instances().get(&record.instance).unwrap().spec()
                    && !is_held_back(world, record)
            }
            Phase::Downloading => {
                let is_lost = |version| !world.versions().contains(&version);
                let is_lost = is_lost(record.version) || is_lost(actual.machine.spec().version);
                !world.coverage.excludes(Exclusion::LostByRestore, is_lost)
            }
            Phase::Preparing | Phase::Switching => true,
            _ => false,
        };
        let is_undecided = actual.process.as_ref().is_some_and(|process| {
            let is_lasting =
                matches!(process.behavior, Behavior::Works | Behavior::NeverReady | Behavior::CrashesMachine);
            let is_young = site.host.now < process.started_at + DEADLINE_MS;
            is_lasting && record.instance != REPORT && (is_young || record.state() == TaskState::Stopping)
        });
        let is_switching = actual.process.as_ref().is_some_and(|process| process.replaced_at.is_some());
        !is_undecided && !is_switching && !reported.change.iter().chain(&reported.secrets_change).any(is_in_progress)
    };
    let restored = world.state().flows().restored_tasks();
    let is_expected = |task: &super::task::Task| {
        let status = task.machine.status(site.host.now);
        records().any(|record| record.id == status.task) || restored.is_unmanaged(site.host.node, &status)
    };
    site.host.downloads.is_empty() && site.tasks.values().all(is_expected) && records().all(is_task_settled)
}

/// Whether a rollout is making progress, or waiting for a window.
fn is_rolling_out(world: &World) -> bool {
    let is_in_progress = |rollout: &Rollout| rollout.state == RolloutState::Running && !rollout.awaits_promotion();
    world.state().flows().instances().iter().filter(|instance| !waits_for_neighbour(world, instance)).any(|instance| {
        let flows = world.state().flows();
        let lacks_tasks = |rollout| {
            flows.placed_tasks(instance).next().is_none() && flows.rollout_wait_reason(instance, rollout).is_some()
        };
        instance.rollout.as_ref().is_some_and(|rollout| is_in_progress(rollout) && !lacks_tasks(rollout))
            || instance.secret_rollout.as_ref().is_some_and(|secrets| is_in_progress(&secrets.rollout))
    })
}

fn awaits_reboot(world: &World, site: &Site) -> bool {
    let due = world.state().queue().due(world.state().nodes(), site.host.node);
    let has_started = due.iter().any(|entry| entry.counts[TargetState::Started] > 0);
    let lacks_secret = |task: &super::task::Task| {
        task.process.is_some() && task.machine.spec().secrets.values().any(|version| *version == NO_SECRET_VALUE)
    };
    let lacks_archive = |task: &super::task::Task| {
        let is_lost = !world.versions().contains(&task.machine.spec().version);
        world
            .coverage
            .excludes(Exclusion::LostByRestore, is_lost && !site.host.archives.contains(&task.machine.spec().digest))
    };
    let has_broken_report = |other: &Site| {
        other.host.site != site.host.site && other.task(REPORT).is_some_and(|it| it.is_failing(other.host.now))
    };
    let must_wait = has_broken_neighbour(world, site.host.site)
        || world.sites.iter().any(has_broken_report)
        || site.tasks.values().any(|task| lacks_secret(task) || lacks_archive(task));
    !site.is_online() || has_started || (!due.is_empty() && !must_wait)
}

/// Whether the cluster says that a change of the till waits for a broken task, and there is one.
pub(super) fn waits_for_neighbour(world: &World, instance: &Instance) -> bool {
    instance.name == TILL
        && (0..world.sites.len()).any(|site| has_broken_neighbour(world, site))
        && !world.state().rollouts().waits(instance).is_empty()
}

/// Whether the cluster shows a task as frozen or kept, its instance's catch-up as halted or waiting, or the rollout of its
/// adoption as failed.
pub(super) fn is_held_back(world: &World, task: &Task) -> bool {
    let state = world.state();
    let instance = state.flows().instances().get(&task.instance).unwrap();
    instance.freeze().matches(state.nodes().node(task.node).unwrap())
        || state.rollouts().stall_reason(instance, 0).is_some()
        || state.flows().catch_ups().is_kept(instance, task)
        || waits_for_neighbour(world, instance)
        || (task.is_hand_run() && instance.rollout.as_ref().is_some_and(|last| last.state == RolloutState::Failed))
}
