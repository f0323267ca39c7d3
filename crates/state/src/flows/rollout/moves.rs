//! Rollouts that change placement: the task count, the selector, or whether tasks are exclusive.
//!
//! A wave unassigns tasks itself, and under `--on all` it also adds them. Exclusive tasks are added by the placer, up
//! to the wave's limit, so the usual check applies: a task is only replaced once it has exited.

use super::Rollout;
use super::steps::{RolloutSubject, TurnResult};
use crate::flows::Flows;
use crate::flows::options::{Distribution, WhenLost};
use crate::flows::record::Instance;
use crate::flows::reservations::RoomCheck;
use crate::flows::tasks::Task;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::NodeId;
use longshore_wire::Runtime;
use longshore_wire::task::TaskState;
use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The placement requirements of a specification.
pub(crate) struct TargetPlacement<'a> {
    selector: Selector,
    /// The runtime that a worker must offer.
    pub(crate) runtime: &'a Runtime,
    /// The feature level that a worker must support.
    level: u32,
    /// Under `data_from`, the instance of which a worker must have a task.
    source: Option<&'a str>,
    /// The number of tasks or partitions.
    on: Distribution,
    when_lost: WhenLost,
    /// The instance as it is once it has this specification.
    pub(crate) target: Instance,
    room: RoomCheck<'a>,
}

impl<'a> TargetPlacement<'a> {
    /// Derives the requirements of the instance's specification with this number; `None` if its flow is missing or its
    /// selector is invalid.
    pub(crate) fn for_spec(flows: &'a Flows, instance: &Instance, number: u32) -> Option<Self> {
        let spec = instance.specification(number);
        let (app, flow) = flows.apps.flow_of(instance, spec.version)?;
        let manifest = &app.manifest;
        let selector = Selector::parse_for_flow(&spec.selector).ok()?;
        let mut target = instance.clone();
        target.set_spec(number);
        Some(Self {
            selector,
            runtime: manifest.runtime_of(flow),
            level: manifest.level().max(instance.lease_level(spec.when_lost)),
            source: flows.catalog().data_source(instance, spec.version),
            on: spec.on,
            when_lost: spec.when_lost,
            room: flows.capacity().room_check(&target, flows.apps.declared_reservation(instance, spec.version)),
            target,
        })
    }

    /// Whether the target's selector matches this worker, and the worker has the label of `--per`.
    pub(crate) fn matches(&self, node: &Node) -> bool {
        self.selector.matches(node, node.state)
            && self.target.per.as_ref().is_none_or(|label| node.group(label).is_some())
    }

    /// Whether a task's worker matches, and is still in the task's group.
    pub(crate) fn keeps(&self, flows: &Flows, task: &Task, node: &Node) -> bool {
        self.matches(node) && flows.grouping().task_group(&self.target, task) == self.target.group_of(node)
    }

    /// Whether a task is exclusive and leased as the target requires. Both are fixed for a task's lifetime, so an
    /// incompatible task must be replaced.
    pub(crate) fn is_compatible(&self, task: &Task) -> bool {
        (task.exclusive, task.leased) == (self.on != Distribution::All, self.when_lost == WhenLost::Replace)
    }

    /// The eligible workers that have no task of the instance and could accept one now.
    pub(crate) fn available_workers(&self, flows: &'a Flows) -> impl Iterator<Item = &'a Node> {
        flows.nodes().workers().filter(|node| self.is_available(flows, node))
    }

    /// Whether a worker has the runtime and the feature level that the target needs.
    pub(crate) fn is_supported_by(&self, node: &Node) -> bool {
        node.runtimes.contains(self.runtime) && self.level <= node.supported_level()
    }

    pub(crate) fn is_available(&self, flows: &Flows, node: &Node) -> bool {
        node.is_ready()
            && !flows.nodes().passes_by(node)
            && self.is_supported_by(node)
            && node.has_runtime(self.runtime)
            && self.matches(node)
            && self.source.is_none_or(|source| flows.tasks.has_source_task(&self.target.app, source, node))
            && flows.tasks.at(&self.target.name, node.id).is_none()
            && !flows.grouping().is_pinned_to_other_group(&self.target, node)
            && self.room.fits(node)
    }
}

impl Instance {
    /// The instance as the placer sees it. While a rollout moves tasks, it has the rollout's target as its
    /// specification.
    pub fn for_placement(&self) -> Cow<'_, Self> {
        let Some(rollout) = self.moving_rollout() else { return Cow::Borrowed(self) };
        let mut target = self.clone();
        target.set_spec(rollout.spec());
        Cow::Owned(target)
    }

