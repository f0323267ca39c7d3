//! Leases and fencing of exclusive tasks.
//!
//! ```text
//! open ── not connected ──▶ closing: no new leases ── the leader has waited 50 s ──▶ the tasks are freed
//!   ▲──────── connected ───────┘
//! ```
//!
//! Every lease was requested before the closing was committed, so the worker has killed its tasks at most 40 s later.
//! Both times shrink with a task's lease length, and each task is freed separately. docs/internals/decisions/0030 has the proof.

use crate::flows::Flows;
use crate::flows::options::{InstanceSpec, WhenLost};
use crate::flows::record::Instance;
use crate::flows::restore::adoption_reason;
use crate::flows::tables::{Instances, Tasks};
use crate::flows::tasks::Task;
use crate::nodes::Nodes;
use crate::nodes::record::{Closing, Node};
use crate::outcome::{ApplyContext, Outcome, Reply};
use longshore_wire::Runtime;
use longshore_wire::heartbeat::LeaseGrant;
use longshore_wire::lease::LeaseLength;
use longshore_wire::level::{COMPOSE_FAILOVER_CHECK, FIRST};
use longshore_wire::task::TaskStatus;
use longshore_wire::topic::Commit;
use longshore_wire::worker::{Fence, LEASE_WAIT_MS};
use longshore_wire::{Code, Failure, NodeId, TaskId};
use std::collections::BTreeSet;

/// Maximum number of tasks that an error message lists.
const MAX_LISTED_TASKS: usize = 10;

impl Closing {
    /// Formats the time at which the wait for a lease of this length is over.
    pub(crate) fn format_deadline(self, lease: LeaseLength, now_ms: u64) -> String {
        let until_ms = self.until_ms.saturating_sub(LEASE_WAIT_MS - lease.wait_ms());
        let unix_s = until_ms.div_ceil(1000);
        match until_ms.saturating_sub(now_ms).div_ceil(1000) {
            0 => format!(
                "soon (a leader change restarts the {} s wait for lease expiry)",
                lease.wait_ms().div_ceil(1000)
            ),
            remaining_s => format!(
                "at {:02}:{:02}:{:02} UTC, in {remaining_s} s",
                unix_s / 3600 % 24,
                unix_s / 60 % 60,
                unix_s % 60
            ),
        }
    }
}

/// The length of a new instance's leases.
pub(crate) fn lease_length(spec: &InstanceSpec, when_lost: WhenLost) -> Result<LeaseLength, Failure> {
    if spec.lease.is_some() && when_lost == WhenLost::Wait {
        let message = "`--lease` applies only to tasks that move off a lost worker; tasks with `--on all`, `--when-lost wait` or pinned data have no lease";
        return Err(Failure::new(Code::Invalid, message));
    }
    Ok(spec.lease.unwrap_or_default())
}

impl Instance {
    /// The feature level that a worker needs for this instance's leases. This depends on `when_lost`, because an update
    /// can turn leases off without resetting their length.
    pub(crate) fn lease_level(&self, when_lost: WhenLost) -> u32 {
        if when_lost == WhenLost::Replace { self.lease.level() } else { FIRST }
    }
}

/// Answers which tasks get leases, and whose writes are still valid.
#[derive(Clone, Copy)]
pub struct Leases<'a> {
    nodes: &'a Nodes,
    instances: &'a Instances,
    tasks: &'a Tasks,
}

