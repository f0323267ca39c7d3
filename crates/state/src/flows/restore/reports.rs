//! Decides which reported tasks a restored cluster believes in.

use crate::flows::Flows;
use crate::flows::options::Distribution;
use crate::flows::record::{DesiredInstanceState, Instance};
use crate::flows::restore::instance_of;
use crate::flows::secrets::resolver::SecretResolver;
use crate::flows::tables::{Instances, Tasks};
use crate::nodes::Nodes;
use crate::nodes::selector::Selector;
use longshore_wire::NodeId;
use longshore_wire::adoption::AdoptionStage;
use longshore_wire::deployment::Waiting;
use longshore_wire::level::{KEPT_TASKS, SAFE_DEFAULTS};
use longshore_wire::task::{DesiredNodeState, NodeState, TaskStatus};

/// Maximum number of instances for which runs from after a restored snapshot are tracked. The names come from workers,
/// so the map must be bounded.
const MAX_TRACKED_INSTANCES: usize = 4096;

/// Recognizes the tasks that workers report from after a restored snapshot.
#[derive(Clone, Copy)]
pub struct RestoredTasks<'a> {
    pub(super) nodes: &'a Nodes,
    instances: &'a Instances,
    pub(super) tasks: &'a Tasks,
    resolver: SecretResolver<'a>,
}

impl<'a> RestoredTasks<'a> {
    /// The instance that would adopt this reported task, that is, accept it as already running after a restore.
    pub(crate) fn adopting_instance(self, worker: NodeId, status: &TaskStatus) -> Option<&'a Instance> {
        let instance = self
            .instances
            .get(instance_of(&status.task))
            .filter(|instance| instance.desired_state != DesiredInstanceState::Stopped)?;
        // An older assignment that has no record was removed before the snapshot.
        let is_newer = status.revision > instance.adopt_after? && status.revision <= self.nodes.last_revision;
        let is_adoptable = match self.tasks.at(&instance.name, worker) {
            Some(task) => task.unconfirmed && task.should_run() && (is_newer || task.may_run(status.revision)),
            None => {
                // The placer would end a task whose labels the restore has lost.
                let would_stay = |node| self.nodes.level() < KEPT_TASKS || instance.has_place_for(node);
                let is_awaited = |node| instance.is_adopting(instance.group_of(node)) && would_stay(node);
                is_newer && self.nodes.node(worker).is_some_and(is_awaited)
            }
        };
        (is_adoptable && self.may_have_run(worker, &instance.name)).then_some(instance)
    }

    /// The instance of a status from between a snapshot and its restore. The instance may yet get a record of that task,
    /// which must then keep the secrets and labels that the status shows.
    pub(crate) fn lost_instance(self, status: &TaskStatus) -> Option<&'a Instance> {
        let is_lost = self.nodes.level() >= SAFE_DEFAULTS && self.nodes.is_lost_revision(status.revision);
        self.instances.get(instance_of(&status.task)).filter(|_| is_lost)
    }

    /// Whether to believe a worker that it ran an instance before a restore. In strict mode it needs a task or a matching
    /// selector, or it could obtain any flow and its secrets by reporting it.
    pub(crate) fn may_have_run(self, worker: NodeId, name: &str) -> bool {
        let (Some(instance), Some(node)) = (self.instances.get(name), self.nodes.node(worker)) else { return true };
        let matches = |text: &str| Selector::parse_for_flow(text).is_ok_and(|it| it.matches(node, NodeState::Ready));
        !self.nodes.is_strict() || self.tasks.at(name, worker).is_some() || matches(&instance.selector)
    }

    /// Whether the status is of a run that started between a snapshot and its restore, and is newer than any such run
    /// reported so far.
    pub(crate) fn is_later_run(self, worker: NodeId, status: &TaskStatus) -> bool {
        let Some(lost) = self.nodes.lost_history() else { return false };
        let name = instance_of(&status.task);
        lost.revisions.contains(&status.revision)
            && self.may_have_run(worker, name)
            && self.instances.get(name).is_none_or(|instance| instance.on != Distribution::All)
            && lost
                .newest
                .get(self.run_key(status))
                .map_or(lost.newest.len() < MAX_TRACKED_INSTANCES, |last| last.revision < status.revision)
    }

    /// The key under which runs are compared. The tasks of `--on one` replace each other, so they share the instance's
    /// key. Other tasks run concurrently, and are keyed by task id.
    pub(crate) fn run_key(self, status: &TaskStatus) -> &str {
        let name = instance_of(&status.task);
        if self.instances.get(name).is_none_or(|it| self.has_one_task(it)) { name } else { status.task.as_str() }
    }

    /// Whether each run of an instance replaces the one before.
    pub(crate) fn has_one_task(self, instance: &Instance) -> bool {
        let has_count_of_one = instance.on.task_count() == Some(1) && instance.per.is_none();
        instance.is_singleton() || (has_count_of_one && self.nodes.level() >= SAFE_DEFAULTS)
    }

    /// Whether a reported task keeps running, although a restore has lost its record. It does until its instance has a
    /// task on that worker again or is stopped, or the worker is drained.
    pub fn is_unmanaged(self, worker: NodeId, status: &TaskStatus) -> bool {
        let node = self.nodes.node(worker).filter(|node| node.desired_state != DesiredNodeState::Drained);
        let Some(node) = node.filter(|_| self.nodes.is_lost_revision(status.revision)) else { return false };
        let Some(reported) = status.deployment.as_deref() else { return false };
        let name = instance_of(&status.task);
        let instance = self.instances.get(name);
        let is_running =
            self.nodes.level() >= KEPT_TASKS && !status.state.is_final() && reported.waiting != Some(Waiting::Lease);
        match (instance, self.tasks.at(name, worker)) {
            // A worker that joined after the snapshot has another short id now, so its task must be replaced. That waits
            // for an operator if it would change the version, a secret or a label.
            (Some(instance), Some(task)) => {
                let changes_version =
                    task.version != reported.version && !instance.has_changed_since_restore(self.nodes);
                let differs = || changes_version || self.resolver.would_take_values_back(task, reported);
                is_running && task.id != status.task && task.should_run() && differs()
            }
            (_, None) if reported.adoption.is_some_and(|stage| stage != AdoptionStage::HandRun) => true,
            (Some(instance), None) if instance.is_stopped() => {
                is_running && !self.nodes.is_after_restore(instance.plan_revision)
            }
            (Some(instance), None) if instance.on != Distribution::All => {
                is_running && instance.is_adopting(instance.group_of(node))
            }
            (_, task) => is_running && task.is_none(),
        }
    }
}

impl Flows {
    pub const fn restored_tasks(&self) -> RestoredTasks<'_> {
        RestoredTasks { nodes: self.nodes(), instances: &self.instances, tasks: &self.tasks, resolver: self.resolver() }
    }
}
