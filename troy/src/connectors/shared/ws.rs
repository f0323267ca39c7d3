//! Converts between events and WebSocket messages. `$binary` distinguishes binary messages from text.

use super::messages::next_message;
use super::net::Stream;
use crate::format::{Format, MAX_MESSAGE_BYTES};
use crate::hub::{Delivery, Outlet, Queue, READ_BUFFER_BYTES};
use crate::prelude::*;
use anyhow::{Result, anyhow};
use futures_util::stream::{SplitSink, SplitStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// The receiving half of a WebSocket connection.
pub(crate) type Reader = SplitStream<WebSocketStream<Stream>>;
/// The sending half of a WebSocket connection.
pub(crate) type Writer = SplitSink<WebSocketStream<Stream>, Message>;

pub(crate) fn config() -> WebSocketConfig {
    let config =
        WebSocketConfig::default().read_buffer_size(READ_BUFFER_BYTES).max_write_buffer_size(2 * MAX_MESSAGE_BYTES);
    config.max_message_size(Some(MAX_MESSAGE_BYTES)).max_frame_size(Some(MAX_MESSAGE_BYTES))
}

/// Emits a text or binary WebSocket message as events. Control frames are ignored.
pub(crate) async fn emit(outlet: &mut Outlet<'_>, message: Message, format: &Format) -> Result<()> {
    match message {
        Message::Binary(_) => _ = outlet.meta.try_insert("binary", true),
        Message::Text(_) => _ = outlet.meta.try_remove("binary"),
        _ => return Ok(()),
    }
    outlet.emit_message(&message.into_data(), format).await.map(drop)
}

/// Returns the next queued event and its WebSocket message. Rejects events that exceed the message size limit.
pub(crate) async fn next_frame(queue: &Queue, format: &Format) -> Option<(Delivery, Message)> {
    loop {
        let (delivery, bytes) = next_message(queue, format).await?;
        if bytes.len() > MAX_MESSAGE_BYTES {
            delivery.ticket.reject(&anyhow!("the WebSocket message exceeds {MAX_MESSAGE_BYTES} bytes"));
            continue;
        }
        let message = match delivery.event.data.parts().1.get_bool("binary") {
            Some(true) => Message::binary(bytes),
            _ => String::from_utf8(bytes).map_or_else(|error| Message::binary(error.into_bytes()), Message::text),
        };
        return Some((delivery, message));
    }
}
