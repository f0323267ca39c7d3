//! Resolves the secrets of each task, and rolls new values out to the instances that declare them.

use crate::auth::credentials::Holder;
use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::UpgradeOptions;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::outcome::{ApplyContext, Outcome, Reply};
use crate::secrets::{SecretCommand, SecretName, SecretVersion, Secrets};
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure, NodeId};
use std::collections::BTreeMap;

impl Flows {
    /// The secrets of all apps.
    pub const fn secrets(&self) -> &Secrets {
        &self.secrets
    }

    /// The reason why a task cannot be sent to its worker, if one of its secrets is missing or may not be delivered.
    pub fn secret_error(&self, task: &Task) -> Option<String> {
        let node = self.node(task.node)?;
        self.resolve_secrets(task).into_iter().find_map(|(name, found)| match found {
            Some(stored) => {
                self.check_recipient(stored, node.id, &node.credential).err().map(|failure| failure.message)
            }
            None => Some(self.missing_secret_message(&task.app, name, node)),
        })
    }

    /// The stored secret values that a task specification refers to, for delivery to a worker with this credential.
    ///
    /// # Errors
    /// If the worker may not receive them, or the task has changed since the specification was built.
    pub fn deliverable_secrets(
        &self,
        spec: &TaskSpec,
        worker: NodeId,
        credential: &str,
    ) -> Result<Vec<&SecretVersion>, Failure> {
        let task = self.task(&spec.task).filter(|task| task.node == worker && self.task_secrets(task) == spec.secrets);
        let task = task.ok_or_else(|| Failure::new(Code::Conflict, "the task's secrets were modified concurrently"))?;
        let found = self.resolve_secrets(task).into_iter().filter_map(|(_, found)| found);
        found.map(|stored| self.check_recipient(stored, worker, credential).map(|()| stored)).collect()
    }

    /// The instances that declare a secret and have a rollout in progress.
    pub fn secret_rollouts(&self, app: &str, name: &str) -> Vec<String> {
        let rolling = self.instances_declaring(app, name).filter(|instance| instance.running_rollout().is_some());
        rolling.map(|instance| instance.name.clone()).collect()
    }

    /// The version of each secret that a task gets. Missing secrets are omitted.
    pub(crate) fn task_secrets(&self, task: &Task) -> BTreeMap<String, u64> {
        self.resolve_secrets(task)
            .into_iter()
            .filter_map(|(name, found)| Some((name.to_owned(), found?.version)))
            .collect()
    }

    pub(crate) fn apply_secret_command(&mut self, ctx: ApplyContext, command: &SecretCommand) -> Outcome {
        match command {
            SecretCommand::UseKey { key, replaces } => self.secrets.use_key(*key, *replaces),
            SecretCommand::Put { secret, value } => {
                let newest = self.secrets.newest(secret).filter(|newest| newest.value.as_ref() == Some(value));
                let version = match newest {
                    Some(newest) => newest.version,
                    None => {
                        self.secrets.check_limits(secret, value)?;
                        let version = self.next_revision(ctx);
                        let value = Some(value.clone());
                        self.secrets.insert(SecretVersion {
                            secret: secret.clone(),
                            version,
                            created_ms: ctx.now_ms,
                            value,
                        })?;
                        version
                    }
                };
                self.roll_out_secret(ctx, secret, version);
            }
            SecretCommand::Remove(secret) => self.remove_secret(ctx, secret)?,
        }
        Ok(Reply::Done)
    }

    /// Restarts those tasks on `workers` whose secret values have changed since `before` without a rollout, for example
    /// because of a label change.
    pub(crate) fn refresh_secrets(&mut self, ctx: ApplyContext, before: &Self, workers: &[NodeId]) {
        let has_changed = |task: &&Task| {
            let earlier = before.task_at(&task.instance, task.node).filter(|earlier| earlier.revision == task.revision);
            !task.is_done()
                && !task.unconfirmed
                && earlier.is_some_and(|earlier| before.task_secrets(earlier) != self.task_secrets(task))
        };
        let changed = workers.iter().flat_map(|worker| self.desired_tasks_on(*worker)).filter(has_changed);
        for mut task in changed.cloned().collect::<Vec<_>>() {
            task.restart(self.next_revision(ctx));
            self.insert_task(task);
        }
    }

    /// Removes old secret values that no specification refers to any more.
    pub(crate) fn prune_secrets(&mut self) {
        let mut secrets = self.secrets.clone();
        let mut pin_cache = BTreeMap::new();
        secrets.prune(|app, name| {
            pin_cache.entry((app.to_owned(), name.to_owned())).or_insert_with(|| self.pins_of(app, name)).clone()
        });
        self.secrets = secrets;
    }

    /// Removes a secret's entry and rolls out the change. Fails if a task would be left without a value.
    fn remove_secret(&mut self, ctx: ApplyContext, secret: &SecretName) -> Result<(), Failure> {
        let SecretName { app, name, .. } = secret;
        if self.secrets.newest(secret).is_none() {
            return Err(Failure::new(
                Code::NotFound,
                format!("there is no secret {secret}; see `longshore secret list`"),
            ));
        }
        let mut after = self.clone();
        let version = after.next_revision(ctx);
        after.secrets.insert(SecretVersion { secret: secret.clone(), version, created_ms: ctx.now_ms, value: None })?;
        let has_value = |flows: &Self, node| flows.secrets.resolve(app, name, node, u64::MAX).is_some();
        let mut workers = Vec::new();
        let tasks = self.active_instances_of(app).flat_map(|instance| {
            self.placed_tasks(instance)
                .filter(|(task, _)| !task.is_done() && self.declares(instance, task.version, name))
        });
        for (task, node) in tasks {
            if has_value(self, node) && !has_value(&after, node) {
                let id = &task.id;
                let instance = &task.instance;
                let message = format!(
                    "task {id} needs the secret {app}/{name} and would be left without a value; put another value, or run `longshore flow stop {instance}` first"
                );
                return Err(Failure::new(Code::Conflict, message));
            }
            workers.push(node.id);
        }
        after.roll_out_secret(ctx, secret, version);
        after.refresh_secrets(ctx, self, &workers);
        *self = after;
        Ok(())
    }

