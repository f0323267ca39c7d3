//! The event loop that joins the cluster, the proxies and the sites. Every message takes a random time.

use super::agenda::{Agenda, Event};
use super::app::{APP, App};
use super::cluster::{Cluster, join, register_offer, set_connected};
use super::coverage::Coverage;
use super::exclusions::Exclusion;
use super::invariants::{self, Memory};
use super::random::Random;
use super::site::{Message, Site};
use super::{interruptions, reboots, situations, stops, trace};
use longshore_state::reconcile::{Reconciliation, Step, StepKey};
use longshore_state::{Command, Outcome, State};
use longshore_wire::NodeId;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::task::{NodeState, TaskStatus};
use longshore_wire::worker::Report;
use std::fmt;

/// The longest delay of a message or a wakeup.
const MAX_DELAY_MS: u64 = 400;
/// How often the leader evaluates its deadlines.
const LEADER_INTERVAL_MS: u64 = 3500;
/// How often a worker renews its leases.
const HEARTBEAT_INTERVAL_MS: u64 = 10_000;
/// The longest time that a proxy takes to notice that its worker is gone.
const MAX_DETECTION_MS: u64 = 20_000;

/// The time from a restart until the worker has reconnected.
pub(super) const RESTART_MS: u64 = 1000;
/// The cluster knows what has happened on a connected site after this time.
pub(super) const REPORT_MS: u64 = 2000;

/// A cluster, its sites, and everything that is in flight between them.
pub(super) struct World {
    /// Milliseconds since the start of the simulation.
    pub(super) now: u64,
    pub(super) random: Random,
    pub(super) app: App,
    pub(super) cluster: Cluster,
    pub(super) sites: Vec<Site>,
    /// The control node's view of each simulated worker, in the order of `sites`.
    pub(super) proxies: Vec<Proxy>,
    /// What the invariant checks remember of earlier steps.
    pub(super) memory: Memory,
    pub(super) coverage: Coverage,
    /// Whether every step is printed.
    pub(super) is_traced: bool,
    /// The statuses that were last printed for each site.
    traced_statuses: Vec<Vec<TaskStatus>>,
    agenda: Agenda,
}

/// What the control node knows about one simulated worker, and what it has sent to that worker.
pub(super) struct Proxy {
    /// The worker's last report.
    pub(super) report: Report,
    /// When the proxy notices, or has noticed, the end of the worker's latest lost session.
    lost_at: u64,
    /// When the worker's current or last session began.
    pub(super) attached_at: u64,
    /// The commands that have been sent to the worker and have not arrived yet.
    in_flight: Vec<Message>,
    /// The steps whose effect the last report may not show.
    pending_steps: Vec<StepKey>,
}

impl Proxy {
    fn new(site: &Site) -> Self {
        Self { report: site.report(), lost_at: 0, attached_at: 0, in_flight: Vec::new(), pending_steps: Vec::new() }
    }
}

impl World {
    /// Returns a world with these connected sites, in which nothing is deployed.
    pub(super) fn new(state: State, sites: Vec<Site>, random: Random) -> Self {
        Self {
            now: 0,
            random,
            app: App::default(),
            cluster: Cluster::new(state),
            traced_statuses: vec![Vec::new(); sites.len()],
            proxies: sites.iter().map(Proxy::new).collect(),
            sites,
            memory: Memory::default(),
            coverage: Coverage::default(),
            is_traced: false,
            agenda: Agenda::default(),
        }
    }

    pub(super) const fn state(&self) -> &State {
        &self.cluster.state
    }

    /// Whether the cluster and this site's worker have had the safe defaults throughout.
    pub(super) fn has_safe_defaults(&self, site: usize) -> bool {
        let is_older = self.memory.began_at_floor || self.sites[site].host.level < SAFE_DEFAULTS;
        !self.coverage.excludes(Exclusion::OlderRelease, is_older)
    }

    /// Whether a site has been connected for long enough to have reported.
    pub(super) fn is_in_contact(&self, site: usize) -> bool {
        self.sites[site].is_online() && self.proxies[site].attached_at + REPORT_MS < self.now
    }