impl Leases<'_> {
    /// The task revisions for which a worker is granted leases now. Only tasks in its last report qualify. A later
    /// report without the task thus proves that it is not running, even if a deployment is still in flight.
    pub fn grants(self, worker: NodeId, reported: &[TaskStatus]) -> Vec<LeaseGrant> {
        let is_open = !self.nodes.is_waiting_for_old_leases()
            && self.nodes.node(worker).is_some_and(|node| node.closing.is_none());
        if !is_open {
            return Vec::new();
        }
        let mut grants = Vec::new();
        for task in self.tasks.leased_on(worker) {
            let Some(status) = reported.iter().find(|status| status.task == task.id) else { continue };
            for revision in BTreeSet::from([task.oldest_revision, status.revision, task.revision]) {
                if task.may_run(revision) {
                    grants.push((task.id.clone(), revision, task.lease));
                }
            }
        }
        grants
    }

    /// Checks that a node can be removed without the risk of a task running twice.
    ///
    /// # Errors
    /// [`Code::Conflict`] with the tasks that may still be running there, and when their leases expire.
    pub fn check_no_leases(self, node: &Node, now_ms: u64) -> Result<(), Failure> {
        let running = || self.tasks.on(node.id).filter(|task| task.leased && !task.state().is_final());
        let Some(longest) = running().map(|task| task.lease).max() else { return Ok(()) };
        let tasks = running().map(|task| task.id.as_str()).take(MAX_LISTED_TASKS).collect::<Vec<_>>().join(", ");
        let name = &node.name;
        let message = if node.is_disconnected() {
            let upcoming = Closing { revision: 0, until_ms: now_ms.saturating_add(LEASE_WAIT_MS) };
            let when = node.closing.unwrap_or(upcoming).format_deadline(longest, now_ms);
            format!(
                "exclusive tasks may still run on '{name}' ({tasks}) until their leases expire {when}. The node cannot be removed until then, even with --force"
            )
        } else {
            format!(
                "exclusive tasks are running on '{name}' ({tasks}); move them first with `longshore node drain {name}`"
            )
        };
        Err(Failure::new(Code::Conflict, message))
    }

    /// Checks that a write by an exclusive task is still allowed: the task revision in `fence` must not be known to
    /// have exited, and the task must still hold the partition that `fence` names, if any.
    pub(crate) fn check_fence(self, id: &TaskId, fence: Fence) -> Result<(), Failure> {
        let reject = |reason: String| Err(Failure::new(Code::Conflict, format!("{reason}; nothing was written")));
        let Some(task) = self.tasks.get(self.nodes, id).filter(|task| task.may_run(fence.revision)) else {
            return reject(format!("lease {} of task {id} is no longer valid", fence.revision));
        };
        let Some((number, fencing_number)) = fence.partition else { return Ok(()) };
        let held = task.partitions.get(&number).or_else(|| task.revoked.get(&number).map(|leaving| &leaving.fence));
        if held != Some(&fencing_number) {
            return reject(format!(
                "task {id} does not hold partition {number} with the fencing number {fencing_number}"
            ));
        }
        Ok(())
    }

    /// Checks that a task only commits offsets of partitions that it holds, even if the write has no fencing number.
    pub(crate) fn check_partition_holder(self, id: &TaskId, commit: &Commit) -> Result<(), Failure> {
        let topic_of = |task: &Task| self.instances.get(&task.instance)?.topic.as_ref();
        let Some(task) = self.tasks.get(self.nodes, id).filter(|task| topic_of(task) == Some(&commit.topic)) else {
            return Ok(());
        };
        let is_foreign = |number: &u32| !task.partitions.contains_key(number) && !task.revoked.contains_key(number);
        let Some(number) = commit.offsets.iter().map(|offset| offset.partition).find(is_foreign) else { return Ok(()) };
        let message =
            format!("task {id} does not hold partition {number} of topic '{}'; nothing was written", commit.topic);
        Err(Failure::new(Code::Conflict, message))
    }

    /// Checks that the tasks of this runtime can have the lease that failover needs. Below feature level 12, only the
    /// worker refuses them.
    pub(crate) fn check_failover(self, runtime: &Runtime, when_lost: WhenLost) -> Result<(), Failure> {
        if *runtime == Runtime::Compose
            && when_lost == WhenLost::Replace
            && self.nodes.level() >= COMPOSE_FAILOVER_CHECK
        {
            let message = "a Compose project cannot fail over to another worker; start or update the instance with `--when-lost wait` or `--on all`";
            return Err(Failure::new(Code::Invalid, message));
        }
        Ok(())
    }

    /// The reason why a restore is blocking this task, if it is.
    pub fn restore_wait_reason(self, task: &Task) -> Option<String> {
        if !task.should_run() {
            return None;
        }
        if task.unconfirmed {
            return Some(adoption_reason(&task.instance));
        }
        if !task.has_lease() || !self.nodes.is_waiting_for_old_leases() {
            return None;
        }
        let seconds = LEASE_WAIT_MS / 1000;
        Some(format!("no lease is granted in the first {seconds} s after a restore, until the old ones have expired"))
    }
}

impl Flows {
    pub const fn leases(&self) -> Leases<'_> {
        Leases { nodes: self.nodes(), instances: &self.instances, tasks: &self.tasks }
    }

    /// Stops granting leases to those of these workers that are disconnected, so that their leases can expire.
    pub(crate) fn close_workers(&mut self, ctx: ApplyContext, workers: &[NodeId]) -> Outcome {
        let closing = Closing { revision: self.next_revision(ctx), until_ms: ctx.now_ms.saturating_add(LEASE_WAIT_MS) };
        for worker in workers {
            if let Some(node) = self.nodes_mut().worker_mut(*worker).ok().filter(|node| node.is_disconnected()) {
                node.closing.get_or_insert(closing);
            }
        }
        Ok(Reply::Done)
    }

    /// Frees the leased tasks of workers whose leases have expired. Skips a worker if the given revision is not that of
    /// its current `Closing`.
    pub(crate) fn release_workers(&mut self, workers: &[(NodeId, u64)]) -> Outcome {
        for (worker, revision) in workers {
            let Ok(node) = self.nodes_mut().worker_mut(*worker) else { continue };
            if node.closing.take_if(|closing| closing.revision == *revision).is_some() {
                self.expire_leased_tasks(*worker, LeaseLength::DEFAULT);
            }
        }
        Ok(Reply::Done)
    }

    /// Like `release_workers`, but frees only tasks whose lease length is at most `up_to`.
    pub(crate) fn release_leases(&mut self, workers: &[(NodeId, u64)], up_to: LeaseLength) -> Outcome {
        for (worker, revision) in workers {
            if self
                .nodes()
                .node(*worker)
                .and_then(|node| node.closing)
                .is_some_and(|closing| closing.revision == *revision)
            {
                self.expire_leased_tasks(*worker, up_to);
            }
        }
        Ok(Reply::Done)
    }

    /// Marks a worker's leased tasks as exited, if their lease length is at most `up_to`.
    fn expire_leased_tasks(&mut self, worker: NodeId, up_to: LeaseLength) {
        let expired = self.tasks.on(worker).filter(|task| task.has_lease() && task.lease <= up_to);
        let instances: Vec<String> = expired.map(|task| task.instance.clone()).collect();
        for instance in &instances {
            self.mark_task_exited(instance, worker);
        }
    }
}
