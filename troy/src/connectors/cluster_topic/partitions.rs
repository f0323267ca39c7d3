//! The partitions that a source holds: their offsets, and their handover to the next task.

use crate::hub::{Clock, Context, Ledger, Phase, Vnode};
use crate::socket::{AppSocket, Assignment, Offset};
use anyhow::{Context as _, Result};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How often acknowledged offsets are committed. After a crash, roughly this interval's worth of records is read again.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for the events of a revoked partition to be acknowledged. The worker waits 30 s.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// The topic partitions that one source currently holds, with their consumer group.
pub(super) struct Partitions<'a> {
    pub(super) context: Context<'a>,
    pub(super) socket: &'a AppSocket,
    pub(super) topic: &'a str,
    pub(super) group: String,
    /// The partitions that the cluster has assigned to this task. `None` if the instance is not placed by this topic;
    /// the task then reads all partitions, without per-partition pipeline copies (vnodes).
    pub(super) assignment: watch::Sender<Option<Assignment>>,
    /// The clock for the windows of all per-partition pipeline copies (vnodes). One is enough, because records arrive
    /// in append order.
    pub(super) clock: Rc<Cell<Clock>>,
    /// The partitions that this source is reading or handing over to another task, keyed by partition number.
    pub(super) held: RefCell<BTreeMap<u32, Rc<Partition<'a>>>>,
}

/// The read and commit progress of one topic partition that this source is reading or handing over to another task.
pub(super) struct Partition<'a> {
    pub(super) context: Context<'a>,
    /// Tracks which of the partition's offsets are acknowledged.
    pub(super) ledger: Ledger<'a, u64>,
    /// The next offset to read.
    pub(super) next_offset: Cell<u64>,
    /// The offset that is acknowledged but not yet committed.
    uncommitted: Cell<Option<u64>>,
    /// The partition's private copies of the pipelines. `None` if the task reads all partitions.
    vnode: Option<Vnode<'a>>,
    /// The fencing number, which distinguishes this assignment of the partition from earlier ones. `None` if the task
    /// reads all partitions.
    fence: Option<u64>,
    /// When the partition's assignment was revoked, or `None` while it is still assigned.
    revoked_at: Cell<Option<Instant>>,
}

impl<'a> Partitions<'a> {
    /// Reconciles the held partitions with the assignment, and returns those to read. The caller must not read records
    /// while this runs.
    pub(super) async fn reconcile(&self) -> Result<Vec<(u32, Rc<Partition<'a>>)>> {
        let assigned = self.assignment.borrow().as_ref().map(|assignment| assignment.partitions.clone());
        let fence = |number: &u32| assigned.as_ref()?.get(number).copied();
        for (_, partition) in self.held.borrow().iter().filter(|(number, held)| held.fence != fence(number)) {
            partition.revoked_at.update(|since| since.or_else(|| Some(Instant::now())));
        }
        // A partition that was revoked and assigned again has lost its windows. Wait until it is released, so that it
        // restarts from its committed offset.
        while self.held.borrow().iter().any(|(number, held)| held.revoked_at.get().and(fence(number)).is_some()) {
            sleep(COMMIT_INTERVAL).await;
        }
        let offsets = self.socket.join_group(self.topic, &self.group).await?;
        let offsets = offsets.into_iter().filter(|(number, _)| assigned.is_none() || fence(number).is_some());
        let mut held = self.held.borrow_mut();
        let open =
            |(number, next)| (number, held.entry(number).or_insert_with(|| self.open(next, fence(&number))).clone());
        Ok(offsets.map(open).collect())
    }

    /// Creates the state of a partition that is read from offset `next`. If `fence`, the number of the partition's
    /// assignment to this task, is set, the partition gets its own copies of the pipelines (a vnode).
    fn open(&self, next: u64, fence: Option<u64>) -> Rc<Partition<'a>> {
        let vnode = fence.map(|_| Vnode::open(self.context, self.clock.clone()));
        let context = vnode.as_ref().map_or(self.context, |vnode| vnode.context);
        let ledger = Ledger::new(context);
        let uncommitted = Cell::new(None);
        let revoked_at = Cell::new(None);
        Rc::new(Partition { context, ledger, next_offset: next.into(), uncommitted, vnode, fence, revoked_at })
    }

    /// Keeps [`Self::assignment`] up to date, also across restarts of the worker.
    pub(super) async fn watch_assignment(&self) -> Infallible {
        loop {
            if let Ok(mut events) = self.socket.follow_partitions().await {
                while let Ok(Some(event)) = events.next().await {
                    self.assignment.send_if_modified(|current| current.replace(event.data) != *current);
                }
            }
            sleep(COMMIT_INTERVAL).await;
        }
    }

    /// Commits offsets and hands over revoked partitions until the flow closes. A failed commit causes only duplicates.
    pub(super) async fn run_commit_loop(&self) {
        let commit_loop = async {
            let mut has_failed = false;
            loop {
                sleep(COMMIT_INTERVAL).await;
                let result = self.commit_and_release().await;
                if !has_failed && let Err(error) = &result {
                    self.context.log_error(error);
                }
                has_failed = result.is_err();
            }
        };
        self.context.run_until(Phase::Closing, commit_loop).await;
        if let Err(error) =
            timeout(FINAL_COMMIT_TIMEOUT, self.commit()).await.context("the final offset commit timed out").flatten()
        {
            self.context.log_error(&error.context("offset commit failed; some records will be read again"));
        }
    }

    /// Commits offsets, and releases the revoked partitions that have drained or exceeded the handover timeout.
    async fn commit_and_release(&self) -> Result<()> {
        for partition in self.held.borrow().values().filter(|held| held.revoked_at.get().is_some()) {
            if let Some(vnode) = &partition.vnode {
                vnode.drain();
            }
        }
        let committed = self.commit().await;
        self.held.borrow_mut().retain(|_, held| {
            let is_settled = held.ledger.pending_marks() == 0 && held.uncommitted.get().is_none();
            held.revoked_at.get().is_none_or(|since| !is_settled && since.elapsed() < HANDOVER_TIMEOUT)
        });
        let release = self.assignment.borrow().as_ref().map(|assignment| assignment.release.clone());
        for number in release.into_iter().flatten().filter(|number| !self.held.borrow().contains_key(number)) {
            // The partition stays in the `release` list until the worker receives this call, so a failure is retried.
            let _ = self.socket.release_partition(number).await;
        }
        committed
    }

    async fn commit(&self) -> Result<()> {
        let mut offsets = Vec::new();
        for (&partition, held) in self.held.borrow().iter() {
            held.uncommitted.update(|uncommitted| held.ledger.take_acknowledged().pop().or(uncommitted));
            offsets.extend(held.uncommitted.get().map(|offset| Offset { partition, offset }));
        }
        if !offsets.is_empty() {
            self.socket.commit(self.topic, &self.group, &offsets).await.context("cannot commit offsets")?;
            for held in self.held.borrow().values() {
                held.uncommitted.set(None);
            }
        }
        Ok(())
    }
}

impl Partition<'_> {
    /// Whether the partition's events run through their own copies of the pipelines (a vnode).
    pub(super) fn is_vnode(&self) -> bool {
        self.vnode.is_some()
    }

    /// Records that all records before `next` have been emitted.
    pub(super) fn advance(&self, next: u64) {
        self.next_offset.set(next);
        self.ledger.mark(next);
    }
}
