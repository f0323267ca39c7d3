//! The progress through partitions that are processed together: one that was assigned to the task, or else all.

use crate::hub::{Context, Ledger, Vnode};
use crate::log::log_line;
use crate::operators::Mark;
use longshore_api::topics::{ConsumerGroup, GroupOffset};
use serde::{Deserialize, Serialize};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// The cluster's time never goes back by less than this. If it does by more, a wrong clock was corrected.
const CLOCK_CORRECTION_NS: u64 = 60_000_000_000;

pub(super) struct Cursor<'a> {
    pub(super) context: Context<'a>,
    /// Sorted by number.
    pub(super) partitions: Vec<Partition>,
    /// Tracks which records are delivered, or at least on their way into a checkpoint.
    pub(super) ledger: Ledger<'a, Position>,
    /// The number of records since the ledger's last mark.
    unmarked: Cell<usize>,
    /// The position before the oldest record that is undelivered, or in an open window.
    acknowledged: RefCell<Position>,
    /// Whether the cluster lacks something of this cursor.
    is_uncommitted: Cell<bool>,
    pub(super) is_committing: Cell<bool>,
    /// Whether records were gone when the cursor came to them.
    pub(super) has_gap: Cell<bool>,
    /// `None` if the pipelines also hold the events of other sources.
    pub(super) vnode: Option<Vnode<'a>>,
    /// The time of the checkpoint from which the vnode is being rebuilt.
    replay_until_ns: Cell<Option<u64>>,
    /// The last time that the topic has shown.
    topic_ns: Cell<u64>,
    /// Distinguishes this assignment of a partition from earlier ones. `None` if the task reads all partitions.
    pub(super) fence: Option<u64>,
    /// When the assignment was revoked.
    pub(super) revoked_at: Cell<Option<Instant>>,
}

pub(super) struct Partition {
    pub(super) number: u32,
    /// The next offset to read.
    pub(super) next_offset: Cell<u64>,
    /// The records before this offset were processed before the checkpoint.
    pub(super) first_new_offset: u64,
    /// The number of the last seek that the cursor has followed, or 0.
    pub(super) last_seek: Cell<u64>,
    /// The id of the partition's last checkpoint, or 0.
    pub(super) checkpoint_id: Cell<u64>,
}

/// A point in the order in which the records were appended.
#[derive(Clone)]
pub(super) struct Position {
    /// For each of the cursor's partitions, the next offset.
    pub(super) offsets: Box<[u64]>,
    time_ns: u64,
}

/// What a checkpoint stores with the first partition of a cursor.
#[derive(Serialize, Deserialize)]
struct State {
    /// For each partition, the offset before which all results are written.
    read: BTreeMap<u32, u64>,
    time_ns: u64,
    marks: BTreeMap<String, Mark>,
    has_plain_output: bool,
}

impl<'a> Cursor<'a> {
    /// Opens a cursor at the offsets `stored` of `group`, and prepares the replay of its checkpoint. The operators in
    /// `diverged` get all events since their oldest one.
    pub(super) fn open(
        source: Context<'a>,
        group: &ConsumerGroup,
        stored: &[GroupOffset],
        fence: Option<u64>,
        diverged: &BTreeSet<String>,
    ) -> Self {
        let vnode = (fence.is_some() || !source.shares_state()).then(|| Vnode::open(source));
        let context = vnode.as_ref().map_or(source, |vnode| vnode.context);
        let mut state = State::saved(group, stored).filter(|_| vnode.is_some());
        let partitions = Vec::from_iter(stored.iter().map(|stored| Partition {
            number: stored.partition,
            next_offset: stored.offset.into(),
            first_new_offset: state.as_ref().map_or(0, |state| state.read[&stored.partition]),
            last_seek: seek_number(stored).into(),
            checkpoint_id: checkpoint_id(group, stored.partition).into(),
        }));
        if let Some((vnode, state)) = vnode.as_ref().zip(state.as_mut()) {
            state
                .marks
                .iter_mut()
                .filter(|(name, _)| diverged.contains(*name))
                .for_each(|(_, mark)| mark.begins = None);
            let gone = vnode.start_replay(std::mem::take(&mut state.marks), state.has_plain_output).join("`, `");
            if !gone.is_empty() {
                let (name, number) = (source.connector().name(), stored[0].partition);
                log_line(format_args!(
                    "warning: connector {name}: the flow no longer has `{gone}`, so some records of partition {number} \
                     may count twice"
                ));
            }
        }
        Self {
            context,
            partitions,
            ledger: Ledger::new(context),
            unmarked: Cell::new(0),
            acknowledged: Position { offsets: stored.iter().map(|stored| stored.offset).collect(), time_ns: 0 }.into(),
            // Without a committed offset, records that expire while the flow is stopped would not count as lost.
            is_uncommitted: state.is_none().into(),
            is_committing: Cell::new(false),
            has_gap: Cell::new(false),
            vnode,
            replay_until_ns: state.map(|state| state.time_ns).into(),
            topic_ns: Cell::new(0),
            fence,
            revoked_at: Cell::new(None),
        }
    }

