//! What must hold while a restored cluster meets its workers, and the operator does nothing.

use super::app::{Behavior, TILL};
use super::coverage::Invariant;
use super::operator::DEADLINE_MS;
use super::world::World;
use longshore_wire::task::TaskSpec;

/// A working till that was started after the snapshot keeps its process.
pub(super) fn working_tasks_stay(world: &mut World) {
    let before = Vec::from_iter((0..world.sites.len()).filter_map(|site| Some((site, lost_process(world, site)?))));
    world.run_for(DEADLINE_MS);
    for (site, spec) in before {
        // A till that the snapshot was stopping cannot be told from one that an operator stops now.
        let record = world.state().flows().task(&spec.task);
        if world.memory.stopping_in_snapshot.contains(&spec.task) || record.is_some_and(|task| task.leased) {
            continue;
        }
        world.coverage.reach(Invariant::RestoreStopsNoWorkingTask);
        let process = world.sites[site].task(TILL).and_then(|task| task.process.as_ref());
        let is_same =
            process.is_some_and(|process| process.spec.revision == spec.revision && process.replaced_at.is_none());
        assert!(is_same, "a restore has stopped a working task: {} on site {site}", spec.task);
    }
}

/// The specification of the till's process, if that is working and has no change in progress.
fn lost_process(world: &World, site: usize) -> Option<TaskSpec> {
    let (host, task) = (&world.sites[site].host, world.sites[site].task(TILL)?);
    let process = task.process.as_ref().filter(|it| it.behavior == Behavior::Works && it.is_working(host.now))?;
    let reported = task.machine.status(host.now).deployment?;
    let is_steady = reported.change.is_none() && reported.secrets_change.is_none() && process.replaced_at.is_none();
    let is_lost = world.state().nodes().is_lost_revision(task.machine.spec().revision);
    (is_steady && is_lost && !task.machine.spec().exclusive).then(|| process.spec.clone())
}
