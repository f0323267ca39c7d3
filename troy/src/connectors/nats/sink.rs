//! Publishes events. JetStream acknowledges each message. With core NATS, a successful write counts as delivery.

use super::{Connection, Nats, is_valid_subject};
use crate::connectors::shared::messages::{InFlight, meta, next_message, reconnecting};
use crate::connectors::shared::net::WRITE;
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

const WINDOW: usize = 256;
/// How long to wait for server errors about the last messages.
const LINGER: Duration = Duration::from_millis(200);

impl Nats {
    pub(super) async fn publish(&self, context: Context<'_>) -> Result<()> {
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context).await? else { return Ok(()) };
            if context.input().len() == 0 {
                retry.succeeded()
            } else {
                retry.up()
            }
            tokio::select! {
                result = connection.unless_lost(self.send(context, &connection, retry)) => result,
                error = self.watch_permissions(context, &connection) => Err(error),
            }
        };
        reconnecting(context, &self.broker.address(), connection).await
    }

    async fn watch_permissions(&self, context: Context<'_>, connection: &Connection) -> anyhow::Error {
        let mut trouble = connection.trouble.clone();
        let mut counted = 0;
        while let Ok(total) =
            trouble.wait_for(|it| it.forbidden_publishes > counted).await.map(|it| it.forbidden_publishes)
        {
            let error = anyhow!("the user has no permission to publish to the subject");
            if self.config.stream.is_some() {
                return error;
            }
            context.count_dropped(total - counted, &error);
            counted = total;
        }
        connection.lost().await
    }

    async fn send(&self, context: Context<'_>, connection: &Connection, retry: &mut Retry<'_>) -> Result<()> {
        let client = &connection.client;
        let queue = context.input();
        let flight = InFlight::new(queue);
        let mut jetstream = jetstream::new(client.clone());
        jetstream.set_timeout(WRITE);
        let (sent, mut answers) = mpsc::channel(WINDOW);
        let write = async {
            while let Some((delivery, payload)) = next_message(queue, &self.format).await {
                match self.destination(&delivery.event, client.max_payload().checked_sub(payload.len())) {
                    Ok((subject, headers)) => {
                        flight.push(delivery, payload.len());
                        let answer = match self.config.stream {
                            Some(_) => Some((
                                subject.clone(),
                                jetstream.publish_with_headers(subject, headers, payload.into()).await?,
                            )),
                            None => {
                                client.publish_with_headers(subject, headers, payload.into()).await.map(|()| None)?
                            }
                        };
                        let _ = sent.send(answer).await;
                    }
                    Err(error) => delivery.ticket.refuse(&error),
                }
                flight.room(WINDOW).await;
            }
            sleep(LINGER).await;
            drop(sent);
            anyhow::Ok(())
        };
        let confirm = async {
            let mut batch = Vec::new();
            while answers.recv_many(&mut batch, WINDOW).await > 0 {
                timeout(WRITE, client.flush()).await.context("timed out writing to the server")??;
                for answer in batch.drain(..) {
                    match answer {
                        Some((subject, answer)) => self.settle(&jetstream, &subject, answer, &flight).await?,
                        None => flight.ack(),
                    }
                }
                retry.succeeded();
            }
            Ok(())
        };
        tokio::try_join!(write, confirm).map(drop)
    }

    fn destination(&self, event: &Event, room: Option<usize>) -> Result<(String, HeaderMap)> {
        let subject = meta(event, "nats", "subject").map_or(self.config.subject.as_deref(), Value::as_str);
        let subject =
            subject.context("no subject for the event; set `$nats.subject` to a string, or configure `subject`")?;
        let has_wildcard = subject.split('.').any(|token| token == "*" || token == ">");
        ensure!(is_valid_subject(subject) && !has_wildcard, "cannot publish to invalid subject {subject:?}");
        let mut headers = HeaderMap::new();
        for (name, values) in meta(event, "nats", "headers").and_then(Value::as_object).into_iter().flatten() {
            for value in values.as_array().map_or(std::slice::from_ref(values), Vec::as_slice) {
                let value: HeaderValue = value.as_str().context("a header must be a string")?.parse()?;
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
        ensure!(room.is_some_and(|room| size <= room), "the message exceeds the server's max_payload");
        Ok((subject.to_owned(), headers))
    }

    /// Acknowledges or rejects the oldest in-flight event. A full, missing or unavailable stream counts as an outage,
    /// and does not fail the event.
    async fn settle(
        &self,
        jetstream: &jetstream::Context,
        subject: &str,
        answer: PublishAckFuture,
        flight: &InFlight<'_>,
    ) -> Result<()> {
        const BAD_REQUEST: usize = 400;
        let Err(error) = answer.await else {
            flight.ack();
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
        if let Some(delivery) = flight.pop() {
            delivery.ticket.refuse(&anyhow!("JetStream: {error}"));
        }
        Ok(())
    }
}
