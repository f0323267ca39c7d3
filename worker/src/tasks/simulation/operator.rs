//! The operator's commands, and the record of what they allow.

use super::agenda::Event;
use super::app::{APP, Contents, LEDGER, REPORT, SHOP_LABEL, SITE_LABEL, SecretValue, TILL};
use super::cluster::Cluster;
use super::coverage::Invariant;
use super::random::Random;
use super::site::{Host, Site};
use super::world::{REPORT_MS, RESTART_MS, World};
use longshore_state::{
    Batch, Canary, Command, DesiredInstanceState, Distribution, InstanceSpec, Reply, Rollout, RolloutOptions,
    RolloutOverrides, Sealed, SecretCommand, SecretName, State, UpgradeOptions, UpgradeTarget, WhenLost,
};
use longshore_wire::Labels;
use longshore_wire::data::DataPolicy;
use longshore_wire::deployment::{LOCAL_TIME_ZONE, Window};
use longshore_wire::task::{DesiredNodeState, TaskState};
use std::collections::BTreeSet;

/// The deadline of every rollout.
pub(super) const DEADLINE_MS: u64 = 15_000;
/// The id of the key under which values are sealed.
const KEY: u64 = 1;

/// Sends commands to the cluster.
pub(super) struct Operator<'a> {
    pub(super) world: &'a mut World,
    /// The instances that have been started.
    pub(super) instances: Vec<&'static str>,
    /// Whether every rollout of this run uses auto-rollback.
    pub(super) always_rolls_back: bool,
    /// The latest saved snapshot. A restore loses only the versions and rollouts since.
    snapshot: State,
}

/// Whether storing a new value of a secret keeps or revokes its earlier values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Earlier {
    Keep,
    Revoke,
}

/// Whether a process can work with a secret value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Value {
    Right,
    Wrong,
}

impl<'a> Operator<'a> {
    pub(super) fn new(world: &'a mut World) -> Self {
        let always_rolls_back = world.random.one_in(2);
        Self { world, instances: Vec::new(), always_rolls_back, snapshot: State::default() }
    }

    /// Commits a command. Returns whether the cluster has accepted it.
    pub(super) fn send(&mut self, command: Command) -> bool {
        self.world.trace(format_args!("operator: {command:?}"));
        self.world.memory.interruptions.awaited_ledger = None;
        if matches!(command, Command::Upgrade { .. } | Command::StartInstance(_)) {
            self.world.memory.interruptions.outside_plan.clear();
        }
        if matches!(&command, Command::Upgrade { .. } | Command::Update(_)) && self.instances.contains(&LEDGER) {
            self.world.memory.pins.consent_to(&self.world.cluster.state, &command);
        }
        self.world.commit(command).is_ok()
    }

    /// Deploys a new version of the app.
    pub(super) fn deploy(&mut self, contents: Contents) {
        let policies = [DataPolicy::Keep, DataPolicy::Keep, DataPolicy::Scratch];
        let data = if self.world.app.adopts { DataPolicy::Keep } else { self.world.random.pick(&policies) };
        let command = self.world.app.install_command(contents, data);
        let Ok(Reply::Installed { version, .. }) = self.world.commit(command) else { panic!("cannot deploy") };
        self.world.trace(format_args!("operator: version {version} has {contents:?}, {data:?}"));
        assert!(self.world.app.versions.insert(version, contents).is_none(), "a version number is reused: {version}");
        if data == DataPolicy::Scratch {
            self.world.app.scratch_versions.insert(version);
        }
    }

