//! Subscribes in a persistent session, and sends a PUBACK only after the message's events are delivered.

use super::Mqtt;
use super::connection::Connection;
use crate::connectors::shared::messages::run_with_reconnect;
use crate::connectors::shared::net::WRITE_TIMEOUT;
use crate::format::MAX_MESSAGE_BYTES;
use crate::hub::{Context, Ledger, Outlet, Phase, Retry, StallTimer};
use crate::prelude::*;
use anyhow::{Result, anyhow, ensure};
use rumqttc::{Connect, Packet, PubAck, Publish, QoS, Subscribe, SubscribeFilter, SubscribeReasonCode};
use std::cell::Cell;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

/// The limits on messages that are received but not yet emitted. One message of any size always fits.
const READ_AHEAD_MESSAGES: usize = 128;
const READ_AHEAD_BYTES: usize = 4 << 20;

/// A message that waits to be emitted.
struct Received {
    message: Publish,
    /// The number of the connection on which the packet id is valid.
    connection: u64,
    /// The message's share of `READ_AHEAD_BYTES`.
    _bytes: OwnedSemaphorePermit,
}

struct Source<'a> {
    mqtt: &'a Mqtt,
    context: Context<'a>,
    /// Its positions are a connection's number and a packet id.
    ledger: Ledger<'a, (u64, u16)>,
    sender: mpsc::Sender<Received>,
    read_ahead_bytes: Arc<Semaphore>,
    /// The number of the current connection.
    connections: Cell<u64>,
    has_subscribed: Cell<bool>,
    /// Whether reading has stopped because the flow takes no more messages.
    is_back_pressured: Cell<bool>,
}

impl Mqtt {
    /// Runs the source: subscribes to the configured topics, and reconnects after errors.
    pub(super) async fn subscribe(&self, context: Context<'_>, request: Connect) -> Result<()> {
        let (sender, receiver) = mpsc::channel(READ_AHEAD_MESSAGES);
        let source = Source {
            mqtt: self,
            context,
            ledger: Ledger::new(context),
            sender,
            read_ahead_bytes: Arc::new(Semaphore::new(READ_AHEAD_BYTES)),
            connections: Cell::new(0),
            has_subscribed: Cell::new(false),
            is_back_pressured: Cell::new(false),
        };
        let address = self.broker.address();
        let connections = run_with_reconnect(context, &address, async |retry| source.run(request.clone(), retry).await);
        tokio::try_join!(source.emit(receiver), connections).map(drop)
    }
}

impl Source<'_> {
    /// Runs one connection, until it breaks or the flow closes.
    async fn run(&self, request: Connect, retry: &mut Retry<'_>) -> Result<()> {
        let context = self.context;
        let open = Connection::open(&self.mqtt.broker, request);
        let Some(connection) = context.run_until(Phase::Closing, open).await.transpose()? else { return Ok(()) };
        self.connections.update(|number| number + 1);
        self.is_back_pressured.set(false);
        // Subscribing again would redeliver the retained messages.
        if connection.has_session && self.has_subscribed.get() {
            retry.reset();
        } else {
            if self.has_subscribed.take() && !self.mqtt.config.clean_session {
                context.log_error(&anyhow!("the broker lost the session, including any queued messages"));
            }
            let filters =
                self.mqtt.config.topics.iter().map(|topic| SubscribeFilter::new(topic.clone(), self.mqtt.qos));
            connection.send([Packet::Subscribe(Subscribe { pkid: 1, filters: filters.collect() })]).await;
        }
        let timer = StallTimer::new(context, WRITE_TIMEOUT).watching(connection.traffic());
        let expects_data = || connection.is_ping_unanswered() && !self.is_back_pressured.get();
        tokio::select! {
            biased;
            () = self.acknowledge(&connection) => {}
            Err(error) = self.receive(&connection, retry) => return Err(error),
            never = connection.keep_alive() => match never {},
            error = timer.stalled_while(expects_data) => return Err(error),
        }
        connection.disconnect().await;
        Ok(())
    }

    /// Queues the received messages to be emitted.
    async fn receive(&self, connection: &Connection, retry: &mut Retry<'_>) -> Result<!> {
        loop {
            match connection.receive().await? {
                Packet::SubAck(ack) => {
                    ensure!(
                        !ack.return_codes.contains(&SubscribeReasonCode::Failure),
                        "the MQTT broker rejected a subscription"
                    );
                    self.has_subscribed.set(true);
                    retry.reset();
                }
                Packet::Publish(message) => {
                    // The SUBACK may be far behind the messages that the session has queued.
                    retry.mark_up();
                    self.is_back_pressured.set(true);
                    let size = message.payload.len().min(READ_AHEAD_BYTES) as u32;
                    let bytes = self.read_ahead_bytes.clone().acquire_many_owned(size).await?;
                    let received = Received { message, connection: self.connections.get(), _bytes: bytes };
                    // This fails during a stop. The broker then retains the message for the next run.
                    let _ = self.sender.send(received).await;
                    self.is_back_pressured.set(false);
                }
                _ => {}
            }
        }
    }

    /// Emits the received messages as events until the flow stops.
    async fn emit(&self, mut receiver: mpsc::Receiver<Received>) -> Result<()> {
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
            let Some(Received { message, connection, _bytes }) = received else { return Ok(()) };
            let can_redeliver = message.qos != QoS::AtMostOnce && !self.mqtt.config.clean_session;
            if can_redeliver && receiver.is_closed() {
                continue;
            }
            let outlet = if can_redeliver { &mut tracked } else { &mut untracked };
            let payload = &message.payload;
            outlet.meta = literal!({"mqtt": {"source_topic": message.topic.clone(), "qos": message.qos as u8, "retained": message.retain}});
            if payload.len() > MAX_MESSAGE_BYTES {
                outlet.emit_error(&anyhow!(
                    "skipped a message of {} bytes; the limit is {MAX_MESSAGE_BYTES}",
                    payload.len()
                ));
            } else if self.matches_filters(&message.topic) {
                outlet.emit_message(payload, &self.mqtt.format).await?;
            }
            if message.qos != QoS::AtMostOnce {
                self.ledger.mark((connection, message.pkid));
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

    /// Sends a PUBACK for each message whose events were delivered, until the flow closes.
    async fn acknowledge(&self, connection: &Connection) {
        while let Some(mut delivered) = self.ledger.acknowledged().await {
            // The broker redelivers the messages of earlier connections.
            delivered.retain(|(number, _)| *number == self.connections.get());
            connection.send(delivered.into_iter().map(|(_, id)| Packet::PubAck(PubAck::new(id)))).await;
        }
    }
}
