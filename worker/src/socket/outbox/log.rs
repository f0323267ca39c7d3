//! The files of one queue: numbers new records, and reads the oldest ones back as batches. All calls block.

use super::delivered::{Delivered, StreamEnd};
use super::recent::RecentIds;
use crate::clock::ClusterClock;
use longshore_wal::record::{HEADER_BYTES, Record};
use longshore_wal::{Chunk, Options, Store, is_disk_full};
use longshore_wire::outbox::{BufferedAppend, OutboxBatch, OutboxPosition, RecordId};
use longshore_wire::{Code, Failure, RequestId, decode, encode};
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;
use ulid::Ulid;

/// The request ids of at least one whole chunk must survive a restart, even if its records are delivered.
const RETAINED_CHUNKS: usize = 2;
/// How long delivered records are kept for a restore of the cluster.
const DELIVERED_RETENTION: Duration = Duration::from_hours(24);
/// How long a queue without records remembers what it has delivered, to report a loss.
const EMPTY_RETENTION: Duration = Duration::from_hours(30 * 24);
/// Limits how much is skipped after one batch, because appends wait meanwhile.
const MAX_SKIPPED_BYTES: u64 = 8 << 20;

pub(super) struct NewAppend {
    pub(super) id: Option<RequestId>,
    pub(super) append: BufferedAppend,
}

/// An amount of records, and their size on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Size {
    #[serde(rename = "r")]
    pub(super) records: u64,
    #[serde(rename = "b")]
    pub(super) bytes: u64,
}

/// The stored form of one append.
#[derive(Serialize, Deserialize)]
struct Payload {
    #[serde(rename = "s")]
    stream: RequestId,
    /// The number of the first record in its stream.
    #[serde(rename = "n")]
    number: u64,
    /// The total of all earlier appends, so that the backlog's size is known without reading it.
    #[serde(rename = "t")]
    start: Size,
    #[serde(rename = "i", default, skip_serializing_if = "Option::is_none")]
    id: Option<RequestId>,
    #[serde(rename = "a")]
    append: BufferedAppend,
}

/// An append that was read from the store.
struct Entry {
    index: u64,
    bytes: u64,
    payload: Payload,
}

/// Identifies a batch for its acknowledgement.
#[derive(Clone, Copy)]
pub(super) struct Receipt {
    /// The stream of the log that was read. An operator may delete that log while the batch is in flight.
    log: RequestId,
    stream: RequestId,
    end_index: u64,
    pub(super) bytes: u64,
    /// Whether more records were waiting.
    pub(super) has_more: bool,
}

pub(super) struct Log {
    store: Store,
    /// Never taken from the disk: a cloned or reverted one would reuse numbers, and new records would count as repeats.
    stream: RequestId,
    next_number: u64,
    /// The total of all appends.
    end: Size,
    /// The oldest undelivered appends.
    front: VecDeque<Entry>,
    /// The stream of the last batch.
    sent_stream: Option<RequestId>,
    recent: RecentIds,
    delivered: Delivered,
    /// Set after a write that may or may not be on disk. The log must then be opened again.
    pub(super) is_poisoned: bool,
}

impl Log {
    pub(super) fn open(dir: &Path, chunk_size: u64) -> io::Result<Self> {
        let store = Store::open(dir, Options { chunk_size, keep_delivered: true, preallocate: true })?;
        if store.torn_bytes > 0 {
            tracing::warn!(dir = %dir.display(), bytes = store.torn_bytes, "truncated an incomplete write to the outbox");
        }
        if store.missing_records > 0 {
            tracing::warn!(
                dir = %dir.display(),
                appends = store.missing_records,
                "the oldest files of the outbox are missing; unless they were delivered just before a crash, they are lost"
            );
        }
        let mut recent = RecentIds::default();
        let mut end = Size::default();
        let chunks = store.chunks();
        for chunk in &chunks[chunks.len().saturating_sub(RETAINED_CHUNKS)..] {
            for record in chunk.read()? {
                let Entry { bytes, payload, .. } = Entry::decode(&record)?;
                end = payload.end(bytes);
                if let Some(id) = payload.id {
                    recent.insert(id, &payload.append.records);
                }
            }
        }
        let mut delivered = Delivered::load(dir)?;
        // The totals start again when no chunk is left.
        if delivered.resent_bytes > end.bytes {
            delivered.resent_bytes = end.bytes;
            delivered.save();
        }
        let stream = Ulid::generate().into();
        Ok(Self {
            store,
            stream,
            next_number: 0,
            end,
            front: VecDeque::new(),
            sent_stream: None,
            recent,
            delivered,
            is_poisoned: false,
        })
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.store.acknowledged >= self.store.end && self.delivered.unreported.is_empty()
    }