    /// Sends an upgrade or an update. If the cluster accepts it, its canary must take effect.
    pub(super) fn roll_out(&mut self, command: Command) -> bool {
        let (name, version, options, overrides) = match &command {
            Command::Upgrade { instance, to: UpgradeTarget::Version(version), options, overrides } => {
                (instance, Some(*version), options, overrides)
            }
            Command::Update(update) => (&update.instance, update.version, &update.options, &update.overrides),
            other => panic!("{other:?} starts no rollout"),
        };
        let before = self.world.state().without_outcomes();
        self.world.memory.interruptions.outside_plan.clear();
        self.world.memory.had_full_batch |= options.batch == Batch::Percent(100);
        if before.check_command(&command).is_err() || !self.send(command.clone()) {
            return false;
        }
        if overrides.now && name == TILL {
            let (freeze, sites) =
                (self.world.state().flows().instances().get(TILL).unwrap().freeze(), &self.world.sites);
            let frozen =
                (0..sites.len()).filter(|site| freeze.matches(before.nodes().node(sites[*site].host.node).unwrap()));
            self.world.memory.interruptions.outside_plan = frozen.collect();
        }
        self.world.memory.had_idle_rollout |=
            !before.flows().tasks().of_instance(name).any(|task| task.assigned && task.state() == TaskState::Running);
        if let Some(oldest) = if options.auto_rollback { Some(0) } else { version } {
            self.allow_return_to(name, oldest);
        }
        if overrides.canary.as_ref().is_some_and(|canary| *canary != Canary::Off) {
            let plan = before.plan_change(&command, 0).unwrap().1.remove(0);
            let rollout = self.world.state().flows().instances().get(name).unwrap().rollout.as_ref();
            let earlier = before.flows().instances().get(name).unwrap().rollout.as_ref().map(|last| last.revision);
            // A canary that already runs the target, and fails with it, starts the automatic rollback at once.
            let has_failed = |rollout: &Rollout| rollout.is_rollback() && Some(rollout.revision) != earlier;
            let has_canary = rollout.is_some_and(|rollout| rollout.canary == overrides.canary || has_failed(rollout));
            // An offline site that is unfrozen catches up later, and a catch-up has no canary.
            let freeze = before.flows().instances().get(name).unwrap().freeze();
            let mut restarted = plan.restart.iter().map(|worker| before.nodes().node(*worker).unwrap());
            let restarts = restarted.any(|node| !(node.is_disconnected() && freeze.matches(node)));
            let changes_tasks = !plan.end.is_empty() || (restarts && plan.secrets.is_empty());
            self.world.coverage.reach_if(changes_tasks, Invariant::CanaryTakesEffect);
            assert!(has_canary || !changes_tasks, "a canary is ignored: {plan:?}");
        }
        true
    }

    /// Records that an instance may leave the existing versions above this one for an older one.
    pub(super) fn allow_return_to(&mut self, instance: &str, version: u32) {
        let newer = self.world.app.versions.range(version + 1..);
        self.world.memory.leavable_versions.extend(newer.map(|(version, _)| (instance.to_owned(), *version)));
    }

    /// Runs `flow promote`. Without `force`, the cluster must refuse if the only canary has failed since its switch.
    pub(super) fn promote(&mut self, instance: &str, force: bool) {
        let before = self.world.state().without_outcomes();
        if force {
            self.world.memory.released.clear();
        }
        if !self.send(Command::Promote { instance: instance.to_owned(), force }) || force {
            return;
        }
        let target = before.flows().instances().get(instance).unwrap().rollout.as_ref().unwrap().spec();
        let canaries: Vec<_> =
            before.flows().tasks().of_instance(instance).filter(|task| task.spec() == target).collect();
        let [canary] = canaries[..] else { return };
        let site = self.world.sites.iter().find(|site| site.host.node == canary.node).unwrap();
        if self.world.is_in_contact(site.host.site) && instance != REPORT {
            let mut failures = site.task(instance).into_iter().flat_map(|task| &task.failures);
            let has_failed =
                failures.any(|(revision, time)| *revision == canary.revision && time + REPORT_MS < site.host.unix_ms);
            self.world.coverage.reach(Invariant::FailedCanaryIsNotPromoted);
            assert!(!has_failed, "a canary that has failed is promoted: {}", canary.id);
        }
    }

    /// Drains a worker, or makes it ready.
    pub(super) fn set_state(&mut self, site: usize, desired: DesiredNodeState) {
        let nodes = vec![self.world.sites[site].host.node];
        assert!(self.send(Command::SetDesiredState { nodes, desired, grace_ms: None }));
    }

    /// Pauses, resumes or stops an instance.
    pub(super) fn set_instance(&mut self, instance: &str, desired: DesiredInstanceState) {
        assert!(self.send(Command::SetInstance { instance: instance.to_owned(), desired }));
    }

    /// Replaces a site's machine, and loads the old one's data onto it.
    pub(super) fn replace_machine(&mut self, site: usize) {
        self.install_spare(site);
        self.set_state(site, DesiredNodeState::Ready);
        self.save_snapshot();
    }

