//! `node reboot`: the owner that starts and judges the queue's reboots, and the machines that go down for them.

use super::START_UNIX_MS;
use super::agenda::Event;
use super::interruptions;
use super::world::World;
use longshore_problems::maintenance::{self, Recovery};
use longshore_state::Command;
use longshore_state::gate::{RebootGate, awaits_exit};
use longshore_state::queue::{Action, End, Job, Machine, OutputTail, Phase, QueueCommand, Request};
use longshore_wire::maintenance::RebootOptions;
use longshore_wire::{Code, Failure, Outcome, RequestId};
use std::sync::Arc;

const DEADLINE_MS: u64 = 150_000;
/// The times for which a machine may be off. The last outlasts a lease.
const DOWNTIMES_MS: [u64; 3] = [5000, 30_000, 100_000];
const POLL_INTERVAL_MS: u64 = 3000;

/// Returns the command that queues a reboot of one machine, or of all.
pub(super) fn request(world: &mut World) -> Command {
    let only = world.random.one_in(2).then(|| world.random_site());
    let sites = world.sites.iter().filter(|site| only.is_none_or(|only| only == site.host.site));
    let workers = sites.map(|site| site.host.node).collect();
    let request = Request {
        id: RequestId::from_u128(world.random.below(u64::MAX).into()),
        who: "operator".to_owned(),
        token: None,
        site: None,
        action: Action::Reboot { options: RebootOptions::default(), deadline_ms: DEADLINE_MS, force: false },
        blob: None,
        batch: Some(world.random.pick(&[2, 8])),
        max_failures: Some(world.random.pick(&[0, 8])),
        sealed: None,
        ttl_ms: u64::MAX,
    };
    world.wake(Event::Queue);
    Command::Queue(QueueCommand::Add { request: Arc::new(request), workers })
}

/// Commits the starts that the last round has decided on, which race with the leader, and decides on the next ones.
pub(super) fn run_owner(world: &mut World) {
    for (site, start) in std::mem::take(&mut world.cluster.reboots_in_flight) {
        if world.sites[site].is_online() && world.commit(Command::Queue(start)).is_ok() {
            world.trace(format_args!("owner: reboots site {site}"));
            interruptions::check_reboot(world, site);
            let downtime_ms = world.random.pick(&DOWNTIMES_MS);
            world.power_off(site, downtime_ms);
        }
    }
    for site in 0..world.sites.len() {
        if let Some(finish) = judge(world, site) {
            world.trace(format_args!("owner: site {site}: {finish:?}"));
            world.commit(Command::Queue(finish)).unwrap();
        } else if let Some(start) = decide(world, site) {
            world.cluster.reboots_in_flight.push((site, start));
            world.wake(Event::Queue);
        }
    }
    if world.state().queue().workers().next().is_some() {
        world.wake_after(Event::Queue, POLL_INTERVAL_MS);
    }
}

/// Returns the command that starts a machine's next reboot, if that may begin.
fn decide(world: &World, site: usize) -> Option<QueueCommand> {
    let (state, worker) = (world.state(), world.sites[site].host.node);
    let mut due = state.queue().due(state.nodes(), worker).into_iter();
    let entry = due.find(|entry| entry.target(worker).unwrap().phase == Phase::Waiting && entry.free_slots() > 0)?;
    if !world.sites[site].is_online() || state.nodes().node(worker)?.is_disconnected() {
        return None;
    }
    if awaits_exit(&entry.request.action, &world.proxies[site].report.tasks) {
        return None;
    }
    let clearance = RebootGate::new(state, START_UNIX_MS + world.now).clear(worker, &entry.request.action).ok()?;
    let health = Some(maintenance::health(&world.cluster.scan(world.now), worker));
    let (owner, epoch) = state.nodes().owner_of(worker)?;
    Some(QueueCommand::Start {
        job: Job { seq: entry.seq, worker, id: RequestId::default() },
        boot: RequestId::default(),
        owner,
        epoch,
        needs_release: false,
        machine: Some(Arc::new(Machine { health, ..Machine::default() })),
        clearance: Some(Arc::new(clearance)),
    })
}

/// Returns the outcome of a machine's reboot, once it has one.
fn judge(world: &World, site: usize) -> Option<QueueCommand> {
    let worker = world.sites[site].host.node;
    let entry = *world.state().queue().due(world.state().nodes(), worker).first()?;
    let target = entry.target(worker)?;
    let Phase::Started(attempt) = target.phase else { return None };
    let before = target.machine.as_ref()?.health.as_ref()?;
    let is_late = START_UNIX_MS + world.now >= attempt.time_ms + DEADLINE_MS;
    let recovery = || maintenance::recovery(&world.cluster.scan(world.now), worker, before);
    let end = match world.is_in_contact(site).then(recovery) {
        Some(Recovery::Complete { .. }) => End::Succeeded(String::new()),
        _ if !is_late => return None,
        Some(_) => End::Failed(Failure { outcome: Outcome::Done, ..Failure::new(Code::Internal, "broken") }),
        None => End::Failed(Failure::unknown(Code::NotConnected, "lost")),
    };
    let job = Job { seq: entry.seq, worker, id: attempt.job };
    Some(QueueCommand::Finish { job, end, output: OutputTail::default() })
}