    pub(super) const fn random_site(&mut self) -> usize {
        self.random.index(self.sites.len())
    }

    /// The versions that the cluster has, oldest first.
    pub(super) fn versions(&self) -> Vec<u32> {
        self.state().flows().apps().get(APP).unwrap().versions.keys().copied().collect()
    }

    pub(super) fn trace(&self, line: fmt::Arguments) {
        if self.is_traced {
            println!("{:8.3} {line}", self.now as f64 / 1000.0);
        }
    }

    /// Executes the events of the next `duration` milliseconds, and checks the invariants after each.
    pub(super) fn run_for(&mut self, duration: u64) {
        let end = self.now + duration;
        while let Some((time, event)) = self.agenda.pop_until(end) {
            self.set_time(time);
            match event {
                Event::Leader => self.run_leader(),
                Event::Proxy(site) => self.run_proxy(site),
                Event::Commands(site) => self.deliver_commands(site),
                Event::Supervisor(site) => self.run_supervisor(site),
                Event::Report(site) => self.deliver_report(site),
                Event::Heartbeat(site) => self.renew_leases(site),
                Event::Reconnect(site) => self.connect(site),
                Event::Queue => reboots::run_owner(self),
                Event::PowerOn(site) => self.power_on(site),
            }
            invariants::check(self);
        }
        self.set_time(end);
    }

    /// Applies a command, and wakes the leader and the affected proxies.
    pub(super) fn commit(&mut self, command: Command) -> Outcome {
        situations::before_command(self, &command);
        let before = self.state().without_outcomes();
        let is_plan = matches!(
            command,
            Command::Planned { .. } | Command::Upgrade { .. } | Command::Update(_) | Command::Promote { .. }
        );
        if matches!(command, Command::SetLabels { .. }) {
            self.memory.interruptions.down_since.fill(None);
        }
        let outcome = self.cluster.apply(command, self.now);
        if self.is_traced {
            trace::print_changes(self, &before, &outcome);
        }
        invariants::wave_leaves_each_site_a_task(self, &before);
        invariants::bad_version_stays_within_one_wave(self, &before);
        if is_plan {
            interruptions::check_wave(self, &before);
        }
        stops::check(self);
        let changed = self.state().changed_workers(&before);
        for site in 0..self.sites.len() {
            if changed.as_ref().is_none_or(|changed| changed.contains(&self.sites[site].host.node)) {
                self.wake(Event::Proxy(site));
            }
        }
        self.wake(Event::Leader);
        outcome
    }

    /// Registers a site's machine, possibly in place of another one.
    pub(super) fn join(&mut self, site: usize, replaces: Option<NodeId>) {
        self.sites[site].set_time(self.now);
        self.proxies[site].report = self.sites[site].report();
        self.proxies[site].pending_steps.clear();
        for command in join(&self.sites[site].host, replaces) {
            self.commit(command).unwrap();
        }
    }

    /// Adds a site whose worker joins now, and returns its index.
    pub(super) fn add_site(&mut self, level: u32) -> usize {
        let site = Site::new(self.sites.len(), level, &mut self.random);
        self.proxies.push(Proxy::new(&site));
        self.traced_statuses.push(Vec::new());
        self.sites.push(site);
        self.join(self.sites.len() - 1, None);
        self.sites.len() - 1
    }

    /// Restarts a site's worker or machine. It reconnects if it was online.
    pub(super) fn restart(&mut self, site: usize, restart: fn(&mut Site)) {
        if self.sites[site].is_online() {
            self.agenda.schedule(Event::Reconnect(site), self.now + RESTART_MS);
        }
        self.disconnect(site);
        restart(&mut self.sites[site]);
        self.run_supervisor(site);
    }

    /// Takes a machine down for `node reboot`.
    pub(super) fn power_off(&mut self, site: usize, downtime_ms: u64) {
        self.disconnect(site);
        self.sites[site].is_powered = false;
        self.sites[site].tasks.values_mut().for_each(|task| task.process = None);
        self.wake_after(Event::PowerOn(site), downtime_ms);
    }

