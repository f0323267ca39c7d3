//! The JetStream source: a durable pull consumer that acknowledges a message after its events are delivered.
//!
//! ```text
//!   Puller ──▶ accept ──▶ emit ──▶ ledger ──▶ acknowledge
//! ```
//!
//! Only the two ends belong to a connection. A disconnect therefore loses no message that has been received.

mod history;
mod pull_size;
mod puller;

use super::Nats;
use super::connection::{Connection, RARE_PING_INTERVAL, denial_error};
use crate::connectors::shared::broker::durable_name;
use crate::connectors::shared::messages::run_with_reconnect;
use crate::hub::{Backlog, Context, Ledger, Outlet, Phase, Retry};
use anyhow::{Context as _, Result, anyhow, ensure};
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::{self, AckKind, stream};
use async_nats::{Client, Message, Subject};
use history::History;
use pull_size::{Batch, MAX_BATCH_MESSAGES};
use puller::Puller;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, MissedTickBehavior, interval};

/// After this time the server redelivers the messages of a crashed task.
const ACK_WAIT: Duration = Duration::from_secs(15);
/// The maximum number of unacknowledged messages that the server delivers to the consumer.
const MAX_ACK_PENDING: i64 = 10_000;
/// How long the consumer is assumed to stay the same while no pull request is open.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

struct Source<'a> {
    nats: &'a Nats,
    context: Context<'a>,
    /// Tracks which messages are delivered. Its positions count the received messages from 1.
    ledger: Ledger<'a, u64>,
    /// Passes the received messages to [`Self::emit`]. A duplicate is `None`: it is acknowledged, but not emitted.
    sender: mpsc::Sender<Option<Message>>,
    /// The numbers of received and of emitted messages.
    received: Cell<u64>,
    emitted: Cell<u64>,
    /// The number of messages whose events are delivered.
    delivered: Cell<u64>,
    /// The received messages that are not yet acknowledged, oldest first.
    unacked: RefCell<VecDeque<Unacked>>,
    /// The number of messages that the consumer has yet to deliver.
    undelivered: Cell<u64>,
    /// Signals that messages were emitted or acknowledged.
    changed: Notify,
    /// The JetStream API of the latest connection, and the history of its consumer.
    session: RefCell<Option<(jetstream::Context, History)>>,
    /// Whether the consumer should receive every message of the stream, so that a gap is a loss.
    reads_whole_stream: Cell<bool>,
    /// When the consumer's identity must be checked again. `None` while it responds to pull requests.
    confirm_at: Cell<Option<Instant>>,
}

struct Unacked {
    /// The position in the ledger.
    number: u64,
    /// Where to send the acknowledgement. It stays valid across connections, but not across consumers.
    subject: Subject,
    /// When the message was received, or its deadline was last extended.
    extended_at: Instant,
}

impl Nats {
    /// Runs the JetStream source: pulls messages from `stream`, and reconnects after errors.
    pub(super) async fn consume(&self, context: Context<'_>, stream: &str) -> Result<()> {
        let (sender, receiver) = mpsc::channel(MAX_BATCH_MESSAGES);
        let source = Source {
            nats: self,
            context,
            ledger: Ledger::new(context),
            sender,
            received: Cell::new(0),
            emitted: Cell::new(0),
            delivered: Cell::new(0),
            unacked: RefCell::default(),
            undelivered: Cell::new(0),
            changed: Notify::new(),
            session: RefCell::default(),
            reads_whole_stream: Cell::new(false),
            confirm_at: Cell::new(None),
        };
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context, RARE_PING_INTERVAL).await? else { return Ok(()) };
            tokio::select! {
                result = connection.while_connected(source.run(&connection, stream, retry)) => result,
                subjects = connection.next_denials() => Err(denial_error(&subjects[0])),
            }
        };
        let address = self.broker.address();
        tokio::try_join!(source.emit(receiver), run_with_reconnect(context, &address, connection)).map(drop)
    }
}

