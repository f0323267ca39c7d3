//! Stops an instance and starts it again, as for a consistent backup. No worker may get a version by that alone.

use super::app::{APP, LEDGER, TILL};
use super::coverage::Invariant;
use super::interruptions::process;
use super::operator::{DEADLINE_MS, Operator};
use super::world::{REPORT_MS, World};
use longshore_state::{Command, DesiredInstanceState, Instance, InstanceSpec, Rollout, RolloutState};

/// The version with which a worker's next till must start.
#[derive(Debug)]
pub(super) struct Expectation {
    site: usize,
    version: u32,
    invariant: Invariant,
    /// What a violation would lose.
    subject: &'static str,
}

/// Starts the instance with what its last rollout has tried, or with the newest version.
pub(super) fn stop_and_start(operator: &mut Operator, name: &'static str) {
    let before = operator.world.state().flows().instances().get(name).unwrap().clone();
    let tried = before.rollout.as_ref().map(|last| last.undoes.as_deref().unwrap_or(last));
    let mut wanted = before.specification(tried.map_or(before.spec(), Rollout::spec)).into_owned();
    let last_version = wanted.version;
    if operator.world.random.one_in(3) {
        wanted.version = operator.world.versions().pop().unwrap();
    }
    let has_untried_args = wanted.version != last_version && wanted.args != before.specification(before.spec()).args;
    let tried =
        tried.filter(|it| it.state != RolloutState::Complete && it.to == wanted.version && it.to > before.version);
    let sites = (0..operator.world.sites.len()).filter(|_| name == TILL);
    let expected = Vec::from_iter(sites.filter_map(|site| expect(operator.world, &before, tried, site)));
    operator.set_instance(name, DesiredInstanceState::Stopped);
    let pause_ms = operator.world.random.pick(&[0, REPORT_MS, DEADLINE_MS]);
    operator.world.run_for(pause_ms);
    let spec = InstanceSpec {
        instance: name.to_owned(),
        app: APP.to_owned(),
        flow: name.to_owned(),
        version: Some(wanted.version),
        args: wanted.args,
        on: wanted.on,
        per: wanted.per,
        selector: wanted.selector,
        when_lost: (name != LEDGER || operator.world.memory.pins.is_replaceable).then_some(wanted.when_lost),
        rollout_defaults: before.rollout_defaults.clone(),
        window: before.window.clone(),
        ..InstanceSpec::default()
    };
    assert!(operator.send(Command::StartInstance(spec)));
    let rolls_back = before.rollout_defaults.auto_rollback == Some(true)
        || before.rollout.as_ref().is_some_and(|it| it.is_rollback());
    operator.allow_return_to(name, if rolls_back { 0 } else { wanted.version });
    // A specification that has not been tried starts everywhere at once, as at a first start.
    if tried.is_none() && (wanted.version != before.version || has_untried_args) {
        operator.always_rolls_back = false;
        operator.world.memory.had_idle_rollout = true;
    }
    operator.world.memory.released.clear();
    operator.world.memory.expected_starts = expected;
    operator.world.run_for(REPORT_MS);
    operator.world.memory.expected_starts.clear();
}

/// `tried` is the rollout of the wanted version, if that has not passed.
fn expect(world: &World, till: &Instance, tried: Option<&Rollout>, site: usize) -> Option<Expectation> {
    let host = &world.sites[site].host;
    let process = process(world, site, TILL).filter(|it| it.is_working(host.now) && it.age(host.now) > REPORT_MS)?;
    let record = world.state().flows().tasks().at(TILL, host.node)?;
    let version = process.spec.version;
    if !world.is_in_contact(site) || record.version != version || !record.assigned {
        return None;
    }
    let is_frozen = till.change_freeze.is_none() && till.freeze().matches(world.state().nodes().node(host.node)?);
    let (invariant, subject) = match tried {
        _ if is_frozen => (Invariant::StartKeepsFreeze, "a freeze"),
        Some(rollout) if rollout.awaits_promotion() => (Invariant::StartSpreadsNoTriedVersion, "a held canary"),
        Some(rollout) if rollout.state == RolloutState::Failed => (Invariant::StartSpreadsNoTriedVersion, "a failure"),
        Some(_) => (Invariant::StartSpreadsNoTriedVersion, "its waves"),
        None => return None,
    };
    Some(Expectation { site, version, invariant, subject })
}

/// Checks the tasks that the latest command has placed.
pub(super) fn check(world: &mut World) {
    let World { memory, cluster, sites, coverage, app, .. } = world;
    memory.expected_starts.retain(|Expectation { site, version, invariant, subject }| {
        let task = cluster.state.flows().tasks().at(TILL, sites[*site].host.node);
        let Some(task) = task.filter(|task| task.assigned) else { return true };
        coverage.reach(*invariant);
        assert!(app.contents(task.version) == app.contents(*version), "a stop forgets {subject}: site {site}");
        false
    });
}
