//! The first part of a run: a random series of operator commands and faults.

use super::agenda::Event;
use super::alerts::MAX_RESOLUTION_MS;
use super::app::{
    ARGUMENT, Behavior, Contents, LEDGER, PRINTER_LABEL, REPORT, SECRETS, SHOP_LABEL, SITE_LABEL, TILL, archive_digest,
};
use super::operator::{DEADLINE_MS, Earlier, Operator, Value, secret_name, window};
use super::site::Site;
use super::world::World;
use super::{interruptions, reboots, stops};
use longshore_state::{
    Canary, Command, DesiredInstanceState, RolloutOverrides, RolloutState, SecretName, Update, UpgradeTarget, WhenLost,
    WindowChange,
};
use longshore_wire::level::CURRENT;
use longshore_wire::task::{DesiredNodeState, RestartPolicy};

/// The range of the number of commands and faults in a run.
const MIN_ACTIONS: u64 = 4;
const MAX_ACTIONS: u64 = 16;
/// The upper bounds of the pause between two actions. The first races with messages, and the last outlasts a lease.
const PAUSES_MS: [u64; 5] = [1000, 5000, 15_000, 30_000, 80_000];
/// A rare pause, in which every problem must be announced or resolved.
const LONG_PAUSE_MS: u64 = MAX_RESOLUTION_MS + 30_000;

/// Starts the app, and then mixes commands and faults.
pub(super) fn run(operator: &mut Operator) {
    start_app(operator);
    for _ in 0..MIN_ACTIONS + operator.world.random.below(MAX_ACTIONS - MIN_ACTIONS) {
        match operator.world.random.below(9) {
            0 | 1 => inject_fault(operator.world),
            2 => maintain(operator),
            3 => interrupt(operator),
            _ => send_command(operator),
        }
        let bound = operator.world.random.pick(&PAUSES_MS);
        let pause = if operator.world.random.one_in(12) { LONG_PAUSE_MS } else { operator.world.random.below(bound) };
        operator.world.run_for(pause);
    }
    raise_level(operator);
}

fn raise_level(operator: &mut Operator) {
    if operator.world.state().level() < CURRENT {
        assert!(operator.send(Command::SetLevel { level: CURRENT }));
    }
}

/// Queues reboots, or stops and starts an instance.
fn interrupt(operator: &mut Operator) {
    raise_level(operator);
    if operator.world.random.one_in(2) {
        let request = reboots::request(operator.world);
        assert!(operator.send(request));
    } else {
        let instance = operator.world.random.pick(&operator.instances);
        stops::stop_and_start(operator, instance);
    }
}

/// Drains a worker or makes it ready, pauses or resumes an instance, replaces a machine, or saves or restores a snapshot.
fn maintain(operator: &mut Operator) {
    let site = operator.world.random_site();
    match operator.world.random.below(11) {
        0..=3 => {
            operator.set_state(site, DesiredNodeState::Drained);
            if !operator.world.random.one_in(3) {
                operator.world.run_for(DEADLINE_MS);
                operator.set_state(site, DesiredNodeState::Ready);
            }
        }
        4 => operator.replace_machine(site),
        5 => operator.save_snapshot(),
        6 | 7 => operator.restore(),
        _ => {
            let instance = operator.world.random.pick(&operator.instances);
            operator.set_instance(instance, DesiredInstanceState::Paused);
            if !operator.world.random.one_in(3) {
                operator.world.run_for(2 * DEADLINE_MS);
                operator.set_instance(instance, DesiredInstanceState::Running);
            }
        }
    }
    raise_level(operator);
}

/// Deploys the first version with its secrets and labels, starts its instances, and lets them run for a while.
fn start_app(operator: &mut Operator) {
    let World { app, random, .. } = &mut *operator.world;
    app.has_health_check = random.one_in(2);
    app.restart = random.pick(&[RestartPolicy::Always, RestartPolicy::OnFailure]);
    let workers_per_site = random.pick(&[1, 1, 2, 3]);
    operator.deploy(Contents::FIRST);
    operator.put(secret_name(SECRETS[0], None), Value::Right, Earlier::Keep);
    if !operator.world.random.one_in(4) {
        operator.put(secret_name(SECRETS[1], None), Value::Right, Earlier::Keep);
    }
    for site in 0..operator.world.sites.len() {
        operator.label(site, SITE_LABEL, Some(site / workers_per_site));
        operator.label(site, SHOP_LABEL, Some(site / 2));
        if operator.world.random.one_in(2) {
            operator.label(site, PRINTER_LABEL, Some(0));
        }
    }
    operator.start(TILL);
    if operator.world.random.one_in(3) {
        operator.start(LEDGER);
    }
    if operator.world.random.one_in(6) {
        operator.start(REPORT);
    }
    let startup_ms = operator.world.random.pick(&[2000, 50_000, 50_000, 50_000]);
    operator.world.run_for(startup_ms);
}