impl Source<'_> {
    /// Pulls and acknowledges messages on one connection.
    async fn run(&self, connection: &Connection, stream: &str, retry: &mut Retry<'_>) -> Result<()> {
        let context = self.context;
        let client = &connection.client;
        let open = context.run_until(Phase::Closing, self.open(client, stream));
        let Some(consumer) = open.await.transpose()? else { return Ok(()) };
        retry.mark_up();
        let puller = Puller::new(self, client, &consumer).await?;
        let pull = async { context.run_until(Phase::Closing, puller.run(retry)).await.unwrap_or(Ok(())) };
        tokio::try_join!(pull, self.acknowledge(client, &consumer)).map(drop)
    }

    /// Gets or creates the durable consumer, and checks that its configuration is compatible.
    async fn open(&self, client: &Client, stream: &str) -> Result<PullConsumer> {
        let name = self.nats.config.consumer.clone().unwrap_or_else(|| durable_name(self.context));
        let subject = self.nats.config.subject.clone().unwrap_or_default();
        let config = pull::Config {
            durable_name: Some(name.clone()),
            filter_subject: subject.clone(),
            ack_wait: ACK_WAIT,
            max_ack_pending: MAX_ACK_PENDING,
            ..pull::Config::default()
        };
        let api = jetstream::new(client.clone());
        let stream = api.get_stream(stream).await.with_context(|| format!("stream '{stream}'"))?;
        let consumer = stream.get_or_create_consumer(&name, config).await?;
        let info = consumer.cached_info();
        let may_differ = subject.is_empty() && self.nats.config.consumer.is_some();
        ensure!(
            may_differ || info.config.filter_subject == subject,
            "consumer '{name}' already exists with a different subject; set `consumer` to a new name"
        );
        ensure!(info.config.ack_policy == AckPolicy::Explicit, "consumer '{name}' must have the ack policy `explicit`");
        // Somebody else's consumer may have a list of filters, which the client library does not show.
        let is_unfiltered = !may_differ && covers_stream(&subject, &stream.cached_info().config);
        self.reads_whole_stream.set(is_unfiltered && info.config.deliver_policy == DeliverPolicy::All);
        let history = match self.session.take() {
            Some((_, history)) if history.created == info.created => history,
            _ => {
                // The new consumer would apply these acknowledgements to other messages with the same numbers.
                self.unacked.borrow_mut().clear();
                let position = (info.delivered.consumer_sequence, info.delivered.stream_sequence);
                History::new(info.created, (position.0 > 0).then_some(position))
            }
        };
        self.session.replace(Some((api, history)));
        self.confirm_at.set(None);
        self.undelivered.set(info.num_pending);
        self.report_backlog();
        Ok(consumer)
    }

    /// Fails if the consumer was deleted or replaced, for example with its stream. Asks the server only if `confirm_at`
    /// has passed. Returns false if the server did not respond.
    async fn confirm_consumer(&self, consumer: &PullConsumer) -> Result<bool> {
        if self.confirm_at.get().is_none_or(|at| Instant::now() < at) {
            return Ok(true);
        }
        let known = consumer.cached_info();
        let current = match consumer.get_info().await {
            Err(error) if error.kind() == ConsumerInfoErrorKind::TimedOut => return Ok(false),
            result => result.map_err(|error| anyhow!("consumer '{}': {error}", known.name))?,
        };
        ensure!(current.created == known.created, "consumer '{}' was deleted and created again", known.name);
        self.confirm_at.update(|at| at.map(|_| Instant::now() + CONFIRM_INTERVAL));
        Ok(true)
    }

    /// Adds a message from the server to `batch`, and queues it to be emitted.
    async fn accept(&self, message: Message, batch: &mut Batch) -> Result<()> {
        // This fails during a stop. The message then gets a NAK.
        let slot = self.sender.reserve().await;
        let mut session = self.session.borrow_mut();
        let (api, history) = session.as_mut().expect("the consumer is opened before the first pull request");
        let subject = message.reply.clone().context("the message has no acknowledgement subject")?;
        let message = jetstream::Message { message, context: api.clone() };
        let info = message.info().map_err(|error| anyhow!("{error}"))?;
        batch.messages += 1;
        batch.bytes += message.length;
        batch.largest = batch.largest.max(message.length);
        batch.has_redeliveries |= info.delivered > 1;
        let skipped = history.skipped_before(&info);
        if skipped > 0 && self.reads_whole_stream.get() {
            let error = anyhow!("stream '{}' removed messages before they were read", info.stream);
            self.context.count_unread(skipped, &error);
        }
        let is_duplicate = history.is_duplicate(&info);
        self.received.update(|received| received + 1);
        let unacked = Unacked { number: self.received.get(), subject, extended_at: Instant::now() };
        self.unacked.borrow_mut().push_back(unacked);
        self.undelivered.set(info.pending);
        self.report_backlog();
        if let Ok(slot) = slot {
            slot.send(if is_duplicate { None } else { Some(message.message) });
        }
        Ok(())
    }

    /// Emits the received messages as events until the flow stops.
    async fn emit(&self, mut receiver: mpsc::Receiver<Option<Message>>) -> Result<()> {
        let context = self.context;
        let _busy = context.busy_guard();
        let mut outlet = Outlet::new(context, self.nats.broker.origin("tremor-nats")).tracked(&self.ledger);
        while let Some(Some(message)) = context.run_until(Phase::Draining, receiver.recv()).await {
            if let Some(message) = message {
                self.nats.emit(&mut outlet, &message).await?;
            }
            self.emitted.update(|emitted| emitted + 1);
            self.ledger.mark(self.emitted.get());
            self.changed.notify_waiters();
        }
        Ok(())
    }

    /// Acknowledges delivered messages, and extends the deadline of those that take long.
    async fn acknowledge(&self, client: &Client, consumer: &PullConsumer) -> Result<()> {
        let ack_wait = consumer.cached_info().config.ack_wait;
        let send = async |subjects: Vec<Subject>, kind: AckKind| {
            for subject in subjects {
                client.publish(subject, kind.into()).await?;
            }
            anyhow::Ok(())
        };
        let mut timer = interval((ack_wait / 10).max(Duration::from_millis(50)));
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let has_acks = self.unacked.borrow().front().is_some_and(|oldest| oldest.number <= self.delivered.get());
            if has_acks && self.confirm_consumer(consumer).await? {
                send(self.take_unacked(self.delivered.get()), AckKind::Ack).await?;
                self.changed.notify_waiters();
            }
            tokio::select! {
                acknowledged = self.ledger.acknowledged() => {
                    let Some(&last) = acknowledged.as_ref().and_then(|numbers| numbers.last()) else { break };
                    self.delivered.set(last);
                }
                _ = timer.tick() => send(self.extend_older_than(ack_wait / 3), AckKind::Progress).await?,
            }
        }
        // NAK the remaining messages, so that the next run receives them immediately.
        send(self.take_unacked(u64::MAX), AckKind::Nak(None)).await?;
        Ok(client.flush().await?)
    }

    /// Removes the messages up to this position, and returns their acknowledgement subjects.
    fn take_unacked(&self, last: u64) -> Vec<Subject> {
        let next = || self.unacked.borrow_mut().pop_front_if(|unacked| unacked.number <= last);
        let subjects = std::iter::from_fn(next).map(|unacked| unacked.subject).collect();
        self.report_backlog();
        subjects
    }

    /// Returns the acknowledgement subjects of the messages whose deadline is due to be extended.
    fn extend_older_than(&self, age: Duration) -> Vec<Subject> {
        let now = Instant::now();
        let mut subjects = Vec::new();
        for unacked in self.unacked.borrow_mut().iter_mut().filter(|unacked| unacked.extended_at + age <= now) {
            unacked.extended_at = now;
            subjects.push(unacked.subject.clone());
        }
        subjects
    }

    fn report_backlog(&self) {
        self.context.set_backlog(Backlog::Records(self.undelivered.get() + self.unacked.borrow().len() as u64));
    }

    async fn wait_until_emitted(&self) {
        while self.emitted.get() < self.received.get() {
            self.changed.notified().await;
        }
    }

    async fn wait_until_acknowledged(&self) {
        while !self.unacked.borrow().is_empty() {
            self.changed.notified().await;
        }
    }
}

/// Whether a consumer with this filter receives all messages of the stream, unless the stream's limits remove them.
fn covers_stream(filter: &str, stream: &stream::Config) -> bool {
    let matches_all = filter.is_empty() || (stream.subjects == [filter] && stream.sources.is_none());
    // A stream with a limit per subject replaces messages by design, and a mirror copies the gaps of its origin.
    matches_all && stream.max_messages_per_subject <= 0 && stream.mirror.is_none()
}
