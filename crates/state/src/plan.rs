//! Predicts what a command would do to the tasks, for dry runs.

mod dangers;
mod values;

use crate::command::Command;
use crate::flows::assign::Move;
use crate::flows::options::UpgradeTarget;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::rollout::Rollout;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::outcome::{ApplyContext, Reply};
use crate::placement::Placer;
use crate::rollouts::{unmatched_selectors, unused_options, uses_window};
use longshore_wire::{Code, Failure, NodeId};
use std::collections::{BTreeMap, BTreeSet};

/// The effect of a change on one instance, once all waves have run and all workers have connected.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InstancePlan {
    pub instance: String,
    /// The app version that the change leaves: the target of an unfinished rollout, or else the instance's.
    pub from_version: u32,
    /// The app version that the tasks run afterwards.
    pub to_version: u32,
    /// The workers whose tasks are restarted.
    pub restart: Vec<NodeId>,
    /// The workers whose tasks are restarted if their templates read a label that changes, and render differently with it.
    pub may_restart: Vec<NodeId>,
    /// The workers whose tasks are stopped and removed.
    pub end: Vec<NodeId>,
    /// The workers that get a new task.
    pub start: Vec<NodeId>,
    /// The workers whose tasks are frozen. Set only for the instance that the command names.
    pub frozen: Vec<NodeId>,
    /// The number of tasks whose processes keep running.
    pub unchanged: usize,
    /// The secrets whose values change for at least one task.
    pub secrets: Vec<SecretPlan>,
    /// For each service, the workers whose tasks no longer share a site with any of their current providers.
    pub separated: BTreeMap<String, BTreeSet<NodeId>>,
    /// A sentence for each stored option that does not apply to the change.
    pub warnings: Vec<String>,
    pub dangers: Vec<Danger>,
}

/// A consequence of a change that the operator must accept first. Each has a clause that says what would happen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Danger {
    /// A task would start without its data.
    EmptyStart(String),
    /// Data would be deleted.
    Deletion(String),
    Other(String),
}

/// The effect of a change on one secret of an instance.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SecretPlan {
    /// The secret, as `APP/NAME`.
    pub secret: String,
    /// The number of tasks that get another value.
    pub tasks: usize,
    /// Whether a value that had been replaced returns.
    pub is_older: bool,
}

impl InstancePlan {
    fn affects_tasks(&self) -> bool {
        !(self.end.is_empty()
            && self.restart.is_empty()
            && self.start.is_empty()
            && self.secrets.is_empty()
            && self.separated.is_empty()
            && self.may_restart.is_empty())
    }
}

impl State {
    /// Executes the installation of an app on a copy of the state. Returns that copy, and the app's newest version.
    ///
    /// # Errors
    /// The error with which the real command would be rejected.
    pub fn plan_install(&self, install: &Command, now_ms: u64) -> Result<(Self, u32), Failure> {
        self.check_command(install)?;
        let mut after = self.clone();
        match after.execute(ApplyContext { index: self.nodes().applied + 1, now_ms, reply_budget: 0 }, install)? {
            Reply::Installed { version, .. } => Ok((after, version)),
            other => Err(Failure::new(Code::Internal, format!("unexpected reply to an app installation: {other:?}"))),
        }
    }

