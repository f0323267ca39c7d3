//! A bounded buffer of a stream's newest items, from which readers can resume. Used for key changes and membership
//! events, and not included in snapshots.

use imbl::Vector;

/// Maximum number of retained items. Must absorb bursts: moving 10,000 workers produces 20,000 membership events at
/// once.
pub(crate) const MAX_ITEMS: usize = 65_536;
/// Limit on the total size of the items.
pub(crate) const MAX_BYTES: usize = 16 * 1024 * 1024;

/// An item that can be stored in a [`History`].
pub trait HistoryItem: Clone {
    /// Increases from one item to the next.
    type Position: Ord + Copy + std::fmt::Debug;

    /// The item's position in the stream.
    fn position(&self) -> Self::Position;

    /// An upper bound on the memory that retaining the item uses.
    fn bytes(&self) -> usize;
}

/// The newest items of a stream, bounded by count and by bytes. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct History<T: HistoryItem> {
    items: Vector<T>,
    /// The total size of the items.
    bytes: usize,
    /// The position after which all items are retained.
    start: T::Position,
}

impl<T: HistoryItem> History<T> {
    /// Creates an empty history whose first item will come after `start`.
    pub fn new(start: T::Position) -> Self {
        Self { items: Vector::new(), bytes: 0, start }
    }

    /// Appends an item, and evicts the oldest items that exceed the limits.
    pub fn push(&mut self, item: T) {
        self.bytes += item.bytes();
        self.items.push_back(item);
        while self.items.len() > MAX_ITEMS || self.bytes > MAX_BYTES {
            let Some(oldest) = self.items.pop_front() else { break };
            self.bytes -= oldest.bytes();
            self.start = oldest.position();
        }
    }

    /// The position after which all items are retained.
    pub const fn start(&self) -> T::Position {
        self.start
    }

    /// The items after `position`, oldest first; `None` if some of them were evicted.
    pub fn after(&self, position: T::Position) -> Option<impl Iterator<Item = &T>> {
        if position < self.start {
            return None;
        }
        let first = match self.items.binary_search_by_key(&position, T::position) {
            Ok(index) => index + 1,
            Err(index) => index,
        };
        Some(self.items.focus().narrow(first..).into_iter())
    }
}
