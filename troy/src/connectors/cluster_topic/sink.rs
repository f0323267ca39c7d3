//! Appends events in batches. Only one batch is in flight at a time, which preserves order, while the next one fills.
//! A batch holds about two seconds of the link, because the worker's heartbeats wait behind it. The events of
//! a vnode are only encoded here, and its source appends them with a checkpoint.

use super::{ClusterTopic, upload};
use crate::event::{Event, Outcome};
use crate::format::Encoder;
use crate::hub::{Context, Delivery, Ticket};
use crate::prelude::*;
use crate::socket::{AppSocket, error_code, is_invalid};
use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use longshore_api::Code;
use longshore_api::topics::NewRecord;
use std::cell::Cell;
use std::mem::{replace, take};
use std::pin::pin;
use std::time::{Duration, Instant};
use tremor_value::utils::sorted_serialize;

/// The maximum number of records in a batch. This and the byte limit are half of the limits of one append request.
pub(super) const MAX_BATCH_RECORDS: usize = 5000;
const MAX_BATCH_BYTES: usize = 512 << 10;
pub(super) const INITIAL_BATCH_BYTES: usize = 64 << 10;
/// A smaller batch would not be faster, because the round trip dominates.
const MIN_BATCH_BYTES: usize = 16 << 10;
/// The size of a batch adapts so that its append takes about this long.
const TARGET_APPEND_TIME: Duration = Duration::from_secs(2);
const MAX_KEY_BYTES: usize = 1024;
/// The cluster's limit on the key and the value together.
const MAX_RECORD_BYTES: usize = 1 << 20;

/// Encoded records for one append request, as JSON lines.
#[derive(Default)]
struct Batch {
    lines: Vec<u8>,
    /// For each record, the length of its line in bytes, and the handle that acknowledges its event.
    records: Vec<(usize, Ticket)>,
}

/// Appends the connector's input events to the topic until the input queue closes.
pub(super) async fn run(connector: &ClusterTopic, context: Context<'_>, socket: &AppSocket) -> Result<()> {
    let mut writer = RecordEncoder { connector, encoder: connector.format.encoder()?, value: Vec::new() };
    let mut batch = Batch::default();
    let max_bytes = Cell::new(INITIAL_BATCH_BYTES);
    let mut sending = pin!(Fuse::terminated());
    let mut is_open = true;
    loop {
        if sending.is_terminated() && !batch.records.is_empty() {
            sending.set(take(&mut batch).send(&connector.topic, context, socket, &max_bytes).fuse());
        }
        let mut next = tokio::select! {
            result = &mut sending, if !sending.is_terminated() => { result?; continue }
            next = context.input().next(), if is_open && batch.has_capacity(max_bytes.get()) => next,
            else => return Ok(()),
        };
        is_open = next.is_some();
        while let Some(delivery) = next {
            for Delivery { event, ticket, .. } in delivery.unbatch() {
                let outputs = event.watchers.vnode().map(|vnode| context.hub.outputs_of(vnode));
                match (writer.encode(&event).await, &outputs) {
                    // The vnode has moved, and its next holder builds the event again.
                    (_, Some(None)) => {
                        event.watchers.report(Outcome::Unfinished);
                        ticket.divert();
                    }
                    (Ok(record), Some(Some(outputs))) if let Some(results) = &mut *outputs.results.borrow_mut() => {
                        let bytes = record_bytes(&record);
                        results.push(context, &connector.topic, record, bytes);
                        ticket.ack();
                    }
                    (Ok(record), _) => batch.push(&record, ticket)?,
                    (Err(error), _) => ticket.reject(&error),
                }
            }
            next = if batch.has_capacity(max_bytes.get()) { context.input().pop() } else { None };
        }
    }
}

struct RecordEncoder<'a> {
    connector: &'a ClusterTopic,
    encoder: Encoder,
    /// A reusable buffer for the encoded value of one record.
    value: Vec<u8>,
}

impl RecordEncoder<'_> {
    async fn encode(&mut self, event: &Event) -> Result<NewRecord> {
        let (value, meta) = event.data.parts();
        let key = match meta.get("cluster_topic").and_then(|fields| fields.get("key")).filter(|key| !key.is_null()) {
            Some(Value::String(key)) => Some(key.to_string()),
            Some(key) => Some(String::from_utf8(sorted_serialize(key)?)?),
            None => None,
        };
        let is_valid = key.as_ref().is_none_or(|key| (1..=MAX_KEY_BYTES).contains(&key.len()));
        ensure!(is_valid, "$cluster_topic.key must have 1 to {MAX_KEY_BYTES} bytes");
        self.value.clear();
        self.encoder.encode(value, meta, &mut self.value).await?;
        if self.connector.has_processors {
            replace(&mut self.encoder, self.connector.format.encoder()?).finish(&mut self.value)?;
        }
        let bytes = key.as_ref().map_or(0, String::len) + self.value.len();
        ensure!(bytes <= MAX_RECORD_BYTES, "the record is too large: the limit is {MAX_RECORD_BYTES} bytes");
        Ok(NewRecord { key, ..NewRecord::new(&self.value) })
    }
}

