//! Appends events in batches. Only one batch is in flight at a time, which preserves order, while the next one fills.

use super::ClusterTopic;
use crate::event::Event;
use crate::format::Encoder;
use crate::hub::{Context, Ticket};
use crate::prelude::*;
use crate::socket::{AppSocket, is_invalid};
use anyhow::{Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::future::{Fuse, FusedFuture as _, FutureExt as _};
use serde::Serialize;
use std::borrow::Cow;
use std::mem::{replace, take};
use std::pin::pin;
use tremor_value::utils::sorted_serialize;

/// Half of the limits of one append request.
const BATCH_RECORDS: usize = 5000;
const BATCH_BYTES: usize = 512 << 10;
/// After a timeout the batch is halved, down to this size, so that appends succeed over a slow link.
const SMALL_BATCH: usize = 8 << 10;
const MAX_KEY: usize = 1024;

#[derive(Default)]
struct Batch {
    lines: Vec<u8>,
    /// The length of each line, with its ticket.
    records: Vec<(usize, Ticket)>,
}

#[derive(Serialize)]
struct Record<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    value: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
}

pub(super) async fn run(own: &ClusterTopic, context: Context<'_>, socket: &AppSocket) -> Result<()> {
    let mut writer = Writer { own, encoder: own.format.encoder()?, value: Vec::new() };
    let mut batch = Batch::default();
    let mut sending = pin!(Fuse::terminated());
    let mut is_open = true;
    loop {
        if sending.is_terminated() && !batch.records.is_empty() {
            sending.set(take(&mut batch).send(&own.topic, context, socket).fuse());
        }
        let mut next = tokio::select! {
            sent = &mut sending, if !sending.is_terminated() => { sent?; continue }
            next = context.input().next(), if is_open && batch.has_room() => next,
            else => return Ok(()),
        };
        is_open = next.is_some();
        while let Some(delivery) = next {
            for one in delivery.unbatch() {
                let start = batch.lines.len();
                match writer.write(&one.event, &mut batch.lines).await {
                    Ok(()) => batch.records.push((batch.lines.len() - start, one.ticket)),
                    Err(error) => one.ticket.refuse(&error),
                }
            }
            next = if batch.has_room() { context.input().pop() } else { None };
        }
    }
}

struct Writer<'a> {
    own: &'a ClusterTopic,
    encoder: Encoder,
    value: Vec<u8>,
}

impl Writer<'_> {
    async fn write(&mut self, event: &Event, lines: &mut Vec<u8>) -> Result<()> {
        let (value, meta) = event.data.parts();
        let key = match meta.get("cluster_topic").and_then(|about| about.get("key")).filter(|key| !key.is_null()) {
            Some(Value::String(key)) => Some(Cow::Borrowed(&**key)),
            Some(key) => Some(String::from_utf8(sorted_serialize(key)?)?.into()),
            None => None,
        };
        let is_valid = key.as_ref().is_none_or(|key| (1..=MAX_KEY).contains(&key.len()));
        ensure!(is_valid, "$cluster_topic.key must have 1 to {MAX_KEY} bytes");
        self.value.clear();
        self.encoder.encode(value, meta, &mut self.value).await?;
        if self.own.has_processors {
            replace(&mut self.encoder, self.own.format.encoder()?).finish(&mut self.value)?;
        }
        let record = match str::from_utf8(&self.value) {
            Ok(text) => Record { key, value: text.into(), encoding: None },
            Err(_) => Record { key, value: BASE64_STANDARD.encode(&self.value).into(), encoding: Some("base64") },
        };
        serde_json::to_writer(&mut *lines, &record)?;
        lines.push(b'\n');
        Ok(())
    }
}

impl Batch {
    fn has_room(&self) -> bool {
        self.records.len() < BATCH_RECORDS && self.lines.len() < BATCH_BYTES
    }

    /// Appends the batch. A rejected append is bisected until the invalid record is isolated.
    async fn send(mut self, topic: &str, context: Context<'_>, socket: &AppSocket) -> Result<()> {
        let mut lines = Bytes::from(self.lines);
        let mut retry = context.retry();
        let mut count = BATCH_RECORDS;
        while !self.records.is_empty() {
            count = count.min(self.records.len()).min(BATCH_RECORDS);
            let length: usize = self.records[..count].iter().map(|(length, _)| length).sum();
            match socket.append(topic, lines.slice(..length)).await {
                Ok(()) => self.records.drain(..count).for_each(|(_, ticket)| ticket.ack()),
                Err(error) if is_invalid(&error) && count == 1 => self.records.remove(0).1.refuse(&error),
                Err(error) => {
                    if is_invalid(&error) || length > SMALL_BATCH {
                        count = count.div_ceil(2);
                    }
                    // This also retries if the topic is full or does not exist yet.
                    if !is_invalid(&error) {
                        retry.failed(error.context(format!("cannot append to topic '{topic}'"))).await?;
                    }
                    continue;
                }
            }
            retry.succeeded();
            lines = lines.slice(length..);
            count *= 2;
        }
        Ok(())
    }
}
