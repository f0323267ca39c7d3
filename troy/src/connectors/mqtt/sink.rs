//! Publishes events, and resends those without a PUBACK on the next connection.
//!
//! An MQTT 3.1.1 broker can refuse a message only by disconnecting, which does not say which message it was. So the
//! messages that were in flight are resent one at a time, and only a disconnect on such a message is a refusal.

use super::connection::{Connection, KEEP_ALIVE_SECONDS};
use super::{Mqtt, is_valid_mqtt_string};
use crate::connectors::shared::broker::{Publishes, SEND_QUEUE_POLL_INTERVAL, SendQueue};
use crate::connectors::shared::messages::{meta_field, next_message, run_with_reconnect};
use crate::connectors::shared::net::WRITE_TIMEOUT;
use crate::event::Event;
use crate::format::MAX_MESSAGE_BYTES;
use crate::hub::{Context, Phase, Retry, StallTimer};
use crate::prelude::*;
use anyhow::{Context as _, Result, ensure};
use rumqttc::{Connect, Packet, Publish, QoS};
use std::cell::Cell;
use std::future::pending;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// The maximum number of unacknowledged messages. AWS IoT Core accepts no more.
const MAX_IN_FLIGHT: usize = 100;
/// The same for QoS 0, where a message is in flight only until the broker's host has it.
const MAX_UNCONFIRMED: usize = 4096;
/// Packet ids run from 1 to this number.
const PACKET_IDS: u64 = u16::MAX as u64;
/// A ping cannot overtake a message, and some brokers disconnect if a message takes longer than the keep-alive. The
/// connection that resends it asks for this one.
const LONG_KEEP_ALIVE_SECONDS: u16 = 1100;

struct Sink<'a> {
    mqtt: &'a Mqtt,
    context: Context<'a>,
    /// The number of messages that are still to be sent one at a time.
    suspects: Cell<usize>,
    /// Whether the latest message on this connection was sent alone, because it may have broken an earlier one.
    is_probing: Cell<bool>,
    needs_long_keep_alive: Cell<bool>,
}

impl Mqtt {
    /// Runs the sink: publishes input events, and reconnects after errors.
    pub(super) async fn publish(&self, context: Context<'_>, request: Connect) -> Result<()> {
        let sink = Sink {
            mqtt: self,
            context,
            suspects: Cell::new(0),
            is_probing: Cell::new(false),
            needs_long_keep_alive: Cell::new(false),
        };
        run_with_reconnect(context, &self.broker.address(), async |retry| sink.run(request.clone(), retry).await).await
    }

    /// Builds the packet for an event. Fails if the topic is invalid or the payload too large.
    fn packet(&self, event: &Event, payload: Vec<u8>) -> Result<Publish> {
        let topic = meta_field(event, "mqtt", "topic").map_or(self.config.topic.as_deref(), Value::as_str);
        let topic = topic.context("no topic for the event; set `$mqtt.topic` to a string, or configure `topic`")?;
        ensure!(
            is_valid_mqtt_string(topic) && rumqttc::valid_topic(topic),
            "cannot publish to invalid topic {topic:?}"
        );
        ensure!(payload.len() <= MAX_MESSAGE_BYTES, "the MQTT message exceeds {MAX_MESSAGE_BYTES} bytes");
        let retain = meta_field(event, "mqtt", "retain").and_then(Value::as_bool).unwrap_or(self.config.retain);
        Ok(Publish { retain, ..Publish::new(topic, self.qos, payload) })
    }
}