/// The approximate size of a record in a request.
pub(super) fn record_bytes(record: &NewRecord) -> usize {
    20 + record.key.as_ref().map_or(0, String::len) + record.value.get().len()
}

impl Batch {
    fn push(&mut self, record: &NewRecord, ticket: Ticket) -> Result<()> {
        let start = self.lines.len();
        serde_json::to_writer(&mut self.lines, record)?;
        self.lines.push(b'\n');
        self.records.push((self.lines.len() - start, ticket));
        Ok(())
    }

    fn has_capacity(&self, max_bytes: usize) -> bool {
        self.records.len() < MAX_BATCH_RECORDS && self.lines.len() < max_bytes
    }

    /// Appends the batch, and adapts `max_bytes` to the link. A rejected append is bisected until the invalid record is
    /// isolated, or until it fits into the rest of the quota.
    async fn send(
        mut self,
        topic: &str,
        context: Context<'_>,
        socket: &AppSocket,
        max_bytes: &Cell<usize>,
    ) -> Result<()> {
        let mut lines = Bytes::from(self.lines);
        let mut retry = context.retry();
        let mut count = MAX_BATCH_RECORDS;
        loop {
            // An operator may have skipped records while they waited for this attempt, or behind the previous batch.
            let skipped = self.records.iter().take_while(|(_, ticket)| ticket.is_skipped()).count();
            for (length, ticket) in self.records.drain(..skipped) {
                lines = lines.slice(length..);
                ticket.divert();
            }
            if self.records.is_empty() {
                return Ok(());
            }
            // The limit may have shrunk since this batch was filled.
            count = count.min(count_within(self.records.iter().map(|(length, _)| *length), max_bytes.get()));
            let length: usize = self.records[..count].iter().map(|(length, _)| length).sum();
            let started = Instant::now();
            match upload(context, length, socket.append(topic, lines.slice(..length))).await {
                Ok(()) => {
                    max_bytes.update(|limit| next_batch_bytes(limit, length, started.elapsed()));
                    self.records.drain(..count).for_each(|(_, ticket)| ticket.ack());
                }
                Err(error) if is_invalid(&error) && count == 1 => self.records.remove(0).1.reject(&error),
                Err(error) if count > 1 && (is_invalid(&error) || error_code(&error) == Some(Code::NoSpace)) => {
                    count = count.div_ceil(2);
                    continue;
                }
                Err(error) => {
                    // The link may have become too slow for this size. The append may also have been stored, and a
                    // small retry causes few duplicates.
                    max_bytes.set(MIN_BATCH_BYTES);
                    // This also waits while the quota is full or the topic does not exist.
                    retry.back_off(error.context(format!("cannot append to topic '{topic}'"))).await?;
                    continue;
                }
            }
            retry.reset();
            lines = lines.slice(length..);
            count *= 2;
        }
    }
}

/// How many of the records with these `lengths` the next append takes. The last one may exceed `max_bytes`.
fn count_within(lengths: impl Iterator<Item = usize>, max_bytes: usize) -> usize {
    let starts = lengths.scan(0, |total, length| Some(replace(total, *total + length)));
    starts.take(MAX_BATCH_RECORDS).take_while(|start| *start < max_bytes).count()
}

/// The size limit of the next batch, after an append of `length` bytes has taken `elapsed`.
pub(super) fn next_batch_bytes(limit: usize, length: usize, elapsed: Duration) -> usize {
    let fitting = (length as f64 * TARGET_APPEND_TIME.div_duration_f64(elapsed)) as usize;
    // A small batch that was fast says nothing against the current limit.
    let next = if elapsed > TARGET_APPEND_TIME { fitting.min(limit) } else { fitting.clamp(limit, 2 * limit) };
    next.clamp(MIN_BATCH_BYTES, MAX_BATCH_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_append_shrinks_the_next_one_to_the_link() {
        let limit = next_batch_bytes(MAX_BATCH_BYTES, 64 << 10, Duration::from_secs(4));
        assert_eq!(limit, 32 << 10);
        assert_eq!(count_within([1024; 512].into_iter(), limit), 32);
        assert_eq!(count_within([1024; 3].into_iter(), limit), 3);
        assert_eq!(count_within([MAX_BATCH_BYTES, 1].into_iter(), limit), 1);
        assert_eq!(count_within([1; 6000].into_iter(), limit), MAX_BATCH_RECORDS);
    }

    #[test]
    fn batches_converge_to_two_seconds_of_the_link() {
        for (bytes_per_second, expected) in [(1e9, MAX_BATCH_BYTES), (65_536.0, 128 << 10), (1000.0, MIN_BATCH_BYTES)] {
            for mut limit in [MIN_BATCH_BYTES, MAX_BATCH_BYTES] {
                for _ in 0..8 {
                    limit = next_batch_bytes(limit, limit, Duration::from_secs_f64(limit as f64 / bytes_per_second));
                }
                assert_eq!(limit, expected);
            }
        }
    }
}
