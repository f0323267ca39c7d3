//! Publishes events. JetStream acknowledges each message. With core NATS, a successful write counts as delivery.

use super::{Connection, Nats, is_valid_subject};
use crate::connectors::shared::messages::{InFlight, meta_field, next_message, run_with_reconnect};
use crate::connectors::shared::net::WRITE_TIMEOUT;
use crate::event::Event;
use crate::hub::{Context, Retry};
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow, bail, ensure};
use async_nats::header::{HeaderMap, HeaderName, HeaderValue, NATS_EXPECTED_STREAM};
use async_nats::jetstream::context::{GetStreamByNameErrorKind, PublishAckFuture, PublishErrorKind};
use async_nats::jetstream::{self, ErrorCode};
use std::error::Error as _;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

const MAX_IN_FLIGHT: usize = 256;
/// How long to wait for server errors about the last messages.
const LATE_ERROR_WAIT: Duration = Duration::from_millis(200);

impl Nats {
    /// Runs the sink: publishes input events, and reconnects after errors.
    pub(super) async fn publish(&self, context: Context<'_>) -> Result<()> {
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context).await? else { return Ok(()) };
            if context.input().len() == 0 {
                retry.reset()
            } else {
                retry.mark_up()
            }
            tokio::select! {
                result = connection.while_connected(self.send(context, &connection, retry)) => result,
                error = self.watch_denied_publishes(context, &connection) => Err(error),
            }
        };
        run_with_reconnect(context, &self.broker.address(), connection).await
    }

    /// Counts denied publishes as dropped events. Returns an error on a disconnect, or on a denial with JetStream.
    async fn watch_denied_publishes(&self, context: Context<'_>, connection: &Connection) -> anyhow::Error {
        let mut errors = connection.errors.clone();
        let mut counted = 0;
        while let Ok(total) =
            errors.wait_for(|state| state.denied_publishes > counted).await.map(|state| state.denied_publishes)
        {
            let error = anyhow!("the NATS user has no permission to publish to the subject");
            if self.config.stream.is_some() {
                return error;
            }
            context.count_dropped(total - counted, &error);
            counted = total;
        }
        connection.wait_for_disconnect().await
    }

    /// Publishes input events on one connection, and processes their acknowledgements.
    async fn send(&self, context: Context<'_>, connection: &Connection, retry: &mut Retry<'_>) -> Result<()> {
        let client = &connection.client;
        let queue = context.input();
        let in_flight = InFlight::new(queue);
        let mut jetstream = jetstream::new(client.clone());
        jetstream.set_timeout(WRITE_TIMEOUT);
        let (ack_tx, mut ack_rx) = mpsc::channel(MAX_IN_FLIGHT);
        let write = async {
            while let Some((delivery, payload)) = next_message(queue, &self.format).await {
                match self.destination(&delivery.event, client.max_payload().checked_sub(payload.len())) {
                    Ok((subject, headers)) => {
                        in_flight.push(delivery, payload.len());
                        let ack = match self.config.stream {
                            Some(_) => Some((
                                subject.clone(),
                                jetstream.publish_with_headers(subject, headers, payload.into()).await?,
                            )),
                            None => {
                                client.publish_with_headers(subject, headers, payload.into()).await.map(|()| None)?
                            }
                        };
                        let _ = ack_tx.send(ack).await;
                    }
                    Err(error) => delivery.ticket.reject(&error),
                }
                in_flight.wait_for_capacity(MAX_IN_FLIGHT).await;
            }
            sleep(LATE_ERROR_WAIT).await;
            drop(ack_tx);
            anyhow::Ok(())
        };
        let read_acks = async {
            let mut batch = Vec::new();
            while ack_rx.recv_many(&mut batch, MAX_IN_FLIGHT).await > 0 {
                timeout(WRITE_TIMEOUT, client.flush()).await.context("timed out writing to the server")??;
                for ack in batch.drain(..) {
                    match ack {
                        Some((subject, ack)) => self.resolve_oldest(&jetstream, &subject, ack, &in_flight).await?,
                        None => in_flight.ack(),
                    }
                }
                retry.reset();
            }
            Ok(())
        };
        tokio::try_join!(write, read_acks).map(drop)
    }

    /// Returns the subject and headers for an event. `header_capacity` is the part of `max_payload` left, in bytes.
    fn destination(&self, event: &Event, header_capacity: Option<usize>) -> Result<(String, HeaderMap)> {
        let subject = meta_field(event, "nats", "subject").map_or(self.config.subject.as_deref(), Value::as_str);
        let subject =
            subject.context("no subject for the event; set `$nats.subject` to a string, or configure `subject`")?;
        let has_wildcard = subject.split('.').any(|token| token == "*" || token == ">");
        ensure!(is_valid_subject(subject) && !has_wildcard, "cannot publish to invalid subject {subject:?}");
        let mut headers = HeaderMap::new();
        for (name, values) in meta_field(event, "nats", "headers").and_then(Value::as_object).into_iter().flatten() {
            for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
                let value: HeaderValue = value.as_str().context("a NATS header must be a string")?.parse()?;
                headers.append(name.parse::<HeaderName>()?, value);
            }
        }
        if let Some(stream) = &self.config.stream {
            headers.insert(NATS_EXPECTED_STREAM, stream.as_str());
        }
        let lines = headers
            .iter()
            .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}: {value}\r\n").len()));
        let size = if headers.is_empty() { 0 } else { "NATS/1.0\r\n\r\n".len() + lines.sum::<usize>() };
        ensure!(
            header_capacity.is_some_and(|header_capacity| size <= header_capacity),
            "the message exceeds the server's max_payload"
        );
        Ok((subject.to_owned(), headers))
    }

    /// Acknowledges or rejects the oldest in-flight event. A full, missing or unavailable stream counts as an outage,
    /// and does not fail the event.
    async fn resolve_oldest(
        &self,
        jetstream: &jetstream::Context,
        subject: &str,
        ack: PublishAckFuture,
        in_flight: &InFlight<'_>,
    ) -> Result<()> {
        const BAD_REQUEST: usize = 400;
        let Err(error) = ack.await else {
            in_flight.ack();
            return Ok(());
        };
        let cause = error.source().and_then(|cause| cause.downcast_ref::<jetstream::Error>());
        let is_invalid = match (error.kind(), &self.config.stream) {
            (PublishErrorKind::WrongLastMessageId | PublishErrorKind::WrongLastSequence, _) => true,
            // An event whose subject belongs to no stream must not block the others.
            (PublishErrorKind::StreamNotFound, Some(stream)) if self.config.subject.as_deref() != Some(subject) => {
                jetstream.get_stream(stream).await.is_ok()
                    && jetstream
                        .stream_by_subject(subject)
                        .await
                        .is_err_and(|error| error.kind() == GetStreamByNameErrorKind::NotFound)
            }
            _ => cause.is_some_and(|cause| {
                cause.code() == BAD_REQUEST && cause.error_code() != ErrorCode::ACCOUNT_RESOURCES_EXCEEDED
            }),
        };
        if !is_invalid {
            bail!("JetStream: {error}");
        }
        if let Some(delivery) = in_flight.pop() {
            delivery.ticket.reject(&anyhow!("JetStream: {error}"));
        }
        Ok(())
    }
}