    /// Replaces a site's machine by one that waits on standby.
    pub(super) fn install_spare(&mut self, site: usize) {
        let world = &mut *self.world;
        world.trace(format_args!("operator: replaces the machine of site {site}"));
        while !world.sites[site].is_powered {
            world.run_for(DEADLINE_MS);
        }
        world.sites[site].tasks.clear();
        world.run_for(RESTART_MS);
        world.disconnect(site);
        world.sites[site].tasks.clear();
        let Host { node: old, level, .. } = world.sites[site].host;
        let holds_lease = |state: &State| state.flows().tasks().on(old).any(|task| task.leased && !task.is_done());
        while !world.state().nodes().node(old).unwrap().is_disconnected() || holds_lease(world.state()) {
            world.run_for(DEADLINE_MS);
            world.disconnect(site);
        }
        let data = std::mem::take(&mut world.sites[site].data);
        world.sites[site] = Site::new(site, level, &mut world.random);
        world.sites[site].data = data;
        world.join(site, Some(old));
    }

    pub(super) fn save_snapshot(&mut self) {
        self.snapshot = self.world.state().without_outcomes();
    }

    /// Restores an earlier snapshot than the latest.
    pub(super) fn restore_from(&mut self, snapshot: State) {
        self.snapshot = snapshot;
        self.restore();
    }

    /// Restores the latest snapshot. New tasks may return to its secret values.
    pub(super) fn restore(&mut self) {
        self.world.run_for(RESTART_MS);
        self.world.trace(format_args!("operator: restores the snapshot"));
        super::situations::before_restore(self.world, &self.snapshot);
        self.world.memory.had_restore = true;
        let stopping = self.snapshot.flows().tasks().iter().filter(|task| !task.should_run() && !task.is_done());
        self.world.memory.stopping_in_snapshot = stopping.map(|task| task.id.clone()).collect();
        self.world.memory.machine_crashes.clear();
        self.world.memory.interruptions = Default::default();
        self.world.memory.released.clear();
        self.world.memory.has_lost_versions |=
            self.snapshot.flows().apps().get(APP).unwrap().versions.len() < self.world.versions().len();
        self.world.cluster = Cluster::restore(self.snapshot.clone(), self.world.now);
        // Those that the snapshot lacks are admitted again in another order, and so get other short ids.
        for site in (0..self.world.sites.len()).rev() {
            if self.world.state().nodes().node(self.world.sites[site].host.node).is_none() {
                self.world.join(site, None);
            }
        }
        super::pins::restore(self.world);
        for instance in self.instances.clone() {
            self.allow_older_values(instance);
        }
        for site in 0..self.world.sites.len() {
            self.world.restart(site, |_| ());
            self.world.wake(Event::Proxy(site));
        }
        super::restores::working_tasks_stay(self.world);
    }

    fn allow_older_values(&mut self, instance: &'static str) {
        for value in self.world.app.values.values_mut() {
            value.rolled_back_on.insert(instance);
        }
    }

    /// Starts an instance with random stored options.
    pub(super) fn start(&mut self, instance: &'static str) {
        let UpgradeOptions { batch, max_failures, min_ready_ms, .. } = self.random_options();
        let rollout_defaults = RolloutOptions {
            batch: Some(batch),
            max_failures: Some(max_failures),
            deadline_ms: Some(DEADLINE_MS),
            min_ready_ms,
            auto_rollback: Some(self.always_rolls_back),
            canary: self.world.random.one_in(8).then_some(Canary::Count(1)),
            freeze: self.world.random.one_in(8).then(|| format!("{SITE_LABEL}=0")),
        };
        let mut spec = InstanceSpec {
            instance: instance.to_owned(),
            app: APP.to_owned(),
            flow: instance.to_owned(),
            on: if instance == LEDGER { Distribution::One } else { Distribution::All },
            rollout_defaults,
            window: (instance != LEDGER && self.world.random.one_in(3)).then(|| window(&mut self.world.random)),
            ..InstanceSpec::default()
        };
        if instance == TILL && self.world.random.one_in(8) {
            spec = InstanceSpec { per: Some(SHOP_LABEL.to_owned()), ..spec.with_on("2").unwrap() };
        }
        if instance == LEDGER && self.world.random.one_in(2) {
            spec.when_lost = Some(WhenLost::Replace);
            self.world.memory.pins.is_replaceable = true;
        }
        assert!(self.send(Command::StartInstance(spec)));
        self.instances.push(instance);
        self.save_snapshot();
    }