    /// Whether the queue has been without files of records for so long that it can be deleted.
    pub(super) fn is_abandoned(&self, clock: &ClusterClock) -> bool {
        let has_expired = self.delivered.topic_history.is_none() || self.delivered.age(clock) >= EMPTY_RETENTION;
        self.is_empty() && self.store.total_bytes() == 0 && has_expired
    }

    /// The size of the appends that have never been delivered. A restore must not fill the quota, and stop the app.
    pub(super) fn new_bytes(&self, backlog: Size) -> u64 {
        backlog.bytes.min(self.end.bytes.saturating_sub(self.delivered.resent_bytes))
    }

    /// The size of the undelivered records, and when the oldest was written.
    pub(super) fn backlog(&mut self) -> io::Result<(Size, Option<u64>)> {
        self.read_ahead(0)?;
        let Some(Entry { payload, .. }) = self.front.front() else { return Ok(Default::default()) };
        let records = self.end.records.saturating_sub(payload.start.records);
        let bytes = self.end.bytes.saturating_sub(payload.start.bytes);
        Ok((Size { records, bytes }, Some(payload.append.written_ms)))
    }

    /// The oldest undelivered record, as of the last call of [`Self::backlog`].
    pub(super) fn oldest(&self) -> Option<RecordId> {
        self.front.front().map(|Entry { payload, .. }| RecordId { stream: payload.stream, number: payload.number })
    }

    /// Stores the appends with one sync, and returns the result of each. `reserve` may refuse an append by its size.
    pub(super) fn append(
        &mut self,
        appends: Vec<NewAppend>,
        mut reserve: impl FnMut(u64) -> Result<(), Failure>,
    ) -> Vec<Result<(), Failure>> {
        let mut end = self.end;
        let mut number = self.next_number;
        let mut new_ids = RecentIds::default();
        let mut payloads = Vec::new();
        // Returns `None` if the result is that of the write.
        let stage = |NewAppend { id, append }| {
            let matches = |ids: &RecentIds| ids.matches(id?, &append.records);
            match (matches(&self.recent), matches(&new_ids)) {
                (None, None) => (),
                (Some(true), _) => return Some(Ok(())),
                (_, Some(true)) => return None,
                _ => {
                    return Some(Err(Failure::new(
                        Code::Conflict,
                        "the request id was already used for other records",
                    )));
                }
            }
            let payload = Payload { stream: self.stream, number, start: end, id, append };
            let encoded = encode(&payload);
            let bytes = (HEADER_BYTES + encoded.len()) as u64;
            if let Err(failure) = reserve(bytes) {
                return Some(Err(failure));
            }
            if let Some(id) = id {
                new_ids.insert(id, &payload.append.records);
            }
            end = payload.end(bytes);
            number += payload.append.records.len() as u64;
            payloads.push(encoded);
            None
        };
        let staged: Vec<_> = appends.into_iter().map(stage).collect();
        let written = self.write(&payloads);
        if written.is_ok() {
            self.end = end;
            self.next_number = number;
            self.recent.extend(new_ids);
        }
        staged.into_iter().map(|result| result.unwrap_or_else(|| written.clone())).collect()
    }

