//! Splits a body into lines and server-sent events (WHATWG HTML §9.2, with the line ends that the API writes).

use bytes::{Bytes, BytesMut};

/// A server-sent event.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct Event<T> {
    /// The event's type.
    pub name: String,
    /// Send it as `Last-Event-ID` to resume after this event. Empty if the event has none.
    pub id: String,
    /// The data.
    pub data: T,
}

/// Received bytes that are not consumed yet.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    pub(super) bytes: BytesMut,
    /// No delimiter starts before this offset.
    searched: usize,
}

impl Buffer {
    /// Removes everything up to and including the next delimiter.
    pub(super) fn split(&mut self, delimiter: &[u8]) -> Option<Bytes> {
        let Some(at) = self.bytes[self.searched..].windows(delimiter.len()).position(|bytes| bytes == delimiter) else {
            self.searched = self.bytes.len().saturating_sub(delimiter.len());
            return None;
        };
        Some(self.bytes.split_to(std::mem::take(&mut self.searched) + at + delimiter.len()).freeze())
    }

    pub(super) fn take(&mut self) -> Bytes {
        std::mem::take(self).bytes.freeze()
    }
}

/// `None` for a comment.
pub(super) fn event(block: &[u8]) -> Option<Event<String>> {
    let (text, mut event, mut data) = (String::from_utf8_lossy(block), Event::<String>::default(), Vec::new());
    for (field, value) in text.lines().filter_map(|line| line.split_once(':')) {
        let value = value.strip_prefix(' ').unwrap_or(value);
        match field {
            "event" => event.name = value.to_owned(),
            "id" => event.id = value.to_owned(),
            "data" => data.push(value),
            _ => (),
        }
    }
    (!data.is_empty()).then(|| Event { data: data.join("\n"), ..event })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_whole_however_they_are_cut() {
        let text = ": hello\n\nevent: put\nid: 7\ndata: {\"ü\":\"b: c\"}\n\nevent: gap\nid: 9.1\ndata: 1\n\nevent: pu";
        for size in 1..text.len() {
            let (mut buffer, mut seen) = (Buffer::default(), Vec::new());
            for piece in text.as_bytes().chunks(size) {
                buffer.bytes.extend_from_slice(piece);
                while let Some(block) = buffer.split(b"\n\n") {
                    seen.extend(event(&block).map(|event| [event.name, event.id, event.data]));
                }
            }
            assert_eq!(seen, [["put", "7", "{\"ü\":\"b: c\"}"], ["gap", "9.1", "1"]]);
        }
    }
}
