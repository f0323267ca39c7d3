//! Explains which values of an instance's `--per` label lack tasks.

use super::{Unplaced, UnplacedCause};
use crate::flows::groups::Group;
use crate::flows::record::Instance;
use crate::flows::restore::adoption_reason;
use crate::machine::State;
use crate::nodes::record::Node;
use crate::placement::Requirements;
use longshore_wire::task::DesiredNodeState;

/// A label value that lacks tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnplacedGroup {
    pub value: String,
    /// How many tasks are missing.
    pub count: usize,
    pub cause: UnplacedCause,
    /// The cause as a message for the operator.
    pub reason: String,
}

impl State {
    pub(super) fn unplaced_by_group(
        &self,
        instance: &Instance,
        label: &str,
        requirements: &Requirements,
        now_ms: u64,
    ) -> Option<Unplaced> {
        let mut groups = self.flows.grouping().groups_with_workers(instance);
        if instance.completed == 0 && !groups.iter().any(|group| self.group_exists(group)) {
            let (cause, reason) = self.explain_no_group(groups.entry(None), label, requirements);
            return Some(Unplaced { count: instance.on.task_count()?, cause, reason, groups: Vec::new() });
        }
        let room = self.flows.capacity().room_check(instance, requirements.reserve);
        let describe = |group: &Group| {
            let count = group.unclaimed_count();
            if count == 0 || !self.group_exists(group) {
                return None;
            }
            let (mut cause, reason) = if instance.is_adopting(group.value) {
                (UnplacedCause::Restored, adoption_reason(&instance.name))
            } else {
                self.explain(group, requirements, &room, now_ms)?
            };
            if cause == UnplacedCause::NoWorker && self.offline_candidate_count(group, requirements) >= count {
                cause = UnplacedCause::NotConnected;
            }
            Some(UnplacedGroup { value: group.value?.to_owned(), count, cause, reason })
        };
        let mut pending: Vec<UnplacedGroup> = groups.iter().filter_map(describe).collect();
        // The first cause stands for the instance. `apply` stops waiting when only offline sites are left.
        pending
            .sort_by_key(|group| (group.cause == UnplacedCause::NotConnected, group.cause == UnplacedCause::Placing));
        let first = pending.first()?;
        let others = if pending.len() == 1 { String::new() } else { format!(" (first of {})", pending.len()) };
        Some(Unplaced {
            count: pending.iter().map(|group| group.count).sum(),
            cause: first.cause,
            reason: format!("{label}={}{others}: {}", first.value, first.reason),
            groups: pending,
        })
    }

    /// A label value needs tasks while a matching worker has it, or its pinned data is on a worker that has lost it.
    fn group_exists(&self, group: &Group) -> bool {
        let has_left = |node| self.nodes().node(node).is_none_or(|node| group.instance.group_of(node) != group.value);
        let is_stopping_pin = || {
            group.tasks.iter().any(|task| !task.assigned && has_left(task.node) && self.flows.data().is_pinned(task))
        };
        group.value.is_some()
            && (!group.workers.is_empty() || group.pins().any(|pin| has_left(pin.node)) || is_stopping_pin())
    }

    /// The number of a group's workers that could take a task if they were connected.
    fn offline_candidate_count(&self, group: &Group, requirements: &Requirements) -> usize {
        let is_candidate = |node: &Node| {
            node.desired_state == DesiredNodeState::Ready
                && requirements.are_met_by(self, node)
                && !self.has_task(group.instance, node)
                && !self.flows.grouping().is_pinned_to_other_group(group.instance, node)
        };
        group.workers.iter().filter(|node| node.is_disconnected() && is_candidate(node)).count()
    }

    /// Explains why an instance has no group, given the matching workers without the label.
    fn explain_no_group<'a>(
        &'a self,
        unlabelled: &mut Group<'a>,
        label: &str,
        requirements: &Requirements,
    ) -> (UnplacedCause, String) {
        if unlabelled.workers.is_empty() {
            unlabelled.workers.extend(self.nodes().workers());
            return (UnplacedCause::NoWorker, self.no_worker_reason(unlabelled, requirements));
        }
        let reason = match unlabelled.workers.iter().find_map(|node| Some((&node.name, node.label(label)??))) {
            Some((name, value)) => format!(
                "`--per` counts only labels that the cluster has set, and '{name}' reports {label}={value} itself; confirm it with `longshore node label`"
            ),
            None => format!(
                "none of the matching workers has a value for the label `{label}`; set it with `longshore node label NODE {label}=VALUE`"
            ),
        };
        (UnplacedCause::MissingLabel, reason)
    }
}
