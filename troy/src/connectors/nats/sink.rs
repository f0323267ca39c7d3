//! What the sinks for core NATS and JetStream share: the reconnect loop, and the message for an event.

mod core_nats;
mod flushes;
mod jetstream;

use super::connection::RARE_PING_INTERVAL;
use super::{Nats, is_valid_subject};
use crate::connectors::shared::messages::{meta_field, next_message, run_with_reconnect};
use crate::event::Event;
use crate::hub::{Context, Delivery, Retry};
use crate::prelude::*;
use anyhow::{Context as _, Result, ensure};
use async_nats::header::{HeaderMap, HeaderName, HeaderValue};
use async_nats::{Client, Subject};
use bytes::Bytes;
use std::cell::Cell;

/// A message that is ready to be published.
struct Outgoing {
    subject: Subject,
    headers: HeaderMap,
    payload: Bytes,
    /// The total size of the subject, the headers and the payload.
    bytes: usize,
}

impl Nats {
    /// Runs the sink: publishes input events, and reconnects after errors.
    pub(super) async fn publish(&self, context: Context<'_>) -> Result<()> {
        let has_stalled = Cell::new(false);
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context, RARE_PING_INTERVAL).await? else { return Ok(()) };
            match &self.config.stream {
                Some(stream) => {
                    let sink = jetstream::Sink::new(self, context, &connection, stream);
                    connection.while_connected(sink.run(retry, &has_stalled)).await
                }
                None => connection.while_connected(core_nats::Sink::new(self, context, &connection).run(retry)).await,
            }
        };
        run_with_reconnect(context, &self.broker.address(), connection).await
    }

    /// Returns the next event with its message, and rejects invalid events. Returns `None` once the queue is closed.
    async fn next_outgoing(&self, context: Context<'_>, client: &Client) -> Option<(Delivery, Outgoing)> {
        loop {
            let (delivery, payload) = next_message(context.input(), &self.format).await?;
            match self.outgoing(&delivery.event, payload, client.max_payload()) {
                Ok(outgoing) => return Some((delivery, outgoing)),
                Err(error) => delivery.ticket.reject(&error),
            }
        }
    }

    fn subject_of<'a>(&'a self, event: &'a Event) -> Option<&'a str> {
        meta_field(event, "nats", "subject").map_or(self.config.subject.as_deref(), Value::as_str)
    }

    /// Builds the message for an event. `max_payload` is the server's limit on headers and payload, in bytes.
    fn outgoing(&self, event: &Event, payload: Vec<u8>, max_payload: usize) -> Result<Outgoing> {
        let subject = self
            .subject_of(event)
            .context("no subject for the event; set `$nats.subject` to a string, or configure `subject`")?;
        ensure!(is_valid_subject(subject) && !has_wildcard(subject), "cannot publish to invalid subject {subject:?}");
        let mut headers = HeaderMap::new();
        for (name, values) in meta_field(event, "nats", "headers").and_then(Value::as_object).into_iter().flatten() {
            for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
                let value: HeaderValue = value.as_str().context("a NATS header must be a string")?.parse()?;
                headers.append(name.parse::<HeaderName>()?, value);
            }
        }
        let lines = headers
            .iter()
            .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}: {value}\r\n").len()));
        let header_bytes = if headers.is_empty() { 0 } else { "NATS/1.0\r\n\r\n".len() + lines.sum::<usize>() };
        ensure!(header_bytes + payload.len() <= max_payload, "the message exceeds the server's max_payload");
        let bytes = subject.len() + header_bytes + payload.len();
        Ok(Outgoing { subject: subject.to_owned().into(), headers, payload: payload.into(), bytes })
    }
}

/// Releases the back-pressure after a connect. The backoff is reset only if no events wait to be resent.
fn mark_connected(context: Context<'_>, retry: &mut Retry<'_>) {
    if context.input().len() == 0 { retry.reset() } else { retry.mark_up() }
}

fn has_wildcard(subject: &str) -> bool {
    subject.split('.').any(|token| token == "*" || token == ">")
}