    /// The number of the first partition, which names the cursor.
    pub(super) fn number(&self) -> u32 {
        self.partitions[0].number
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.replay_until_ns.get().is_some()
    }

    /// Whether a replay has emitted all records of its checkpoint, and has yet to finish.
    pub(super) fn has_reached_checkpoint(&self) -> bool {
        self.is_replaying() && self.partitions.iter().all(|it| it.next_offset.get() >= it.first_new_offset)
    }

    /// Returns the operators that have not got their events back. Cancel safe.
    pub(super) async fn finish_replay(&self) -> Vec<String> {
        let Some((vnode, time_ns)) = self.vnode.as_ref().zip(self.replay_until_ns.get()) else { return Vec::new() };
        let diverged = vnode.finish_replay(time_ns).await;
        self.replay_until_ns.set(None);
        diverged
    }

    /// Moves the vnode to the time of one of its own records, or to that of the topic's end. Cancel safe.
    pub(super) async fn follow_time(&self, time_ns: u64) {
        let Some(vnode) = &self.vnode else { return };
        if time_ns.saturating_add(CLOCK_CORRECTION_NS) < self.topic_ns.get() {
            vnode.reset_time().await;
        }
        self.topic_ns.set(time_ns);
        if vnode.due_ns() <= time_ns {
            self.mark();
        }
        vnode.advance(time_ns).await;
    }

    /// Records that all records of a partition before `next` have been emitted.
    pub(super) fn advance(&self, index: usize, next: u64) {
        self.partitions[index].next_offset.set(next);
        self.is_uncommitted.set(true);
        // A mark costs as much as the partitions, so each record pays for one of them.
        self.unmarked.update(|records| records + 1);
        if self.unmarked.get() >= self.partitions.len() {
            self.mark();
        }
    }

    fn mark(&self) {
        if self.unmarked.take() > 0 {
            let offsets = self.partitions.iter().map(|partition| partition.next_offset.get()).collect();
            self.ledger.mark(Position { offsets, time_ns: self.topic_ns.get() });
        }
    }

    /// Whether a commit would store something new.
    pub(super) fn is_uncommitted(&self) -> bool {
        self.mark();
        if let Some(position) = self.ledger.take_acknowledged().pop() {
            self.acknowledged.replace(position);
            self.is_uncommitted.set(true);
        }
        self.is_uncommitted.get() || self.vnode.as_ref().is_some_and(|vnode| vnode.outputs.has_changed.get())
    }

    /// Returns the offsets and the state to commit, and counts them as committed.
    pub(super) fn take_commit(&self) -> (Position, String) {
        let position = self.acknowledged.borrow().clone();
        self.is_uncommitted.set(false);
        let Some(vnode) = &self.vnode else { return (position, String::new()) };
        vnode.outputs.has_changed.set(false);
        let state = State {
            read: self.partitions.iter().map(|partition| (partition.number, partition.next_offset.get())).collect(),
            time_ns: vnode.now_ns(),
            marks: vnode.marks(position.time_ns),
            has_plain_output: vnode.outputs.has_plain_output.get(),
        };
        (position, serde_json::to_string(&state).expect("all keys are strings or numbers"))
    }

    pub(super) fn commit_again(&self) {
        self.is_uncommitted.set(true);
    }
}

impl State {
    /// Returns `None` unless one checkpoint has stored exactly these partitions, and nothing has moved them since.
    fn saved(group: &ConsumerGroup, stored: &[GroupOffset]) -> Option<Self> {
        let first = stored.first()?.partition;
        let saved = group.states.as_ref()?.iter().find(|saved| saved.partition == first)?;
        let state: Self = serde_json::from_str(&saved.state).ok()?;
        let is_whole = state.read.keys().eq(stored.iter().map(|stored| &stored.partition))
            && stored.iter().all(|stored| checkpoint_id(group, stored.partition) == saved.id);
        is_whole.then_some(state)
    }
}

/// The number of a partition's last seek, or 0.
pub(super) fn seek_number(stored: &GroupOffset) -> u64 {
    stored.seek.as_ref().map_or(0, |seek| seek.number)
}

/// The id of a partition's last checkpoint, or 0.
pub(super) fn checkpoint_id(group: &ConsumerGroup, partition: u32) -> u64 {
    group.states.iter().flatten().find(|saved| saved.partition == partition).map_or(0, |saved| saved.id)
}
