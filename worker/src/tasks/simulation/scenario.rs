//! The first part of a run: a random series of operator commands and faults.

use super::SITES;
use super::agenda::Event;
use super::app::{ARGUMENT, Behavior, Contents, LEDGER, PRINTER_LABEL, SECRETS, SITE_LABEL, TILL, archive_digest};
use super::operator::{Earlier, Operator, Value, secret_name, window};
use super::world::World;
use longshore_state::{Canary, Command, RolloutGates, SecretName, Update, UpgradeTarget, WindowChange};

/// The range of the number of commands and faults in a run.
const MIN_ACTIONS: u64 = 4;
const MAX_ACTIONS: u64 = 16;
/// The upper bounds of the pause between two actions. The first races with messages, and the last outlasts a lease.
const PAUSES_MS: [u64; 5] = [1000, 5000, 15_000, 30_000, 80_000];

/// Starts the app, and then mixes commands and faults.
pub(super) fn run(operator: &mut Operator) {
    start_app(operator);
    for _ in 0..MIN_ACTIONS + operator.world.random.below(MAX_ACTIONS - MIN_ACTIONS) {
        if operator.world.random.one_in(3) {
            inject_fault(operator.world);
        } else {
            send_command(operator);
        }
        let bound = operator.world.random.pick(&PAUSES_MS);
        let pause = operator.world.random.below(bound);
        operator.world.run_for(pause);
    }
}

/// Deploys the first version with its secrets and labels, starts its instances, and lets them run for a while.
fn start_app(operator: &mut Operator) {
    operator.deploy(Contents::FIRST);
    operator.put(secret_name(SECRETS[0], None), Value::Right, Earlier::Keep);
    if !operator.world.random.one_in(4) {
        operator.put(secret_name(SECRETS[1], None), Value::Right, Earlier::Keep);
    }
    for site in 0..SITES {
        operator.label(site, SITE_LABEL, Some(site));
        if operator.world.random.one_in(2) {
            operator.label(site, PRINTER_LABEL, Some(0));
        }
    }
    operator.start(TILL);
    if operator.world.random.one_in(3) {
        operator.start(LEDGER);
    }
    let startup_ms = operator.world.random.pick(&[2000, 50_000, 50_000, 50_000]);
    operator.world.run_for(startup_ms);
}

/// Performs one random operator action, such as an upgrade, a rollback, or a change of a secret or label.
fn send_command(operator: &mut Operator) {
    let random = &mut operator.world.random;
    let site = random.index(SITES);
    let instance = if random.one_in(2) { TILL } else { random.pick(&operator.instances) };
    match random.below(24) {
        0..=6 => {
            let contents = random_contents(operator.world);
            operator.deploy(contents);
            upgrade(operator, instance, UpgradeTarget::Newest);
        }
        7 => {
            let version = 1 + random.below(operator.world.app.newest_version().into()) as u32;
            upgrade(operator, instance, UpgradeTarget::Version(version));
        }
        8 | 9 => update(operator, instance),
        10..=12 => operator.roll_back(instance),
        13 | 14 => {
            let force = random.one_in(2);
            operator.send(Command::Promote { instance: instance.to_owned(), force });
        }
        15..=18 => {
            let value = if random.one_in(6) { Value::Wrong } else { Value::Right };
            let earlier = if random.one_in(4) { Earlier::Revoke } else { Earlier::Keep };
            let secret = random_secret(operator.world);
            operator.put(secret, value, earlier);
        }
        19 => {
            let values = &operator.world.app.values;
            let secret = values.values().nth(random.index(values.len())).unwrap().secret.clone();
            operator.remove_secret(&secret);
        }
        20..=22 => {
            let name = random.pick(&[PRINTER_LABEL, PRINTER_LABEL, SITE_LABEL]);
            let value = (!random.one_in(3)).then(|| random.index(SITES));
            operator.label(site, name, value);
        }
        _ => {
            let task = operator.world.state().tasks_of_instance(instance).nth(site).map(|task| task.id.clone());
            if let Some(task) = task {
                operator.send(Command::RestartTask(task));
            }
        }
    }
}

