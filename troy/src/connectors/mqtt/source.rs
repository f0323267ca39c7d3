//! Subscribes in a persistent session, and sends a PUBACK only after the message's events are delivered.

use super::{Mqtt, new_client, poll};
use crate::connectors::shared::messages::run_with_reconnect;
use crate::format::MAX_MESSAGE_BYTES;
use crate::hub::{Context, Ledger, Outlet, Phase, Retry};
use crate::prelude::*;
use anyhow::{Result, anyhow, ensure};
use rumqttc::{AsyncClient, Event, MqttOptions, Outgoing, Packet, Publish, QoS, SubscribeFilter, SubscribeReasonCode};
use std::cell::{Cell, RefCell};
use std::mem::take;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Capacity of the receive buffer. It exceeds brokers' default in-flight limit, so keep-alives survive back-pressure.
const READ_AHEAD_MESSAGES: usize = 128;
/// How long the broker gets to read the last acknowledgements and close the connection.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A message, and the client of the connection on which its packet id is valid.
type ReceivedMessage = (Publish, AsyncClient);

struct Source<'a> {
    mqtt: &'a Mqtt,
    context: Context<'a>,
    ledger: Ledger<'a, ReceivedMessage>,
    /// The client of the most recent connection to the broker. `None` before the first connection attempt and after
    /// the final disconnect.
    client: RefCell<Option<AsyncClient>>,
    has_subscribed: Cell<bool>,
}

impl Mqtt {
    /// Runs the source: subscribes to the configured topics, and reconnects after errors.
    pub(super) async fn subscribe(&self, context: Context<'_>, mut options: MqttOptions) -> Result<()> {
        options.set_manual_acks(true).set_clean_session(self.config.clean_session);
        let client = RefCell::new(None);
        let has_subscribed = Cell::new(false);
        let source = Source { mqtt: self, context, ledger: Ledger::new(context), client, has_subscribed };
        let (sender, receiver) = mpsc::channel(READ_AHEAD_MESSAGES);
        let address = self.broker.address();
        let receive =
            run_with_reconnect(context, &address, async |retry| source.receive(&options, &sender, retry).await);
        tokio::try_join!(source.emit(receiver), receive, source.acknowledge()).map(drop)
    }
}

impl Source<'_> {
    /// Runs one connection: subscribes if necessary, and forwards the received messages to `sender`.
    async fn receive(
        &self,
        options: &MqttOptions,
        sender: &mpsc::Sender<ReceivedMessage>,
        retry: &mut Retry<'_>,
    ) -> Result<()> {
        let (client, mut events) = new_client(options);
        let Some(first) = self.context.run_until(Phase::Closing, poll(&mut events)).await else { return Ok(()) };
        let has_session = matches!(first?, Event::Incoming(Packet::ConnAck(ack)) if ack.session_present);
        self.client.replace(Some(client.clone()));
        // Subscribing again would redeliver the retained messages.
        if has_session && self.has_subscribed.get() {
            retry.reset();
        } else {
            if self.has_subscribed.take() && !options.clean_session() {
                self.context.log_error(&anyhow!("the broker lost the session, including any queued messages"));
            }
            let filters =
                self.mqtt.config.topics.iter().map(|topic| SubscribeFilter::new(topic.clone(), self.mqtt.qos));
            client.subscribe_many(filters).await?;
        }
        loop {
            match poll(&mut events).await? {
                Event::Incoming(Packet::SubAck(ack)) => {
                    ensure!(
                        !ack.return_codes.contains(&SubscribeReasonCode::Failure),
                        "the MQTT broker rejected a subscription"
                    );
                    self.has_subscribed.set(true);
                    retry.reset();
                }
                // The send fails during a stop. The broker then retains the message for the next run.
                Event::Incoming(Packet::Publish(message)) => _ = sender.send((message, client.clone())).await,
                Event::Outgoing(Outgoing::Disconnect) => break,
                _ => {}
            }
        }
        let _ = timeout(DISCONNECT_TIMEOUT, async { while events.poll().await.is_ok() {} }).await;
        Ok(())
    }

    /// Emits the received messages as events until the flow stops.
    async fn emit(&self, mut receiver: mpsc::Receiver<ReceivedMessage>) -> Result<()> {
        let context = self.context;
        let _busy = self.context.busy_guard();
        let outlet = || Outlet::new(context, self.mqtt.broker.origin("tremor-mqtt"));
        let mut tracked = outlet().tracked(&self.ledger);
        let mut untracked = outlet();
        loop {
            let received = context.run_until(Phase::Draining, receiver.recv()).await.unwrap_or_else(|| {
                receiver.close();
                receiver.try_recv().ok()
            });
            let Some((mut message, client)) = received else { return Ok(()) };
            let can_redeliver = message.qos != QoS::AtMostOnce && !self.mqtt.config.clean_session;
            if can_redeliver && receiver.is_closed() {
                continue;
            }
            let outlet = if can_redeliver { &mut tracked } else { &mut untracked };
            let payload = take(&mut message.payload);
            outlet.meta = literal!({"mqtt": {"source_topic": message.topic.clone(), "qos": message.qos as u8, "retained": message.retain}});
            if payload.len() > MAX_MESSAGE_BYTES {
                outlet.emit_error(&anyhow!(
                    "skipped a message of {} bytes; the limit is {MAX_MESSAGE_BYTES}",
                    payload.len()
                ));
            } else if self.matches_filters(&message.topic) {
                outlet.emit_message(&payload, &self.mqtt.format).await?;
            }
            if message.qos != QoS::AtMostOnce {
                self.ledger.mark((message, client));
            }
        }
    }

    /// Whether a topic matches the configured filters. The session may still have subscriptions from earlier versions
    /// of the flow. A filter that starts with `$` is broker-specific, and matches everything here.
    fn matches_filters(&self, topic: &str) -> bool {
        self.mqtt.config.topics.iter().any(|filter| {
            // The library's matcher panics if a topic does not start with an ASCII character.
            filter.starts_with('$') || rumqttc::matches(&format!("/{topic}"), &format!("/{filter}"))
        })
    }

    /// Sends a PUBACK for each message whose events were delivered, and disconnects when the flow closes.
    async fn acknowledge(&self) -> Result<()> {
        while let Some(acknowledged) = self.ledger.acknowledged().await {
            for (message, client) in acknowledged {
                // This fails if the connection has closed. The broker then redelivers the message.
                let _ = client.ack(&message).await;
            }
        }
        if let Some(client) = self.client.take() {
            let _ = client.disconnect().await;
        }
        Ok(())
    }
}
