//! What makes a change of an instance's specification dangerous, whether a rollout or a start brings it.

use super::{Danger, InstancePlan};
use crate::flows::Flows;
use crate::flows::numbered_specs::Specification;
use crate::flows::options::{Distribution, Failover};
use crate::flows::record::Instance;
use crate::flows::rollout::Rollout;
use crate::nodes::selector::Selector;
use longshore_wire::NodeId;
use longshore_wire::data::DataPolicy;
use std::collections::BTreeSet;

impl Flows {
    /// The danger of a return to a change that has failed or was rolled back. To retry an unfinished rollout is none,
    /// because its waves take the failed tasks first.
    pub fn retry_danger(&self, before: &Instance, after: &Instance) -> Option<Danger> {
        let target = after.base_spec();
        let base = before.running_rollout().map_or(before.spec(), Rollout::spec);
        let newest_first = before.specs.get_key_value(&base).into_iter().chain(before.specs.iter().rev());
        let mut attempts = newest_first.filter(|(_, spec)| !self.specs().program_differs(before, spec, &target));
        // Another placement is no reason to try a failed version again.
        let exact = attempts.clone().find(|(_, spec)| spec.has_same_placement(&target));
        let (number, last) = exact.or_else(|| attempts.next().filter(|(number, _)| **number != base))?;
        let is_unfinished = before.unfinished_rollout().is_some_and(|rollout| rollout.spec() == *number);
        let Specification { version, warning, .. } = last;
        (warning.is_some() && !is_unfinished).then(|| {
            let name = &after.name;
            Danger::Other(format!(
                "'{name}' would return to a change that has failed or was rolled back before (version {version})"
            ))
        })
    }

    /// What another version does to the data that the tasks have.
    pub fn data_dangers(&self, before: &Instance, after: &Instance) -> Vec<Danger> {
        let (from, to) = (before.base_spec().version, after.base_spec().version);
        let is_scratch =
            |version| self.apps.flow_of(after, version).is_some_and(|(_, flow)| flow.data == DataPolicy::Scratch);
        let mut dangers = Vec::new();
        if is_scratch(to) && !is_scratch(from) {
            let name = &after.name;
            let text = format!("version {to} makes the data of '{name}' `scratch`, which is deleted without a copy");
            dangers.push(Danger::Deletion(text));
        }
        // A rollback returns to the data that its version has had.
        if !after.rollout.as_ref().is_some_and(|last| last.is_rollback() && last.to == to) {
            dangers.extend(self.apps.left_behind_warning(after, from, to).map(Danger::EmptyStart));
        }
        dangers
    }

    /// The dangers of a change to or from all workers, where no pin protects the data: a group's tasks with data all
    /// end, and another starts.
    pub(super) fn move_dangers(&self, before: &Instance, after: &Instance, plan: &InstancePlan) -> Vec<Danger> {
        let (name, target) = (&after.name, after.for_placement());
        let is_stateless = target.failover == Failover::Always || matches!(target.on, Distribution::Partitions(_));
        if is_stateless || plan.start.is_empty() || ![before.on, target.on].contains(&Distribution::All) {
            return Vec::new();
        }
        let group_of = |id: &NodeId| self.nodes().node(*id).and_then(|node| target.group_of(node));
        let has_data = |id: &NodeId| self.holds_data(after, *id);
        let ending = BTreeSet::from_iter(&plan.end);
        let staying = self.tasks.assigned(after).map(|task| &task.node).filter(|id| !ending.contains(id));
        let served = BTreeSet::from_iter(staying.chain(&plan.start).filter(|id| has_data(id)).map(group_of));
        let empty = BTreeSet::from_iter(plan.start.iter().map(group_of).filter(|group| !served.contains(group)));
        let left = plan.end.iter().filter(|id| has_data(id) && empty.contains(&group_of(id)));
        let describe =
            |id: &NodeId| format!("{name} would start without its data, which is on '{}'", self.nodes().node_name(*id));
        left.map(describe).map(Danger::EmptyStart).collect()
    }

    /// The dangers of a selector that does not do what its author may think.
    pub(super) fn selector_dangers(&self, before: &Instance, after: &Instance, plan: &InstancePlan) -> Vec<Danger> {
        let (name, from, to) = (&after.name, before.base_spec(), after.base_spec());
        let mut dangers = Vec::new();
        let is_rollback = after.rollout.as_ref().is_some_and(Rollout::is_rollback);
        let narrows = to.on == Distribution::All && from.selector != to.selector && !plan.end.is_empty();
        if narrows && from.version != to.version && !is_rollback {
            dangers.push(Danger::Other(format!(
                "the tasks of '{name}' would end on the workers that `{}` does not match; to try a version on some workers while the others keep running, use --canary",
                to.selector
            )));
        }
        let freezes = |it: &Instance| [it.rollout_defaults.freeze.clone(), it.change_freeze.clone()];
        for text in freezes(after).into_iter().filter(|text| !freezes(before).contains(text)).flatten() {
            let selector = Selector::parse_for_flow(&text).unwrap_or_default();
            let is_matched = self.nodes().workers().any(|node| selector.matches(node, node.state));
            // A label such as `frozen` matches no worker for most of the time.
            let is_mistyped = !selector.is_label() || !self.nodes().suggest_selector(&text).is_empty();
            if !is_matched && is_mistyped && !plan.restart.is_empty() {
                dangers.push(Danger::Other(format!("the freeze `{text}` would spare no task of '{name}'")));
            }
        }
        dangers
    }
}