/// Performs one random operator action, such as an upgrade, a rollback, or a change of a secret or label.
fn send_command(operator: &mut Operator) {
    let World { random, sites, app, .. } = &mut *operator.world;
    let site = random.index(sites.len());
    let instance = if random.one_in(2) { TILL } else { random.pick(&operator.instances) };
    match random.below(26) {
        0..=6 => {
            let contents = random_contents(operator.world);
            operator.deploy(contents);
            let newest = operator.world.versions().pop().unwrap();
            upgrade(operator, instance, newest);
        }
        7 => {
            let versions = operator.world.versions();
            let version = operator.world.random.pick(&versions);
            upgrade(operator, instance, version);
        }
        8 | 9 | 23 | 24 => update(operator, instance),
        10..=12 => operator.roll_back(instance),
        13 | 14 => {
            let force = random.one_in(3);
            operator.promote(instance, force);
        }
        15..=18 => {
            let value = if random.one_in(6) { Value::Wrong } else { Value::Right };
            let earlier = if random.one_in(4) { Earlier::Revoke } else { Earlier::Keep };
            let secret = random_secret(operator.world);
            operator.put(secret, value, earlier);
        }
        19 => {
            let values = &app.values;
            let secret = values.values().nth(random.index(values.len())).unwrap().secret.clone();
            operator.remove_secret(&secret);
        }
        20..=22 => {
            let name = random.pick(&[PRINTER_LABEL, PRINTER_LABEL, SITE_LABEL]);
            let value = (!random.one_in(3)).then(|| random.index(sites.len()));
            operator.label(site, name, value);
        }
        _ => {
            let task =
                operator.world.state().flows().tasks().of_instance(instance).nth(site).map(|task| task.id.clone());
            if let Some(task) = task {
                operator.send(Command::RestartTask(task));
            }
        }
    }
}

/// Returns the contents of a new version: good, defective on one site or on all others, not renderable everywhere, or unchanged.
pub(super) fn random_contents(World { random, app, sites, .. }: &mut World) -> Contents {
    let secret_count = random.pick(&[1, 1, 2]);
    let good = Contents { first_archive: app.versions.len() + 1, secret_count, ..Contents::FIRST };
    let behavior = random.pick(&[
        Behavior::CrashesAtStart,
        Behavior::CrashesWhenReady,
        Behavior::NeverReady,
        Behavior::ExitsAtStart,
        Behavior::CrashesMachine,
        if app.has_health_check { Behavior::Hangs } else { Behavior::ExitsAtStart },
    ]);
    match random.below(8) {
        0 | 1 => good,
        2..=4 => {
            let (site, is_spared) = (random.index(sites.len()), random.one_in(2));
            Contents { defect: Some((std::array::from_fn(|other| (other == site) != is_spared), behavior)), ..good }
        }
        5 | 6 => Contents { needs_printer: true, ..good },
        _ => *app.versions.values().nth(random.index(app.versions.len())).unwrap(),
    }
}

fn random_secret(World { random, sites, .. }: &mut World) -> SecretName {
    let name = random.pick(&[SECRETS[0], SECRETS[0], SECRETS[1]]);
    secret_name(name, random.one_in(3).then(|| random.index(sites.len())))
}

/// Picks a random canary and freeze for a rollout, and whether it ignores the maintenance window.
fn random_overrides(World { random, sites, .. }: &mut World) -> RolloutOverrides {
    let canary = match random.below(8) {
        0 => Some(Canary::Count(random.pick(&[1, 1, 2]))),
        1 => Some(Canary::Selector(format!("{SITE_LABEL}={}", random.index(sites.len())))),
        2 => Some(Canary::Off),
        _ => None,
    };
    let freeze = random.one_in(12).then(|| format!("{SITE_LABEL}={}", random.index(sites.len())));
    RolloutOverrides { canary, now: random.one_in(6), freeze, undoes_spec: false }
}

/// Upgrades an instance with random rollout options. Sometimes the whole fleet is cut off during its waves.
fn upgrade(operator: &mut Operator, instance: &str, version: u32) {
    let to = UpgradeTarget::Version(version);
    let options = operator.random_options();
    let overrides = random_overrides(operator.world);
    operator.roll_out(Command::Upgrade { instance: instance.to_owned(), to, options, overrides });
    if operator.world.random.one_in(6) {
        let delay_ms = operator.world.random.below(2 * DEADLINE_MS);
        operator.world.run_for(delay_ms);
        cut_off_fleet(operator.world);
    }
}

