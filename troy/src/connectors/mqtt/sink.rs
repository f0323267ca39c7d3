//! Publishes events, and resends those without a PUBACK on the next connection.

use super::{Mqtt, client, is_valid_text, poll};
use crate::connectors::shared::messages::{InFlight, meta, next_message, reconnecting};
use crate::format::MAX_MESSAGE_BYTES;
use crate::hub::{Context, Phase, Retry};
use crate::prelude::*;
use anyhow::{Context as _, Result, anyhow, ensure};
use rumqttc::{AsyncClient, Event, MqttOptions, Outgoing, Packet, QoS};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// The library's default.
const WINDOW: usize = 100;
/// An MQTT 3.1.1 broker can reject a message only by disconnecting. After this many consecutive disconnects, the
/// oldest event fails.
const MAX_REFUSALS: u32 = 5;
/// A disconnect later than this is a timeout caused by the network, and does not count as a rejection.
const REFUSAL_TIME: Duration = Duration::from_secs(10);

impl Mqtt {
    pub(super) async fn publish(&self, context: Context<'_>, options: MqttOptions) -> Result<()> {
        let refusals = Cell::new(0);
        let connection = async |retry: &mut Retry<'_>| {
            let (client, mut events) = client(&options);
            let Some(connected) = context.before(Phase::Closing, poll(&mut events)).await else { return Ok(()) };
            connected.inspect_err(|_| refusals.set(0))?;
            retry.succeeded();
            let flight = InFlight::new(context.input());
            let start = Instant::now();
            let confirm = async {
                loop {
                    match poll(&mut events).await? {
                        // Brokers must acknowledge in order.
                        Event::Incoming(Packet::PubAck(_)) => flight.ack(),
                        Event::Outgoing(Outgoing::Publish(_)) if self.qos == QoS::AtMostOnce => flight.ack(),
                        Event::Outgoing(Outgoing::Disconnect) => return Ok(()),
                        _ => continue,
                    }
                    refusals.set(0);
                }
            };
            let Err(error) = tokio::try_join!(self.send(context, &client, &flight, &refusals), confirm) else {
                return Ok(());
            };
            refusals.update(|count| if start.elapsed() < REFUSAL_TIME && !flight.has_room(1) { count + 1 } else { 0 });
            if refusals.get() >= MAX_REFUSALS
                && let Some(delivery) = flight.pop()
            {
                refusals.set(0);
                delivery
                    .ticket
                    .fail(&anyhow!("the broker disconnects on this message; it may be too large or forbidden"));
            }
            Err(error)
        };
        reconnecting(context, &self.broker.address(), connection).await
    }

    async fn send(
        &self,
        context: Context<'_>,
        client: &AsyncClient,
        flight: &InFlight<'_>,
        refusals: &Cell<u32>,
    ) -> Result<()> {
        while let Some((delivery, payload)) = next_message(context.input(), &self.format).await {
            match self.destination(&delivery.event, &payload) {
                Ok((topic, retain)) => {
                    flight.push(delivery, payload.len());
                    client.publish(topic, self.qos, retain, payload).await?;
                }
                Err(error) => delivery.ticket.refuse(&error),
            }
            // After a rejection, send one message at a time to identify the rejected one.
            flight.room(if refusals.get() == 0 { WINDOW } else { 1 }).await;
        }
        Ok(client.disconnect().await?)
    }

    fn destination(&self, event: &crate::event::Event, payload: &[u8]) -> Result<(String, bool)> {
        let topic = meta(event, "mqtt", "topic").map_or(self.config.topic.as_deref(), Value::as_str);
        let topic = topic.context("no topic for the event; set `$mqtt.topic` to a string, or configure `topic`")?;
        ensure!(is_valid_text(topic) && rumqttc::valid_topic(topic), "cannot publish to invalid topic {topic:?}");
        ensure!(payload.len() <= MAX_MESSAGE_BYTES, "the message exceeds {MAX_MESSAGE_BYTES} bytes");
        Ok((topic.to_owned(), meta(event, "mqtt", "retain").and_then(Value::as_bool).unwrap_or(self.config.retain)))
    }
}
