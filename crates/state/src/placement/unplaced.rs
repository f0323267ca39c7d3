//! Explains why some of an instance's work has no task.

mod groups;

pub use groups::UnplacedGroup;

use super::Requirements;
use crate::flows::groups::Group;
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::reservations::RoomCheck;
use crate::flows::restore::adoption_reason;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::level::FLOOR_RELEASE;

/// The tasks or partitions of an instance that are not assigned to any worker yet, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unplaced {
    /// How many tasks are missing; under `partitions:N`, how many partitions have none.
    pub count: usize,
    pub cause: UnplacedCause,
    /// The cause as a message for the operator.
    pub reason: String,
    /// Under `--per`, the label values that lack tasks; those that need an operator come first.
    pub groups: Vec<UnplacedGroup>,
}

/// Why work has no task.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnplacedCause {
    /// An eligible worker exists, and the leader is about to assign the work.
    Placing,
    /// No worker is eligible.
    NoWorker,
    /// The eligible workers run a release that is too old.
    WorkerTooOld,
    /// A previous task must first exit or release its partitions.
    PreviousTask,
    /// The data is pinned to a worker that is unavailable.
    PinnedData,
    /// After a restore, the work may still run on a worker that has not reconnected.
    Restored,
    /// The task's reservation does not fit on the eligible workers.
    InsufficientResources,
    /// The cluster has set the label of `--per` on none of the matching workers.
    MissingLabel,
    /// Under `--per`, the workers that would take the tasks are not connected.
    NotConnected,
}

impl Unplaced {
    fn new(count: usize, cause: UnplacedCause, reason: String) -> Self {
        Self { count, cause, reason, groups: Vec::new() }
    }
}

impl State {
    /// The instance's unplaced work; `None` if all of it is assigned.
    pub fn unplaced(&self, instance: &Instance, now_ms: u64) -> Option<Unplaced> {
        let instance = &*instance.for_placement();
        let requirements = Requirements::for_instance(self, instance)?;
        if let Some(label) = &instance.per {
            return self.unplaced_by_group(instance, label, &requirements, now_ms);
        }
        if instance.adopt_after.is_some() {
            return Some(Unplaced::new(
                self.flows.tasks.unclaimed_count(instance),
                UnplacedCause::Restored,
                adoption_reason(&instance.name),
            ));
        }
        let assigned = || self.flows.tasks.of_instance(&instance.name).filter(|task| task.assigned);
        let free = self.nodes().workers().filter(|node| self.is_free(instance, &requirements, node));
        let count = match instance.on {
            Distribution::All => free.count().max(usize::from(assigned().next().is_none())),
            Distribution::Partitions(count) => {
                let held: usize = assigned().map(|task| task.partitions.len()).sum();
                (count as usize).saturating_sub(held + instance.completed_partitions.len())
            }
            on => on.task_count()?.saturating_sub(assigned().count() + instance.completed),
        };
        if count == 0 {
            return None;
        }
        let mut groups = self.flows.grouping().groups(instance);
        let group = groups.entry(None);
        group.workers.extend(self.nodes().workers());
        let room = self.flows.capacity().room_check(instance, requirements.reserve);
        let (cause, reason) = self.explain(group, &requirements, &room, now_ms)?;
        Some(Unplaced::new(count, cause, reason))
    }