    pub(super) fn random_options(&mut self) -> UpgradeOptions {
        // The simulated processes crash before these times, and hang after them.
        let min_ready_times = &[None, None, Some(7000), Some(9000)];
        let random = &mut self.world.random;
        let batch =
            random.pick(&[Batch::Percent(10), Batch::Count(1), Batch::Count(2), Batch::Count(3), Batch::Percent(100)]);
        self.world.memory.had_full_batch |= batch == Batch::Percent(100);
        UpgradeOptions {
            batch,
            max_failures: random.pick(&[0, 0, 1, 3]),
            deadline_ms: DEADLINE_MS,
            min_ready_ms: random.pick(min_ready_times),
            auto_rollback: self.always_rolls_back || random.one_in(4),
        }
    }

    /// Runs `flow rollback`. It may return to older secret values only if the cluster has said so beforehand.
    pub(super) fn roll_back(&mut self, instance: &'static str) {
        let is_announced = self.world.state().flows().instances().get(instance).unwrap().rolls_back_secrets();
        let command = Command::Upgrade {
            instance: instance.to_owned(),
            to: UpgradeTarget::Previous,
            options: UpgradeOptions { auto_rollback: false, ..self.random_options() },
            overrides: RolloutOverrides::default(),
        };
        match (self.send(command), is_announced) {
            (true, true) => self.allow_older_values(instance),
            (true, false) => self.allow_return_to(instance, 0),
            (false, _) => (),
        }
    }

    /// Puts a new value of a secret.
    pub(super) fn put(&mut self, secret: SecretName, value: Value, earlier: Earlier) {
        if self.world.state().flows().secrets().key().is_none() {
            self.world.commit(Command::Secret(SecretCommand::UseKey { key: KEY, replaces: None })).unwrap();
        }
        let sealed = Sealed { key: KEY, bytes: self.world.app.values.len().to_be_bytes().into() };
        let command = match earlier {
            Earlier::Keep => SecretCommand::Put { secret: secret.clone(), value: sealed },
            Earlier::Revoke => {
                self.world.app.erase_values(&secret);
                SecretCommand::Revoke { secret: secret.clone(), value: sealed }
            }
        };
        self.world.commit(Command::Secret(command)).unwrap();
        let version = self.world.state().flows().secrets().newest(&secret).unwrap().version;
        self.world.trace(format_args!("operator: put {secret} as {version}: {value:?}, {earlier:?}"));
        let is_wrong = value == Value::Wrong;
        let value = SecretValue { secret, is_wrong, is_erased: false, rolled_back_on: BTreeSet::new() };
        self.world.app.values.insert(version, value);
        self.save_snapshot();
    }

    pub(super) fn remove_secret(&mut self, secret: &SecretName) {
        if self.send(Command::Secret(SecretCommand::Remove(secret.clone()))) {
            self.world.app.erase_values(secret);
            self.save_snapshot();
        }
    }

    /// Sets a label of the simulated worker with the index `site`, or removes it if `value` is `None`.
    pub(super) fn label(&mut self, site: usize, name: &str, value: Option<usize>) {
        let (set, removed) = match value {
            Some(value) => (format!("{name}={value}").parse().unwrap(), Vec::new()),
            None => (Labels::default(), vec![name.to_owned()]),
        };
        assert!(self.send(Command::SetLabels { nodes: vec![self.world.sites[site].host.node], set, removed }));
        self.save_snapshot();
    }
}

/// Names the app-wide entry of a secret, or the entry for the workers whose [`SITE_LABEL`] is `site`.
pub(super) fn secret_name(name: &str, site: Option<usize>) -> SecretName {
    let selector = site.map(|site| format!("{SITE_LABEL}={site}")).unwrap_or_default();
    SecretName { app: APP.to_owned(), name: name.to_owned(), selector }
}

/// Returns a maintenance window that is open for the first 35 s of every other minute, in UTC or in each site's zone.
pub(super) fn window(random: &mut Random) -> Window {
    let time_zone = random.pick(&["UTC", LOCAL_TIME_ZONE]).to_owned();
    Window { cron: "*/2 * * * *".to_owned(), length_ms: 35_000, time_zone }
}