    /// Checks that a site-specific secret value only goes to a worker with a bound credential. A peer with a shared
    /// credential can claim any node id, and with it that node's labels.
    fn check_recipient(&self, stored: &SecretVersion, worker: NodeId, credential: &str) -> Result<(), Failure> {
        let SecretName { app, name, selector } = &stored.secret;
        let holder = self.credential(credential).and_then(|credential| credential.holder.as_ref());
        if selector.is_empty() || holder == Some(&Holder::Node(worker)) {
            return Ok(());
        }
        let node = self.node_name(worker);
        let message = format!(
            "a site-specific value of the secret {app}/{name} requires a worker with its own credential; run `longshore credential create worker --node {node}` and install it there"
        );
        Err(Failure::new(Code::Forbidden, message))
    }

    fn missing_secret_message(&self, app: &str, name: &str, node: &Node) -> String {
        if !self.secrets.has_value(app, name) {
            return format!("the task's secret is missing; run `longshore secret put {app}/{name}`");
        }
        format!(
            "the task's secret has no value for '{}'; run `longshore secret put {app}/{name}`, or set the worker's site with `longshore node label` (labels in the worker's own configuration do not count)",
            node.name
        )
    }

    /// Each secret that a task declares, with its value at the revision to which the task's secrets are pinned; `None`
    /// if the value is missing.
    fn resolve_secrets(&self, task: &Task) -> Vec<(&str, Option<&SecretVersion>)> {
        self.stored_spec(task).map(|spec| self.resolve_for_spec(task, spec)).unwrap_or_default()
    }

    /// Each secret that a task declares, with its value at the revision to which `spec` pins it; `None` if the value is
    /// missing.
    fn resolve_for_spec(&self, task: &Task, spec: &Specification) -> Vec<(&str, Option<&SecretVersion>)> {
        let flow = self.instance(&task.instance).and_then(|instance| self.flow_of(instance, task.version));
        let Some(((_, flow), node)) = flow.zip(self.node(task.node)) else { return Vec::new() };
        flow.secrets
            .iter()
            .map(|name| (name.as_str(), self.secrets.resolve(&task.app, name, node, spec.secret_pin(name))))
            .collect()
    }

    /// Whether a task gets different secret values at the pins of `to` than at those of `from`. The task's current app
    /// version is used for both.
    pub(super) fn secrets_differ(&self, task: &Task, from: &Specification, to: &Specification) -> bool {
        let versions = |spec: &Specification| {
            self.resolve_for_spec(task, spec).into_iter().map(|(_, found)| found.map(|secret| secret.version))
        };
        (from.secrets != to.secrets || from.added_secrets != to.added_secrets) && versions(from).ne(versions(to))
    }

    /// Pins, at the current revision, the secrets that `version` declares and the instance's base specification does
    /// not.
    pub(super) fn added_secrets(&self, instance: &Instance, version: u32) -> BTreeMap<String, u64> {
        let base = instance.base_spec().version;
        let declared = self.flow_of(instance, version).into_iter().flat_map(|(_, flow)| flow.secrets.iter());
        declared
            .filter(|name| !self.declares(instance, base, name))
            .map(|name| (name.clone(), self.last_revision))
            .collect()
    }

    /// Whether the instance's flow declares the secret `name` in this app version.
    fn declares(&self, instance: &Instance, version: u32, name: &str) -> bool {
        self.flow_of(instance, version).is_some_and(|(_, flow)| flow.secrets.contains(name))
    }

    fn active_instances_of(&self, app: &str) -> impl Iterator<Item = &Instance> {
        self.instances()
            .filter(move |instance| instance.app == app && instance.desired_state != DesiredInstanceState::Stopped)
    }

    /// The instances whose newest specification declares a secret.
    fn instances_declaring(&self, app: &str, name: &str) -> impl Iterator<Item = &Instance> {
        self.active_instances_of(app)
            .filter(move |instance| self.declares(instance, instance.base_spec().version, name))
    }

    /// The revisions at which a secret is pinned: by existing tasks, for new tasks, and by the rollback target.
    fn pins_of(&self, app: &str, name: &str) -> Vec<u64> {
        let mut pins = Vec::new();
        for instance in self.active_instances_of(app) {
            let specs = self.specs_in_use(instance).into_iter().map(|number| instance.specification(number));
            pins.extend(
                specs.filter(|spec| self.declares(instance, spec.version, name)).map(|spec| spec.secret_pin(name)),
            );
        }
        pins
    }

    /// Rolls out a secret's new version to every instance that declares the secret and is pinned to an older one.
    fn roll_out_secret(&mut self, ctx: ApplyContext, secret: &SecretName, version: u64) {
        let outdated = self
            .instances_declaring(&secret.app, &secret.name)
            .filter(|instance| instance.base_spec().secret_pin(&secret.name) < version);
        for name in outdated.map(|instance| instance.name.clone()).collect::<Vec<_>>() {
            // Fails only for a stopped instance.
            let _ = self.roll_out_instance_secrets(ctx, &name, UpgradeOptions::default());
        }
    }
}