    /// Executes a command on a copy of the state. Returns that copy, and a plan for the instance that the command names
    /// or else for each instance that it affects.
    ///
    /// # Errors
    /// The error with which the real command would be rejected.
    pub fn plan_change(&self, command: &Command, now_ms: u64) -> Result<(Self, Vec<InstancePlan>), Failure> {
        let mut after = self.clone();
        let planned = self.rollouts().plan(command.clone())?;
        after
            .execute_and_record(ApplyContext { index: self.nodes().applied + 1, now_ms, reply_budget: 0 }, &planned)?;
        let named = match command {
            Command::Upgrade { instance, .. } | Command::Promote { instance, .. } => Some(instance),
            Command::Update(update) => Some(&update.instance),
            _ => None,
        };
        let is_relabelling = matches!(command, Command::SetLabels { .. });
        let separated = if is_relabelling { self.separated_users(&after) } else { Vec::new() };
        let mut plans = Vec::new();
        for instance in
            after.flows.instances.iter().filter(|instance| instance.desired_state != DesiredInstanceState::Stopped)
        {
            if named.is_some_and(|name| *name != instance.name) {
                continue;
            }
            let mut plan = InstancePlan { instance: instance.name.clone(), ..InstancePlan::default() };
            let earlier = self.flows.instances.get(&instance.name).unwrap_or(instance);
            if !is_relabelling {
                plan.warnings = unused_options(&after.flows, earlier, instance);
            }
            if named.is_some() {
                plan.warnings.extend(unmatched_selectors(&after.flows, Some(earlier), instance));
            }
            let changes_spec = named.is_some() && self.plan_spec_change(&after, instance, &mut plan);
            if !changes_spec {
                plan.from_version = instance.version;
                plan.to_version = instance.version;
            }
            let staged = self.plan_freeze(&after, instance, named.is_some(), &mut plan);
            if staged > 0 {
                let name = &instance.name;
                plan.warnings.push(format!("the unfrozen tasks of '{name}' catch up in its maintenance window"));
            }
            if is_relabelling {
                self.plan_moves(&after, instance, &mut plan);
            }
            self.plan_secret_changes(&after, instance, &mut plan);
            if let Command::SetLabels { nodes, .. } = command {
                self.plan_rendering(&after, nodes, &mut plan);
            }
            for user in separated.iter().filter(|user| user.task.instance == instance.name) {
                if !plan.end.contains(&user.node.id) {
                    plan.separated.entry(user.upstream.service.clone()).or_default().insert(user.node.id);
                }
            }
            if named.is_some() {
                after.plan_dangers(command, earlier, instance, &mut plan);
            }
            if named.is_some() || is_relabelling {
                self.plan_sites(&after, instance, &mut plan);
            }
            if !plan.end.is_empty() && after.flows.apps.adopts_project(instance, plan.from_version) {
                let name = &instance.name;
                plan.warnings.push(format!("where a task of '{name}' ends, a project that it has adopted stays down"));
            }
            let staying =
                self.flows.placed_tasks(instance).count().saturating_sub(plan.end.len() + plan.may_restart.len());
            plan.unchanged = staying.saturating_sub(plan.restart.len());
            let has_new_values = earlier.secret_rollout != instance.secret_rollout;
            if named.is_some() || staged > 0 || has_new_values || plan.affects_tasks() {
                plans.push(plan);
            }
        }
        Ok((after, plans))
    }

    /// Adds the effects of the specification's rollout that the command has started or continued. Returns whether
    /// there is one. `self` is the state before the command, and `instance` is from `after`.
    fn plan_spec_change(&self, after: &Self, instance: &Instance, plan: &mut InstancePlan) -> bool {
        let Some(earlier) = self.flows.instances.get(&instance.name) else { return false };
        let is_new = instance.rollout != earlier.rollout;
        let Some(rollout) = instance.rollout.as_ref().filter(|_| is_new || instance.running_rollout().is_some()) else {
            return false;
        };
        let to = rollout.spec();
        let abandoned = earlier.unfinished_rollout().filter(|last| last.to != rollout.to).map(Rollout::spec);
        plan.from_version = earlier.specification(abandoned.unwrap_or(earlier.spec())).version;
        plan.to_version = rollout.to;
        if rollout.limit.is_some() {
            plan.end = self.flows.moves().workers_leaving(instance, to);
            let mut settled = self.clone();
            for node in &plan.end {
                settled.flows.remove_task(&instance.name, *node);
            }
            let mut target = Instance { rollout: None, ..instance.clone() };
            target.set_spec(to);
            // The placer adds exclusive tasks only once no other task has to catch up.
            for node in self.flows.tasks.of_instance(&instance.name).map(|task| task.node) {
                settled.flows.tasks.modify(&instance.name, node, |task| {
                    task.set_spec(&target, to);
                    task.secrets = Default::default();
                });
            }
            settled.plan_placement(target, plan);
        }
        let ending = BTreeSet::from_iter(plan.end.iter().copied());
        let staying = self.flows.placed_tasks(instance).filter(|(_, node)| !ending.contains(&node.id));
        plan.restart = staying
            .filter(|(task, _)| after.flows.would_restart(instance, task, to))
            .map(|(_, node)| node.id)
            .collect();
        true
    }

