//! A second scenario: shops that run by hand move in, during faults, secrets, rollbacks and restores. The operator
//! never asks for a stop. The invariants judge by the simulated engines.

use super::app::{APP, Contents, PRINTER_LABEL, SECRETS, SITE_LABEL, TILL};
use super::coverage::Invariant;
use super::engine::{Engine, Original};
use super::exclusions::Exclusion;
use super::interruptions::{neighbours, process};
use super::operator::{DEADLINE_MS, Earlier, Operator, Value, secret_name, window};
use super::scenario::{cut_off_fleet, random_contents};
use super::settling::settle;
use super::site::Site;
use super::world::{REPORT_MS, World};
use super::{MAX_SITES, START_UNIX_MS, reboots};
use longshore_state::{
    Batch, Command, InstanceSpec, RolloutOptions, RolloutOverrides, Update, UpgradeOptions, UpgradeTarget,
};

/// What these invariants remember of earlier steps.
#[derive(Debug, Default)]
pub(super) struct Adoptions {
    batch: usize,
    /// How often the operator has asked for another attempt.
    retries: usize,
    /// When the operator has last done so.
    applied_at: u64,
    /// How many stops of each site's old project have been checked.
    checked: [usize; MAX_SITES],
}

pub(super) fn run(operator: &mut Operator) {
    let options = start(operator);
    for _ in 0..4 + operator.world.random.below(8) {
        let bound = operator.world.random.pick(&[1000, 8000, 20_000, 90_000]);
        let pause_ms = operator.world.random.below(bound);
        operator.world.run_for(pause_ms);
        act(operator, options);
    }
    operator.world.trace(format_args!("the faults end"));
    (0..operator.world.sites.len()).for_each(|site| operator.world.connect(site));
    operator.world.run_for(DEADLINE_MS);
    operator.deploy(Contents { first_archive: operator.world.app.versions.len() + 1, ..Contents::FIRST });
    // The reboots that are still queued may fail the first attempt.
    for _ in 0..2 {
        apply(operator, options, Some(""));
        settle(operator.world);
    }
    for (site, worker) in operator.world.sites.iter().enumerate() {
        let works = process(operator.world, site, TILL).is_some_and(|it| it.is_working(worker.host.now));
        let has_moved = matches!(engine(operator.world, site).original, Original::Absent | Original::Removed);
        assert!(works && has_moved, "a shop has not moved in: site {site}");
    }
}

/// Starts the till on all sites, or only on those with a printer. Returns the options of all its changes.
fn start(operator: &mut Operator) -> UpgradeOptions {
    let World { app, random, memory, .. } = &mut *operator.world;
    (app.adopts, app.has_health_check) = (true, true);
    memory.adoptions.batch = random.pick(&[1, 1, 2]);
    let rollout_defaults = RolloutOptions {
        batch: Some(Batch::Count(memory.adoptions.batch)),
        deadline_ms: Some(DEADLINE_MS),
        auto_rollback: Some(operator.always_rolls_back),
        ..RolloutOptions::default()
    };
    let spec = InstanceSpec {
        instance: TILL.to_owned(),
        app: APP.to_owned(),
        flow: TILL.to_owned(),
        selector: random.pick(&["", PRINTER_LABEL]).to_owned(),
        window: random.one_in(2).then(|| window(random)),
        rollout_defaults: rollout_defaults.clone(),
        ..InstanceSpec::default()
    };
    let workers_per_site = random.pick(&[1, 2]);
    operator.deploy(Contents::FIRST);
    let contents = random_contents(operator.world);
    operator.deploy(contents);
    for name in SECRETS {
        operator.put(secret_name(name, None), Value::Right, Earlier::Keep);
    }
    for site in 0..operator.world.sites.len() {
        let original = if operator.world.random.one_in(8) { Original::Absent } else { Original::Running };
        operator.world.sites[site].data.entry(TILL.to_owned()).or_default().engine.original = original;
        operator.label(site, SITE_LABEL, Some(site / workers_per_site));
        operator.label(site, PRINTER_LABEL, (site % 2 == 0).then_some(0));
    }
    let delay_ms = operator.world.random.below(120_000);
    operator.world.run_for(delay_ms);
    assert!(operator.send(Command::StartInstance(spec)));
    operator.instances.push(TILL);
    operator.save_snapshot();
    rollout_defaults.options()
}

fn act(operator: &mut Operator, options: UpgradeOptions) {
    let site = operator.world.random_site();
    let choice = operator.world.random.below(13);
    operator.world.trace(format_args!("action {choice} on site {site}"));
    match choice {
        0 => operator.world.disconnect(site),
        1 => operator.world.connect(site),
        2 => operator.world.restart(site, Site::reboot),
        3 if operator.world.sites[site].is_online() => operator.world.restart(site, Site::restart_worker),
        4 => cut_off_fleet(operator.world),
        5 => operator.put(secret_name(SECRETS[0], None), Value::Right, Earlier::Keep),
        6 => operator.restore(),
        7 => {
            let request = reboots::request(operator.world);
            assert!(operator.send(request));
        }
        8 | 9 if !operator.world.state().flows().instances().get(TILL).unwrap().rolls_back_secrets() => {
            let (instance, to) = (TILL.to_owned(), UpgradeTarget::Previous);
            operator.send(Command::Upgrade { instance, to, options, overrides: RolloutOverrides::default() });
            operator.allow_return_to(TILL, 0);
        }
        10 => {
            let contents = random_contents(operator.world);
            operator.deploy(contents);
            apply(operator, options, None);
        }
        _ => apply(operator, options, Some("")),
    }
}

