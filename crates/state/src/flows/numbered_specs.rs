//! The numbered specifications of an instance: what its tasks run, and where.
//!
//! The instance's own fields duplicate its current specification. Below feature level 6, none is stored and only the
//! version can change: specification N is then implicitly the instance with version N.

use crate::flows::Flows;
use crate::flows::instances::fill_args;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::Instance;
use crate::flows::rollout::{Rollout, VersionWarning};
use crate::flows::sites::SiteDirs;
use crate::flows::tables::{Apps, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::outcome::ApplyContext;
use longshore_wire::data::is_default;
use longshore_wire::level::TASK_CONFIG;
use longshore_wire::task::TaskState;
use longshore_wire::{NodeId, ShortId};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// How many unused specifications are retained for `flow show`.
const MAX_UNUSED_SPECS: usize = 5;

/// The settings of an instance that a rollout can change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Specification {
    /// The app's version.
    pub version: u32,
    /// The explicitly provided arguments, without defaults.
    pub args: BTreeMap<String, Value>,
    /// The number of tasks or partitions.
    pub on: Distribution,
    /// The label for each of whose values `on` applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub per: Option<String>,
    /// The selector of eligible workers, in text form.
    pub selector: String,
    /// What happens to a task whose worker is lost.
    pub when_lost: WhenLost,
    /// The revision at which secrets are pinned below feature level 9: tasks get the newest version of each secret at
    /// or below it. It is not a log index, because one log entry may hold several puts.
    pub secrets: u64,
    /// Later pinned revisions, by secret name, for secrets that a new app version has declared since, and that have no
    /// earlier value to preserve.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub added_secrets: BTreeMap<String, u64>,
    /// Whether the rollout to this specification had auto-rollback, so that every switch to it has a local rollback.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) auto_rollback: bool,
    /// Whether the rollout to this specification ignored the window. A worker that missed it then does so too.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ignores_window: bool,
    /// The last specification of this version whose rollout had auto-rollback, or 0. A task that comes from an earlier
    /// one has missed that rollout, and gets its local rollback.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) protects_below: u32,
    /// See [`longshore_wire::task::TaskSpec::long_running`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) long_running: bool,
    /// Whether `long_running` was cleared because a task has finished. That task was a long job, or a server that died.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) was_long_running: bool,
    /// See [`longshore_wire::data::DataSpec::chosen_revision`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) chosen_revision: u64,
    /// The workers that were frozen when a command asked for this specification. Its flags do not cover them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) outside_plan: BTreeSet<ShortId>,
    /// See [`longshore_wire::task::TaskSpec::restarts`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub restarts: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warning: Option<VersionWarning>,
}

impl Specification {
    /// The revision at which this secret is pinned.
    pub(crate) fn secret_pin(&self, secret: &str) -> u64 {
        self.added_secrets.get(secret).copied().unwrap_or(self.secrets)
    }

    /// Whether both specifications put the same kind of task on the same workers.
    pub(crate) fn has_same_placement(&self, other: &Self) -> bool {
        (self.on, &self.per, &self.selector, self.when_lost) == (other.on, &other.per, &other.selector, other.when_lost)
    }

    /// Whether both specifications are equal except for the revisions at which their secrets are pinned.
    pub(crate) fn eq_ignoring_secrets(&self, other: &Self) -> bool {
        self.has_same_placement(other)
            && (self.version, &self.args, self.restarts) == (other.version, &other.args, other.restarts)
    }
}

impl Task {
    /// The number of the specification that the task should run.
    pub fn spec(&self) -> u32 {
        self.spec.unwrap_or(self.version)
    }

    /// Sets the task's specification. Its process is not restarted unless [`Task::restart`] is also called.
    pub(crate) fn set_spec(&mut self, instance: &Instance, number: u32) {
        let stored = instance.specs.get(&number);
        self.spec = stored.map(|_| number);
        self.version = stored.map_or(number, |spec| spec.version);
    }
}

impl Instance {
    /// The number of the current specification, which new tasks get. It changes when a rollout succeeds.
    pub fn spec(&self) -> u32 {
        self.spec.unwrap_or(self.version)
    }

    /// The number of the previous specification.
    pub fn previous_spec(&self) -> Option<u32> {
        self.previous_spec.or(self.previous)
    }

