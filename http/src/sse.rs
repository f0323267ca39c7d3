//! Writes server-sent events (WHATWG HTML §9.2).

use axum::body::Body;
use axum::http::{HeaderName, header};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use serde_json::Value;
use std::convert::Infallible;
use std::fmt::{Display, Write as _};

/// Id of the last event that the client has received.
pub const LAST: HeaderName = HeaderName::from_static("last-event-id");

/// One event. Compact JSON has no line breaks, so one `data` line is enough.
pub fn event(name: &str, id: impl Display, data: &Value) -> String {
    let mut text = String::new();
    // Writing to a String cannot fail.
    let _ = write!(text, "event: {name}\nid: {id}\ndata: {data}\n\n");
    text
}

/// The answer. Its body ends with the stream.
pub fn response(pieces: impl Stream<Item = Bytes> + Send + 'static) -> Response {
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // Keeps nginx from buffering the stream.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(pieces.map(Ok::<_, Infallible>))).into_response()
}
