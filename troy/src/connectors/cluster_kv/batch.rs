//! Sends the `get` and `put` commands that are waiting together, so that they share a round trip.
//!
//! The commands become one transaction, which keeps their order, and reads each key once. Only `cached` reads, which
//! the worker may answer alone, are sent side by side. A batch gets one attempt. If that fails, the next command is sent alone, with
//! its own retries and errors, and the batches then grow again.

use super::{Answer, Command, Operation, Store, decode};
use crate::connectors::cluster_topic::upload;
use crate::hub::Delivery;
use crate::socket::{Attempts, Consistency, is_transient, is_unknown};
use anyhow::{Result, anyhow};
use futures_util::{StreamExt as _, stream};
use longshore_api::kv::{Encoding, TxnOp, TxnResult};
use std::collections::{HashMap, VecDeque};
use tremor_value::utils::sorted_serialize;

pub(super) const MAX_COMMANDS: usize = 8192;
/// The memory of the events that are taken from the queue, and of the values that their reads share.
const MAX_HELD_BYTES: usize = 4 << 20;
/// Each byte that is written counts this many times, because a slow line must carry it before the flow can stop.
const WRITE_WEIGHT: usize = 32;
/// Half of the requests that a task may have in flight.
const MAX_CONCURRENT_READS: usize = 64;
/// The store's limit.
const MAX_TRANSACTION_OPS: usize = 1024;
/// The worker's heartbeats wait behind a transaction.
const MAX_TRANSACTION_BYTES: usize = 64 << 10;

/// The events that were taken from the queue while earlier commands are in flight.
#[derive(Default)]
pub(super) struct Waiting {
    deliveries: VecDeque<Delivery>,
    weight: usize,
}

impl Waiting {
    pub(super) fn is_empty(&self) -> bool {
        self.deliveries.is_empty()
    }

    pub(super) fn has_room(&self) -> bool {
        self.deliveries.len() < MAX_COMMANDS && self.weight < MAX_HELD_BYTES
    }

    pub(super) fn push(&mut self, delivery: Delivery) {
        let (value, meta) = delivery.event.data.parts();
        self.weight += match Command::parse(meta).map(|command| (command.operation, command.key.len())) {
            Ok((Operation::Get, _)) => delivery.size,
            Ok((Operation::Put, key_bytes)) => {
                delivery.size + WRITE_WEIGHT * (key_bytes + sorted_serialize(value).map_or(0, |bytes| bytes.len()))
            }
            // These take a round trip each, so more of them would only delay a stop.
            _ => MAX_HELD_BYTES,
        };
        self.deliveries.push_back(delivery);
    }
}

/// What the first commands of [`Waiting`] need from the store.
#[derive(Default)]
struct Batch {
    /// The full keys, each with the value to write.
    accesses: Vec<(String, Option<Vec<u8>>)>,
    /// For each command, the access that answers it.
    indexes: Vec<usize>,
    written_bytes: usize,
    is_cached: bool,
    /// Whether there is a `strict` read.
    is_strict: bool,
}

impl Batch {
    fn plan<'a>(deliveries: impl Iterator<Item = &'a Delivery>, prefix: &str) -> Self {
        let (mut batch, mut reads) = (Self::default(), HashMap::new());
        for (value, meta) in deliveries.map(|delivery| delivery.event.data.parts()) {
            let Ok(Command { operation, key, consistency, .. }) = Command::parse(meta) else { break };
            let written = match (operation == Operation::Put).then(|| sorted_serialize(value)) {
                Some(Ok(bytes)) => Some(bytes),
                None if operation == Operation::Get => None,
                _ => break,
            };
            let is_cached = consistency == Consistency::Cached;
            let written_bytes = batch.written_bytes + written.as_ref().map_or(0, |bytes| key.len() + bytes.len());
            let is_full = batch.accesses.len() >= MAX_TRANSACTION_OPS || written_bytes > MAX_TRANSACTION_BYTES;
            if is_full || (is_cached != batch.is_cached && !batch.indexes.is_empty()) {
                break;
            }
            (batch.is_cached, batch.written_bytes) = (is_cached, written_bytes);
            batch.is_strict |= consistency == Consistency::Linearizable;
            let next = batch.accesses.len();
            let index = if written.is_some() {
                reads.remove(key);
                next
            } else {
                *reads.entry(key).or_insert(next)
            };
            if index == next {
                batch.accesses.push((format!("{prefix}{key}"), written));
            }
            batch.indexes.push(index);
        }
        batch
    }
}