    /// Returns the specification with this number. If none is stored, it is derived from the instance's fields.
    /// `number` must be one that the instance, its rollout or a task uses.
    pub fn specification(&self, number: u32) -> Cow<'_, Specification> {
        let implied = || Specification {
            version: number,
            args: self.args.clone(),
            on: self.on,
            per: self.per.clone(),
            selector: self.selector.clone(),
            when_lost: self.when_lost,
            secrets: 0,
            added_secrets: BTreeMap::new(),
            auto_rollback: false,
            ignores_window: false,
            protects_below: 0,
            long_running: false,
            was_long_running: false,
            chosen_revision: 0,
            outside_plan: BTreeSet::new(),
            restarts: 0,
            warning: None,
        };
        self.specs.get(&number).map_or_else(|| Cow::Owned(implied()), Cow::Borrowed)
    }

    /// The stored specifications, oldest first.
    pub fn specifications(&self) -> impl Iterator<Item = (u32, &Specification)> {
        self.specs.iter().map(|(number, spec)| (*number, spec))
    }

    /// The numbers of all stored specifications, and of those that the instance refers to without storing them.
    pub fn spec_numbers(&self) -> BTreeSet<u32> {
        let referenced = [Some(self.spec()), self.previous_spec(), self.unfinished_rollout().map(Rollout::spec)];
        self.specs.keys().copied().chain(referenced.into_iter().flatten()).collect()
    }

    /// Stores a specification under the next number.
    pub(crate) fn add_spec(&mut self, spec: Specification) -> u32 {
        let number = self.specs.keys().next_back().map_or(1, |last| last + 1);
        self.specs.insert(number, Specification { warning: None, ..spec });
        number
    }

    /// Makes a specification the current one.
    pub(crate) fn set_spec(&mut self, number: u32) {
        let Specification { version, args, on, per, selector, when_lost, .. } = self.specification(number).into_owned();
        self.version = version;
        self.args = args;
        self.on = on;
        if self.per != per {
            self.completed_by_group.clear();
            self.adopted_groups.clear();
            self.per = per;
        }
        self.selector = selector;
        self.when_lost = when_lost;
        self.spec = self.specs.contains_key(&number).then_some(number);
    }
}

/// Compares the specifications of an instance, and decides which of them it retains.
#[derive(Clone, Copy)]
pub(crate) struct Specs<'a> {
    pub(super) nodes: &'a Nodes,
    pub(super) apps: &'a Apps,
    pub(super) tasks: &'a Tasks,
    pub(super) site_dirs: SiteDirs<'a>,
}

