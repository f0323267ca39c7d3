//! Sends the pull requests of the JetStream source on one connection, one at a time.
//!
//! The client library's batches are not used, because they end after a fixed time and discard what arrives later.

use super::pull_size::{Batch, Limits, PullSize};
use super::{CONFIRM_INTERVAL, Source};
use crate::hub::{Phase, Retry};
use anyhow::{Context as _, Result, bail, ensure};
use async_nats::jetstream::consumer::PullConsumer;
use async_nats::{Client, Message, StatusCode, Subscriber};
use futures_util::StreamExt;
use serde_json::json;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long one pull request stays open. A stop waits for the last one to expire, so that no message is left to time
/// out.
const PULL_EXPIRY: Duration = Duration::from_secs(1);
/// A request is repeated after this many seconds without a byte from the server. It is lost if the leader changes.
const REPEAT_AFTER_SILENT_SECONDS: u32 = 6;
/// The connection is closed after this many.
const DISCONNECT_AFTER_SILENT_SECONDS: u32 = 30;
/// How often the lag is queried while the flow takes no messages.
const LAG_INTERVAL: Duration = Duration::from_secs(5);
/// How long a pull request waits for the check of the consumer's identity.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// After a slow transfer, the next request waits at most this long for the messages to be acknowledged.
const SLOW_TRANSFER_ACK_WAIT: Duration = Duration::from_secs(1);
/// The server processes acknowledgements and requests concurrently, so the acknowledgements need a head start.
const ACK_PROCESSING_TIME: Duration = Duration::from_millis(250);

/// Receives messages from a consumer, and hands them to the source.
pub(super) struct Puller<'a, 'b> {
    source: &'a Source<'b>,
    client: &'a Client,
    consumer: &'a PullConsumer,
    /// The prefix of the reply subjects. The last token is the number of the request.
    inbox: String,
    replies: Subscriber,
    requests: u64,
    silent_seconds: u32,
}

impl<'a, 'b> Puller<'a, 'b> {
    pub(super) async fn new(source: &'a Source<'b>, client: &'a Client, consumer: &'a PullConsumer) -> Result<Self> {
        let inbox = client.new_inbox();
        let replies = client.subscribe(format!("{inbox}.*")).await?;
        Ok(Self { source, client, consumer, inbox, replies, requests: 0, silent_seconds: 0 })
    }

    /// Pulls messages until the flow stops.
    pub(super) async fn run(mut self, retry: &mut Retry<'_>) -> Result<()> {
        let context = self.source.context;
        let _busy = context.busy_guard();
        let config = &self.consumer.cached_info().config;
        let mut size = PullSize::new(config);
        self.wait_for_demand().await;
        while context.hub.phase() < Phase::Draining {
            if let Ok(confirmed) = timeout(CONFIRM_TIMEOUT, self.source.confirm_consumer(self.consumer)).await
                && confirmed?
            {
                self.source.confirm_at.set(None);
            }
            let start = Instant::now();
            let batch = self.pull(size.limits()).await?;
            retry.reset();
            if start.elapsed() >= config.ack_wait * 2 / 3 && batch.messages > 0 {
                // The server is about to redeliver these messages, and only an acknowledgement cancels that.
                let _ = timeout(SLOW_TRANSFER_ACK_WAIT, self.source.wait_until_acknowledged()).await;
                sleep(ACK_PROCESSING_TIME).await;
            } else if batch.messages == 0 && self.source.undelivered.get() > 0 {
                // Another task may have taken the messages.
                context.run_until(Phase::Draining, self.update_lag()).await;
            }
            self.wait_for_demand().await;
            size.record(&batch, start.elapsed());
        }
        Ok(())
    }

    /// Waits until the received messages are emitted and the flow takes more, or until it stops.
    async fn wait_for_demand(&self) {
        let context = self.source.context;
        self.source.confirm_at.update(|at| at.or(Some(Instant::now() + CONFIRM_INTERVAL)));
        let demand = async {
            self.source.wait_until_emitted().await;
            context.wait_to_emit().await;
        };
        let poll_lag = async {
            loop {
                sleep(LAG_INTERVAL).await;
                self.update_lag().await;
            }
        };
        tokio::select! {
            _ = context.run_until(Phase::Draining, demand) => {}
            () = poll_lag => {}
        }
    }

    async fn update_lag(&self) {
        if let Ok(info) = self.consumer.get_info().await {
            self.source.undelivered.set(info.num_pending);
            self.source.report_backlog();
        }
    }

    /// Sends one request, and receives messages until it ends.
    async fn pull(&mut self, limits: Limits) -> Result<Batch> {
        let info = self.consumer.cached_info();
        self.requests += 1;
        let reply = format!("{}.{}", self.inbox, self.requests);
        let max_expiry = info.config.max_expires;
        let expiry = if max_expiry.is_zero() { PULL_EXPIRY } else { PULL_EXPIRY.min(max_expiry) };
        let request = json!({"batch": limits.messages, "max_bytes": limits.bytes.unwrap_or(0), "expires": expiry.as_nanos() as u64});
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{}", info.stream_name, info.name);
        self.client.publish_with_reply(subject, reply.clone(), request.to_string().into()).await?;
        let mut batch = Batch::default();
        while batch.messages < limits.messages && limits.bytes.is_none_or(|bytes| batch.bytes < bytes) {
            let Some(message) = self.next_message().await? else {
                // NATS 2.9 does not respond to the requests of a deleted consumer.
                self.source.confirm_at.set(Some(Instant::now()));
                break;
            };
            match message.status {
                None | Some(StatusCode::OK) => self.source.accept(message, &mut batch).await?,
                Some(_) if message.subject.as_str() != reply => {}
                Some(StatusCode::TIMEOUT | StatusCode::NOT_FOUND) => break,
                // The next message exceeds the byte limit. If the cause is another, it recurs without that limit.
                Some(StatusCode::REQUEST_TERMINATED) if batch.messages > 0 => break,
                // Later versions also use this status for a deleted consumer.
                Some(StatusCode::REQUEST_TERMINATED) if limits.bytes.is_some() => {
                    self.source.confirm_at.set(Some(Instant::now()));
                    break;
                }
                Some(status) => {
                    let description = message.description.as_deref().unwrap_or("no responders");
                    bail!("consumer '{}': status {status}: {description}", info.name);
                }
            }
        }
        Ok(batch)
    }

    /// Waits for the next message for as long as bytes arrive. Returns `None` if the request should be repeated.
    async fn next_message(&mut self) -> Result<Option<Message>> {
        let statistics = self.client.statistics();
        loop {
            let received_bytes = statistics.in_bytes.load(Ordering::Relaxed);
            if let Ok(message) = timeout(Duration::from_secs(1), self.replies.next()).await {
                self.silent_seconds = 0;
                return message.context("the subscription was closed").map(Some);
            }
            if statistics.in_bytes.load(Ordering::Relaxed) > received_bytes {
                self.silent_seconds = 0;
                self.source.context.record_progress();
                continue;
            }
            self.silent_seconds += 1;
            ensure!(
                self.silent_seconds < DISCONNECT_AFTER_SILENT_SECONDS,
                "JetStream does not respond to pull requests"
            );
            if self.silent_seconds.is_multiple_of(REPEAT_AFTER_SILENT_SECONDS) {
                return Ok(None);
            }
        }
    }
}
