//! No task starts without its data, unless an operator has asked for that.

use super::app::LEDGER;
use super::coverage::Invariant;
use super::exclusions::Exclusion;
use super::interruptions::process;
use super::world::{REPORT_MS, World};
use longshore_state::{Command, State};
use longshore_wire::data::DataPolicy;

/// Where the ledger's files are, and what the operator has said about them.
#[derive(Debug, Default)]
pub(super) struct Pins {
    /// The site whose worker has had the time to report them.
    home: Option<usize>,
    /// Whether the ledger was started with `when_lost = "replace"`.
    pub(super) is_replaceable: bool,
    /// Set from an `--empty` until the ledger has left its home.
    is_given_up: bool,
}

impl Pins {
    /// Gives `--empty` to a command that is refused without it.
    pub(super) fn consent_to(&mut self, before: &State, command: &Command) {
        let Ok((after, _)) = before.plan_change(command, 0) else { return };
        let ledger = after.flows().instances().get(LEDGER);
        self.is_given_up |= ledger.is_some_and(|ledger| !before.flows().abandoned_pins(ledger).is_empty());
    }
}

/// Forgets the files that were first written after the snapshot that has just been restored.
pub(super) fn restore(world: &mut World) {
    let Some(home) = world.memory.pins.home else { return };
    let is_known = world.state().flows().data().instances_pinned_to(world.sites[home].host.node).contains(LEDGER);
    if world.coverage.excludes(Exclusion::LostByRestore, !is_known) {
        world.memory.pins.home = None;
    }
}

pub(super) fn check(world: &mut World) {
    let Some(ledger) = world.state().flows().instances().get(LEDGER) else { return };
    if world.memory.pins.is_replaceable || world.app.scratch_versions.contains(&ledger.version) {
        world.memory.pins.home = None;
        return;
    }
    let running = (0..world.sites.len()).find_map(|site| Some((site, process(world, site, LEDGER)?)));
    let Some((site, process)) = running else {
        let is_waiting = world.state().flows().tasks().of_instance(LEDGER).next().is_none() && !ledger.is_stopped();
        world.coverage.reach_if(is_waiting && world.memory.pins.home.is_some(), Invariant::NoTaskStartsWithoutItsData);
        return;
    };
    let worker = &world.sites[site];
    let is_reported = process.age(worker.host.now) > REPORT_MS
        && worker.data[LEDGER].policy == DataPolicy::Keep
        && world.is_in_contact(site)
        && world.has_safe_defaults(site);
    let pins = &mut world.memory.pins;
    if let Some(home) = pins.home.take_if(|home| *home != site) {
        assert!(pins.is_given_up, "a task starts without its data: on site {site}, and not on {home}");
        pins.is_given_up = false;
    }
    if is_reported {
        pins.home = Some(site);
    }
}