    fn power_on(&mut self, site: usize) {
        if !std::mem::replace(&mut self.sites[site].is_powered, true) {
            self.trace(format_args!("site {site} boots"));
            self.restart(site, Site::reboot);
            self.wake_after(Event::Reconnect(site), RESTART_MS);
        }
    }

    pub(super) fn repair_runtime(&mut self, site: usize) {
        if !std::mem::replace(&mut self.sites[site].host.has_runtime, true) {
            self.trace(format_args!("site {site} has its runtime again"));
            self.run_supervisor(site);
        }
    }

    /// Ends a site's session. The commands in flight are lost.
    pub(super) fn disconnect(&mut self, site: usize) {
        if !self.sites[site].is_online() {
            return;
        }
        self.sites[site].disconnect();
        let proxy = &mut self.proxies[site];
        proxy.in_flight.clear();
        proxy.lost_at = self.now + self.random.below(MAX_DETECTION_MS);
        self.wake(Event::Proxy(site));
        self.wake(Event::Supervisor(site));
    }

    /// Gives a site a session, unless it has one.
    pub(super) fn connect(&mut self, site: usize) {
        if self.sites[site].is_powered && self.sites[site].host.offline_since.take().is_some() {
            self.proxies[site].attached_at = self.now;
            self.run_supervisor(site);
            self.deliver_report(site);
            self.wake(Event::Proxy(site));
        }
    }

    /// Schedules an event after a short random delay.
    pub(super) fn wake(&mut self, event: Event) {
        self.agenda.schedule(event, self.now + 1 + self.random.below(MAX_DELAY_MS));
    }

    pub(super) fn wake_after(&mut self, event: Event, delay_ms: u64) {
        self.agenda.schedule(event, self.now + delay_ms);
    }

    fn set_time(&mut self, now: u64) {
        self.now = now;
        for site in &mut self.sites {
            site.set_time(now);
        }
    }

    fn run_leader(&mut self) {
        for command in self.cluster.due_commands(self.now) {
            self.trace(format_args!("leader: {command:?}"));
            // An earlier command of the same round may have made this one obsolete.
            let _ = self.commit(command);
        }
        self.agenda.schedule(Event::Leader, self.now + LEADER_INTERVAL_MS);
    }

    /// Proposes what has changed on a site, and sends it the commands that it lacks.
    fn run_proxy(&mut self, site: usize) {
        let worker = self.sites[site].host.node;
        let is_online = self.sites[site].is_online();
        let lost_at = self.proxies[site].lost_at;
        if !is_online && self.now < lost_at {
            return self.agenda.schedule(Event::Proxy(site), lost_at);
        }
        if is_online && let Some(command) = register_offer(self.state(), worker, self.sites[site].offer()) {
            self.trace(format_args!("proxy {site}: {command:?}"));
            self.commit(command).unwrap();
        }
        let state = if is_online { self.proxies[site].report.state } else { NodeState::NotConnected };
        if self.state().nodes().node_state(self.state().nodes().node(worker).unwrap()) != state {
            self.trace(format_args!("proxy {site}: {state}"));
            self.commit(set_connected(self.state(), worker, state, self.now)).unwrap();
            // The report is a separate proposal, so the leader may act in between.
            return;
        }
        if !is_online {
            return;
        }
        let Proxy { report, pending_steps, .. } = &self.proxies[site];
        let ended = if pending_steps.is_empty() {
            self.state().flows().tasks().ended_on(worker, &report.tasks)
        } else {
            Vec::new()
        };
        let (_, epoch) = self.state().nodes().owner_of(worker).unwrap();
        let trimmed = self.state().flows().report_filter().trim(worker, report.clone());
        let proposal = self.state().report_command(worker, epoch, &trimmed.tasks, ended);
        // The proposal and the commands race, so either may take effect first.
        if proposal.is_none() || self.random.one_in(4) {
            self.send_commands(site);
        }
        if let Some(command) = proposal {
            self.commit(command).unwrap();
            self.wake(Event::Proxy(site));
        }
    }

