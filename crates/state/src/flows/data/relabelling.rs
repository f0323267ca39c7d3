//! Finds the tasks that a change of labels would start without their data.
//!
//! A renamed site and a machine that moves to a new one look the same, so only the operator can tell them apart.

use crate::flows::Flows;
use crate::flows::groups::Group;
use crate::flows::options::Failover;
use crate::flows::record::Instance;
use crate::nodes::record::Node;
use crate::nodes::selector::Selector;
use crate::nodes::settings::MAX_NODES_PER_COMMAND;
use longshore_wire::data::DataPolicy;
use longshore_wire::{Failure, Labels, NodeId, shell_word};
use std::collections::{BTreeMap, BTreeSet};

/// What becomes of data whose worker has another value of its instance's `per` label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DataFate {
    /// It serves the worker's new group. `SetDataLocation` records that.
    Keep,
    /// It stays with the old group, whose task no longer waits for it. `AcceptEmptyData` records that.
    Release,
}

/// What a change of labels does to data.
#[derive(Debug, Default)]
pub struct Relabelling {
    /// The workers that have data of a group which they leave, each with the instance.
    pub left_data: Vec<(NodeId, String)>,
    /// For each instance, a clause about each task that would start without its data.
    pub empty_starts: BTreeMap<String, BTreeSet<String>>,
}

/// A worker that goes from one group to another.
struct GroupChange<'a> {
    worker: &'a Node,
    from: &'a str,
    to: &'a str,
    /// Whether it has data of `from`.
    has_data: bool,
}

impl Flows {
    /// Simulates a change of labels.
    ///
    /// # Errors
    /// The error with which the change would be rejected.
    pub fn plan_relabelling(
        &self,
        nodes: &[NodeId],
        (set, removed): (&Labels, &[String]),
        fate: DataFate,
    ) -> Result<Relabelling, Failure> {
        let mut after = self.clone();
        for nodes in nodes.chunks(MAX_NODES_PER_COMMAND) {
            after.relabel(nodes, set, removed)?;
        }
        let workers = Vec::from_iter(nodes.iter().filter_map(|id| self.nodes().node(*id).zip(after.nodes().node(*id))));
        let mut plan = Relabelling::default();
        for instance in self.instances.iter().filter(|instance| instance.on.task_count().is_some()) {
            let Ok(selector) = Selector::parse_for_flow(&instance.selector) else { continue };
            let selects = |node: &Node| selector.matches(node, node.state);
            let mut changes = Vec::new();
            if instance.per.as_ref().is_some_and(|label| set.get(label).is_some()) {
                changes.extend(workers.iter().filter_map(|(old, new)| self.group_change(instance, old, new)));
                changes.retain(|change| change.has_data || selects(change.worker));
            }
            // A task that has reported no files follows a rename too, so that its old group does not miss it.
            let has_task = |node: &Node| self.tasks.at(&instance.name, node.id).is_some();
            let left = changes.iter().filter(|it| it.has_data || (fate == DataFate::Keep && has_task(it.worker)));
            plan.left_data.extend(left.map(|change| (change.worker.id, instance.name.clone())));
            let mut empty_starts = self.describe_group_changes(&after, instance, &changes, fate);
            let is_reselected = |(old, new): &(&Node, &Node)| {
                (selects(old), instance.group_of(old)) != (selects(new), instance.group_of(new))
            };
            if !changes.iter().any(|change| change.has_data)
                && self.moves_without_data(instance)
                && workers.iter().any(is_reselected)
            {
                for node in after.stranded_data(instance).difference(&self.stranded_data(instance)) {
                    let (name, worker) = (&instance.name, self.nodes().node_name(*node));
                    empty_starts.insert(format!("{name} would start on another worker, without its data on {worker}"));
                }
            }
            plan.empty_starts.insert(instance.name.clone(), empty_starts);
        }
        Ok(plan)
    }