impl Store<'_> {
    pub(super) async fn deliver_all(&self, Waiting { mut deliveries, .. }: Waiting) -> Result<()> {
        while !deliveries.is_empty() {
            let batch = Batch::plan(deliveries.iter().take(self.batch_limit.get()), &self.prefix);
            let is_success = if batch.indexes.len() < 2 {
                self.deliver_next(&mut deliveries, None).await?
            } else if batch.is_cached {
                self.read_cached(batch, &mut deliveries).await?
            } else {
                self.transact(batch, &mut deliveries).await?
            };
            self.batch_limit.update(|limit| if is_success { MAX_COMMANDS.min(2 * limit) } else { 1 });
        }
        Ok(())
    }

    async fn deliver_next(&self, deliveries: &mut VecDeque<Delivery>, answer: Option<Result<Answer>>) -> Result<bool> {
        self.deliver(deliveries.pop_front().expect("a batch has only waiting commands"), answer).await
    }

    async fn read_cached(&self, batch: Batch, deliveries: &mut VecDeque<Delivery>) -> Result<bool> {
        let reads = stream::iter(&batch.accesses).map(|(key, _)| self.socket.get(key, Consistency::Cached));
        let mut reads = reads.buffered(MAX_CONCURRENT_READS);
        let (mut answers, mut held_bytes) = (Vec::new(), 0);
        for index in batch.indexes {
            if index == answers.len() {
                let read = if held_bytes < MAX_HELD_BYTES { reads.next().await } else { None };
                let Some(Ok((entry, stale_seconds))) = read else { return Ok(false) };
                held_bytes += entry.as_ref().map_or(0, |entry| entry.value.len());
                answers.push(Answer { value: entry.map(|entry| decode(&entry.value)), stale_seconds });
            }
            self.deliver_next(deliveries, Some(Ok(answers[index].clone()))).await?;
        }
        Ok(true)
    }

    async fn transact(&self, batch: Batch, deliveries: &mut VecDeque<Delivery>) -> Result<bool> {
        let ops = Vec::from_iter(batch.accesses.iter().cloned().map(|(key, written)| match written {
            Some(bytes) => {
                let (value, encoding) = Encoding::encode(bytes);
                TxnOp { put: Some(key), value: Some(value), encoding, ..TxnOp::default() }
            }
            None => TxnOp { get: Some(key), ..TxnOp::default() },
        }));
        let (attempts, mut retry) = (Attempts::default(), self.context.retry());
        let results = loop {
            let consistency = if batch.is_strict { Consistency::Linearizable } else { Consistency::Local };
            let result = match batch.written_bytes {
                0 => self.socket.get_many(&ops, consistency).await,
                bytes => upload(self.context, bytes, self.socket.transact(&ops, &attempts)).await,
            };
            let error = match result {
                Ok(results) => break results,
                Err(error) => error,
            };
            // Only a retry with the same id can tell whether the writes have taken effect.
            if !(attempts.may_have_applied() && is_transient(&error)) {
                return Ok(false);
            }
            if let Err(error) = retry.back_off(error).await {
                drop(retry);
                return self.fail_all(batch.indexes.len(), deliveries, error).await;
            }
        };
        drop(retry);
        let answers = Vec::from_iter(results.into_iter().map(|result| {
            let bytes = if let TxnResult::Found(entry) = result { entry.encoding.decode(entry.value) } else { None };
            Answer { value: bytes.as_deref().map(decode), stale_seconds: None }
        }));
        for index in batch.indexes {
            let answer = answers.get(index).ok_or_else(|| anyhow!("the transaction's response lacks a result"))?;
            self.deliver_next(deliveries, Some(Ok(answer.clone()))).await?;
        }
        Ok(true)
    }

    async fn fail_all(&self, count: usize, deliveries: &mut VecDeque<Delivery>, error: anyhow::Error) -> Result<bool> {
        if !self.context.has_error_output() {
            return Err(error);
        }
        let suffix = if is_unknown(&error) { "" } else { " (outcome unknown)" };
        for _ in 0..count {
            self.deliver_next(deliveries, Some(Err(anyhow!("{error}{suffix}")))).await?;
        }
        Ok(false)
    }
}
