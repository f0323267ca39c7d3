//! Tracks the partitions that a source holds, and keeps them in line with its assignment and its consumer group.
//!
//! An offset is valid only within one topic, and until an operator commits another one (a *seek*). Commits carry both
//! conditions, so the cluster rejects an outdated offset however late this source notices the change.

use super::cursor::{Cursor, checkpoint_id, seek_number};
use crate::hub::{Backlog, Context, PendingResults, Results};
use crate::log::log_line;
use crate::socket::{AppSocket, Assignment, error_code, is_transient};
use anyhow::Result;
use longshore_api::Code;
use longshore_api::topics::{ConsumerGroup, ReadProgress};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

/// How often offsets are committed while there are no results for a topic.
pub(super) const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for the events of a revoked partition to be committed. The worker waits 30 s.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the group's lag and seeks are fetched while records are outstanding. An idle source fetches nothing.
const GROUP_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The topic partitions that one source currently holds, with their consumer group.
pub(super) struct Partitions<'a> {
    pub(super) context: Context<'a>,
    pub(super) socket: &'a AppSocket,
    pub(super) topic: &'a str,
    pub(super) group: String,
    /// The partitions that the cluster has assigned to this task. `None` if the instance is not placed by this topic;
    /// the task then reads all partitions with one cursor.
    pub(super) assignment: watch::Sender<Option<Assignment>>,
    /// The cursors that this source is reading or handing over to another task, by their number.
    pub(super) held: RefCell<BTreeMap<u32, Rc<Cursor<'a>>>>,
    /// For each cursor, the operators whose last replay has not built the windows of the checkpoint.
    pub(super) diverged: RefCell<BTreeMap<u32, BTreeSet<String>>>,
    pub(super) pending: Rc<PendingResults>,
    pub(super) sync: GroupSync,
}

/// What the source knows about its topic and group, and whether that may be outdated.
#[derive(Default)]
pub(super) struct GroupSync {
    /// The id of the topic that the held offsets belong to.
    pub(super) topic_id: Cell<Option<u64>>,
    /// Whether the cluster takes checkpoints, which it does from feature level 14.
    pub(super) has_checkpoints: Cell<bool>,
    /// The topic's number of seeks in the last progress line.
    seeks: Cell<Option<u64>>,
    /// Whether the group's lag or offsets may have changed since the last check.
    pub(super) needs_check: Cell<bool>,
    /// If the reader has delivered everything that the topic had: the topic's time, and since when that is known.
    pub(super) caught_up: Cell<Option<(u64, Instant)>>,
    /// Whether `reopen` was notified, and the reader has not reconciled its partitions since.
    pub(super) is_reopening: Cell<bool>,
    /// Notified when the reader must reconcile its partitions and open a new stream.
    pub(super) reopen: Notify,
}

