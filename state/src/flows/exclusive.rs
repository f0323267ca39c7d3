//! Leases and fences of exclusive tasks.
//!
//! ```text
//! open ── not connected ──▶ closing: no new leases ── the leader has waited 50 s ──▶ the tasks are free
//!   ▲──────── connected ───────┘
//! ```
//!
//! Every lease was asked for before the closing was committed, so the worker has killed its tasks 40 s after that.

use crate::flows::Flows;
use crate::flows::tasks::Task;
use crate::nodes::record::{Closing, Node};
use crate::outcome::{At, Outcome, Reply};
use longshore_wire::task::TaskStatus;
use longshore_wire::worker::{Fence, LEASE_WAIT_MS};
use longshore_wire::{Code, Failure, NodeId, TaskId};
use std::collections::BTreeSet;

/// Most tasks that an error names.
const MAX_NAMED: usize = 10;

impl Closing {
    /// When the wait ends, for people.
    pub(crate) fn when(self, now_ms: u64) -> String {
        let time = self.until_ms.div_ceil(1000);
        match self.until_ms.saturating_sub(now_ms).div_ceil(1000) {
            0 => format!("soon (a new leader waits {} s again)", LEASE_WAIT_MS / 1000),
            left => format!("at {:02}:{:02}:{:02} UTC, in {left} s", time / 3600 % 24, time / 60 % 60, time % 60),
        }
    }
}

impl Flows {
    /// The tasks that a worker needs leases for. Also those that are being stopped: a drain may give them minutes to end.
    pub fn leased_tasks(&self, worker: NodeId) -> impl Iterator<Item = &Task> {
        self.tasks_on(worker).filter(|task| task.has_lease() && (task.is_wanted() || task.status.is_some()))
    }

    /// The tasks and revisions that a lease covers now. Only tasks in the worker's last report: so a later report without a task
    /// proves its end, even if an order to start it is still on its way.
    pub fn covered(&self, worker: NodeId, reported: &[TaskStatus]) -> Vec<(TaskId, u64)> {
        let is_open = !self.waits_for_old_leases() && self.node(worker).is_some_and(|node| node.closing.is_none());
        let mut covered = Vec::new();
        for task in self.leased_tasks(worker).filter(|_| is_open) {
            let Some(status) = reported.iter().find(|status| status.task == task.id) else { continue };
            let revisions = BTreeSet::from([task.oldest, status.revision, task.revision]).into_iter();
            covered.extend(revisions.filter(|each| task.may_run(*each)).map(|each| (task.id.clone(), each)));
        }
        covered
    }

    pub(crate) fn close_workers(&mut self, at: At, workers: &[NodeId]) -> Outcome {
        let closing = Closing { revision: self.next_stamp(at), until_ms: at.now_ms.saturating_add(LEASE_WAIT_MS) };
        for worker in workers {
            if let Some(node) = self.worker_mut(*worker).ok().filter(|node| node.is_away()) {
                node.closing.get_or_insert(closing);
            }
        }
        Ok(Reply::Done)
    }

    pub(crate) fn release_workers(&mut self, workers: &[(NodeId, u64)]) -> Outcome {
        for (worker, revision) in workers {
            let Ok(node) = self.worker_mut(*worker) else { continue };
            if node.closing.take_if(|closing| closing.revision == *revision).is_some() {
                let ended = self.tasks_on(*worker).filter(|task| task.has_lease());
                let ended: Vec<String> = ended.map(|task| task.instance.clone()).collect();
                ended.iter().for_each(|instance| self.end_task(instance, *worker));
            }
        }
        Ok(Reply::Done)
    }

    /// Whether a node can be removed without a task running twice.
    ///
    /// # Errors
    /// [`Code::Conflict`]: which tasks may still run there, and until when.
    pub fn check_no_leases(&self, node: &Node, now_ms: u64) -> Result<(), Failure> {
        let running = self.tasks_on(node.id).filter(|task| task.leased && !task.state().is_final());
        let tasks = running.map(|task| task.id.as_str()).take(MAX_NAMED).collect::<Vec<_>>().join(", ");
        if tasks.is_empty() {
            return Ok(());
        }
        let name = &node.name;
        let why = if node.is_away() {
            let soon = Closing { revision: 0, until_ms: now_ms.saturating_add(LEASE_WAIT_MS) };
            let when = node.closing.unwrap_or(soon).when(now_ms);
            format!(
                "exclusive tasks may still run on '{name}' ({tasks}) until their leases end {when}. Then they move by themselves, and the node can be removed; --force does not shorten this"
            )
        } else {
            format!("exclusive tasks run on '{name}' ({tasks}); move them first with `longshore node drain {name}`")
        };
        Err(Failure::new(Code::Conflict, why))
    }

    /// A task may write until it is known to have ended, and under a partition until it has let go of it.
    pub(crate) fn check_fence(&self, id: &TaskId, fence: Fence) -> Result<(), Failure> {
        let refuse = |why: String| Err(Failure::new(Code::Conflict, format!("{why}; nothing was written")));
        let Some(task) = self.task(id).filter(|task| task.may_run(fence.revision)) else {
            return refuse(format!("the lease {} of task {id} has ended", fence.revision));
        };
        let Some((number, given)) = fence.partition else { return Ok(()) };
        let held = task.partitions.get(&number).or_else(|| task.leaving.get(&number).map(|leaving| &leaving.fence));
        if held != Some(&given) {
            return refuse(format!("task {id} does not hold partition {number} with the fencing number {given}"));
        }
        Ok(())
    }
}
