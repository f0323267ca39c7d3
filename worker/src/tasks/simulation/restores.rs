//! What must hold while a restored cluster meets its workers, and a scenario whose snapshot is far behind the sites.

use super::MAX_SITES;
use super::app::{APP, Behavior, Contents, PRINTER_LABEL, SECRETS, SITE_LABEL, TILL};
use super::coverage::Invariant;
use super::operator::{DEADLINE_MS, Earlier, Operator, Value, secret_name};
use super::world::World;
use longshore_state::{Command, InstanceSpec};
use longshore_wire::Labels;
use longshore_wire::level::CURRENT;
use longshore_wire::task::{DesiredNodeState, TaskSpec};
use std::collections::BTreeMap;

/// The label with which a site gets a till.
const OPEN_LABEL: &str = "open";

/// The secret versions and the printer of a till.
type Values = (BTreeMap<String, u64>, Option<String>);

/// What a site is doing when the snapshot is saved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Working,
    Drained,
    /// It is offline, and has missed a new value.
    Behind,
    /// It has joined, but has no labels.
    Closed,
}

/// Saves a snapshot, lets every site get to work with newer values, and restores it. No till then gets another secret
/// or label, not even when the operator repeats the commands that have opened the sites.
pub(super) fn run(operator: &mut Operator) {
    let stages = [Stage::Working, Stage::Drained, Stage::Behind, Stage::Closed];
    let stages = Vec::from_iter((0..operator.world.sites.len()).map(|_| operator.world.random.pick(&stages)));
    let has_own_values = operator.world.random.one_in(2);
    operator.deploy(Contents { needs_printer: true, secret_count: 1, ..Contents::FIRST });
    put_values(operator, has_own_values, Earlier::Keep);
    for site in (0..stages.len()).filter(|site| stages[*site] != Stage::Closed) {
        open(operator, site, 0);
    }
    let (instance, app, flow, selector) = (TILL.into(), APP.into(), TILL.into(), OPEN_LABEL.into());
    assert!(operator.send(Command::StartInstance(InstanceSpec {
        instance,
        app,
        flow,
        selector,
        ..Default::default()
    })));
    operator.world.run_for(4 * DEADLINE_MS);
    for (site, stage) in stages.iter().enumerate() {
        match stage {
            Stage::Drained => operator.set_state(site, DesiredNodeState::Drained),
            Stage::Behind => operator.world.disconnect(site),
            Stage::Working | Stage::Closed => (),
        }
    }
    operator.world.run_for(2 * DEADLINE_MS);
    put_values(operator, has_own_values, Earlier::Keep);
    let time_ms = operator.world.random.pick(&[0, DEADLINE_MS, 8 * DEADLINE_MS]);
    operator.world.run_for(time_ms);
    let snapshot = operator.world.state().without_outcomes();

    for _ in 0..operator.world.random.below(3).min((MAX_SITES - stages.len()) as u64) {
        operator.world.add_site(CURRENT);
    }
    let count = operator.world.sites.len();
    for site in 0..count {
        operator.world.connect(site);
        operator.set_state(site, DesiredNodeState::Ready);
        open(operator, site, 1);
    }
    put_values(operator, has_own_values, Earlier::Revoke);
    super::settling::settle(operator.world);
    let before = values_in_use(operator.world);
    // The snapshot has the revoked values again, so only the comparison below can tell that one has come back.
    operator.world.app.values.values_mut().for_each(|value| value.is_erased = false);
    operator.restore_from(snapshot);
    for is_repeated in [false, true] {
        for site in (0..count).filter(|_| is_repeated) {
            open(operator, site, 1);
        }
        operator.world.run_for(8 * DEADLINE_MS);
        operator.world.coverage.reach(Invariant::RestoreTakesNoValueBack);
        assert_eq!(values_in_use(operator.world), before, "a restore has taken a value back: {stages:?}");
    }
}

fn open(operator: &mut Operator, site: usize, printer: usize) {
    let nodes = vec![operator.world.sites[site].host.node];
    let set = format!("{SITE_LABEL}={site},{PRINTER_LABEL}={printer},{OPEN_LABEL}").parse().unwrap();
    assert!(operator.send(Command::SetLabels { nodes, set, removed: Vec::new() }));
}

fn put_values(operator: &mut Operator, has_own_values: bool, earlier: Earlier) {
    let own = (0..operator.world.sites.len()).filter(|_| has_own_values).map(Some);
    for site in own.chain([None]) {
        operator.put(secret_name(SECRETS[0], site), Value::Right, earlier);
    }
}

fn values_in_use(world: &World) -> Vec<Option<Values>> {
    let printer = |labels: &Labels| Some(labels.get(PRINTER_LABEL)??.to_owned());
    let values = |spec: &TaskSpec| (spec.secrets.clone(), spec.labels.as_ref().and_then(printer));
    world.sites.iter().map(|site| Some(values(&site.task(TILL)?.process.as_ref()?.spec))).collect()
}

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
        // A worker that has got another short id restarts its till once, under the new task id.
        if world.state().flows().tasks().at(TILL, world.sites[site].host.node).is_some_and(|it| it.id != spec.task) {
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
