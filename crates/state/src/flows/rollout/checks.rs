//! Rejects a specification that cannot work, before any task is changed.

use super::Update;
use super::moves::TargetPlacement;
use crate::flows::Flows;
use crate::flows::groups::{Group, check_per};
use crate::flows::instances::{check_args, missing_args};
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Distribution, InstanceSpec};
use crate::flows::record::Instance;
use crate::nodes::selector::Selector;
use longshore_wire::app::check_name;
use longshore_wire::data::DataPolicy;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::{Code, Failure};
use std::collections::BTreeSet;

impl Flows {
    /// Validates an update, and returns the specification that results from it.
    pub(crate) fn updated_spec(&self, instance: &Instance, update: &Update) -> Result<Specification, Failure> {
        let name = &instance.name;
        let base = instance.base_spec();
        let version = update.version.unwrap_or(base.version);
        let flow = self.apps.find_flow(instance, version)?;
        if let Some(manager) = &update.managed_by {
            check_name("owner", manager).map_err(|message| Failure::new(Code::Invalid, message))?;
        }
        let is_known = |arg: &&String| base.args.contains_key(*arg) || flow.args.contains_key(*arg);
        if let Some(arg) = update.unset_args.iter().find(|arg| !is_known(arg)) {
            return Err(Failure::new(Code::Invalid, format!("the flow '{}' has no argument {arg:.80}", instance.flow)));
        }
        let mut args = base.args.clone();
        args.retain(|arg, _| !update.unset_args.contains(arg));
        args.extend(update.args.clone());
        // Arguments that only an earlier version declared are retained without validation, in case of a rollback.
        let mut checked = args.clone();
        checked.retain(|arg, _| flow.args.contains_key(arg) || update.args.contains_key(arg));
        let mut start = InstanceSpec { flow: instance.flow.clone(), args: checked, on: base.on, ..Default::default() };
        check_args(&start, flow)?;
        if let Some(on) = update.on.as_ref().filter(|on| **on != base.on.describe(instance.topic.as_deref())) {
            start = start.with_on(on).map_err(|message| Failure::new(Code::Invalid, message))?;
            if start.topic.is_some() || [start.on, base.on].iter().any(|on| matches!(on, Distribution::Partitions(_))) {
                let message = format!(
                    "partitions cannot change in waves, because old and new tasks would share work; stop '{name}' and start it again"
                );
                return Err(Failure::new(Code::Conflict, message));
            }
        }
        start.per = match update.per.as_deref() {
            None if start.on != Distribution::All => base.per.clone(),
            None | Some("") => None,
            Some(label) => Some(label.to_owned()),
        };
        check_per(&start)?;
        let adds_per = start.per.is_some() && base.per.is_none();
        let is_exclusivity_unchanged = (start.on == Distribution::All) == (base.on == Distribution::All);
        start.when_lost = update.when_lost;
        let is_changed = !is_exclusivity_unchanged || adds_per || update.when_lost.is_some() || update.resets_when_lost;
        let when_lost = match self.apps.flow_of(instance, version) {
            Some((app, flow)) if is_changed => self.resolve_when_lost(&start, app, flow)?,
            _ => base.when_lost,
        };
        let selector = update.selector.clone().unwrap_or(base.selector);
        Selector::parse_for_flow(&selector)?;
        let restarts = if update.restart { self.next_restart(instance)? } else { base.restarts };
        let (on, per) = (start.on, start.per);
        Ok(Specification { version, args, on, per, selector, when_lost, restarts, ..instance.base_spec() })
    }

    /// The number of an instance's next rolling restart.
    fn next_restart(&self, instance: &Instance) -> Result<u32, Failure> {
        let name = &instance.name;
        let old = self.placed_tasks(instance).find(|(_, node)| node.level < SAFE_DEFAULTS);
        let message = if self.level() < SAFE_DEFAULTS {
            format!("a rolling restart needs feature level {SAFE_DEFAULTS}; see `longshore cluster level`")
        } else if let Some((_, node)) = old {
            format!("worker '{}' must be upgraded before a rolling restart; or use `longshore task restart`", node.name)
        } else if instance.running_rollout().is_some() {
            return Err(Failure::new(
                Code::Conflict,
                format!("'{name}' is being rolled out; see `longshore flow show {name}`"),
            ));
        } else {
            return Ok(instance.specs.values().map(|spec| spec.restarts).max().unwrap_or(0).saturating_add(1));
        };
        Err(Failure::new(Code::Unsupported, message))
    }