impl<'a> Partitions<'a> {
    pub(super) fn cursors(&self) -> Vec<Rc<Cursor<'a>>> {
        self.held.borrow().values().cloned().collect()
    }

    pub(super) fn holds(&self, cursor: &Rc<Cursor<'a>>) -> bool {
        self.held.borrow().get(&cursor.number()).is_some_and(|held| Rc::ptr_eq(held, cursor))
    }

    /// Reconciles the held cursors with the assignment, and returns those to read. The caller must not read records
    /// while this runs.
    pub(super) async fn reconcile(&self) -> Result<Vec<Rc<Cursor<'a>>>> {
        let assigned = self.assignment.borrow().as_ref().map(|assignment| assignment.partitions.clone());
        let fence = |number: &u32| assigned.as_ref()?.get(number).copied();
        for (_, cursor) in self.held.borrow().iter().filter(|(number, held)| held.fence != fence(number)) {
            cursor.revoked_at.update(|since| since.or_else(|| Some(Instant::now())));
        }
        // Another task may have held a partition that was revoked and assigned again. Wait until it is released, so
        // that it restarts from its committed offset.
        while self.held.borrow().iter().any(|(number, held)| held.revoked_at.get().and(fence(number)).is_some()) {
            sleep(COMMIT_INTERVAL).await;
        }
        let mut group = self.socket.join_group(self.topic, &self.group).await?;
        if self.is_other_topic(&group) {
            self.forget_topic();
        }
        self.sync.topic_id.update(|id| group.topic_id.or(id));
        self.sync.is_reopening.set(false);
        self.sync.needs_check.set(true);
        self.follow_seeks(&mut group);
        let mut cursors = Vec::new();
        for stored in group.offsets.chunks(if assigned.is_some() { 1 } else { usize::MAX }) {
            let number = stored[0].partition;
            if assigned.is_none() || fence(&number).is_some() {
                let open = || {
                    let diverged = self.diverged.borrow().get(&number).cloned().unwrap_or_default();
                    Rc::new(Cursor::open(self.context, &group, stored, fence(&number), &diverged))
                };
                cursors.push(self.held.borrow_mut().entry(number).or_insert_with(open).clone());
            }
        }
        self.note_checkpoints(&group);
        self.sync.caught_up.set(cursors.is_empty().then(|| (0, Instant::now())));
        Ok(cursors)
    }

    /// Discards all offsets, because their topic was deleted.
    pub(super) fn forget_topic(&self) {
        self.sync.topic_id.set(None);
        drop(self.held.take());
        self.context.set_backlog(Backlog::Records(0));
    }

    /// Drops a cursor with all that it has not committed, so that it starts again from its checkpoint.
    pub(super) fn restart(&self, number: u32) {
        self.discard(number);
        self.request_reopen();
    }

    pub(super) fn discard(&self, number: u32) {
        let cursor = self.held.borrow_mut().remove(&number);
        cursor.inspect(|cursor| cursor.ledger.abandon());
    }

    /// Handles a progress line of the record stream.
    pub(super) fn record_progress(&self, progress: &ReadProgress) {
        self.sync.topic_id.set(Some(progress.topic_id));
        let time_ns = progress.time_ms.saturating_mul(1_000_000);
        let known = self.sync.caught_up.get().filter(|(known_ns, _)| *known_ns == time_ns);
        self.sync.caught_up.set(progress.caught_up.then(|| known.unwrap_or((time_ns, Instant::now()))));
        if self.sync.seeks.replace(Some(progress.seeks)) != Some(progress.seeks) {
            self.sync.needs_check.set(true);
        }
    }

    fn is_other_topic(&self, group: &ConsumerGroup) -> bool {
        self.sync.topic_id.get().zip(group.topic_id).is_some_and(|(held, stored)| held != stored)
    }

    /// Makes the results of the vnodes wait for checkpoints, once the cluster takes them.
    fn note_checkpoints(&self, group: &ConsumerGroup) {
        self.sync.has_checkpoints.update(|has_checkpoints| has_checkpoints || group.states.is_some());
        let new = || Results { by_sink: BTreeMap::new(), pending: self.pending.clone() };
        for cursor in self.held.borrow().values().filter(|_| self.sync.has_checkpoints.get()) {
            cursor.vnode.iter().for_each(|vnode| _ = vnode.outputs.results.borrow_mut().get_or_insert_with(new));
        }
    }

    /// Discards the cursors that an operator has moved, and sets the offsets at which they continue. Those are not the
    /// committed ones if another task of the group has already moved on.
    fn follow_seeks(&self, group: &mut ConsumerGroup) {
        for cursor in self.cursors() {
            for partition in &cursor.partitions {
                let has_checkpoint = checkpoint_id(group, partition.number) != 0;
                let Some(stored) = group.offsets.get_mut(partition.number as usize) else { continue };
                let last_seek = partition.last_seek.replace(seek_number(stored));
                let Some(seek) = stored.seek.as_ref().filter(|seek| seek.number > last_seek) else { continue };
                self.discard(cursor.number());
                log_line(format_args!(
                    "connector {}: an operator has moved partition {} of '{}' from offset {} to {}",
                    self.context.connector().name(),
                    partition.number,
                    self.topic,
                    partition.next_offset.get(),
                    seek.offset
                ));
                if !has_checkpoint {
                    stored.offset = seek.offset;
                }
            }
        }
    }

    /// Reports the lag of the held partitions as the backlog, and restarts the reader if their offsets are outdated.
    pub(super) async fn check_group(&self) -> Option<ConsumerGroup> {
        self.sync.needs_check.set(false);
        let group = match self.socket.group(self.topic, &self.group).await {
            Ok(group) => group,
            Err(error) => {
                // A deleted group has lost its seeks, so commits are rejected until the reader has joined it again.
                if error_code(&error) == Some(Code::NotFound) {
                    self.request_reopen();
                }
                self.sync.needs_check.update(|needed| needed || is_transient(&error));
                return None;
            }
        };
        let mut lag = 0;
        let mut is_outdated = self.is_other_topic(&group);
        for partition in self.held.borrow().values().flat_map(|cursor| &cursor.partitions) {
            let Some(stored) = group.offsets.get(partition.number as usize) else { continue };
            lag += stored.lag;
            is_outdated |= partition.last_seek.get() != seek_number(stored);
        }
        self.note_checkpoints(&group);
        self.context.set_backlog(Backlog::Records(lag));
        self.sync.needs_check.update(|needed| needed || lag > 0);
        if is_outdated {
            self.request_reopen();
        }
        Some(group)
    }

    fn request_reopen(&self) {
        if !self.sync.is_reopening.replace(true) {
            self.sync.reopen.notify_one();
        }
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

    pub(super) async fn watch_group(&self) -> ! {
        loop {
            sleep(GROUP_CHECK_INTERVAL).await;
            if self.sync.needs_check.get() || self.sync.caught_up.get().is_none() {
                self.check_group().await;
            }
        }
    }

    /// Releases the revoked partitions that are committed, or have exceeded the handover timeout.
    pub(super) async fn hand_over(&self) -> ! {
        loop {
            sleep(COMMIT_INTERVAL / 5).await;
            for cursor in self.cursors() {
                let Some(since) = cursor.revoked_at.get() else { continue };
                let is_done = cursor.vnode.as_ref().is_none_or(|vnode| {
                    vnode.drain();
                    vnode.is_settled() && !cursor.is_uncommitted() && !cursor.is_committing.get()
                });
                if is_done || cursor.is_replaying() || since.elapsed() >= HANDOVER_TIMEOUT {
                    self.discard(cursor.number());
                }
            }
            let release = self.assignment.borrow().as_ref().map(|assignment| assignment.release.clone());
            for number in release.into_iter().flatten().filter(|number| !self.held.borrow().contains_key(number)) {
                // The partition stays in the `release` list until the worker receives this call, so a failure is retried.
                let _ = self.socket.release_partition(number).await;
            }
        }
    }
}