    /// The rollout that is running or was interrupted, if it moves tasks.
    pub(crate) fn moving_rollout(&self) -> Option<&Rollout> {
        let interrupted = self.rollout.as_ref().filter(|rollout| rollout.is_interrupted);
        self.running_rollout().or(interrupted).filter(|rollout| rollout.limit.is_some())
    }
}

/// Answers which tasks a change of placement adds and removes.
#[derive(Clone, Copy)]
pub(crate) struct Moves<'a> {
    flows: &'a Flows,
}

impl Flows {
    pub(crate) const fn moves(&self) -> Moves<'_> {
        Moves { flows: self }
    }
}

impl<'a> Moves<'a> {
    /// Whether a rollout to this specification changes placement.
    pub(crate) fn moves_tasks(self, instance: &Instance, to: u32) -> bool {
        let Some(target) = instance.specs.get(&to) else { return false };
        let mut used: BTreeSet<u32> = self.flows.placed_tasks(instance).map(|(task, _)| task.spec()).collect();
        used.extend(instance.unfinished_rollout().map(Rollout::spec).into_iter().chain([instance.spec()]));
        instance.unfinished_rollout().is_some_and(|last| last.limit.is_some())
            || used.into_iter().any(|number| !instance.specification(number).has_same_placement(target))
    }

    /// How many more tasks may be placed in the instance's current rollout wave.
    pub(crate) fn wave_capacity(self, instance: &Instance) -> usize {
        let limit = instance.moving_rollout().and_then(|rollout| rollout.limit);
        limit.map_or(usize::MAX, |limit| limit.saturating_sub(self.flows.tasks.assigned(instance).count()))
    }

    /// Whether a worker is available to which the rollout can move a task.
    pub(crate) fn can_move(self, instance: &Instance, rollout: &Rollout) -> bool {
        let placement = rollout.limit.and_then(|_| TargetPlacement::for_spec(self.flows, instance, rollout.spec()));
        placement.is_some_and(|placement| placement.available_workers(self.flows).next().is_some())
    }

    /// A task whose exit the wave is waiting for. Ignores tasks without a lease on disconnected workers, since their
    /// exit may never be reported.
    pub(crate) fn stopping_task_in_wave(self, instance: &Instance) -> Option<(&'a Task, &'a Node)> {
        instance.moving_rollout()?;
        let stopping = self.flows.tasks.of_instance(&instance.name).filter(|task| !task.assigned);
        let stopping = stopping.filter_map(|task| Some((task, self.flows.nodes().node(task.node)?)));
        stopping
            .filter(|(task, node)| task.leased || !node.is_disconnected())
            .min_by_key(|(_, node)| node.is_disconnected())
    }

    /// Whether the placer has yet to add a task of this wave.
    pub(crate) fn is_placing_wave(self, instance: &Instance) -> bool {
        let placement = instance
            .moving_rollout()
            .and_then(|rollout| TargetPlacement::for_spec(self.flows, instance, rollout.spec()));
        placement.is_some_and(|placement| {
            placement.on != Distribution::All
                && self.wave_capacity(instance) > 0
                && !self.workers_to_add(instance, &placement).is_empty()
        })
    }

    /// The workers on which the target's missing tasks can be placed now, one per task.
    pub(crate) fn workers_to_add(self, instance: &Instance, placement: &TargetPlacement) -> Vec<NodeId> {
        if placement.target.per.is_some() {
            return self.workers_to_add_by_group(placement);
        }
        let mut available: Vec<&Node> = placement.available_workers(self.flows).collect();
        available.sort_by_key(|node| node.short_id);
        let tasks = || self.flows.tasks.of_instance(&instance.name);
        let exclusive = || tasks().filter(|task| task.exclusive && task.revision > instance.revision);
        let missing = match placement.on {
            // Each group changes as soon as its own exclusive tasks have exited.
            Distribution::All if instance.per.is_some() => {
                let occupied: BTreeSet<_> =
                    exclusive().map(|task| self.flows.grouping().task_group(instance, task)).collect();
                available.retain(|node| !occupied.contains(&instance.group_of(node)));
                usize::MAX
            }
            // While exclusive tasks remain, their task count still applies.
            Distribution::All => exclusive()
                .map(|task| instance.specification(task.spec()).on.task_count().unwrap_or(1))
                .min()
                .map_or(usize::MAX, |count| count.saturating_sub(tasks().count())),
            Distribution::One | Distribution::Count(_) => {
                self.flows.grouping().groups(&instance.for_placement()).entry(None).remaining()
            }
            Distribution::Partitions(_) => {
                let active = self
                    .flows
                    .placed_tasks(instance)
                    .filter(|(_, node)| node.is_ready() && !self.flows.nodes().passes_by(node))
                    .filter(|(task, _)| !task.state().is_final());
                let (count, held) =
                    active.fold((0, 0), |(count, held), (task, _)| (count + 1, held + task.held_partitions().count()));
                (held + self.flows.tasks.free_partitions(instance).len()).saturating_sub(count)
            }
        };
        available.into_iter().take(missing).map(|node| node.id).collect()
    }

