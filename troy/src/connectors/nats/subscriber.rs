//! The core NATS source. The server has no flow control, so messages that overflow the library's buffer are counted
//! as dropped.

use super::{Connection, Nats};
use crate::connectors::shared::messages::reconnecting;
use crate::hub::{Context, Outlet, Phase, Retry};
use anyhow::{Context as _, Result, anyhow};
use async_nats::{Message, Subscriber};
use futures_util::{FutureExt, StreamExt};
use std::sync::atomic::Ordering;
use tokio::task::coop::unconstrained;

impl Nats {
    pub(super) async fn subscribe(&self, context: Context<'_>, subject: &str) -> Result<()> {
        let connection = async |retry: &mut Retry<'_>| {
            let Some(connection) = self.connect(context).await? else { return Ok(()) };
            let subscriber = match self.config.queue.clone() {
                Some(queue) => connection.client.queue_subscribe(subject.to_owned(), queue).await?,
                None => connection.client.subscribe(subject.to_owned()).await?,
            };
            retry.succeeded();
            self.receive(context, &connection, subscriber).await
        };
        reconnecting(context, &self.broker.address(), connection).await
    }

    async fn receive(&self, context: Context<'_>, connection: &Connection, mut subscriber: Subscriber) -> Result<()> {
        let mut outlet = Outlet::new(context, self.broker.origin("tremor-nats"));
        let _busy = context.busy();
        let mut counted = 0;
        loop {
            let next = connection.unless_lost(async { subscriber.next().await.context("the subscription was closed") });
            let (mut messages, end): (Vec<Message>, _) = match context.before(Phase::Draining, next).await.transpose() {
                Ok(Some(message)) => (vec![message], None),
                end => (Vec::new(), Some(end.map(drop))),
            };
            messages.extend(std::iter::from_fn(|| unconstrained(subscriber.next()).now_or_never()?));
            // The library runs on this thread, and its buffer is empty now.
            let arrived = connection.client.statistics().in_messages.load(Ordering::Relaxed);
            let dropped = arrived.saturating_sub(counted + messages.len() as u64);
            counted = arrived;
            if dropped > 0 {
                context.count_dropped(
                    dropped,
                    &anyhow!("the flow is too slow for the subscription; use JetStream or a `wal`"),
                );
            }
            if end.is_some() {
                // The other members of a queue group take over.
                let _ = subscriber.unsubscribe().await;
            }
            for message in messages {
                self.emit(&mut outlet, &message).await?;
            }
            if let Some(end) = end {
                return end;
            }
        }
    }
}
