//! Commits the progress of a source's cursors.
//!
//! A *checkpoint* stores offsets, results for topics and the marks of open windows together. It is taken while no
//! event is in flight, so the reader stops until the sinks have settled. The upload then overlaps with reading. Cursors
//! that have neither results nor windows only commit their acknowledged offsets.

use super::cursor::{Cursor, Position, checkpoint_id};
use super::partitions::{COMMIT_INTERVAL, Partitions};
use super::sink::{INITIAL_BATCH_BYTES, MAX_BATCH_RECORDS, next_batch_bytes, record_bytes};
use super::upload;
use crate::hub::{Context, Phase, SinkResults};
use crate::log::log_line;
use crate::socket::{error_code, is_transient};
use anyhow::{Context as _, Result};
use longshore_api::Code;
use longshore_api::topics::{Checkpoint, Commit, CommitOffset, NewState, Results};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tremor_common::time::nanotime;

const FINAL_COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the reader stops for the sinks at first. A peer that refuses an event must see later ones, so the reader
/// then goes on, and the next stop is twice as long.
const MIN_SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_SETTLE_TIMEOUT: Duration = Duration::from_secs(16);
/// After a stop, the reader runs for this many times as long, up to [`MAX_PAUSE`].
const READ_SHARE: u32 = 4;
const MAX_PAUSE: Duration = Duration::from_secs(5);
/// Large states are written less often, to stay below this rate.
const STATE_BYTES_PER_SECOND: f64 = 200_000.0;
/// While windows are open and the topic is idle, its time is advanced at least this often.
const TIME_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Above this, results that cannot be committed stop the reader for good.
const MAX_UNCOMMITTED_BYTES: usize = 64 << 20;

pub(super) struct Committer<'a, 'hub> {
    partitions: &'a Partitions<'hub>,
    /// Whether the source has results for topics, so that only one task may commit what it has read.
    is_exclusive: bool,
    /// Whether the reader must wait for a checkpoint to be taken.
    is_settling: Cell<bool>,
    settle_timeout: Cell<Duration>,
    /// The size of one request, which adapts to the link.
    max_bytes: Cell<usize>,
    /// The bytes of results that the reader has produced while checkpoints could not be taken.
    overdrawn_bytes: Cell<usize>,
    advanced_at: Cell<Option<Instant>>,
    has_failed: Cell<bool>,
    /// Tasks that share all partitions overtake each other all the time, so only the first time is logged.
    was_overtaken: Cell<bool>,
}

/// One cursor's share of a commit.
struct Taken<'hub> {
    /// The cursor may be discarded while the request is in flight.
    cursor: Weak<Cursor<'hub>>,
    position: Position,
    state: String,
    results: BTreeMap<usize, SinkResults>,
}

impl<'a, 'hub> Committer<'a, 'hub> {
    pub(super) fn new(partitions: &'a Partitions<'hub>) -> Self {
        Self {
            partitions,
            is_exclusive: partitions.context.reaches_topic(),
            is_settling: Cell::new(false),
            settle_timeout: MIN_SETTLE_TIMEOUT.into(),
            max_bytes: INITIAL_BATCH_BYTES.into(),
            overdrawn_bytes: Cell::new(0),
            advanced_at: Cell::new(None),
            has_failed: Cell::new(false),
            was_overtaken: Cell::new(false),
        }
    }

    /// Whether the reader may emit a record. A replay must go on, because its results wait for its end.
    pub(super) fn has_room(&self, is_replay: bool) -> bool {
        let limit = self.max_bytes.get() + self.overdrawn_bytes.get();
        !self.is_settling.get() && (is_replay || self.partitions.pending.bytes.get() < limit)
    }

    /// Commits until the flow closes.
    pub(super) async fn run(&self) -> Result<()> {
        let context = self.partitions.context;
        let commit_loop = async {
            loop {
                let is_last = context.hub.phase() == Phase::Closing;
                let pause = self.commit().await?;
                if is_last {
                    return Ok(());
                }
                let next_results = async {
                    sleep(pause).await;
                    timeout(COMMIT_INTERVAL.saturating_sub(pause), self.partitions.pending.added.notified()).await
                };
                context.run_until(Phase::Closing, next_results).await;
            }
        };
        tokio::select! {
            result = commit_loop => result,
            () = async { context.wait_for_phase(Phase::Closing).await; sleep(FINAL_COMMIT_TIMEOUT).await } => {
                context.log_error(&anyhow::anyhow!("the final commit timed out; some records will be read again"));
                Ok(())
            }
        }
    }

