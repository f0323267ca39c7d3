//! Detects generations of a followed log that were deleted before the reader reached them.
//!
//! A deleted file leaves no trace, so generations are recorded while they exist. Each is identified by its first bytes,
//! which survive a rename, a copy and compression. Generations that start with the same bytes count as one.

use std::collections::VecDeque;

/// The number of leading bytes that identify a generation.
pub(super) const HEAD_BYTES: usize = 1024;
/// Limits the memory for recorded generations. No usual rotation keeps this many.
const MAX_GENERATIONS: usize = 1024;

/// Log data that was deleted unread.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Missed {
    pub(super) files: u64,
    /// A lower bound on the size of those files.
    pub(super) bytes: u64,
    /// Whether further generations may have been created and deleted between two observations.
    pub(super) may_be_more: bool,
}

/// The generations that were seen, oldest first.
#[derive(Default)]
pub(super) struct SeenGenerations {
    generations: VecDeque<Seen>,
    pub(super) missed: Missed,
}

struct Seen {
    head: Vec<u8>,
    length: u64,
    /// Whether the reader has yet to reach the generation.
    is_ahead: bool,
}

impl Seen {
    /// Either head may be shorter, because the file was still being written.
    fn matches(&self, head: &[u8]) -> bool {
        self.head.starts_with(head) || head.starts_with(&self.head)
    }
}

impl SeenGenerations {
    pub(super) fn contains(&self, head: &[u8]) -> bool {
        self.generations.iter().any(|seen| seen.matches(head))
    }

    /// Records that a generation exists. New ones must be recorded oldest first.
    pub(super) fn record(&mut self, head: &[u8], length: u64) {
        if let Some(seen) = self.generations.iter_mut().rfind(|seen| seen.matches(head)) {
            seen.length = seen.length.max(length);
            if head.len() > seen.head.len() {
                seen.head = head.to_vec();
            }
        } else if !head.is_empty() {
            if self.generations.len() >= MAX_GENERATIONS {
                self.skip_until(1);
                self.generations.pop_front();
            }
            self.generations.push_back(Seen { head: head.to_vec(), length, is_ahead: true });
        }
    }

    /// Records that the reader has started the generation with this head. It will never read the earlier ones.
    pub(super) fn start_reading(&mut self, head: &[u8]) {
        let head = &head[..head.len().min(HEAD_BYTES)];
        match self.generations.iter().position(|seen| seen.is_ahead && seen.matches(head)) {
            Some(index) => {
                self.skip_until(index);
                self.generations[index].is_ahead = false;
            }
            None => {
                self.record(head, 0);
                if let Some(seen) = self.generations.iter_mut().rfind(|seen| seen.matches(head)) {
                    seen.is_ahead = false;
                }
            }
        }
    }

    /// The size of the generations that the reader has not reached.
    pub(super) fn bytes_ahead(&self) -> u64 {
        self.generations.iter().filter(|seen| seen.is_ahead).map(|seen| seen.length).sum()
    }

    /// Counts the unread generations before `index` as missed.
    fn skip_until(&mut self, index: usize) {
        for seen in self.generations.range_mut(..index).filter(|seen| seen.is_ahead) {
            seen.is_ahead = false;
            self.missed.files += 1;
            self.missed.bytes += seen.length;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generations_that_the_reader_skips_are_missed() {
        let mut seen = SeenGenerations::default();
        seen.start_reading(b"first");
        for (head, length) in [("first line", 10), ("sec", 3), ("second", 20), ("", 0), ("third", 30), ("fourth", 40)] {
            seen.record(head.as_bytes(), length);
        }
        assert_eq!((seen.bytes_ahead(), &seen.missed), (90, &Missed::default()));
        seen.start_reading(b"fourth line");
        seen.record(b"fifth", 5);
        seen.start_reading(b"fifth");
        assert_eq!((seen.bytes_ahead(), seen.missed), (0, Missed { files: 2, bytes: 50, may_be_more: false }));
    }
}
