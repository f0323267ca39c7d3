//! The core NATS source. The server has no flow control, so messages that overflow the library's buffer are counted
//! as dropped.

use super::Nats;
use super::connection::Connection;
use crate::connectors::shared::messages::run_with_reconnect;
use crate::hub::{Context, Outlet, Phase, Retry};
use anyhow::{Context as _, Result, anyhow};
use async_nats::{Message, Subscriber};
use futures_util::{FutureExt, StreamExt};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::coop::unconstrained;

/// How often the server is pinged. The client library closes a connection after a few pings without a response.
const PING_INTERVAL: Duration = Duration::from_secs(15);

impl Nats {
    /// Runs the core NATS source: subscribes to `subject`, and reconnects after errors.
    pub(super) async fn subscribe(&self, context: Context<'_>, subject: &str) -> Result<()> {
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context, PING_INTERVAL).await? else { return Ok(()) };
            let subscriber = match self.config.queue.clone() {
                Some(queue) => connection.client.queue_subscribe(subject.to_owned(), queue).await?,
                None => connection.client.subscribe(subject.to_owned()).await?,
            };
            retry.reset();
            self.receive(context, &connection, subscriber).await
        };
        run_with_reconnect(context, &self.broker.address(), connection).await
    }

    async fn receive(&self, context: Context<'_>, connection: &Connection, mut subscriber: Subscriber) -> Result<()> {
        let mut outlet = Outlet::new(context, self.broker.origin("tremor-nats"));
        let _busy = context.busy_guard();
        let mut counted = 0;
        loop {
            let next =
                connection.while_connected(async { subscriber.next().await.context("the subscription was closed") });
            let (mut messages, exit_result): (Vec<Message>, _) =
                match context.run_until(Phase::Draining, next).await.transpose() {
                    Ok(Some(message)) => (vec![message], None),
                    exit_result => (Vec::new(), Some(exit_result.map(drop))),
                };
            messages.extend(std::iter::from_fn(|| unconstrained(subscriber.next()).now_or_never()?));
            // The library runs on this thread, and its buffer is empty now.
            let received_total = connection.client.statistics().in_messages.load(Ordering::Relaxed);
            let dropped = received_total.saturating_sub(counted + messages.len() as u64);
            counted = received_total;
            if dropped > 0 {
                context.count_dropped(
                    dropped,
                    &anyhow!("the NATS subscription's buffer overflowed; use JetStream or a `wal`"),
                );
            }
            if exit_result.is_some() {
                // The other members of a queue group take over.
                let _ = subscriber.unsubscribe().await;
            }
            for message in messages {
                self.emit(&mut outlet, &message).await?;
            }
            if let Some(exit_result) = exit_result {
                return exit_result;
            }
        }
    }
}