    fn write(&mut self, payloads: &[Vec<u8>]) -> Result<(), Failure> {
        if payloads.is_empty() {
            return Ok(());
        }
        self.store.append(payloads).map_err(|error| {
            self.is_poisoned = !is_disk_full(&error);
            if self.store.has_stray_tail { uncertain_failure(&error) } else { write_failure(&error) }
        })?;
        if let Err(error) = self.store.mark_end() {
            tracing::debug!(%error, "cannot mark the end of the outbox");
        }
        Ok(())
    }

    /// Returns the oldest appends, without app and topic: up to `max_bytes`, but at least one if any is intact. An empty
    /// queue returns an empty batch, which only asks for the topic's history.
    pub(super) fn peek(&mut self, max_bytes: u64) -> io::Result<(OutboxBatch, Receipt)> {
        if let Some(&StreamEnd { stream, next: first, .. }) = self.delivered.unreported.first() {
            return Ok(self.seal(OutboxBatch { stream, first, ..OutboxBatch::default() }, self.store.acknowledged, 0));
        }
        self.read_ahead(0)?;
        let (mut end_index, stream, first) = match self.front.front() {
            Some(Entry { index, payload, .. }) => (*index, payload.stream, payload.number),
            None => (self.store.end, self.stream, 0),
        };
        // Numbers order only one stream. If a power cut took the position back into an earlier one, a restored topic
        // would accept those records after newer ones. A failed sync is no reason to hold back a full disk's records.
        if self.sent_stream != Some(stream) && self.store.sync_acknowledged().is_ok() {
            self.sent_stream = Some(stream);
        }
        let corrupt = end_index - self.store.acknowledged;
        let mut appends = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = self.front.get(appends.len())
            && entry.index == end_index
            && entry.payload.stream == stream
            && (appends.is_empty() || bytes + entry.bytes <= max_bytes)
        {
            appends.push(entry.payload.append.clone());
            bytes += entry.bytes;
            end_index += 1;
            self.read_ahead(appends.len())?;
        }
        Ok(self.seal(OutboxBatch { stream, first, appends, corrupt, ..OutboxBatch::default() }, end_index, bytes))
    }

    fn seal(&self, batch: OutboxBatch, end_index: u64, bytes: u64) -> (OutboxBatch, Receipt) {
        let has_more = end_index < self.store.end;
        let receipt = Receipt { log: self.stream, stream: batch.stream, end_index, bytes, has_more };
        let topic_history = Some(self.delivered.topic_history.clone().unwrap_or_default());
        (OutboxBatch { topic_history, ..batch }, receipt)
    }

    /// Handles the reply to a batch: releases it, or goes back if the topic has lost records. Control nodes before 0.6.0
    /// reply without a position. Returns whether the batch was committed.
    pub(super) fn acknowledge(&mut self, receipt: Receipt, position: Option<OutboxPosition>) -> io::Result<bool> {
        if receipt.log != self.stream {
            return Ok(false);
        }
        if let Some(position) = &position
            && position.topic_history != self.delivered.topic_history.clone().unwrap_or_default()
        {
            self.follow(position)?;
            return Ok(false);
        }
        if !self.delivered.unreported.is_empty() {
            self.delivered.unreported.remove(0);
            self.delivered.save();
            return Ok(true);
        }
        self.front.retain(|entry| entry.index >= receipt.end_index);
        // After a restore the topic has most of the kept records, and the link may be thin.
        let next = position.map_or(0, |position| position.next);
        let mut end_index = receipt.end_index;
        let mut skipped_bytes = 0;
        while skipped_bytes < MAX_SKIPPED_BYTES {
            self.read_ahead(0)?;
            let is_known = |entry: &mut Entry| entry.payload.stream == receipt.stream && entry.payload.number < next;
            let Some(entry) = self.front.pop_front_if(is_known) else { break };
            end_index = entry.index + 1;
            skipped_bytes += entry.bytes;
        }
        if let Err(error) = self.store.acknowledge(end_index) {
            // After a restart the batch is sent again, and the topic drops it.
            tracing::debug!(%error, "cannot store the position of the outbox");
        }
        Ok(true)
    }