impl Sink<'_> {
    /// Runs one connection, until it breaks or the input queue closes.
    async fn run(&self, mut request: Connect, retry: &mut Retry<'_>) -> Result<()> {
        let context = self.context;
        // If the broker does not allow the long keep-alive, the next attempt uses the usual one.
        if self.needs_long_keep_alive.take() {
            request.keep_alive = LONG_KEEP_ALIVE_SECONDS;
        }
        let open = Connection::open(&self.mqtt.broker, request);
        let Some(connection) = context.run_until(Phase::Closing, open).await.transpose()? else { return Ok(()) };
        // The hub paces refused events. A growing delay here would hold back the events that the broker accepts.
        retry.reset();
        let connected_at = Instant::now();
        let publishes = Publishes::new(context, connection.traffic());
        let idle_timer = StallTimer::new(context, WRITE_TIMEOUT);
        let is_idle_and_silent = || publishes.in_flight.is_empty() && connection.is_ping_unanswered();
        let (packet_sender, packet_receiver) = mpsc::channel(MAX_UNCONFIRMED);
        let failure = tokio::select! {
                    biased;
                    Err(error) = self.receive_acks(&connection, &publishes) => Some(error),
                    () = self.send(packet_sender, &publishes) => None,
        never = write_packets(packet_receiver, &connection, &publishes) => match never {},
                    never = self.ack_transferred(&connection, &publishes), if self.mqtt.qos == QoS::AtMostOnce => match never {},
                    never = connection.keep_alive() => match never {},
                    error = publishes.wait_for_stall() => Some(error),
                    error = idle_timer.stalled_while(is_idle_and_silent) => Some(error),
                };
        let Some(error) = failure else {
            connection.disconnect().await;
            return Ok(());
        };
        if publishes.in_flight.is_empty() {
            return Err(error);
        }
        self.needs_long_keep_alive.set(connected_at.elapsed().as_secs() >= u64::from(KEEP_ALIVE_SECONDS));
        self.suspects.set(publishes.in_flight.len());
        if !self.is_probing.get() {
            return Err(error);
        }
        let error = error.context("the broker disconnects on a message, which may be too large or forbidden");
        publishes.refuse_all(|_| true, &error);
        Err(error)
    }

    /// Publishes input events until the input queue closes.
    async fn send(&self, packets: mpsc::Sender<Packet>, publishes: &Publishes<'_, ()>) {
        let queue = self.context.input();
        let has_acks = self.mqtt.qos != QoS::AtMostOnce;
        while let Some((delivery, payload)) = next_message(queue, &self.mqtt.format).await {
            let is_suspect = self.suspects.get() > 0 || delivery.ticket.is_retry();
            if is_suspect && !publishes.in_flight.is_empty() {
                queue.requeue(vec![delivery]);
                publishes.in_flight.wait_for_capacity(1).await;
                continue;
            }
            let mut packet = match self.mqtt.packet(&delivery.event, payload) {
                Ok(packet) => packet,
                Err(error) => {
                    delivery.ticket.reject(&error);
                    continue;
                }
            };
            self.is_probing.set(is_suspect);
            let id = publishes.push(delivery, packet.size(), ());
            packet.pkid = if has_acks { packet_id(id) } else { 0 };
            // The channel holds as many packets as can be in flight.
            let _ = packets.try_send(Packet::Publish(packet));
            // Packet ids start again only when none is in use.
            let must_finish = is_suspect || queue.starts_with_retry() || id.is_multiple_of(PACKET_IDS);
            let limit = if has_acks { MAX_IN_FLIGHT } else { MAX_UNCONFIRMED };
            publishes.wait_for_capacity(if must_finish { 1 } else { limit }).await;
        }
    }

    /// Acknowledges events by their PUBACKs, which may arrive in any order.
    async fn receive_acks(&self, connection: &Connection, publishes: &Publishes<'_, ()>) -> Result<!> {
        loop {
            if let Packet::PubAck(ack) = connection.receive().await?
                && let Some(delivery) = publishes.take(message_id(ack.pkid, publishes.last_id()))
            {
                delivery.ticket.ack();
                self.suspects.update(|suspects| suspects.saturating_sub(1));
            }
        }
    }

    /// Acknowledges QoS 0 events when the broker's host has received them.
    async fn ack_transferred(&self, connection: &Connection, publishes: &Publishes<'_, ()>) -> ! {
        let send_queue = SendQueue::new(connection.traffic());
        loop {
            publishes.in_flight.wait_until_busy().await;
            // The pause also gives the broker time to refuse a message by disconnecting.
            sleep(SEND_QUEUE_POLL_INTERVAL).await;
            let Some(sent) = send_queue.read() else { continue };
            let transferred = sent.transferred(publishes.written_bytes());
            if publishes.ack_all(|published| published.end_offset <= transferred) > 0 {
                self.suspects.set(0);
            }
        }
    }
}

/// Writes the queued packets together, so that small ones share TCP segments.
async fn write_packets(
    mut receiver: mpsc::Receiver<Packet>,
    connection: &Connection,
    publishes: &Publishes<'_, ()>,
) -> ! {
    let mut packets = Vec::new();
    while receiver.recv_many(&mut packets, MAX_UNCONFIRMED).await > 0 {
        let _ = publishes.write(async { connection.send(packets.drain(..)).await.then_some(()).ok_or(()) }).await;
    }
    pending().await
}

/// The packet id of the message with this id.
fn packet_id(id: u64) -> u16 {
    ((id - 1) % PACKET_IDS + 1) as u16
}

/// The id of the message in flight with this packet id, given the id of the latest message.
fn message_id(packet_id: u16, last_id: u64) -> u64 {
    last_id.saturating_sub(1) / PACKET_IDS * PACKET_IDS + u64::from(packet_id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packet_ids_skip_zero_and_map_back_to_their_messages() {
        assert_eq!([1, 65_535, 65_536].map(packet_id), [1, 65_535, 1]);
        for (id, last_id) in [(1, 1), (65_500, 65_535), (65_535, 65_535), (65_536, 65_600), (131_070, 131_070)] {
            assert_eq!(message_id(packet_id(id), last_id), id);
        }
    }
}
