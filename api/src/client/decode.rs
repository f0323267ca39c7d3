//! Splits a body into lines and server-sent events (WHATWG HTML §9.2, only with the line endings that the API uses).

use bytes::{Bytes, BytesMut};

/// A server-sent event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Event<T> {
    /// The event's type.
    pub name: String,
    /// The id to send as `Last-Event-ID` to resume after this event. Empty if the event has no id.
    pub id: String,
    /// The event's payload.
    pub data: T,
}

/// Bytes that were received but not yet consumed.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    pub(super) bytes: BytesMut,
    /// The offset at which the next search for a delimiter resumes; the earlier bytes contain none.
    searched: usize,
}

impl Buffer {
    /// Removes and returns everything up to and including the next delimiter.
    pub(super) fn split(&mut self, delimiter: &[u8]) -> Option<Bytes> {
        let Some(at) = memchr::memmem::find(&self.bytes[self.searched..], delimiter) else {
            self.searched = self.bytes.len().saturating_sub(delimiter.len());
            return None;
        };
        Some(self.bytes.split_to(std::mem::take(&mut self.searched) + at + delimiter.len()).freeze())
    }

    /// Removes and returns all buffered bytes.
    pub(super) fn take(&mut self) -> Bytes {
        std::mem::take(self).bytes.freeze()
    }
}

/// Parses one event. Returns `None` if the block has no data, as in a comment.
pub(super) fn parse_event(block: &[u8]) -> Option<Event<String>> {
    let text = String::from_utf8_lossy(block);
    let mut event = Event::<String>::default();
    let mut data = Vec::new();
    for (field, value) in text.lines().filter_map(|line| line.split_once(':')) {
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => event.name = value.to_owned(),
            "id" => event.id = value.to_owned(),
            "data" => data.push(value),
            _ => (),
        }
    }
    if data.is_empty() { None } else { Some(Event { data: data.join("\n"), ..event }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_reassembled_from_chunks_of_any_size() {
        let text = ": hello\n\nevent: put\nid: 7\ndata: {\"ü\":\"b: c\"}\n\nevent: gap\nid: 9.1\ndata: 1\n\nevent: pu";
        for size in 1..text.len() {
            let mut buffer = Buffer::default();
            let mut events = Vec::new();
            for chunk in text.as_bytes().chunks(size) {
                buffer.bytes.extend_from_slice(chunk);
                while let Some(block) = buffer.split(b"\n\n") {
                    events.extend(parse_event(&block).map(|event| [event.name, event.id, event.data]));
                }
            }
            assert_eq!(events, [["put", "7", "{\"ü\":\"b: c\"}"], ["gap", "9.1", "1"]]);
        }
    }
}