    fn follow(&mut self, position: &OutboxPosition) -> io::Result<()> {
        let (backlog, _) = self.backlog()?;
        if self.delivered.follow(position, self.store.acknowledged) {
            self.delivered.resent_bytes = self.end.bytes - self.new_bytes(backlog);
            self.front.clear();
            // The position is stored before the history, so that a crash in between only repeats this.
            if let Err(error) = self.store.rewind(self.delivered.floor()) {
                tracing::warn!(%error, "cannot store the position of the outbox");
                return Ok(());
            }
        }
        self.delivered.save();
        Ok(())
    }

    /// Lists the chunks that can be deleted for room, oldest first.
    pub(super) fn spare_chunks(&self) -> Vec<Chunk> {
        let mut chunks = self.store.chunks();
        chunks.truncate(chunks.len().saturating_sub(RETAINED_CHUNKS));
        chunks.retain(|chunk| chunk.end <= self.store.acknowledged);
        chunks
    }

    /// Deletes the delivered chunks that have expired, and the oldest of those beyond `max_bytes`.
    pub(super) fn trim(&mut self, max_bytes: u64, clock: &ClusterClock) -> io::Result<()> {
        let has_expired = |chunk: &Chunk| clock.file_age(&chunk.path) >= DELIVERED_RETENTION;
        let is_idle = self.is_empty() && self.store.chunks().last().is_some_and(has_expired);
        let chunks = if is_idle { self.store.chunks() } else { self.spare_chunks() };
        let mut kept_bytes: u64 = chunks.iter().map(|chunk| chunk.bytes).sum();
        for chunk in chunks {
            if kept_bytes <= max_bytes && !has_expired(&chunk) {
                break;
            }
            self.remove_oldest(&chunk)?;
            kept_bytes -= chunk.bytes;
        }
        Ok(())
    }

    /// Deletes the oldest chunk, which is delivered, and remembers how far its streams went.
    pub(super) fn remove_oldest(&mut self, chunk: &Chunk) -> io::Result<()> {
        // An unreadable chunk must go too.
        for Entry { index, payload, .. } in chunk.read().iter().flatten().flat_map(Entry::decode) {
            let next = payload.number + payload.append.records.len() as u64;
            self.delivered.note_deleted(StreamEnd { stream: payload.stream, next, index });
        }
        let is_saved = self.delivered.save();
        self.store.remove_oldest()?;
        if !is_saved {
            self.delivered.save();
        }
        Ok(())
    }

    /// Reads until `front` has an entry at `position`, or the store has no more.
    fn read_ahead(&mut self, position: usize) -> io::Result<()> {
        while self.front.len() <= position && self.store.acknowledged < self.store.end {
            let records = self.store.read()?;
            if records.is_empty() {
                break;
            }
            for record in records.iter().filter(|record| record.number >= self.store.acknowledged) {
                self.front.push_back(Entry::decode(record)?);
            }
        }
        Ok(())
    }
}

impl Payload {
    /// The total after this append, which takes `bytes` on disk.
    const fn end(&self, bytes: u64) -> Size {
        Size { records: self.start.records + self.append.records.len() as u64, bytes: self.start.bytes + bytes }
    }
}

impl Entry {
    /// The record's checksum is right, so one that cannot be decoded is from a later release, and must not be skipped.
    fn decode(record: &Record) -> io::Result<Self> {
        let payload = decode(&record.payload).map_err(io::Error::other)?;
        Ok(Self { index: record.number, bytes: (HEADER_BYTES + record.payload.len()) as u64, payload })
    }
}

pub(super) fn write_failure(error: &io::Error) -> Failure {
    if is_disk_full(error) {
        return Failure::new(Code::NoSpace, "cannot write to the outbox: the worker's disk is full; try again later");
    }
    uncertain_failure(error)
}

fn uncertain_failure(error: &io::Error) -> Failure {
    Failure::unknown(Code::Internal, format!("cannot write to the outbox: {error}"))
}