/// Returns the contents of a new version: good, defective on one site, not renderable everywhere, or unchanged.
fn random_contents(World { random, app, .. }: &mut World) -> Contents {
    let secret_count = random.pick(&[1, 1, 2]);
    let good = Contents { first_version: app.newest_version() + 1, secret_count, ..Contents::FIRST };
    let behavior = random.pick(&[Behavior::CrashesAtStart, Behavior::CrashesWhenReady, Behavior::NeverReady]);
    match random.below(7) {
        0 | 1 => good,
        2 | 3 => Contents { defect: Some((random.index(SITES), behavior)), ..good },
        4 | 5 => Contents { needs_printer: true, ..good },
        _ => random.pick(&app.versions),
    }
}

fn random_secret(World { random, .. }: &mut World) -> SecretName {
    let name = random.pick(&[SECRETS[0], SECRETS[0], SECRETS[1]]);
    secret_name(name, random.one_in(3).then(|| random.index(SITES)))
}

/// Picks a random canary setting for a rollout, and whether it ignores the maintenance window.
fn random_gates(World { random, .. }: &mut World) -> RolloutGates {
    let canary = match random.below(8) {
        0 => Some(Canary::Count(1)),
        1 => Some(Canary::Selector(format!("{SITE_LABEL}={}", random.index(SITES)))),
        2 => Some(Canary::Off),
        _ => None,
    };
    RolloutGates { canary, now: random.one_in(6) }
}

/// Upgrades an instance with random rollout options.
fn upgrade(operator: &mut Operator, instance: &str, to: UpgradeTarget) {
    let options = operator.random_options();
    let gates = random_gates(operator.world);
    operator.send(Command::Upgrade { instance: instance.to_owned(), to, options, gates });
}

/// Changes an instance's argument or its window.
fn update(operator: &mut Operator, instance: &str) {
    let mut update = Update { instance: instance.to_owned(), options: operator.random_options(), ..Update::default() };
    match operator.world.random.below(4) {
        0 => update.window = Some(WindowChange::Set(window())),
        1 => update.window = Some(WindowChange::Remove),
        _ => {
            update.args.insert(ARGUMENT.to_owned(), operator.world.random.below(3).into());
            update.gates = random_gates(operator.world);
        }
    }
    operator.send(Command::Update(Box::new(update)));
}

/// Causes one random fault: a lost or restored connection, a worker restart, a reboot, a lost archive or a new leader.
fn inject_fault(world: &mut World) {
    let site = world.random.index(SITES);
    let was_online = world.sites[site].is_online();
    match world.random.below(10) {
        0..=4 if was_online => {
            world.trace(format_args!("fault: site {site} is cut off"));
            world.disconnect(site);
        }
        0..=4 => {
            world.trace(format_args!("site {site} reconnects"));
            world.connect(site);
        }
        kind @ 5..=7 => {
            world.disconnect(site);
            if kind == 5 {
                world.trace(format_args!("fault: the worker of site {site} restarts"));
                world.sites[site].restart_worker();
            } else {
                world.trace(format_args!("fault: site {site} reboots"));
                world.sites[site].reboot();
            }
            world.run_supervisor(site);
            if was_online {
                world.run_for(1000);
                world.connect(site);
            }
        }
        8 => {
            let version = 1 + world.random.below(world.app.newest_version().into()) as u32;
            world.trace(format_args!("fault: site {site} loses the archive of version {version}"));
            world.sites[site].lose_archive(archive_digest(version));
            world.run_supervisor(site);
        }
        _ => {
            world.trace(format_args!("fault: a new leader starts from a snapshot"));
            world.cluster.change_leader();
            world.wake(Event::Leader);
        }
    }
}
