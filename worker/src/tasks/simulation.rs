//! A seeded simulation of rollouts, secrets and faults. It joins the real replicated state, placer, deadlines,
//! reconciliation and task machine. It has no processes, files or clocks, so a seed always repeats the same run.
//!
//! ```text
//! operator ─▶ State ◀─▶ Placer, Deadlines, Monitor
//!             │   ▲
//! Reconciliation  reports            cuts, reboots, missing runtimes, slow downloads
//!             ▼   │                   │
//!          TaskMachine ◀─▶ process ◀──┘
//! ```
//!
//! Each run has three parts. [`scenario`] mixes operator commands with faults. [`invariants`], [`interruptions`],
//! [`stops`], [`pins`] and [`alerts`] check every step, and [`convergence`] checks the result once the faults have ended.
//! Some seeds continue with [`adoptions`], [`lost_sites`], [`values`] or [`restores`], in a cluster of their own.
//! [`coverage`] lists all invariants, and [`exclusions`] the situations in which one is not checked.
//!
//! `just simulate FROM..TO` runs other seeds. A range of one seed prints every step.

mod adoptions;
mod agenda;
mod alerts;
mod app;
mod cluster;
mod conditions;
mod convergence;
mod coverage;
mod engine;
mod exclusions;
mod images;
mod interruptions;
mod invariants;
mod lost_sites;
mod operator;
mod pins;
mod random;
mod reboots;
mod restores;
mod scenario;
mod settling;
mod site;
mod situations;
mod stops;
mod task;
mod trace;
mod values;
mod world;

use cluster::Cluster;
use coverage::{Coverage, Totals};
use longshore_state::State;
use longshore_wire::level::{CURRENT, FLOOR};
use operator::Operator;
use random::Random;
use site::Site;
use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;
use world::World;

/// The environment variable that selects the seeds, as `FROM..TO`.
const SEEDS_VAR: &str = "LONGSHORE_SIMULATION_SEEDS";
/// The seeds of the first tier. The second tier runs more.
const DEFAULT_SEEDS: Range<u64> = 0..40;
/// The test ends early once this many seeds have failed.
const MAX_FAILED_SEEDS: usize = 20;
/// The number of simulated workers in most runs, and in the others.
const SITES: usize = 3;
const MAX_SITES: usize = 8;
/// One seed in this many also simulates each of the scenarios that have a cluster of their own.
const SEEDS_PER_EXTRA: u64 = 8;
/// The wall-clock time at which each run starts.
const START_UNIX_MS: u64 = 1_800_000_000_000;

#[test]
fn invariants_hold_and_sites_converge() {
    let seeds = seeds();
    let is_traced = seeds.end - seeds.start == 1;
    let states = [CURRENT, FLOOR].map(|level| Cluster::bootstrap(level).state);
    let remaining = Mutex::new(seeds.clone());
    let failed = Mutex::new(BTreeSet::new());
    let totals = Mutex::new(Totals::default());
    let next_seed = || remaining.lock().unwrap().next();
    let run_seeds = || {
        while let Some(seed) = next_seed()
            && failed.lock().unwrap().len() < MAX_FAILED_SEEDS
        {
            let Ok(coverage) = catch_unwind(AssertUnwindSafe(|| simulate(seed, &states, is_traced))) else {
                println!("seed {seed} failed; `just simulate {seed}..{}` prints its steps", seed + 1);
                failed.lock().unwrap().insert(seed);
                continue;
            };
            totals.lock().unwrap().add(seed, &coverage);
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(run_seeds);
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "failed seeds: {failed:?}");
    totals.into_inner().unwrap().check();
    println!("seeds {seeds:?} passed");
}

#[test]
fn rare_seeds_pass() {
    let states = [CURRENT, FLOOR].map(|level| Cluster::bootstrap(level).state);
    for &(situation, seed) in situations::SEEDS {
        let has_met = simulate(seed, &states, false).has_met(situation);
        assert!(has_met, "seed {seed} no longer reaches {situation:?}; `just simulate 0..10000` prints one that does");
    }
}

/// Returns the range of random seeds to simulate, from the environment or else the default.
fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var(SEEDS_VAR) else { return DEFAULT_SEEDS };
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.filter(|range| !range.is_empty()).unwrap_or_else(|| panic!("{SEEDS_VAR} must be a range such as 0..1000"))
}

/// Runs one seed. Some clusters start at the floor, and some have workers of that level. Panics if a check fails.
fn simulate(seed: u64, [current, floor]: &[State; 2], is_traced: bool) -> Coverage {
    let mut random = Random::new(seed);
    let state = if random.one_in(6) { floor } else { current };
    let levels: &[u32] = if random.one_in(4) { &[FLOOR, FLOOR, CURRENT] } else { &[CURRENT] };
    let mut world = new_world(state, levels, random, is_traced);
    let mut operator = Operator::new(&mut world);
    scenario::run(&mut operator);
    convergence::check(&mut operator);
    let extra: fn(&mut Operator) = match seed % SEEDS_PER_EXTRA {
        0 => adoptions::run,
        1 => lost_sites::run,
        3 => values::run,
        5 => restores::run,
        _ => return world.coverage,
    };
    let mut own = new_world(current, &[CURRENT], Random::new(seed), is_traced);
    own.coverage = world.coverage;
    extra(&mut Operator::new(&mut own));
    own.coverage
}

/// Returns a cluster with connected workers, each of one of these feature levels.
fn new_world(state: &State, levels: &[u32], mut random: Random, is_traced: bool) -> World {
    let count = if random.one_in(10) { MAX_SITES } else { SITES };
    let sites = (0..count).map(|site| Site::new(site, random.pick(levels), &mut random)).collect();
    let mut world = World::new(state.clone(), sites, random);
    world.is_traced = is_traced;
    world.memory.began_at_floor = state.level() < CURRENT;
    for site in 0..count {
        world.trace(format_args!("site {site} has level {}", world.sites[site].host.level));
        world.join(site, None);
    }
    world
}