    fn send_commands(&mut self, site: usize) {
        let state = &self.cluster.state;
        let node = state.nodes().node(self.sites[site].host.node).unwrap();
        let host = &self.sites[site].host;
        let Proxy { report, in_flight, pending_steps, .. } = &mut self.proxies[site];
        let is_sending = in_flight.iter().any(|message| matches!(message, Message::Labels(_)));
        if (node.set_labels != host.labels || is_sending) && !state.flows().must_withhold_labels(node.id, &report.tasks)
        {
            in_flight.push(Message::Labels(node.set_labels.clone()));
        }
        let report = state.flows().report_filter().trim(node.id, report.clone());
        let Some(reconciliation) = Reconciliation::new(state, node.id, host.level, &report) else { return };
        for step in reconciliation.steps(|task| pending_steps.contains(&StepKey::Stop(task.clone()))) {
            let key = step.key();
            let message = match step {
                _ if pending_steps.contains(&key) => continue,
                Step::Push(digest) if host.downloads.contains_key(&digest) => continue,
                Step::Push(digest) => Message::Fetch(digest),
                Step::Deploy(deployment) => {
                    let values =
                        state.flows().resolver().deployment_secrets(&deployment, node.id, &node.credential).unwrap();
                    Message::Deploy(deployment, values.iter().map(|(_, value)| value.version).collect())
                }
                Step::Stop(task, ..) => Message::Stop(task),
                Step::DropArchives(digests) => Message::DropArchives(digests),
                Step::SetState(desired) => Message::SetState(desired),
            };
            invariants::erased_value_is_not_sent(&message, &self.app, &self.coverage);
            pending_steps.push(key);
            in_flight.push(message);
        }
        if !in_flight.is_empty() {
            self.wake(Event::Commands(site));
        }
    }

    fn deliver_commands(&mut self, site: usize) {
        for message in std::mem::take(&mut self.proxies[site].in_flight) {
            self.trace(format_args!("site {site} receives {message}"));
            self.sites[site].receive(message);
        }
        self.run_supervisor(site);
    }

    pub(super) fn run_supervisor(&mut self, site: usize) {
        if !self.sites[site].is_powered {
            return;
        }
        if self.sites[site].is_crashing() {
            self.trace(format_args!("a process takes site {site} down"));
            self.sites[site].host.crashes_left -= 1;
            invariants::crashing_machine_is_rolled_back(self, site);
            return self.restart(site, Site::reboot);
        }
        if let Some(delay) = self.sites[site].supervise(&self.app) {
            self.agenda.schedule(Event::Supervisor(site), self.now + delay);
        }
        if self.is_traced {
            let statuses = self.sites[site].report().tasks;
            trace::print_statuses(self, site, &self.traced_statuses[site], &statuses);
            self.traced_statuses[site] = statuses;
        }
        if self.sites[site].is_online() {
            self.wake(Event::Report(site));
            if register_offer(self.state(), self.sites[site].host.node, self.sites[site].offer()).is_some() {
                self.wake(Event::Proxy(site));
            }
        }
    }

    fn deliver_report(&mut self, site: usize) {
        if !self.sites[site].is_online() {
            return;
        }
        let report = self.sites[site].report();
        let proxy = &mut self.proxies[site];
        let acknowledges_steps = proxy.in_flight.is_empty() && !proxy.pending_steps.is_empty();
        if acknowledges_steps {
            proxy.pending_steps.clear();
        }
        if acknowledges_steps || proxy.report != report || proxy.attached_at == self.now {
            proxy.report = report;
            self.wake(Event::Proxy(site));
            if self.sites[site].needs_leases() {
                self.wake(Event::Heartbeat(site));
            }
        }
    }

    fn renew_leases(&mut self, site: usize) {
        if self.sites[site].is_online() && self.sites[site].needs_leases() {
            let grants = self
                .cluster
                .state
                .flows()
                .leases()
                .grants(self.sites[site].host.node, &self.proxies[site].report.tasks);
            self.sites[site].grant_leases(grants);
            self.run_supervisor(site);
            self.agenda.schedule(Event::Heartbeat(site), self.now + HEARTBEAT_INTERVAL_MS);
        }
    }
}