    /// Commits what has changed, and returns how long the reader should then run undisturbed.
    async fn commit(&self) -> Result<Duration> {
        let Partitions { sync, context, .. } = self.partitions;
        let cursors = self.partitions.cursors();
        let vnode = cursors.first().and_then(|cursor| cursor.vnode.as_ref());
        if !(sync.has_checkpoints.get() && vnode.is_some_and(|it| self.is_exclusive || it.can_hold_events())) {
            for cursor in cursors.iter().filter(|_| !sync.has_checkpoints.get() && sync.caught_up.get().is_some()) {
                // Only a checkpoint can advance the topic's time, so the worker's clock stands in.
                if let Some(vnode) = &cursor.vnode {
                    vnode.advance(nanotime()).await;
                }
            }
            let taken = Self::take(cursors, false);
            self.commit_offsets(&taken).await;
            return Ok(COMMIT_INTERVAL);
        }
        let advance_time = self.needs_time(&cursors);
        if !advance_time && !cursors.iter().any(|cursor| cursor.is_uncommitted()) {
            // The cursors that had results may have been discarded.
            self.resume_reader(true);
            return Ok(Duration::ZERO);
        }
        drop(cursors);
        let started = Instant::now();
        self.is_settling.set(true);
        let _ = timeout(self.settle_timeout.get(), context.run_until(Phase::Closing, self.settle())).await;
        let (settled, unsettled): (Vec<_>, Vec<_>) =
            self.partitions.cursors().into_iter().partition(|it| is_settled(it));
        let taken = Self::take(settled.into_iter().filter(|it| !it.is_replaying()).collect(), advance_time);
        self.resume_reader(unsettled.is_empty());
        drop(unsettled);
        let state_bytes = taken.iter().map(|taken| taken.state.len()).sum::<usize>();
        let pause =
            (READ_SHARE * started.elapsed()).max(Duration::from_secs_f64(state_bytes as f64 / STATE_BYTES_PER_SECOND));
        let uploading = Instant::now();
        self.write_checkpoint(taken, advance_time).await?;
        Ok(pause.min(MAX_PAUSE).saturating_sub(uploading.elapsed()))
    }

    /// Lets the reader go on. If some results could not be taken, it may produce one more request's worth.
    fn resume_reader(&self, has_taken_all: bool) {
        let pending = &self.partitions.pending.bytes;
        if has_taken_all {
            pending.set(0);
        }
        self.overdrawn_bytes.set(pending.get().min(MAX_UNCOMMITTED_BYTES));
        self.settle_timeout
            .update(|last| if has_taken_all { MIN_SETTLE_TIMEOUT } else { MAX_SETTLE_TIMEOUT.min(2 * last) });
        self.is_settling.set(false);
        self.partitions.context.hub.wake();
    }

    async fn settle(&self) {
        for cursor in self.partitions.cursors() {
            // The reader may have been interrupted between two stages of a tick.
            if let Some(vnode) = &cursor.vnode {
                vnode.advance(vnode.now_ns()).await;
            }
        }
        let all_settled = || self.partitions.held.borrow().values().all(|cursor| is_settled(cursor));
        self.partitions.context.hub.wait_until(all_settled).await;
    }