    /// Adds the dangers of the command that has turned `earlier` into `instance`. `self` is the state after it.
    fn plan_dangers(&self, command: &Command, earlier: &Instance, instance: &Instance, plan: &mut InstancePlan) {
        let started = |it: &Instance| it.rollout.as_ref().map(|rollout| rollout.revision);
        if started(earlier) != started(instance) {
            // An upgrade that names its version asks for the retry.
            if !matches!(command, Command::Upgrade { to: UpgradeTarget::Version(_), overrides, .. } if !overrides.undoes_spec)
            {
                plan.dangers.extend(self.flows.retry_danger(earlier, instance));
            }
            plan.dangers.extend(self.flows.data_dangers(earlier, instance));
            plan.dangers.extend(self.flows.move_dangers(earlier, instance, plan));
        }
        plan.dangers.extend(self.flows.selector_dangers(earlier, instance, plan));
    }

    /// Spares the tasks that are frozen in `after`, and adds those that catch up because they no longer are. The
    /// restarts for labels ignore the window, so it only returns the number of those that wait for the window.
    fn plan_freeze(&self, after: &Self, instance: &Instance, is_named: bool, plan: &mut InstancePlan) -> usize {
        let Some(earlier) = self.flows.instances.get(&instance.name) else { return 0 };
        let mut staged = 0;
        let (before, freeze) = (earlier.freeze(), instance.freeze());
        let mut restart = BTreeSet::from_iter(plan.restart.iter().copied());
        let ending = BTreeSet::from_iter(plan.end.iter().copied());
        let to = instance.running_rollout().map_or(instance.spec(), Rollout::spec);
        for (task, node) in self.flows.placed_tasks(instance).filter(|(_, node)| !ending.contains(&node.id)) {
            if after.nodes().node(node.id).is_some_and(|relabelled| freeze.matches(relabelled)) {
                restart.remove(&node.id);
                plan.frozen.extend(is_named.then_some(node.id));
            } else if before.matches(node) && after.flows.would_restart(instance, task, to) {
                if !is_named && uses_window(&after.flows, instance, task, to) {
                    staged += 1;
                } else {
                    restart.insert(node.id);
                }
            }
        }
        plan.restart = restart.into_iter().collect();
        staged
    }

    /// Adds the tasks that new labels end and start.
    fn plan_moves(&self, after: &Self, instance: &Instance, plan: &mut InstancePlan) {
        let is_unassigned = |task: &Task| after.flows.task(&task.id).is_some_and(|task| !task.assigned);
        plan.end
            .extend(self.flows.placed_tasks(instance).filter(|(task, _)| is_unassigned(task)).map(|(_, node)| node.id));
        after.plan_placement(instance.clone(), plan);
    }

    /// Adds the warnings about site directories.
    fn plan_sites(&self, after: &Self, instance: &Instance, plan: &mut InstancePlan) {
        let ending = BTreeSet::from_iter(&plan.end);
        let staying = self.flows.placed_tasks(instance).map(|(_, node)| node.id).filter(|id| !ending.contains(id));
        let workers = Vec::from_iter(staying.chain(plan.start.iter().copied()));
        let before = (&self.flows, plan.from_version);
        plan.warnings.extend(after.flows.site_warnings(instance, before, plan.to_version, &workers));
    }

    /// Adds the tasks that the placer would start and end for this instance.
    fn plan_placement(&self, instance: Instance, plan: &mut InstancePlan) {
        let mut state = self.clone();
        state.flows.instances.insert(instance);
        for command in Placer::for_instance(&plan.instance).plan(&state) {
            let Command::Assign(assignment) = command else { continue };
            for (node, change) in assignment.moves {
                match change {
                    Move::Add => plan.start.push(node),
                    Move::Drop => plan.end.push(node),
                    Move::CatchUp | Move::AssignPartitions(_) | Move::RevokePartitions(_) => (),
                }
            }
        }
    }
}