impl Specs<'_> {
    /// Whether a process of specification `from` must be replaced to run `to`, at any site. A version that changes only
    /// files which the flow does not watch keeps the process.
    pub(crate) fn process_differs(self, instance: &Instance, from: u32, to: u32) -> bool {
        let sites = |number| self.site_dirs.digests(instance, instance.specification(number).version);
        self.shared_workload_differs(instance, from, to) || sites(from) != sites(to)
    }

    /// Like [`Self::process_differs`], at the site of one worker.
    pub(crate) fn process_differs_on(self, instance: &Instance, worker: NodeId, from: u32, to: u32) -> bool {
        let task = self.tasks.at(&instance.name, worker);
        let site = |number| self.site_dirs.digest(instance, instance.specification(number).version, worker, task);
        self.shared_workload_differs(instance, from, to) || site(from) != site(to)
    }

    /// Whether the tasks of one specification must start again for the other.
    pub(crate) fn work_differs(self, instance: &Instance, from: &Specification, to: &Specification) -> bool {
        from.restarts != to.restarts || self.program_differs(instance, from, to)
    }

    /// Whether the specifications differ in version, or in an argument after defaults are filled in.
    pub(crate) fn program_differs(self, instance: &Instance, from: &Specification, to: &Specification) -> bool {
        let filled = |spec: &Specification| Some(fill_args(&spec.args, self.apps.flow_of(instance, spec.version)?.1));
        from.version != to.version || (from.args != to.args && filled(from) != filled(to))
    }

    /// Returns a copy of the instance in which the specifications that were only derived from its fields are stored
    /// explicitly, if the feature level allows that.
    pub(crate) fn with_stored_specs(self, instance: &Instance) -> Instance {
        let mut copy = instance.clone();
        if instance.specs.is_empty() && self.nodes.level() >= TASK_CONFIG {
            let used = self.in_use(instance).into_iter();
            copy.specs = used.map(|number| (number, instance.specification(number).into_owned())).collect();
            copy.spec = Some(instance.version);
            copy.previous_spec = instance.previous;
        }
        copy
    }

    /// Removes unused specifications beyond [`MAX_UNUSED_SPECS`]. The newest is always retained, so numbers are never
    /// reused.
    pub(crate) fn prune(self, instance: &mut Instance) {
        let used = self.in_use(instance);
        let unused = instance.specs.keys().rev().filter(|number| !used.contains(number));
        for number in unused.skip(MAX_UNUSED_SPECS).copied().collect::<Vec<_>>() {
            instance.specs.remove(&number);
        }
    }

    /// The numbers of the specifications needed by the instance, its assigned tasks, its rollout or a rollback.
    pub(crate) fn in_use(self, instance: &Instance) -> BTreeSet<u32> {
        let tasks = self.tasks.of_instance(&instance.name).filter(|task| task.assigned);
        let tasks = tasks.flat_map(|task| [task.spec(), task.running_spec()]);
        let target = instance.unfinished_rollout().map(Rollout::spec);
        tasks
            .chain([instance.spec()])
            .chain(instance.previous_spec())
            .chain(target)
            .chain(self.started(instance))
            .collect()
    }

    /// The specifications that are retained for the next tasks of the workers which had started them.
    pub(crate) fn started(self, instance: &Instance) -> BTreeSet<u32> {
        if self.nodes.replays_old_rollouts() {
            return BTreeSet::new();
        }
        instance.started_specs.values().copied().chain(instance.stopped_tasks.values().map(|task| task.spec)).collect()
    }

    pub(crate) fn add_first(self, instance: &mut Instance) {
        let Instance { revision, version, .. } = *instance;
        let chosen_revision = if self.nodes.replays_old_rollouts() { 0 } else { revision };
        let first =
            Specification { secrets: revision, chosen_revision, ..instance.specification(version).into_owned() };
        instance.spec = Some(instance.add_spec(first));
    }

    /// Makes the target of a complete rollout the instance's current specification.
    pub(crate) fn make_current(self, instance: &mut Instance, to: u32) {
        if to == instance.spec() {
            return;
        }
        if self.work_differs(instance, &instance.specification(instance.spec()), &instance.specification(to)) {
            instance.completed = 0;
            instance.completed_by_group.clear();
            instance.completed_partitions.clear();
        }
        // A rollback after a restart undoes the change before it.
        let (current, target) = (instance.specification(instance.spec()), instance.specification(to));
        let is_restart = current.restarts != target.restarts
            && current.has_same_placement(&target)
            && !self.program_differs(instance, &current, &target);
        if !is_restart {
            instance.previous = Some(instance.version);
            instance.previous_spec = instance.spec;
        }
        instance.set_spec(to);
    }

    fn shared_workload_differs(self, instance: &Instance, from: u32, to: u32) -> bool {
        let workload = |number: u32| {
            let spec = instance.specification(number);
            let (app, flow) = self.apps.flow_of(instance, spec.version)?;
            let files = flow.settings.watch_digest.is_none().then_some(app.version);
            let args = fill_args(&spec.args, flow);
            Some((files, app.manifest.runtime_of(flow), &flow.settings, &flow.secrets, args, spec.restarts))
        };
        workload(from) != workload(to)
    }
}

impl Flows {
    pub(crate) const fn specs(&self) -> Specs<'_> {
        Specs { nodes: self.nodes(), apps: &self.apps, tasks: &self.tasks, site_dirs: self.site_dirs() }
    }

    /// Whether a task must be restarted to move from its specification to `to`.
    pub(crate) fn needs_restart(&self, instance: &Instance, task: &Task, to: &Specification) -> bool {
        let from = instance.specification(task.spec());
        // A new secret value does not rerun completed work. A task that is withheld from its worker has no process to
        // restart, and would fail every wave.
        let is_withheld = || task.current_status().is_none() && self.resolver().secret_error(task).is_some();
        self.specs().work_differs(instance, &from, to)
            || (task.state() != TaskState::Complete
                && self.resolver().pinned_secrets_differ(task, &from, to)
                && !is_withheld())
    }

    /// Whether a rollout to specification `to` would replace a task's process.
    pub(crate) fn would_restart(&self, instance: &Instance, task: &Task, to: u32) -> bool {
        let is_of_series = instance.unfinished_rollout().is_some_and(|last| task.attempt() >= last.first_revision);
        let is_retried = is_of_series && task.change().is_none() && self.verdicts().of(task).is_failing();
        // A worker below feature level 9 restarts a task for every new version, whatever the flow watches.
        let is_replaced =
            !self.nodes().can_stage(task.node) && task.running_version() != instance.specification(to).version;
        is_retried || is_replaced || self.specs().process_differs_on(instance, task.node, task.running_spec(), to)
    }

    /// Chooses every specification again, in the same order, so that each may start on data from before now.
    pub(crate) fn choose_specs_again(&mut self, ctx: ApplyContext) {
        for mut instance in self.resumable_instances().cloned().collect::<Vec<_>>() {
            let mut specs: Vec<_> = instance.specs.values_mut().collect();
            specs.sort_by_key(|spec| spec.chosen_revision);
            for spec in specs {
                spec.chosen_revision = self.next_revision(ctx);
            }
            self.instances.modify(&instance.name.clone(), |stored| *stored = instance);
        }
    }
}
