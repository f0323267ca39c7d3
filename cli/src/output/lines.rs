//! Reassembles lines from chunks that arrive interleaved from many sources.

use std::collections::BTreeMap;

/// The maximum total size of all incomplete lines. Beyond it, a line is printed in parts.
const MAX_BUFFERED_BYTES: usize = 64 * 1024 * 1024;

/// Buffers the incomplete line of each source.
#[derive(Default)]
pub(crate) struct PartialLines<K> {
    /// The bytes of the incomplete line, by source.
    lines: BTreeMap<K, Vec<u8>>,
    /// The total size of all buffered lines.
    bytes: usize,
}

impl<K: Ord + Clone> PartialLines<K> {
    /// Adds a chunk, and returns the lines that it completes.
    pub(crate) fn push(&mut self, source: &K, chunk: &[u8]) -> Vec<u8> {
        let complete = match chunk.iter().rposition(|byte| *byte == b'\n') {
            _ if self.bytes + chunk.len() > MAX_BUFFERED_BYTES => chunk.len(),
            Some(last) => last + 1,
            None => 0,
        };
        let (complete, rest) = chunk.split_at(complete);
        let mut lines = if complete.is_empty() { Vec::new() } else { self.take(source) };
        lines.extend_from_slice(complete);
        if !rest.is_empty() {
            self.bytes += rest.len();
            self.lines.entry(source.clone()).or_default().extend_from_slice(rest);
        }
        lines
    }

    /// Takes a source's incomplete line, which may be empty.
    pub(crate) fn take(&mut self, source: &K) -> Vec<u8> {
        let line = self.lines.remove(source).unwrap_or_default();
        self.bytes -= line.len();
        line
    }

    /// Returns all incomplete lines.
    pub(crate) fn into_incomplete(self) -> impl Iterator<Item = (K, Vec<u8>)> {
        self.lines.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaved_chunks_are_joined_by_source() {
        let mut lines = PartialLines::default();
        let chunks = [(1, "a"), (2, "x"), (1, "b\nc\nd"), (2, ""), (2, "y\n")];
        let completed = chunks.map(|(source, chunk)| String::from_utf8(lines.push(&source, chunk.as_bytes())).unwrap());
        assert_eq!(completed, ["", "", "ab\nc\n", "", "xy\n"]);
        assert_eq!(lines.into_incomplete().collect::<Vec<_>>(), [(1, b"d".to_vec())]);
    }

    #[test]
    fn incomplete_line_is_flushed_when_the_buffer_is_full() {
        let mut lines = PartialLines { bytes: MAX_BUFFERED_BYTES - 3, ..PartialLines::default() };
        assert_eq!(lines.push(&1, b"ab"), b"");
        assert_eq!(lines.push(&1, b"cd"), b"abcd");
    }
}
