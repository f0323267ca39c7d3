//! The partitions that a source holds: their offsets, and their handover to the next task.
//!
//! An offset is valid only for one topic id, and until an operator commits another one (a *seek*). Commits carry both
//! conditions, so the cluster rejects an outdated offset however late this source notices the change.

use crate::hub::{Backlog, Clock, Context, Ledger, Phase, Vnode};
use crate::log::log_line;
use crate::socket::{AppSocket, Assignment, error_code, is_transient};
use anyhow::{Context as _, Result};
use longshore_api::Code;
use longshore_api::topics::{Commit, CommitOffset, ConsumerGroup, GroupOffset, ReadProgress};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

/// How often acknowledged offsets are committed. After a crash, roughly this interval's worth of records is read again.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for the events of a revoked partition to be acknowledged. The worker waits 30 s.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the group's lag and seeks are fetched while records are outstanding. An idle source fetches nothing.
const GROUP_CHECK_INTERVAL: Duration = Duration::from_secs(2);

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
    pub(super) sync: GroupSync,
}

/// What the source knows about its topic and group, and whether that may be outdated.
#[derive(Default)]
pub(super) struct GroupSync {
    /// The id of the topic that the held offsets belong to.
    pub(super) topic_id: Cell<Option<u64>>,
    /// Whether the worker and the cluster accept the conditions of a commit, which releases up to 0.4.2 do not.
    has_conditions: Cell<bool>,
    /// The topic's number of seeks in the last progress line.
    seeks: Cell<Option<u64>>,
    /// Whether the group's lag or offsets may have changed since the last check.
    pub(super) needs_check: Cell<bool>,
    /// Whether the reader has delivered everything that the topic had to the flow.
    pub(super) is_caught_up: Cell<bool>,
    /// Whether `reopen` was notified, and the reader has not reconciled its partitions since.
    is_reopening: Cell<bool>,
    /// Notified when the reader must reconcile its partitions and open a new stream.
    pub(super) reopen: Notify,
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
    /// The number of the last seek that the partition has followed, or 0.
    last_seek: Cell<u64>,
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
        let group = self.socket.join_group(self.topic, &self.group).await?;
        if self.is_other_topic(&group) {
            self.forget_topic();
        }
        self.sync.topic_id.update(|id| group.topic_id.or(id));
        self.sync.has_conditions.set(group.topic_id.is_some());
        self.sync.is_reopening.set(false);
        self.sync.needs_check.set(true);
        let mut partitions = Vec::new();
        for stored in &group.offsets {
            let number = stored.partition;
            let next = self.follow_seek(stored).unwrap_or(stored.offset);
            if assigned.is_none() || fence(&number).is_some() {
                let mut held = self.held.borrow_mut();
                let partition = held.entry(number).or_insert_with(|| self.open(next, fence(&number)));
                partition.last_seek.set(seek_number(stored));
                partitions.push((number, partition.clone()));
            }
        }
        self.sync.is_caught_up.set(partitions.is_empty());
        Ok(partitions)
    }

    /// Discards all offsets, because their topic was deleted. Events that were already emitted are still delivered.
    pub(super) fn forget_topic(&self) {
        self.sync.topic_id.set(None);
        drop(self.held.take());
        self.context.set_backlog(Backlog::Records(0));
    }

    /// Handles a progress line of the record stream.
    pub(super) fn record_progress(&self, progress: &ReadProgress) {
        self.sync.topic_id.set(Some(progress.topic_id));
        self.sync.is_caught_up.set(progress.caught_up);
        if self.sync.seeks.replace(Some(progress.seeks)) != Some(progress.seeks) {
            self.sync.needs_check.set(true);
        }
        if progress.caught_up {
            self.clock.set(Clock::Live);
        }
    }

    fn is_other_topic(&self, group: &ConsumerGroup) -> bool {
        self.sync.topic_id.get().zip(group.topic_id).is_some_and(|(held, stored)| held != stored)
    }

    /// Discards a held partition that an operator has moved, and returns the offset at which to continue. That is not
    /// the committed one if another task of the group has already moved on.
    fn follow_seek(&self, stored: &GroupOffset) -> Option<u64> {
        let seek = stored.seek.as_ref()?;
        let number = stored.partition;
        if seek.number <= self.held.borrow().get(&number)?.last_seek.get() {
            return None;
        }
        let partition = self.held.borrow_mut().remove(&number)?;
        partition.ledger.abandon();
        log_line(format_args!(
            "connector {}: an operator has moved partition {number} of '{}' from offset {} to {}",
            self.context.connector().name(),
            self.topic,
            partition.next_offset.get(),
            seek.offset
        ));
        Some(seek.offset)
    }

    /// Reports the lag of the held partitions as the backlog, and restarts the reader if their offsets are outdated.
    async fn check_group(&self) {
        self.sync.needs_check.set(false);
        let group = match self.socket.group(self.topic, &self.group).await {
            Ok(group) => group,
            // A deleted group has lost its seeks, so commits are rejected until the reader has joined it again.
            Err(error) if error_code(&error) == Some(Code::NotFound) => return self.request_reopen(),
            Err(error) => return self.sync.needs_check.update(|needed| needed || is_transient(&error)),
        };
        let mut lag = 0;
        let mut is_outdated = self.is_other_topic(&group);
        for stored in &group.offsets {
            if let Some(partition) = self.held.borrow().get(&stored.partition) {
                lag += stored.lag;
                is_outdated |= partition.last_seek.get() != seek_number(stored);
            }
        }
        self.context.set_backlog(Backlog::Records(lag));
        self.sync.needs_check.update(|needed| needed || lag > 0);
        if is_outdated {
            self.request_reopen();
        }
    }

    fn request_reopen(&self) {
        if !self.sync.is_reopening.replace(true) {
            self.sync.reopen.notify_one();
        }
    }

    /// Creates the state of a partition that is read from offset `next`. If `fence`, the number of the partition's
    /// assignment to this task, is set, the partition gets its own copies of the pipelines (a vnode).
    fn open(&self, next: u64, fence: Option<u64>) -> Rc<Partition<'a>> {
        let vnode = fence.map(|_| Vnode::open(self.context, self.clock.clone()));
        let context = vnode.as_ref().map_or(self.context, |vnode| vnode.context);
        let ledger = Ledger::new(context);
        // Without a committed offset, records that expire while the flow is stopped would not count as lost.
        let uncommitted = Cell::new(Some(next));
        let last_seek = Cell::new(0);
        let revoked_at = Cell::new(None);
        Rc::new(Partition {
            context,
            ledger,
            next_offset: next.into(),
            uncommitted,
            last_seek,
            vnode,
            fence,
            revoked_at,
        })
    }

    /// Keeps [`Self::assignment`] up to date, also across restarts of the worker.
    pub(super) async fn watch_assignment(&self) -> ! {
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
            let mut checked_at = Instant::now();
            loop {
                sleep(COMMIT_INTERVAL).await;
                let result = self.commit_and_release().await;
                let is_rejected = result.as_ref().is_err_and(|error| !is_transient(error));
                let is_active = self.sync.needs_check.get() || !self.sync.is_caught_up.get();
                if is_rejected || (result.is_ok() && is_active && checked_at.elapsed() >= GROUP_CHECK_INTERVAL) {
                    self.check_group().await;
                    checked_at = Instant::now();
                }
                if !has_failed
                    && !self.sync.is_reopening.get()
                    && let Err(error) = &result
                {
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
        let has_conditions = self.sync.has_conditions.get();
        let mut commit = Commit::default();
        if has_conditions {
            commit.topic_id = self.sync.topic_id.get();
        }
        // Partitions may be replaced while the request is in flight.
        let mut committed = Vec::new();
        for (&partition, held) in self.held.borrow().iter() {
            held.uncommitted.update(|uncommitted| held.ledger.take_acknowledged().pop().or(uncommitted));
            if let Some(offset) = held.uncommitted.get() {
                let last_seek = has_conditions.then(|| held.last_seek.get());
                commit.offsets.push(CommitOffset { partition, offset, expect: None, last_seek });
                committed.push(Rc::downgrade(held));
            }
        }
        if !committed.is_empty() {
            self.socket.commit(self.topic, &self.group, &commit).await.context("cannot commit offsets")?;
            for held in committed.iter().filter_map(Weak::upgrade) {
                held.uncommitted.set(None);
            }
        }
        Ok(())
    }
}

/// The number of a partition's last seek, or 0.
fn seek_number(stored: &GroupOffset) -> u64 {
    stored.seek.as_ref().map_or(0, |seek| seek.number)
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