fn apply(operator: &mut Operator, options: UpgradeOptions, selector: Option<&str>) {
    let (version, selector) = (operator.world.versions().pop(), selector.map(str::to_owned));
    operator.world.memory.adoptions.retries += 1;
    operator.world.memory.adoptions.applied_at = operator.world.now;
    let update = Update { instance: TILL.to_owned(), version, selector, options, ..Update::default() };
    operator.roll_out(Command::Update(Box::new(update)));
}

/// Checks the latest step.
pub(super) fn check(world: &mut World) {
    for site in 0..if world.app.adopts { world.sites.len() } else { 0 } {
        let stops = engine(world, site).stops.len();
        if std::mem::replace(&mut world.memory.adoptions.checked[site], stops) < stops {
            check_stop(world, site);
        }
        if engine(world, site).original == Original::Removed {
            world.coverage.reach(Invariant::AdoptedTaskKeepsRunning);
            let stays = world.sites[site].task(TILL).is_some_and(|task| !task.machine.process.stop_requested);
            assert!(stays, "an adopted shop is switched off: site {site}");
        }
        lost_adoption_is_no_success(world, site);
    }
}

/// Checks a site whose old project has just been stopped.
fn check_stop(world: &World, site: usize) {
    let (host, Adoptions { batch, retries, .. }) = (&world.sites[site].host, &world.memory.adoptions);
    if let Some(window) = &world.state().flows().instances().get(TILL).unwrap().window {
        world.coverage.reach(Invariant::AdoptionKeepsItsWindow);
        let state = longshore_archive::window::state(window, host.unix_ms, &host.time_zone).unwrap();
        assert!(state.is_open, "a shop is adopted outside its window: site {site}");
    }
    if world.coverage.excludes(Exclusion::LostByRestore, world.memory.had_restore) {
        return;
    }
    let attempts = engine(world, site).stops.len();
    world.coverage.reach_if(attempts > 1, Invariant::AdoptionIsRepeatedOnlyOnRequest);
    assert!(attempts <= retries + 1, "an adoption is repeated unasked: site {site}");
    if is_adopting_in_sight(world, site) {
        world.coverage.reach(Invariant::AdoptionKeepsItsBatch);
        let count = (0..world.sites.len()).filter(|other| is_adopting_in_sight(world, *other)).count();
        assert!(count <= *batch, "more shops than a batch are adopted together: {count}");
        // The cluster knows of a project only once a task has found it.
        let is_known = |other: &usize| {
            !engine(world, *other).stops.is_empty()
                || world.sites[*other].task(TILL).is_some_and(|it| it.machine.specs.is_hand_run())
        };
        for other in neighbours(world, site).filter(is_known) {
            world.coverage.reach(Invariant::AdoptionSparesItsSite);
            let is_down = is_adopting_in_sight(world, other) || !world.sites[other].is_powered;
            assert!(!is_down, "an adoption stops the last working project of its site: site {site}");
        }
    }
}

/// `apply` does not wait for a task only because its worker is offline, so there must be another reason.
fn lost_adoption_is_no_success(world: &World, site: usize) {
    let host = &world.sites[site].host;
    let Some(offline_since) = host.offline_since.filter(|_| engine(world, site).is_adopting()) else { return };
    let stopped_at = engine(world, site).stops.last().unwrap() - START_UNIX_MS;
    let was_reported = world.proxies[site].attached_at < stopped_at
        && host.now > world.now - stopped_at
        && stopped_at + REPORT_MS < world.now - (host.now - offline_since);
    let is_lost = world.state().nodes().node(host.node).unwrap().is_disconnected();
    if was_reported && is_lost && !world.coverage.excludes(Exclusion::LostByRestore, world.memory.had_restore) {
        world.coverage.reach(Invariant::LostAdoptionIsNoSuccess);
        let till = world.state().flows().instances().get(TILL).unwrap();
        let reasons = longshore_problems::convergence(&world.cluster.scan(world.now).inputs, till).reasons;
        assert!(
            reasons.iter().any(|it| it.reason.to_string() == "adoption"),
            "a lost adoption counts as done: site {site}"
        );
    }
}

/// Whether a site's old project is stopped, and its worker has been connected since well before that. A stop
/// that crosses a new command on the line is not in sight either.
fn is_adopting_in_sight(world: &World, site: usize) -> bool {
    let (engine, attached_at) = (engine(world, site), world.proxies[site].attached_at);
    let applied_ms = START_UNIX_MS + world.memory.adoptions.applied_at;
    engine.is_adopting()
        && world.sites[site].is_online()
        && engine.stops.last().is_some_and(|stop| {
            START_UNIX_MS + attached_at + REPORT_MS < *stop && stop.abs_diff(applied_ms) > REPORT_MS
        })
}

fn engine(world: &World, site: usize) -> &Engine {
    &world.sites[site].data[TILL].engine
}
