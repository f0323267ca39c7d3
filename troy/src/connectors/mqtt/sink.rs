//! Publishes events, and resends those without a PUBACK on the next connection.

use super::{Mqtt, is_valid_mqtt_string, new_client, poll};
use crate::connectors::shared::messages::{InFlight, meta_field, next_message, run_with_reconnect};
use crate::format::MAX_MESSAGE_BYTES;
use crate::hub::{Context, Phase, Retry};
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow, ensure};
use rumqttc::{AsyncClient, Event, MqttOptions, Outgoing, Packet, QoS};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The maximum number of unacknowledged messages. This is the client library's default.
const MAX_IN_FLIGHT: usize = 100;
/// An MQTT 3.1.1 broker can reject a message only by disconnecting. After this many consecutive disconnects, the
/// oldest event fails.
const MAX_REJECTIONS: u32 = 5;
/// Only a disconnect within this time counts as the broker rejecting a message. A later one is a network timeout.
const REJECTION_WINDOW: Duration = Duration::from_secs(10);

impl Mqtt {
    /// Runs the sink: publishes input events, and reconnects after errors.
    pub(super) async fn publish(&self, context: Context<'_>, options: MqttOptions) -> Result<()> {
        let rejections = Cell::new(0);
        let connection = async |retry: &mut Retry<'_>| {
            let (client, mut events) = new_client(&options);
            let Some(connected) = context.run_until(Phase::Closing, poll(&mut events)).await else { return Ok(()) };
            connected.inspect_err(|_| rejections.set(0))?;
            retry.reset();
            let in_flight = InFlight::new(context.input());
            let start = Instant::now();
            let read_acks = async {
                loop {
                    match poll(&mut events).await? {
                        // Brokers must acknowledge in order.
                        Event::Incoming(Packet::PubAck(_)) => in_flight.ack(),
                        Event::Outgoing(Outgoing::Publish(_)) if self.qos == QoS::AtMostOnce => in_flight.ack(),
                        Event::Outgoing(Outgoing::Disconnect) => return Ok(()),
                        _ => continue,
                    }
                    rejections.set(0);
                }
            };
            let Err(error) = tokio::try_join!(self.send(context, &client, &in_flight, &rejections), read_acks) else {
                return Ok(());
            };
            rejections.update(|count| {
                if start.elapsed() < REJECTION_WINDOW && !in_flight.has_capacity(1) { count + 1 } else { 0 }
            });
            if rejections.get() >= MAX_REJECTIONS
                && let Some(delivery) = in_flight.pop()
            {
                rejections.set(0);
                delivery
                    .ticket
                    .fail(&anyhow!("the broker disconnects on this message, which may be too large or forbidden"));
            }
            Err(error)
        };
        run_with_reconnect(context, &self.broker.address(), connection).await
    }

    /// Publishes input events on one connection until the input queue closes.
    async fn send(
        &self,
        context: Context<'_>,
        client: &AsyncClient,
        in_flight: &InFlight<'_>,
        rejections: &Cell<u32>,
    ) -> Result<()> {
        while let Some((delivery, payload)) = next_message(context.input(), &self.format).await {
            match self.destination(&delivery.event, &payload) {
                Ok((topic, retain)) => {
                    in_flight.push(delivery, payload.len());
                    client.publish(topic, self.qos, retain, payload).await?;
                }
                Err(error) => delivery.ticket.reject(&error),
            }
            // After a rejection, send one message at a time to identify the rejected one.
            in_flight.wait_for_capacity(if rejections.get() == 0 { MAX_IN_FLIGHT } else { 1 }).await;
        }
        Ok(client.disconnect().await?)
    }

    /// Returns the topic and the retain flag for an event. Fails if the topic is invalid or the payload too large.
    fn destination(&self, event: &crate::event::Event, payload: &[u8]) -> Result<(String, bool)> {
        let topic = meta_field(event, "mqtt", "topic").map_or(self.config.topic.as_deref(), Value::as_str);
        let topic = topic.context("no topic for the event; set `$mqtt.topic` to a string, or configure `topic`")?;
        ensure!(
            is_valid_mqtt_string(topic) && rumqttc::valid_topic(topic),
            "cannot publish to invalid topic {topic:?}"
        );
        ensure!(payload.len() <= MAX_MESSAGE_BYTES, "the MQTT message exceeds {MAX_MESSAGE_BYTES} bytes");
        Ok((
            topic.to_owned(),
            meta_field(event, "mqtt", "retain").and_then(Value::as_bool).unwrap_or(self.config.retain),
        ))
    }
}