    /// The group of a worker's data counts, which differs from that of `old` if its own file has changed the label.
    fn group_change<'a>(&'a self, instance: &Instance, old: &'a Node, new: &'a Node) -> Option<GroupChange<'a>> {
        let data_group = match self.tasks.at(&instance.name, old.id) {
            _ if !self.holds_data(instance, old.id) => None,
            Some(task) => self.grouping().task_group(instance, task),
            None => self.locations.at(instance, old.id).and_then(|it| self.grouping().location_group(instance, it)),
        };
        let (from, to) = (data_group.or(instance.group_of(old))?, instance.group_of(new)?);
        (from != to).then_some(GroupChange { worker: new, from, to, has_data: data_group.is_some() })
    }

    /// Names the tasks that these changes would start without their data. `self` is the state before them.
    fn describe_group_changes<'a>(
        &'a self,
        after: &'a Self,
        instance: &'a Instance,
        changes: &[GroupChange<'a>],
        fate: DataFate,
    ) -> BTreeSet<String> {
        let mut clauses = BTreeSet::new();
        let Some(label) = instance.per.as_ref().filter(|_| !changes.is_empty()) else { return clauses };
        let name = &instance.name;
        let mut groups = after.grouping().groups_with_workers(instance);
        let moved = BTreeSet::from_iter(changes.iter().filter(|change| change.has_data).map(|change| change.from));
        for &GroupChange { worker, from, to, has_data } in changes {
            let workers = shell_word(&self.select_group(instance, label, from));
            let rename =
                format!("to rename {label}={from}, label all its workers with `--where {workers} --keep-data`");
            let target = groups.entry(Some(to));
            let taken = target.tasks.len() + target.pins().count();
            let source = groups.entry(Some(from));
            let (is_left_with_workers, has_other_data) =
                (!source.workers.is_empty(), !after.data_holders(source).is_empty());
            let worker = &worker.name;
            clauses.extend(match (has_data, fate) {
                (true, DataFate::Release) => Some(format!(
                    "{name} would start without its data on {worker}, which belongs to {label}={from} (if that is only renamed, add --keep-data)"
                )),
                (true, DataFate::Keep) if taken >= instance.desired_count(Some(to)) => Some(format!(
                    "{label}={to} has its own {name}, which would not use the data on {worker} (first drain its worker, and run `data remove`)"
                )),
                (true, DataFate::Keep) if is_left_with_workers => {
                    Some(format!("{name} would start without its data on another worker of {label}={from} ({rename})"))
                }
                (false, _) if taken == 0 && has_other_data && !moved.contains(from) => {
                    Some(format!("{name} would start without data for {label}={to} ({rename})"))
                }
                _ => None,
            });
        }
        clauses
    }

    /// A selector for the workers of a group, and for those that have lost its label but still have its data.
    fn select_group(&self, instance: &Instance, label: &str, value: &str) -> String {
        let locations = self.locations.of_instance(instance).into_iter();
        let holders = locations.filter(|it| self.grouping().location_group(instance, it) == Some(value));
        let unlabelled =
            holders.filter_map(|it| self.nodes().node(it.node)).filter(|node| instance.group_of(node).is_none());
        format!("{label}={value}{}", String::from_iter(unlabelled.map(|node| format!(" || name=\"{}\"", node.name))))
    }

    /// Whether an instance's tasks leave their data behind, although no operator has said so.
    fn moves_without_data(&self, instance: &Instance) -> bool {
        self.apps.data_policy(instance) == DataPolicy::Keep
            && instance.failover != Failover::Always
            && !self.data().pins_by_default(instance)
            && !instance.is_stopped()
    }

    /// The workers that cannot run the task whose data they have, while another worker can.
    fn stranded_data(&self, instance: &Instance) -> BTreeSet<NodeId> {
        let has_task = |node: &Node| self.tasks.at(&instance.name, node.id).is_some();
        let mut stranded = BTreeSet::new();
        for group in self.grouping().groups_with_workers(instance).iter() {
            if group
                .workers
                .iter()
                .any(|node| node.accepts_tasks() && !has_task(node) && !self.holds_data(instance, node.id))
            {
                let usable = group.workers.iter().filter(|node| node.accepts_tasks() || has_task(node));
                stranded.extend(&self.data_holders(group) - &usable.map(|node| node.id).collect());
            }
        }
        stranded
    }

    /// The workers with the data that a group's tasks use, or would use.
    fn data_holders(&self, group: &Group) -> BTreeSet<NodeId> {
        let vacant = group.vacant.iter().take(group.remaining()).map(|location| location.node);
        let workers = group.tasks.iter().map(|task| task.node).chain(vacant);
        workers.filter(|node| self.holds_data(group.instance, *node)).collect()
    }

    /// Whether a worker has files of an instance that no operator has given up.
    pub(crate) fn holds_data(&self, instance: &Instance, node: NodeId) -> bool {
        let known = self.locations.known.get(&(node, instance.name.clone(), instance.app.clone()));
        known.is_some_and(|known| !known.is_released)
    }
}