    /// [`Self::workers_to_add`] under `--per`. A group that waits for its pinned worker does not hold up the rollout.
    fn workers_to_add_by_group(self, placement: &TargetPlacement) -> Vec<NodeId> {
        let mut added = Vec::new();
        let groups = self.flows.grouping().groups_with_workers(&placement.target);
        for group in groups.iter().filter(|group| !placement.target.is_adopting(group.value)) {
            let pins: BTreeSet<NodeId> = group.pins().map(|pin| pin.node).collect();
            let available = group.workers.iter().filter(|node| placement.is_available(self.flows, node));
            let (pinned, others): (Vec<_>, Vec<_>) = available.map(|node| node.id).partition(|id| pins.contains(id));
            added.extend(pinned);
            added.extend(others.into_iter().take(group.remaining() - pins.len()));
        }
        added
    }

    /// The workers whose tasks must be removed to reach the target. If there are too many tasks, completed ones are
    /// kept first, then those that the rollout is changing, then healthy ones, then the oldest.
    pub(crate) fn workers_to_remove(self, instance: &Instance, to: u32, placement: &TargetPlacement) -> Vec<NodeId> {
        let target = instance.specification(to);
        let is_finished = |task: &Task| task.has_completed() && !self.flows.needs_restart(instance, task, &target);
        let (mut leaving, mut staying): (Vec<_>, Vec<_>) = self
            .flows
            .tasks
            .assigned(instance)
            .filter_map(|task| Some((task, self.flows.nodes().node(task.node).filter(|node| !node.is_draining())?)))
            .partition(|(task, node)| {
                !placement.is_compatible(task) || !(placement.keeps(self.flows, task, node) || is_finished(task))
            });
        let is_healthy = |task: &Task, node: &Node| {
            (task.state() == TaskState::Running || task.is_on_schedule())
                && !node.is_disconnected()
                && task.status.as_ref().is_none_or(|status| !status.has_failing_verdict())
        };
        // A task is not ready while it switches. If that made it surplus, its wave would end without a verdict.
        let has_new_work = self.flows.specs().work_differs(instance, &instance.specification(instance.spec()), &target);
        let since = instance.running_rollout().map(|it| if has_new_work { it.first_revision } else { it.revision });
        let has_turn = |task: &Task| {
            let turn = since.and_then(|since| task.turn_since(RolloutSubject::Spec, since));
            turn.is_some_and(|turn| matches!(turn.result, None | Some(TurnResult::Passed)))
        };
        staying.sort_by_cached_key(|(task, node)| {
            (!is_finished(task), !has_turn(task), !is_healthy(task, node), task.oldest_revision, node.short_id)
        });
        // Surplus completed tasks are removed too. Otherwise the next rollout would rerun them all, exceeding the
        // count.
        let mut counts = BTreeMap::<_, usize>::new();
        for (task, node) in staying {
            let group = self.flows.grouping().task_group(&placement.target, task);
            let count = counts.entry(group).or_default();
            *count += 1;
            if *count > placement.target.desired_count(group) {
                leaving.push((task, node));
            }
        }
        leaving.sort_by_cached_key(|(task, node)| {
            (is_healthy(task, node), task.spec() == instance.spec(), Reverse(node.short_id))
        });
        leaving.into_iter().map(|(_, node)| node.id).collect()
    }

    /// The workers that lose their tasks on the way to the specification `to`.
    pub(crate) fn workers_leaving(self, instance: &Instance, to: u32) -> Vec<NodeId> {
        let placement = TargetPlacement::for_spec(self.flows, instance, to);
        placement.map(|placement| self.workers_to_remove(instance, to, &placement)).unwrap_or_default()
    }
}