    /// Explains why none of a group's workers has the missing task.
    fn explain(
        &self,
        group: &Group,
        requirements: &Requirements,
        room: &RoomCheck,
        now_ms: u64,
    ) -> Option<(UnplacedCause, String)> {
        let instance = group.instance;
        let can_run = |node: &Node| requirements.level <= node.supported_level();
        let is_available = |node: &Node| self.is_free(instance, requirements, node) && can_run(node) && room.fits(node);
        if instance.on.task_count().is_some()
            && let Some(pin) = group.pins().find(|pin| !self.nodes().node(pin.node).is_some_and(is_available))
        {
            return Some((UnplacedCause::PinnedData, self.flows.data().pin_wait_reason(group, pin, room)));
        }
        let is_blocking = |task: &Task| {
            let blocks_placement = || task.exclusive || self.nodes().node(task.node).is_some_and(Node::accepts_tasks);
            (!task.assigned && blocks_placement()) || !task.revoked.is_empty()
        };
        if let Some(task) = group.tasks.iter().find(|task| is_blocking(task)) {
            return Some((UnplacedCause::PreviousTask, self.blocking_task_reason(task, now_ms)?));
        }
        if group.workers.iter().any(|node| is_available(node)) {
            let mut with_data = group.vacant.iter().filter_map(|location| self.nodes().node(location.node));
            if let Some(node) = with_data.find(|node| self.is_rebooting_with_data(instance, node)) {
                let reason = format!("its data is on '{}', which is rebooting", node.name);
                return Some((UnplacedCause::Placing, reason));
            }
            let awaits_promotion = self
                .flows
                .instances
                .get(&instance.name)
                .and_then(Instance::moving_rollout)
                .is_some_and(|rollout| rollout.awaits_promotion());
            let reason = if awaits_promotion {
                "the rollout adds tasks after its promotion"
            } else {
                "workers are being chosen"
            };
            return Some((UnplacedCause::Placing, reason.to_owned()));
        }
        let free = group.workers.iter().copied().filter(|node| self.is_free(instance, requirements, node));
        let (full, outdated): (Vec<&Node>, Vec<&Node>) = free.partition(|node| can_run(node));
        let missing = |node: &Node| {
            let missing = requirements.reserve.saturating_sub(room.unreserved(node));
            (missing.memory, missing.cpu)
        };
        if let Some(closest) = full.iter().min_by_key(|node| missing(node)) {
            let workers = if full.len() == 1 { String::new() } else { format!(" on {} workers", full.len()) };
            let reason = format!("it does not fit{workers}: {}", room.describe_shortfall(closest));
            return Some((UnplacedCause::InsufficientResources, reason));
        }
        let Some(outdated) = outdated.first() else {
            return Some((UnplacedCause::NoWorker, self.no_worker_reason(group, requirements)));
        };
        let reason =
            format!("the app needs feature level {}; upgrade this worker: '{}'", requirements.level, outdated.name);
        Some((UnplacedCause::WorkerTooOld, reason))
    }

    /// Whether a worker could take a task, apart from its feature level and its room.
    fn is_free(&self, instance: &Instance, requirements: &Requirements, node: &Node) -> bool {
        node.accepts_tasks()
            && requirements.are_met_by(self, node)
            && !self.has_task(instance, node)
            && !self.flows.grouping().is_pinned_to_other_group(instance, node)
    }

    fn has_task(&self, instance: &Instance, node: &Node) -> bool {
        self.flows.tasks.at(&instance.name, node.id).is_some_and(|task| task.assigned)
    }

    /// Explains that a previous task must stop or release its partitions before new work is placed.
    fn blocking_task_reason(&self, task: &Task, now_ms: u64) -> Option<String> {
        let node = self.nodes().node(task.node)?;
        let action = if task.assigned { "release partitions" } else { "stop" };
        let detail = match node.closing {
            Some(closing) if task.leased => {
                format!("; its lease expires {}", closing.format_deadline(task.lease, now_ms))
            }
            _ if node.is_disconnected() && !task.leased => {
                format!("; if that machine is permanently offline, run `longshore node remove {} --force`", node.name)
            }
            _ => String::new(),
        };
        Some(format!("task {} on '{}' must {action} first{detail}", task.id, node.name))
    }

    /// Explains why no worker is eligible, by counting the workers under the first reason that excludes each.
    fn no_worker_reason(&self, group: &Group, requirements: &Requirements) -> String {
        let source = requirements.source.as_ref().map_or("", |(_, source)| source);
        let mut reasons = [
            (0, format!("not matching `{}`", requirements.selector)),
            (0, format!("without the runtime '{}'", requirements.runtime)),
            (0, format!("without a task of '{source}', whose data it reads")),
            (0, "not connected".to_owned()),
            (0, format!("on a release before {FLOOR_RELEASE}")),
            (0, "on standby or drained".to_owned()),
            (0, "already assigned a task of this instance".to_owned()),
            (0, "with the pinned data of another label value".to_owned()),
        ];
        for node in &group.workers {
            let matches = requirements.selector.matches(node, node.state);
            let has_runtime = node.has_runtime(&requirements.runtime);
            let exclusions = [
                !matches,
                !has_runtime,
                !requirements.has_source_on(self, node),
                node.is_disconnected(),
                node.is_below_floor(),
                !node.is_ready(),
                self.has_task(group.instance, node),
                self.flows.grouping().is_pinned_to_other_group(group.instance, node),
            ];
            if let Some(((count, _), _)) = reasons.iter_mut().zip(exclusions).find(|(_, applies)| *applies) {
                *count += 1;
            }
        }
        let reasons: Vec<String> =
            reasons.iter().filter(|(count, _)| *count > 0).map(|(count, reason)| format!("{count} {reason}")).collect();
        if reasons.is_empty() {
            "the cluster has no worker".to_owned()
        } else {
            format!("no worker fits: {}", reasons.join(", "))
        }
    }
}