    /// Checks that the instance can be rolled out to the specification with this number.
    pub(crate) fn check_target(&self, instance: &Instance, number: u32) -> Result<(), Failure> {
        let target = instance.specification(number);
        let version = target.version;
        let flow = self.apps.find_flow(instance, version)?;
        self.apps.check_policy_change(instance, target.on, flow)?;
        if self.catalog().data_source(instance, version) != self.catalog().data_source(instance, instance.version) {
            self.catalog().check_data_from(instance, version)?;
        }
        crate::flows::topics::check_declared(instance.topic.as_deref(), flow, version)?;
        let missing = missing_args(&target.args, flow).join(", ");
        if !missing.is_empty() {
            let advice = match instance.spec {
                Some(_) => format!("run `longshore flow update {} --app-version {version}`", instance.name),
                None => "stop the instance and start it".to_owned(),
            };
            let message = format!(
                "version {version} needs the argument {missing}; give it a default in the app, or {advice} with --arg"
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let Some(placement) = TargetPlacement::for_spec(self, instance, number) else { return Ok(()) };
        let runtime = placement.runtime;
        self.leases().check_failover(runtime, target.when_lost)?;
        let moves = self.moves().moves_tasks(instance, number);
        let mut staying = self.placed_tasks(instance).filter(|(_, node)| !moves || placement.matches(node));
        if let Some((_, node)) = staying.find(|(_, node)| !node.runtimes.contains(runtime)) {
            let message =
                format!("version {version} needs the runtime '{runtime}', which worker '{}' does not offer", node.name);
            return Err(Failure::new(Code::Conflict, message));
        }
        if moves
            && number != instance.spec()
            && let Some(message) = self.move_rejection_reason(instance, &target, &placement)
        {
            return Err(Failure::new(Code::Conflict, message));
        }
        Ok(())
    }

    /// Checks that the tasks that stay have room for what the specification with this number reserves.
    pub(crate) fn check_room(&self, instance: &Instance, number: u32) -> Result<(), Failure> {
        let target = instance.specification(number);
        let version = target.version;
        if self.apps.declared_reservation(instance, version).is_zero() {
            return Ok(());
        }
        let leaving = BTreeSet::from_iter(self.moves().workers_leaving(instance, number));
        let changing = self
            .placed_tasks(instance)
            .filter(|(task, node)| !leaving.contains(&node.id) && self.needs_restart(instance, task, &target));
        let Some(shortfall) = self.capacity().growth_shortfall(instance, version, changing) else { return Ok(()) };
        let message = format!(
            "version {version} does not fit: {shortfall}; lower `reserve`, stop another instance there, or choose other workers with `longshore flow update {} --app-version {version} --where SELECTOR`",
            instance.name
        );
        Err(Failure::new(Code::Conflict, message))
    }

    /// The reason why moving to the target would stop tasks without replacing them, if it would.
    fn move_rejection_reason(
        &self,
        instance: &Instance,
        target: &Specification,
        placement: &TargetPlacement,
    ) -> Option<String> {
        let name = &instance.name;
        let selector = &target.selector;
        if self.grouping().awaits_adoption(instance) {
            return Some(format!(
                "cannot move the tasks of '{name}': the instance is waiting for its workers to report after a restore; see `longshore flow show {name}`"
            ));
        }
        let mut unleased =
            self.placed_tasks(instance).filter(|(task, _)| !task.leased && !placement.is_compatible(task));
        if let Some((task, node)) = unleased.find(|(_, node)| node.is_disconnected()) {
            return Some(format!(
                "task {} must stop for this change, but its worker '{}' is not connected",
                task.id, node.name
            ));
        }
        let mut replaced = self.placed_tasks(instance).filter(|(task, _)| !placement.is_compatible(task));
        if let Some((task, node)) = replaced.find(|(_, node)| self.nodes().passes_by(node) && placement.matches(node)) {
            return Some(format!(
                "task {} must stop for this change, and its worker '{}' could not start it again; upgrade that worker first",
                task.id, node.name
            ));
        }
        let mut desired_count = target.on.task_count().unwrap_or(1);
        if let Some(label) = &target.per {
            let groups = self.grouping().groups_with_workers(&placement.target);
            if let Some(reason) = groups.iter().find_map(|group| self.group_rejection_reason(group, label, placement)) {
                return Some(reason);
            }
            if !self.nodes().workers().any(|node| node.group(label).is_some()) {
                return Some(format!(
                    "the cluster has set the label `{label}` on no worker, so '{name}' would run nowhere; set it with `longshore node label NODE {label}=VALUE`"
                ));
            }
            desired_count = 1;
        } else if instance.on != Distribution::All
            && target.on != Distribution::All
            && self.apps.data_policy(instance) == DataPolicy::Pinned
        {
            let groups = self.grouping().groups(instance);
            let vacant = groups.iter().flat_map(Group::pins).filter_map(|location| self.nodes().node(location.node));
            let pins = self.placed_tasks(instance).map(|(_, node)| node).chain(vacant);
            let (inside, outside): (Vec<_>, Vec<_>) = pins.partition(|node| placement.matches(node));
            if let Some(node) = outside.first()
                && inside.len() < desired_count
            {
                return Some(format!(
                    "the data of '{name}' is pinned to '{0}', which `{selector}` does not match; to give up that data, stop the instance and run `longshore data remove {name} {0}`",
                    node.name
                ));
            }
        }
        let staying = self.placed_tasks(instance).filter(|(_, node)| placement.matches(node)).count();
        let usable = staying + placement.available_workers(self).count();
        let placed = self.placed_tasks(instance).count();
        if usable >= desired_count.min(placed) {
            return None;
        }
        Some(match usable {
            0 => format!("no worker that matches `{selector}` can take a task, so '{name}' would run nowhere"),
            _ => format!(
                "'{name}' needs {desired_count} workers, but only {usable} that match `{selector}` can take a task"
            ),
        })
    }

    /// The reason why one group of a target with `--per label` would lose a task or its data. A selector may exclude a
    /// whole group, which then ends.
    fn group_rejection_reason(&self, group: &Group, label: &str, placement: &TargetPlacement) -> Option<String> {
        let Instance { name, selector, .. } = group.instance;
        let placed = group.tasks.iter().filter(|task| task.should_run());
        let (staying, leaving): (Vec<_>, Vec<_>) = placed
            .filter_map(|task| Some((*task, self.nodes().node(task.node)?)))
            .partition(|(task, node)| placement.keeps(self, task, node));
        let (task, node) = leaving.first()?;
        let worker = &node.name;
        let is_pinned = task.exclusive && self.apps.data_policy(group.instance) == DataPolicy::Pinned;
        let Some(value) = group.value else {
            return is_pinned.then(|| format!(
"the data of '{name}' is pinned to '{worker}', which lacks the label `{label}`; set it with `longshore node label {worker} {label}=VALUE`"
));
        };
        let to_replace = group.instance.desired_count(group.value).saturating_sub(staying.len()).min(leaving.len());
        if group.workers.is_empty() || to_replace == 0 {
            return None;
        }
        if is_pinned {
            return Some(format!(
                "the data of '{name}' for {label}={value} is pinned to '{worker}', which would no longer match; to give up that data, stop the instance and run `longshore data remove {name} {worker}`"
            ));
        }
        let available = group.workers.iter().filter(|node| placement.is_available(self, node)).count();
        (available < to_replace).then(|| format!("{label}={value} would lose its task on '{worker}': too few workers there match `{selector}` and can take one"))
    }
}