    /// Whether the topic is idle, and its time has probably passed the end of an open window.
    fn needs_time(&self, cursors: &[Rc<Cursor<'hub>>]) -> bool {
        let Some((time_ns, known_at)) = self.partitions.sync.caught_up.get() else { return false };
        let since_advance = self.advanced_at.get().map_or(Duration::MAX, |at| at.elapsed());
        let estimate_ns = u128::from(time_ns) + known_at.elapsed().as_nanos();
        let mut vnodes = cursors.iter().filter_map(|cursor| cursor.vnode.as_ref());
        let is_due = |due_ns: u64| since_advance >= TIME_CHECK_INTERVAL || estimate_ns >= due_ns.into();
        since_advance >= COMMIT_INTERVAL && vnodes.any(|vnode| is_due(vnode.due_ns()) && vnode.is_open())
    }

    /// Takes what the cursors have to commit. With `at_least_one`, the first is taken in any case.
    fn take(cursors: Vec<Rc<Cursor<'hub>>>, at_least_one: bool) -> Vec<Taken<'hub>> {
        let changed =
            cursors.iter().enumerate().filter(|(index, it)| it.is_uncommitted() || (at_least_one && *index == 0));
        let taken = changed.map(|(_, cursor)| {
            let (position, state) = cursor.take_commit();
            let results = cursor.vnode.as_ref().and_then(|vnode| {
                vnode.outputs.results.borrow_mut().as_mut().map(|results| std::mem::take(&mut results.by_sink))
            });
            cursor.is_committing.set(true);
            Taken { cursor: Rc::downgrade(cursor), position, state, results: results.unwrap_or_default() }
        });
        taken.collect()
    }

    /// A failure causes only duplicates, and the next commit makes up for it.
    async fn commit_offsets(&self, taken: &[Taken<'hub>]) {
        let Partitions { socket, topic, group, .. } = self.partitions;
        let commit = self.offsets(taken);
        if commit.offsets.is_empty() {
            return;
        }
        let Err(error) = socket.commit(topic, group, &commit).await else { return self.has_failed.set(false) };
        taken.iter().filter_map(|taken| taken.cursor.upgrade()).for_each(|cursor| cursor.commit_again());
        if !is_transient(&error) {
            self.partitions.check_group().await;
        }
        self.log_once(error);
    }

    /// Retries until the checkpoint is stored, or its cursors are gone. The next checkpoint builds on this one.
    async fn write_checkpoint(&self, mut taken: Vec<Taken<'hub>>, advance_time: bool) -> Result<()> {
        let Partitions { socket, topic, group, context, sync, .. } = self.partitions;
        let sinks = BTreeMap::from_iter(taken.iter().flat_map(|taken| &taken.results));
        let topics = Vec::from_iter(sinks.values().map(|results| results.topic.as_str())).join("' and '");
        let sink = sinks.keys().next().map(|index| Context::new(context.hub, **index));
        let mut retry = sink.map(Context::retry);
        let mut back_off = async |error: anyhow::Error| match &mut retry {
            Some(retry) if !sync.is_reopening.get() => {
                retry.back_off(error.context(format!("cannot append to topic '{topics}'"))).await
            }
            _ => {
                self.log_once(error);
                sleep(COMMIT_INTERVAL).await;
                Ok(())
            }
        };
        'attempts: loop {
            taken.retain(|taken| taken.cursor.upgrade().is_some_and(|cursor| self.partitions.holds(&cursor)));
            if taken.is_empty() {
                return Ok(());
            }
            // The id fits into the numbers of every JSON parser.
            let id = rand::random_range(1..1 << 53);
            for (part, bytes) in self.parts(&taken, id, advance_time) {
                let error = loop {
                    let started = Instant::now();
                    match upload(sink.unwrap_or(*context), bytes, socket.checkpoint(topic, group, &part)).await {
                        Ok(()) => {
                            self.max_bytes.update(|limit| next_batch_bytes(limit, bytes, started.elapsed()));
                            sink.inspect(|sink| sink.record_delivery());
                            break None;
                        }
                        Err(error) if is_transient(&error) && error_code(&error) != Some(Code::NoSpace) => {
                            back_off(error).await?
                        }
                        Err(error) => break Some(error),
                    }
                };
                let Some(error) = error else { continue };
                if error_code(&error) == Some(Code::TooLarge) {
                    return Err(error).context("cannot store the open windows; use fewer groups, or windows by time");
                }
                if !self.restart_overtaken(&taken).await {
                    back_off(error).await?;
                }
                continue 'attempts;
            }
            for cursor in taken.iter().filter_map(|taken| taken.cursor.upgrade()) {
                cursor.partitions.iter().for_each(|partition| partition.checkpoint_id.set(id));
            }
            self.advanced_at.update(|at| advance_time.then(Instant::now).or(at));
            self.has_failed.set(false);
            return Ok(());
        }
    }

    /// Restarts the cursors for which another consumer has committed. Returns whether there are any.
    async fn restart_overtaken(&self, taken: &[Taken<'hub>]) -> bool {
        let Some(group) = self.partitions.check_group().await else { return false };
        let mut overtaken = Vec::from_iter(taken.iter().filter_map(|taken| taken.cursor.upgrade()));
        // The reader is about to follow a seek, which it must find unchanged.
        overtaken.retain(|cursor| {
            let is_changed =
                cursor.partitions.iter().any(|it| it.checkpoint_id.get() != checkpoint_id(&group, it.number));
            self.is_exclusive && is_changed && self.partitions.holds(cursor) && !self.partitions.sync.is_reopening.get()
        });
        if !overtaken.is_empty() && !self.was_overtaken.replace(true) {
            let name = self.partitions.context.connector().name();
            log_line(format_args!("connector {name}: another consumer of the group was first; continuing after it"));
        }
        overtaken.iter().for_each(|cursor| self.partitions.restart(cursor.number()));
        !overtaken.is_empty()
    }

    /// Splits a checkpoint into requests, each with its size.
    fn parts(&self, taken: &[Taken<'hub>], id: u64, advance_time: bool) -> Vec<(Checkpoint, usize)> {
        let commit = self.offsets(taken);
        let first_only = Commit { offsets: commit.offsets[..1].to_vec(), topic_id: commit.topic_id };
        let new_part = || (Checkpoint { id, commit: first_only.clone(), more: true, ..Checkpoint::default() }, 0);
        let (mut parts, mut count) = (vec![new_part()], 0);
        let state_bytes: usize = taken.iter().map(|taken| taken.state.len()).sum();
        for SinkResults { topic, records, .. } in taken.iter().flat_map(|taken| taken.results.values()) {
            for record in records {
                let size = record_bytes(record);
                if parts.last().is_some_and(|(_, bytes)| !self.fits(*bytes, size)) || count == MAX_BATCH_RECORDS {
                    parts.push(new_part());
                    count = 0;
                }
                let (part, bytes) = parts.last_mut().expect("there is a first part");
                match part.results.last_mut() {
                    Some(results) if results.topic == *topic => results.records.push(record.clone()),
                    _ => part.results.push(Results { topic: topic.clone(), records: vec![record.clone()] }),
                }
                (*bytes, count) = (*bytes + size, count + 1);
            }
        }
        if parts.last().is_some_and(|(_, bytes)| !self.fits(*bytes, state_bytes)) {
            parts.push(new_part());
        }
        let mut states = Vec::new();
        for (taken, cursor) in taken.iter().filter_map(|taken| Some((taken, taken.cursor.upgrade()?))) {
            let mut state = taken.state.clone();
            states.extend(cursor.partitions.iter().map(|partition| NewState {
                partition: partition.number,
                previous: self.is_exclusive.then(|| partition.checkpoint_id.get()),
                state: std::mem::take(&mut state),
            }));
        }
        let (last, bytes) = parts.last_mut().expect("there is a first part");
        (last.commit, last.states, last.more, last.advance_time) = (commit, states, false, advance_time);
        *bytes += state_bytes;
        (0..).zip(&mut parts).for_each(|(number, (part, _))| part.part = number);
        parts
    }

    /// Whether a request of `bytes` can take `more`. The reader stops at one request's size, and overshoots a little.
    fn fits(&self, bytes: usize, more: usize) -> bool {
        bytes == 0 || bytes + more <= self.max_bytes.get() * 3 / 2
    }

    fn offsets(&self, taken: &[Taken<'hub>]) -> Commit {
        let mut commit = Commit { offsets: Vec::new(), topic_id: self.partitions.sync.topic_id.get() };
        for (taken, cursor) in taken.iter().filter_map(|taken| Some((taken, taken.cursor.upgrade()?))) {
            commit.offsets.extend(cursor.partitions.iter().zip(&taken.position.offsets).map(|(partition, &offset)| {
                CommitOffset {
                    partition: partition.number,
                    offset,
                    expect: None,
                    last_seek: Some(partition.last_seek.get()),
                }
            }));
        }
        commit
    }

    fn log_once(&self, error: anyhow::Error) {
        if !self.has_failed.replace(true) && !self.partitions.sync.is_reopening.get() {
            self.partitions.context.log_error(&error.context("cannot commit offsets"));
        }
    }
}

impl Drop for Taken<'_> {
    fn drop(&mut self) {
        self.cursor.upgrade().inspect(|cursor| cursor.is_committing.set(false));
    }
}

/// Whether a checkpoint would describe the cursor completely.
fn is_settled(cursor: &Cursor<'_>) -> bool {
    cursor.vnode.as_ref().is_some_and(|vnode| vnode.is_settled()) && !cursor.ledger.has_unfinished()
}