/// Changes an instance's window, placement or argument.
fn update(operator: &mut Operator, instance: &str) {
    let mut update = Update { instance: instance.to_owned(), options: operator.random_options(), ..Update::default() };
    update.overrides = random_overrides(operator.world);
    let is_rolling_out = operator
        .world
        .state()
        .flows()
        .instances()
        .get(instance)
        .unwrap()
        .rollout
        .as_ref()
        .is_some_and(|last| last.state != RolloutState::Complete);
    let random = &mut operator.world.random;
    match random.below(7) {
        0 => update.window = Some(WindowChange::Set(window(random))),
        1 => update.window = Some(WindowChange::Remove),
        2 | 3 => {
            update.selector = Some(random.pick(&["", "role=worker", PRINTER_LABEL]).to_owned());
            // The versions that were rolled out before keep their protection.
            update.options.auto_rollback &= is_rolling_out;
        }
        4 if instance == TILL => {
            let (on, per) = random.pick(&[("all", ""), ("2", ""), ("2", SITE_LABEL), ("2", SHOP_LABEL)]);
            update.on = Some(on.to_owned());
            update.per = Some(per.to_owned());
            update.when_lost = Some(WhenLost::Wait);
        }
        _ => drop(update.args.insert(ARGUMENT.to_owned(), random.below(3).into())),
    }
    if (update.selector.is_some() || update.on.is_some()) && random.one_in(3) {
        update.version = operator.world.versions().last().copied();
        update.options.auto_rollback |= operator.always_rolls_back;
    }
    operator.roll_out(Command::Update(Box::new(update)));
}

/// Causes one random fault: a lost or restored connection, a crash, a worker restart, a power cut, a missing runtime,
/// a lost archive, a new leader, or an outage of the whole fleet.
fn inject_fault(world: &mut World) {
    let site = world.random_site();
    let was_online = world.sites[site].is_online();
    match world.random.below(16) {
        14 | 15 => crash_once(world, site),
        12 | 13 if !world.sites[site].host.has_runtime => world.repair_runtime(site),
        12 | 13 => {
            world.trace(format_args!("fault: site {site} reboots without its runtime"));
            world.restart(site, Site::reboot_without_runtime);
        }
        0..=4 if was_online => {
            world.trace(format_args!("fault: site {site} is cut off"));
            world.disconnect(site);
        }
        0..=4 => {
            world.trace(format_args!("site {site} reconnects"));
            world.connect(site);
        }
        5 => {
            world.trace(format_args!("fault: the worker of site {site} restarts"));
            world.restart(site, Site::restart_worker);
        }
        6 | 7 => {
            world.trace(format_args!("fault: site {site} reboots"));
            world.restart(site, Site::reboot);
        }
        8 => {
            let number = 1 + world.random.index(world.app.versions.len());
            world.trace(format_args!("fault: site {site} loses archive {number}"));
            world.sites[site].lose_archive(archive_digest(number));
            world.run_supervisor(site);
        }
        9 | 10 => cut_off_fleet(world),
        _ => {
            world.trace(format_args!("fault: a new leader starts from a snapshot"));
            world.cluster.change_leader(world.now);
            world.wake(Event::Leader);
        }
    }
}

/// Kills a till that has long worked.
fn crash_once(world: &mut World, site: usize) {
    if !interruptions::works(world, site) {
        return;
    }
    world.trace(format_args!("fault: the till of site {site} crashes once"));
    let rollout = world.state().flows().instances().get(TILL).unwrap().rollout.as_ref();
    let passed = rollout.filter(|it| it.state == RolloutState::Complete && it.failures == 0).map(|it| it.revision);
    let worker = &mut world.sites[site];
    let mut processes = worker.tasks.values_mut().filter_map(|task| task.process.as_mut());
    let process = processes.find(|process| process.spec.instance == TILL).unwrap();
    process.crashes_at = Some(worker.host.now);
    world.memory.unrelated_crash = passed.map(|rollout| (process.spec.task.clone(), rollout));
    world.run_supervisor(site);
    // A site that has missed the rollout may return just now.
    (0..world.sites.len()).for_each(|site| world.connect(site));
}

/// Cuts the line of the control nodes for a while. The sites then return one by one.
pub(super) fn cut_off_fleet(world: &mut World) {
    world.trace(format_args!("fault: all sites are cut off"));
    let first = world.random_site();
    let count = world.sites.len();
    let online =
        Vec::from_iter((first..first + count).map(|site| site % count).filter(|it| world.sites[*it].is_online()));
    online.iter().for_each(|site| world.disconnect(*site));
    let outage_ms = world.random.pick(&PAUSES_MS);
    world.run_for(outage_ms);
    for site in online {
        world.trace(format_args!("site {site} reconnects"));
        world.connect(site);
        let delay_ms = world.random.below(2000);
        world.run_for(delay_ms);
    }
}
