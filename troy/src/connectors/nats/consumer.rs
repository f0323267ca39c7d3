//! The JetStream source: a durable pull consumer that acknowledges a message after its events are delivered.

use super::{Connection, Nats};
use crate::connectors::shared::broker::durable_name;
use crate::connectors::shared::messages::run_with_reconnect;
use crate::hub::{Context, Ledger, Outlet, Phase, Retry};
use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use async_nats::jetstream::{self, AckKind};
use async_nats::{Client, Subject};
use futures_util::StreamExt;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::{Instant, interval_at};

/// After this time the server redelivers the messages of a crashed task.
const ACK_WAIT: Duration = Duration::from_secs(15);
/// The maximum number of unacknowledged messages that the server delivers to the consumer.
const MAX_ACK_PENDING: i64 = 10_000;
const PULL_BATCH_MESSAGES: usize = 256;
/// How long one JetStream pull request stays open. A stop waits for the last one to expire, so that no message is left
/// to time out.
const PULL_EXPIRY: Duration = Duration::from_secs(1);

struct Source<'a> {
    nats: &'a Nats,
    context: Context<'a>,
    /// Tracks which messages are delivered. Its positions are the messages' acknowledgement subjects, which stay valid
    /// across connections.
    ledger: Ledger<'a, Subject>,
    /// The subjects of all unacknowledged messages.
    unacked: RefCell<VecDeque<Subject>>,
}

impl Nats {
    /// Runs the JetStream source: pulls messages from `stream`, and reconnects after errors.
    pub(super) async fn consume(&self, context: Context<'_>, stream: &str) -> Result<()> {
        let source = Source { nats: self, context, ledger: Ledger::new(context), unacked: RefCell::default() };
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context).await? else { return Ok(()) };
            let open = connection.while_connected(source.open(&connection, stream));
            let Some(consumer) = context.run_until(Phase::Closing, open).await.transpose()? else { return Ok(()) };
            retry.reset();
            // Messages that the previous connection received but did not emit are left to time out and be redelivered.
            source.unacked.borrow_mut().truncate(source.ledger.pending_marks());
            let acknowledge = source.acknowledge(&connection.client, consumer.cached_info().config.ack_wait);
            connection.while_connected(async { tokio::try_join!(source.pull(&consumer), acknowledge).map(drop) }).await
        };
        run_with_reconnect(context, &self.broker.address(), connection).await
    }
}

impl Source<'_> {
    /// Gets or creates the durable consumer, and checks that its configuration is compatible.
    async fn open(&self, connection: &Connection, stream: &str) -> Result<PullConsumer> {
        let name = self.nats.config.consumer.clone().unwrap_or_else(|| durable_name(self.context));
        let subject = self.nats.config.subject.clone().unwrap_or_default();
        let config = pull::Config {
            durable_name: Some(name.clone()),
            filter_subject: subject.clone(),
            ack_wait: ACK_WAIT,
            max_ack_pending: MAX_ACK_PENDING,
            ..pull::Config::default()
        };
        let stream_result = jetstream::new(connection.client.clone()).get_stream(stream).await;
        let consumer =
            stream_result.with_context(|| format!("stream '{stream}'"))?.get_or_create_consumer(&name, config).await?;
        let actual = &consumer.cached_info().config;
        let may_differ = subject.is_empty() && self.nats.config.consumer.is_some();
        ensure!(
            may_differ || actual.filter_subject == subject,
            "consumer '{name}' already exists with a different subject; set `consumer` to a new name"
        );
        ensure!(actual.ack_policy == AckPolicy::Explicit, "consumer '{name}' must have the ack policy `explicit`");
        Ok(consumer)
    }

    /// Pulls batches of messages and emits them as events until the flow stops.
    async fn pull(&self, consumer: &PullConsumer) -> Result<()> {
        let context = self.context;
        let _busy = self.context.busy_guard();
        let mut outlet = Outlet::new(context, self.nats.broker.origin("tremor-nats")).tracked(&self.ledger);
        while context.run_until(Phase::Draining, context.wait_to_emit()).await.is_some() {
            let mut batch = consumer
                .batch()
                .max_messages(PULL_BATCH_MESSAGES)
                .expires(PULL_EXPIRY)
                .messages()
                .await?
                .ready_chunks(PULL_BATCH_MESSAGES);
            while let Some(messages) = batch.next().await {
                self.unacked.borrow_mut().extend(messages.iter().flatten().filter_map(|message| message.reply.clone()));
                for message in messages {
                    let message = message.map_err(|error| anyhow!("{error}"))?;
                    if context.hub.phase() < Phase::Draining {
                        self.nats.emit(&mut outlet, &message).await?;
                        self.ledger.mark(message.reply.clone().context("the message has no acknowledgement subject")?);
                    }
                }
            }
        }
        Ok(())
    }

    /// Acknowledges delivered messages, and periodically extends the deadline of those still in progress.
    async fn acknowledge(&self, client: &Client, ack_wait: Duration) -> Result<()> {
        let send = async |subjects: Vec<Subject>, kind: AckKind| {
            for subject in subjects {
                client.publish(subject, kind.into()).await?;
            }
            anyhow::Ok(())
        };
        let period = (ack_wait / 3).max(Duration::from_millis(100));
        let mut timer = interval_at(Instant::now() + period, period);
        loop {
            let (subjects, kind) = tokio::select! {
                acknowledged = self.ledger.acknowledged() => {
                    let Some(acknowledged) = acknowledged else { break };
                    let mut unacked = self.unacked.borrow_mut();
                    for subject in &acknowledged {
                        while unacked.pop_front().is_some_and(|first| first != *subject) {}
                    }
                    (acknowledged, AckKind::Ack)
                }
                _ = timer.tick() => (self.unacked.borrow().clone().into(), AckKind::Progress),
            };
            send(subjects, kind).await?;
        }
        // NAK the remaining messages, so that the next run receives them immediately.
        send(self.unacked.take().into(), AckKind::Nak(None)).await?;
        Ok(client.flush().await?)
    }
}
