//! Helpers for connectors that exchange whole messages instead of a byte stream.

use crate::event::Event;
use crate::format::Format;
use crate::hub::{Context, Delivery, Phase, Queue, Retry};
use crate::prelude::*;
use anyhow::Result;
use tokio::task::yield_now;

/// Returns the next event, if a source can produce one without waiting for input.
pub(crate) async fn next_if_ready(queue: &Queue) -> Option<Delivery> {
    // Yielding twice guarantees that a source in the middle of a read has been polled again.
    for _ in 0..2 {
        if queue.len() == 0 {
            yield_now().await;
        }
    }
    queue.pop()
}

/// Encodes an event as a complete stream, so that the message can be decoded alone.
async fn encode(format: &Format, event: &Event) -> Result<Vec<u8>> {
    let mut encoder = format.encoder()?;
    let mut bytes = Vec::new();
    for (value, meta) in event.elements() {
        encoder.encode(value, meta, &mut bytes).await?;
    }
    encoder.finish(&mut bytes)?;
    Ok(bytes)
}

/// Returns the metadata field `$connector.key` of an event.
pub(crate) fn meta_field<'a>(event: &'a Event, connector: &str, key: &str) -> Option<&'a Value<'a>> {
    event.data.parts().1.get(connector)?.get(key)
}

/// Returns the next event and its encoded message. Splits batches, and rejects events that cannot be encoded.
pub(crate) async fn next_message(queue: &Queue, format: &Format) -> Option<(Delivery, Vec<u8>)> {
    loop {
        let delivery = queue.next().await?;
        if delivery.event.batch.is_some() {
            queue.requeue(delivery.unbatch());
            continue;
        }
        match encode(format, &delivery.event).await {
            Ok(message) => return Some((delivery, message)),
            Err(error) => delivery.ticket.reject(&error),
        }
    }
}

/// Calls `connection` again after each error, until it returns `Ok` or the flow closes.
pub(crate) async fn run_with_reconnect<'a>(
    context: Context<'a>,
    peer: &str,
    mut connection: impl AsyncFnMut(&mut Retry<'a>) -> Result<()>,
) -> Result<()> {
    let hold_until_drain = async {
        let _busy = context.busy_guard();
        context.wait_for_phase(Phase::Draining).await;
        Ok(())
    };
    let connections = async {
        // The server may be a connector of this process.
        context.hub.wait_until(|| context.hub.is_ready()).await;
        let mut retry = context.retry();
        while let Err(error) = connection(&mut retry).await {
            let Some(result) = context.run_until(Phase::Closing, retry.back_off(error.context(peer.to_owned()))).await
            else {
                break;
            };
            result?;
        }
        Ok(())
    };
    tokio::try_join!(hold_until_drain, connections).map(drop)
}
