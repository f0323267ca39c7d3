//! Puts wrong secret values and labels in a loop, between other commands that could carry them to further sites.

use super::app::{APP, Contents, PRINTER_LABEL, SECRETS, SITE_LABEL, TILL, WRONG_PRINTER};
use super::coverage::Invariant;
use super::operator::{DEADLINE_MS, Earlier, Operator, Value, secret_name};
use super::world::World;
use longshore_state::{Batch, Command, InstanceSpec, RolloutOptions, RolloutState};
use longshore_wire::task::DesiredNodeState;

const COMMANDS: usize = 12;
const STEP_MS: u64 = 1000;

pub(super) fn run(operator: &mut Operator) {
    let World { random, app, sites, .. } = &mut *operator.world;
    app.has_health_check = random.one_in(2);
    let (batch, max_failures, workers_per_site) =
        (random.pick(&[1, 1, 2]), random.pick(&[0, 0, 1]), random.pick(&[1, 2]));
    let count = sites.len();
    operator.deploy(Contents { needs_printer: true, secret_count: 2, ..Contents::FIRST });
    for name in SECRETS {
        operator.put(secret_name(name, None), Value::Right, Earlier::Keep);
    }
    for site in 0..count {
        operator.label(site, SITE_LABEL, Some(site / workers_per_site));
        operator.label(site, PRINTER_LABEL, Some(0));
        operator.put(secret_name(SECRETS[0], Some(site / workers_per_site)), Value::Right, Earlier::Keep);
    }
    let rollout_defaults = RolloutOptions {
        batch: Some(Batch::Count(batch)),
        max_failures: Some(max_failures),
        ..RolloutOptions::default()
    };
    let (instance, app, flow) = (TILL.to_owned(), APP.to_owned(), TILL.to_owned());
    assert!(operator.send(Command::StartInstance(InstanceSpec {
        instance,
        app,
        flow,
        rollout_defaults,
        ..InstanceSpec::default()
    })));
    operator.world.run_for(4 * DEADLINE_MS);

    for _ in 0..COMMANDS {
        send_command(operator, workers_per_site);
        for _ in 0..operator.world.random.pick(&[0, 1, 5, 60]) {
            operator.world.run_for(STEP_MS);
            bad_value_stays_within_one_wave(operator.world, batch + max_failures);
        }
    }
    repair(operator, workers_per_site);
}

fn send_command(operator: &mut Operator, workers_per_site: usize) {
    let site = operator.world.random_site();
    let own_secret = |name| secret_name(name, Some(site / workers_per_site));
    let till = operator.world.state().flows().instances().get(TILL).unwrap();
    let is_idle = till.secret_rollout.as_ref().is_none_or(|last| last.rollout.state != RolloutState::Running);
    match operator.world.random.below(9) {
        0 | 1 => operator.put(own_secret(SECRETS[0]), Value::Wrong, Earlier::Keep),
        2 | 3 => operator.label(site, PRINTER_LABEL, Some(WRONG_PRINTER)),
        4 => operator.put(own_secret(SECRETS[1]), Value::Right, Earlier::Keep),
        5 => operator.put(secret_name(SECRETS[1], None), Value::Right, Earlier::Revoke),
        6 => operator.label(site, PRINTER_LABEL, None),
        // A value that has yet to fail does reach a new task. A broken task would start with its label again.
        7 if is_idle && !has_wrong_value(operator.world, site) => {
            operator.set_state(site, DesiredNodeState::Drained);
            operator.world.run_for(2 * DEADLINE_MS);
            operator.set_state(site, DesiredNodeState::Ready);
            operator.world.run_for(2 * DEADLINE_MS);
        }
        _ => {}
    }
}

fn has_wrong_value(world: &World, site: usize) -> bool {
    world.sites[site].task(TILL).is_some_and(|task| world.app.has_wrong_value(task.machine.spec()))
}

/// However many commands there are, wrong values are on no more workers than one wave and the tolerated failures.
fn bad_value_stays_within_one_wave(world: &World, limit: usize) {
    let exposed = (0..world.sites.len()).filter(|site| has_wrong_value(world, *site)).count();
    world.coverage.reach_if(exposed > 0 && limit < world.sites.len(), Invariant::BadValueStaysWithinOneWave);
    assert!(exposed <= limit, "a bad value reaches too many sites: {exposed} of {limit}");
}

/// Correcting every value is all that it takes for every till to work with them.
fn repair(operator: &mut Operator, workers_per_site: usize) {
    let count = operator.world.sites.len();
    for site in 0..count {
        operator.put(secret_name(SECRETS[0], Some(site / workers_per_site)), Value::Right, Earlier::Keep);
        operator.label(site, PRINTER_LABEL, Some(1));
    }
    super::settling::settle(operator.world);
    for site in &operator.world.sites {
        let process = site.task(TILL).and_then(|task| task.process.as_ref());
        let labels = process.filter(|it| it.is_working(site.host.now)).and_then(|it| it.spec.labels.as_ref());
        assert_eq!(
            labels.and_then(|it| it.get(PRINTER_LABEL)),
            Some(Some("1")),
            "site {} is not repaired",
            site.host.site
        );
    }
}
