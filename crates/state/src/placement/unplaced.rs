//! Explains why some of an instance's work has no task.

use super::Requirements;
use crate::flows::options::Distribution;
use crate::flows::record::Instance;
use crate::flows::restore::adoption_reason;
use crate::flows::tasks::Task;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::legacy;

/// The tasks or partitions of an instance that are not assigned to any worker yet, and the reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unplaced {
    /// How many tasks are missing; under `partitions:N`, how many partitions have none.
    pub count: usize,
    pub cause: UnplacedCause,
    /// The cause as a message for the operator.
    pub reason: String,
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
}

impl Unplaced {
    fn new(count: usize, cause: UnplacedCause, reason: String) -> Self {
        debug_assert_eq!(
            legacy::is_no_worker_reason(&reason),
            cause == UnplacedCause::NoWorker,
            "the reason text contradicts its cause code, so older CLI releases would misclassify it: {reason}"
        );
        Self { count, cause, reason }
    }
}

impl State {
    /// The instance's unplaced work; `None` if all of it is assigned.
    pub fn unplaced(&self, instance: &Instance, now_ms: u64) -> Option<Unplaced> {
        let instance = &*instance.for_placement();
        let requirements = Requirements::for_instance(self, instance)?;
        if instance.adopt_after.is_some() {
            return Some(Unplaced::new(
                self.unclaimed_count(instance),
                UnplacedCause::Restored,
                adoption_reason(&instance.name),
            ));
        }
        let tasks = || self.tasks_of_instance(&instance.name);
        let assigned = || tasks().filter(|task| task.assigned);
        let has_task = |node: &Node| self.task_at(&instance.name, node.id).is_some_and(|task| task.assigned);
        let free =
            || self.workers().filter(|node| node.accepts_tasks() && requirements.are_met_by(node) && !has_task(node));
        let count = match instance.on {
            Distribution::All => free().count().max(usize::from(assigned().next().is_none())),
            Distribution::Partitions(count) => {
                let held: usize = assigned().map(|task| task.partitions.len()).sum();
                (count as usize).saturating_sub(held + instance.completed_partitions.len())
            }
            on => on.task_count()?.saturating_sub(assigned().count() + instance.completed),
        };
        if count == 0 {
            return None;
        }
        let is_blocking = |task: &&Task| {
            let blocks_placement = || task.exclusive || self.node(task.node).is_some_and(Node::accepts_tasks);
            (!task.assigned && blocks_placement()) || !task.revoked.is_empty()
        };
        let is_available = |node| {
            self.node(node).is_some_and(|node| {
                node.accepts_tasks() && requirements.are_met_by(node) && requirements.level <= node.supported_level()
            })
        };
        if let Some(reason) = self.pin_wait_reason(instance, is_available) {
            return Some(Unplaced::new(count, UnplacedCause::PinnedData, reason));
        }
        let (cause, reason) = match tasks().find(is_blocking) {
            Some(task) => (UnplacedCause::PreviousTask, self.blocking_task_reason(task, now_ms)?),
            None if free().any(|node| requirements.level <= node.supported_level()) => {
                (UnplacedCause::Placing, "workers are being chosen".to_owned())
            }
            None => match free().next() {
                Some(outdated) => {
                    let feature = if requirements.level == instance.lease.level() { "`--lease`" } else { "the app" };
                    let reason = format!(
                        "{feature} needs feature level {}; upgrade this worker: '{}'",
                        requirements.level, outdated.name
                    );
                    (UnplacedCause::WorkerTooOld, reason)
                }
                None => (UnplacedCause::NoWorker, self.no_worker_reason(&requirements, has_task)),
            },
        };
        Some(Unplaced::new(count, cause, reason))
    }

    /// Explains that a previous task must stop or release its partitions before new work is placed.
    fn blocking_task_reason(&self, task: &Task, now_ms: u64) -> Option<String> {
        let node = self.node(task.node)?;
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
    fn no_worker_reason(&self, requirements: &Requirements, has_task: impl Fn(&Node) -> bool) -> String {
        let mut reasons = [
            (0, format!("not matching `{}`", requirements.selector)),
            (0, format!("without the runtime '{}'", requirements.runtime)),
            (0, "not connected".to_owned()),
            (0, "on standby or drained".to_owned()),
            (0, "already assigned a task of this instance".to_owned()),
        ];
        for node in self.workers() {
            let matches = requirements.selector.matches(node, node.state);
            let has_runtime = node.runtimes.contains(&requirements.runtime);
            let exclusions = [!matches, !has_runtime, node.is_disconnected(), !node.accepts_tasks(), has_task(node)];
            if let Some(((count, _), _)) = reasons.iter_mut().zip(exclusions).find(|(_, applies)| *applies) {
                *count += 1;
            }
        }
        let reasons: Vec<String> =
            reasons.iter().filter(|(count, _)| *count > 0).map(|(count, reason)| format!("{count} {reason}")).collect();
        if reasons.is_empty() {
            legacy::CLUSTER_HAS_NO_WORKER.to_owned()
        } else {
            legacy::no_worker_fits(&reasons.join(", "))
        }
    }
}
