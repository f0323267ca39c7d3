//! The operator's commands, and the record of what they allow.

use super::app::{APP, Contents, LEDGER, SITE_LABEL, SecretValue, TILL};
use super::cluster::worker_id;
use super::world::World;
use longshore_state::{
    Batch, Command, Distribution, InstanceSpec, RolloutDefaults, RolloutGates, Sealed, SecretCommand, SecretName,
    UpgradeOptions, UpgradeTarget,
};
use longshore_wire::Labels;
use longshore_wire::deployment::Window;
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
        Self { world, instances: Vec::new(), always_rolls_back }
    }

    /// Commits a command. Returns whether the cluster has accepted it.
    pub(super) fn send(&mut self, command: Command) -> bool {
        self.world.trace(format_args!("operator: {command:?}"));
        self.world.commit(command).is_ok()
    }

    /// Deploys a new version of the app.
    pub(super) fn deploy(&mut self, contents: Contents) {
        let command = self.world.app.add_version(contents);
        self.world.trace(format_args!("operator: version {} has {contents:?}", self.world.app.newest_version()));
        self.world.commit(command).unwrap();
    }

    /// Starts [`TILL`] or [`LEDGER`] with random stored options.
    pub(super) fn start(&mut self, instance: &'static str) {
        let UpgradeOptions { batch, max_failures, .. } = self.random_options();
        let rollout_defaults = RolloutDefaults {
            batch: Some(batch),
            max_failures: Some(max_failures),
            deadline_ms: Some(DEADLINE_MS),
            auto_rollback: Some(self.always_rolls_back),
            canary: None,
        };
        let spec = InstanceSpec {
            instance: instance.to_owned(),
            app: APP.to_owned(),
            flow: instance.to_owned(),
            on: if instance == LEDGER { Distribution::One } else { Distribution::All },
            rollout_defaults,
            window: (instance == TILL && self.world.random.one_in(3)).then(window),
            ..InstanceSpec::default()
        };
        assert!(self.send(Command::StartInstance(spec)));
        self.instances.push(instance);
    }

    pub(super) fn random_options(&mut self) -> UpgradeOptions {
        let random = &mut self.world.random;
        UpgradeOptions {
            batch: Batch::Count(random.pick(&[1, 1, 2, 3])),
            max_failures: random.pick(&[0, 0, 1, 3]),
            deadline_ms: DEADLINE_MS,
            auto_rollback: self.always_rolls_back || random.one_in(2),
        }
    }

    /// Runs `flow rollback`. It may return to older secret values only if the cluster has said so beforehand.
    pub(super) fn roll_back(&mut self, instance: &'static str) {
        let is_announced = self.world.state().instance(instance).unwrap().rolls_back_secrets();
        let command = Command::Upgrade {
            instance: instance.to_owned(),
            to: UpgradeTarget::Previous,
            options: self.random_options(),
            gates: RolloutGates::default(),
        };
        if self.send(command) && is_announced {
            for value in self.world.app.values.values_mut() {
                value.rolled_back_on.insert(instance);
            }
        }
    }

    /// Puts a new value of a secret.
    pub(super) fn put(&mut self, secret: SecretName, value: Value, earlier: Earlier) {
        if self.world.state().secrets().key().is_none() {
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
        let version = self.world.state().secrets().newest(&secret).unwrap().version;
        self.world.trace(format_args!("operator: put {secret} as {version}: {value:?}, {earlier:?}"));
        let is_wrong = value == Value::Wrong;
        let value = SecretValue { secret, is_wrong, is_erased: false, rolled_back_on: BTreeSet::new() };
        self.world.app.values.insert(version, value);
    }

    pub(super) fn remove_secret(&mut self, secret: &SecretName) {
        if self.send(Command::Secret(SecretCommand::Remove(secret.clone()))) {
            self.world.app.erase_values(secret);
        }
    }

    /// Sets a label of the simulated worker with the index `site`, or removes it if `value` is `None`.
    pub(super) fn label(&mut self, site: usize, name: &str, value: Option<usize>) {
        let (set, removed) = match value {
            Some(value) => (format!("{name}={value}").parse().unwrap(), Vec::new()),
            None => (Labels::default(), vec![name.to_owned()]),
        };
        assert!(self.send(Command::SetLabels { nodes: vec![worker_id(site)], set, removed }));
    }
}

/// Names the app-wide entry of a secret, or the entry for the workers whose [`SITE_LABEL`] is `site`.
pub(super) fn secret_name(name: &str, site: Option<usize>) -> SecretName {
    let selector = site.map(|site| format!("{SITE_LABEL}={site}")).unwrap_or_default();
    SecretName { app: APP.to_owned(), name: name.to_owned(), selector }
}

/// Returns a maintenance window that is open for the first 35 s of every other minute.
pub(super) fn window() -> Window {
    Window { cron: "*/2 * * * *".to_owned(), length_ms: 35_000, time_zone: "UTC".to_owned() }
}
