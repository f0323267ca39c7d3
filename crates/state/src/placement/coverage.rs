//! Gaps in placement: the matching workers that an instance skips, and the instances that a drain leaves short of
//! workers.

use crate::flows::options::Distribution;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use longshore_wire::Runtime;
use longshore_wire::drain::StrandedInstance;
use longshore_wire::resources::Resources;
use longshore_wire::task::{DesiredNodeState, NodeState};
use serde::Serialize;
use std::collections::BTreeMap;

/// Why a worker that matches an instance's selector cannot accept a task. The first applicable reason is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SkipReason {
    /// The worker does not offer the app's runtime.
    NoRuntime,
    /// An operator has drained the worker.
    Drained,
    /// The worker is on standby: it runs its existing tasks, but accepts no new ones.
    Standby,
    NotConnected,
    /// The worker is below the floor.
    Outdated,
    /// Only the worker itself reports the label of `--per`.
    MissingLabel,
    /// Under `--on all`, the task's reservation does not fit.
    InsufficientResources,
}

/// The instances that lack workers, each with the selector and runtime that it requires. Computed once for any number
/// of drained workers.
#[derive(Debug)]
pub struct Shortages(Vec<(Selector, Runtime, ShortageScope)>);

#[derive(Debug)]
enum ShortageScope {
    Instance(StrandedInstance),
    /// The label of `--per`, and the values that lack workers. A drain concerns only its worker's value.
    Groups(String, BTreeMap<String, StrandedInstance>),
}

impl Shortages {
    /// The instances that lack workers and that this worker could run.
    pub fn for_worker(&self, worker: &Node) -> Vec<StrandedInstance> {
        let matching = self
            .0
            .iter()
            .filter(|(selector, runtime, _)| worker.has_runtime(runtime) && selector.matches(worker, worker.state));
        let stranded = matching.filter_map(|(.., scope)| match scope {
            ShortageScope::Instance(stranded) => Some(stranded),
            ShortageScope::Groups(label, by_value) => by_value.get(worker.group(label)?),
        });
        stranded.cloned().collect()
    }
}

impl State {
    /// The runtime that an instance's new tasks need.
    pub fn runtime_of(&self, instance: &Instance) -> Option<&Runtime> {
        self.flows.apps.flow_of(instance, instance.version).map(|(app, flow)| app.manifest.runtime_of(flow))
    }

    /// The workers that match an instance, but have no task of it and cannot accept one. Each list is sorted by name.
    pub fn skipped_workers(&self, instance: &Instance) -> BTreeMap<SkipReason, Vec<&Node>> {
        let mut skipped: BTreeMap<_, Vec<&Node>> = BTreeMap::new();
        let Some((selector, runtime)) = self.requirements(instance) else { return skipped };
        let needed = if instance.on == Distribution::All {
            self.flows.capacity().new_task_reservation(instance)
        } else {
            Resources::default()
        };
        let room = self.flows.capacity().room_check(instance, needed);
        let lacks_task = |node: &Node| {
            selector.matches(node, node.state)
                && self.flows.tasks.at(&instance.name, node.id).is_none_or(|task| !task.assigned)
        };
        for node in self.nodes().workers() {
            let missing_label = instance.per.as_ref().filter(|label| node.group(label).is_none());
            if missing_label.is_some_and(|label| node.label(label).flatten().is_none()) {
                continue;
            }
            let reason = match node.desired_state {
                _ if missing_label.is_some() => SkipReason::MissingLabel,
                _ if !node.has_runtime(runtime) => SkipReason::NoRuntime,
                DesiredNodeState::Drained => SkipReason::Drained,
                DesiredNodeState::Standby => SkipReason::Standby,
                DesiredNodeState::Ready if node.is_disconnected() => SkipReason::NotConnected,
                DesiredNodeState::Ready if node.is_below_floor() => SkipReason::Outdated,
                DesiredNodeState::Ready if !needed.is_zero() && lacks_task(node) && !room.fits(node) => {
                    SkipReason::InsufficientResources
                }
                DesiredNodeState::Ready => continue,
            };
            if lacks_task(node) {
                skipped.entry(reason).or_default().push(node);
            }
        }
        for nodes in skipped.values_mut() {
            nodes.sort_by_key(|node| &node.name);
        }
        skipped
    }

    /// Whether a worker is drained, and the exit of all its tasks is committed.
    pub fn is_drained(&self, worker: &Node) -> bool {
        worker.is_draining() && worker.state == NodeState::Stopped && self.flows.tasks.on(worker.id).all(Task::is_done)
    }

    /// The instances that run nowhere, or have work without a worker. Ignores work that is about to be placed.
    pub fn shortages(&self, now_ms: u64) -> Shortages {
        let shortage = |instance| {
            let (selector, runtime) = self.requirements(instance)?;
            let scope = match instance.for_placement().per.clone() {
                Some(label) => ShortageScope::Groups(label, self.stranded_groups(instance, now_ms)?),
                None => ShortageScope::Instance(self.stranded(instance, now_ms)?),
            };
            Some((selector, runtime.clone(), scope))
        };
        Shortages(self.flows.instances.iter().filter_map(shortage).collect())
    }

    /// Describes each value of an instance's `--per` label that lacks workers.
    fn stranded_groups(&self, instance: &Instance, now_ms: u64) -> Option<BTreeMap<String, StrandedInstance>> {
        let mut by_value = BTreeMap::new();
        let placing = instance.for_placement();
        let label = placing.per.as_ref()?;
        let remaining = self.active_workers(instance).count();
        for group in self.unplaced(instance, now_ms)?.groups {
            if group.cause != super::UnplacedCause::Placing {
                let reason = format!("{label}={}: {}", group.value, group.reason);
                by_value.insert(group.value, StrandedInstance { instance: instance.name.clone(), remaining, reason });
            }
        }
        Some(by_value)
    }

    /// Describes an instance that lacks workers; `None` if its work is running or about to be placed.
    fn stranded(&self, instance: &Instance, now_ms: u64) -> Option<StrandedInstance> {
        if matches!(instance.on, Distribution::Partitions(_)) && self.active_workers(instance).any(Node::accepts_tasks)
        {
            return None;
        }
        let remaining = self.active_workers(instance).count();
        let reason = match self.unplaced(instance, now_ms) {
            Some(unplaced) if unplaced.cause == super::UnplacedCause::Placing => return None,
            Some(unplaced) => unplaced.reason,
            None if remaining == 0 && self.flows.placed_tasks(instance).any(|(task, _)| !task.is_done()) => {
                "the instance's other tasks have failed, or their workers are not connected".to_owned()
            }
            None => return None,
        };
        Some(StrandedInstance { instance: instance.name.clone(), remaining, reason })
    }

    /// The connected workers that have a live task of the instance.
    fn active_workers(&self, instance: &Instance) -> impl Iterator<Item = &Node> {
        self.flows
            .placed_tasks(instance)
            .filter(|(task, node)| !task.state().is_final() && !node.is_disconnected())
            .map(|(_, node)| node)
    }

    /// The selector and runtime that an instance requires of its workers; `None` if it is stopped.
    fn requirements(&self, instance: &Instance) -> Option<(Selector, &Runtime)> {
        if instance.desired_state == DesiredInstanceState::Stopped {
            return None;
        }
        let runtime = self.runtime_of(instance)?;
        Some((Selector::parse_for_flow(&instance.selector).ok()?, runtime))
    }
}
