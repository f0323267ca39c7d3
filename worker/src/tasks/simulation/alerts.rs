//! Someone is told when a site is down, and only then. Whether it serves is judged by its simulated process.

use super::app::TILL;
use super::coverage::Invariant;
use super::exclusions::Exclusion;
use super::world::World;
use longshore_state::queue::TargetState;
use longshore_state::{CaseId, DesiredInstanceState, Distribution, Selector};
use longshore_wire::NodeId;
use longshore_wire::task::{DesiredNodeState, TaskState, TaskStatus};

/// How long a site may be down without an open critical problem.
pub(super) const MAX_SILENCE_MS: u64 = 120_000;
/// How long a problem of a site's task may stay open while the site serves.
pub(super) const MAX_RESOLUTION_MS: u64 = 300_000;
/// The kinds of problem that report what has happened, and stay until an operator deals with them.
const PAST_INCIDENTS: [&str; 3] = ["change_failed", "data_lost", "run_lost"];

/// What a site's till has been doing since a time of the simulation.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Service {
    condition: Condition,
    since: u64,
    node: NodeId,
    /// The revision of the latest process.
    revision: u64,
    /// Whether a problem has been open at some time in this condition.
    was_announced: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Condition {
    /// The operator wants no till there, its first download is making progress, or it serves out of the cluster's sight,
    /// as a hand-run project does.
    #[default]
    Unjudged,
    Down,
    Serving,
}

/// Checks the latest step. Panics if it has violated an invariant.
pub(super) fn check(world: &mut World) {
    for site in 0..world.sites.len() {
        let condition = condition(world, site);
        let is_announced = open_problems(world, site).next().is_some();
        let node = world.sites[site].host.node;
        let process = world.sites[site].task(TILL).and_then(|task| task.process.as_ref());
        let service = &mut world.memory.services[site];
        let revision = process.map_or(service.revision, |process| process.spec.revision);
        let is_new_gap = revision != service.revision && condition == Condition::Down && !service.was_announced;
        if service.condition != condition
            || service.node != node
            || world.coverage.excludes(Exclusion::NewChange, is_new_gap)
        {
            *service = Service { condition, since: world.now, node, ..Service::default() };
        }
        service.revision = revision;
        service.was_announced |= is_announced;
        let duration_ms = world.now - service.since;
        let is_leader_new = || world.coverage.excludes(Exclusion::NewLeader, world.now < world.cluster.caught_up_at);
        if condition == Condition::Down && duration_ms >= MAX_SILENCE_MS && !is_leader_new() {
            world.coverage.reach(Invariant::DownSiteIsAnnounced);
            assert!(is_announced, "site {site} has been down for two minutes, and nobody is told");
        } else if condition == Condition::Serving && duration_ms >= MAX_RESOLUTION_MS {
            world.coverage.reach(Invariant::ServingSiteIsResolved);
            // With `per`, a relabelled worker may have such a problem of the site that it has left.
            let is_placed_per_site =
                world.state().flows().instances().get(TILL).is_some_and(|till| till.for_placement().per.is_some());
            let own = open_problems(world, site).filter(|(_, worker)| worker.is_none_or(|worker| worker == node));
            let stale = own.map(|(problem, _)| problem).find(|problem| {
                !(PAST_INCIDENTS.contains(&problem.kind.as_str())
                    || (is_placed_per_site && ["instance_down", "task_missing"].contains(&problem.kind.as_str())))
            });
            assert!(stale.is_none(), "site {site} has served for five minutes, but has the problem {stale:?}");
        }
    }
}

fn condition(world: &World, site: usize) -> Condition {
    let worker = &world.sites[site];
    let process = worker.task(TILL).and_then(|task| task.process.as_ref());
    let is_excused = |status: TaskStatus| match status.state {
        TaskState::Fetching => {
            world.coverage.excludes(Exclusion::FirstDownload, worker.is_online() && status.message.is_none())
        }
        TaskState::Complete => world
            .coverage
            .excludes(Exclusion::ExitPassesAsJob, world.memory.had_idle_rollout && !world.app.has_health_check),
        _ => false,
    };
    let status = worker.task(TILL).filter(|_| process.is_none()).map(|task| task.machine.status(worker.host.now));
    if worker.is_hand_run()
        || !(world.memory.shops.contains(&site) || is_wanted(world, site))
        || status.is_some_and(is_excused)
    {
        Condition::Unjudged
    } else if !process.is_some_and(|process| process.is_serving(worker.host.now)) {
        Condition::Down
    } else if worker.is_online() {
        Condition::Serving
    } else {
        Condition::Unjudged
    }
}

/// Whether the operator's commands ask for a till on this site now, which during its reboot they do not. Where they
/// leave a choice, that of the cluster counts.
fn is_wanted(world: &World, site: usize) -> bool {
    let state = world.state();
    let Some((till, node)) = state.flows().instances().get(TILL).zip(state.nodes().node(world.sites[site].host.node))
    else {
        return false;
    };
    let is_everywhere = till.on == Distribution::All && till.unfinished_rollout().is_none();
    let is_selected = || Selector::parse_for_flow(&till.selector).unwrap().matches(node, node.state);
    till.desired_state == DesiredInstanceState::Running
        && node.desired_state == DesiredNodeState::Ready
        && !state
            .queue()
            .due(state.nodes(), node.id)
            .iter()
            .any(|entry| entry.target(node.id).unwrap().state() == TargetState::Started)
        && (state.flows().tasks().at(TILL, node.id).is_some_and(|task| task.assigned)
            || (is_everywhere && is_selected()))
}

/// The announced critical problems of a site's worker and its till.
fn open_problems(world: &World, site: usize) -> impl Iterator<Item = &CaseId> {
    let node = world.sites[site].host.node;
    let cases = world.state().open_problems().iter().map(|(case, _)| case);
    let on_site = cases.filter(move |(problem, worker)| *worker == Some(node) || problem.kind == "instance_down");
    on_site.filter(|(it, _)| it.is_critical && it.name.as_deref().is_none_or(|name| name == TILL))
}
