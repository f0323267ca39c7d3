//! The newest items of a stream, for readers that resume: key changes and membership events. It is not part of snapshots.

use imbl::Vector;

/// Most items. Moving 10,000 workers makes 20,000 membership events at once.
pub(crate) const MAX_ITEMS: usize = 65_536;
/// Most bytes that they may hold.
pub(crate) const MAX_BYTES: usize = 16 * 1024 * 1024;

/// What a [`History`] holds.
pub trait HistoryItem: Clone {
    /// Rises from item to item.
    type Position: Ord + Copy + std::fmt::Debug;

    /// Its place in the stream.
    fn position(&self) -> Self::Position;

    /// The memory that keeping it may cost.
    fn bytes(&self) -> usize;
}

/// Bounded by count and by bytes. A clone is cheap.
#[derive(Debug, Clone)]
pub struct History<T: HistoryItem> {
    items: Vector<T>,
    bytes: usize,
    start: T::Position,
}

impl<T: HistoryItem> History<T> {
    /// An empty history. Its first item comes after this position.
    pub fn new(start: T::Position) -> Self {
        Self { items: Vector::new(), bytes: 0, start }
    }

    /// Adds an item, and drops the oldest ones beyond the limits.
    pub fn push(&mut self, item: T) {
        self.bytes += item.bytes();
        self.items.push_back(item);
        while self.items.len() > MAX_ITEMS || self.bytes > MAX_BYTES {
            let Some(oldest) = self.items.pop_front() else { break };
            self.bytes -= oldest.bytes();
            self.start = oldest.position();
        }
    }

    /// Every item after this position is kept.
    pub const fn start(&self) -> T::Position {
        self.start
    }

    /// The items after a position, oldest first; `None` if some of them are gone.
    pub fn after(&self, position: T::Position) -> Option<impl Iterator<Item = &T>> {
        (position >= self.start).then(|| {
            let found = self.items.binary_search_by_key(&position, T::position);
            self.items.focus().narrow(found.map_or_else(|next| next, |at| at + 1)..).into_iter()
        })
    }
}
