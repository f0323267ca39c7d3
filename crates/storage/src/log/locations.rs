//! Maps log indexes to the frames that store them.

use std::collections::BTreeMap;

/// The location of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Location {
    /// The number of the segment that contains the frame.
    pub(super) segment: u64,
    /// The frame's byte offset in that segment.
    pub(super) offset: u64,
    /// The size of the whole frame in bytes.
    pub(super) size: usize,
}

/// A contiguous range of entries in one frame, ending at index `last`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extent {
    pub(super) location: Location,
    /// The log index of the last entry in the range.
    pub(super) last: u64,
}

/// Extents by their first index. A rewritten entry is in a later frame, or later in the same frame.
#[derive(Debug, Default)]
pub(super) struct Locations(BTreeMap<u64, Extent>);

impl Locations {
    /// Records the frame that stores `first..=last`. The range must directly follow the last known entry.
    pub(super) fn add(&mut self, first: u64, last: u64, location: Location) {
        if let Some(mut extent) = self.0.last_entry()
            && extent.get().location == location
            && extent.get().last + 1 == first
        {
            extent.get_mut().last = last;
            return;
        }
        self.0.insert(first, Extent { location, last });
    }

    /// Removes the entries from index `from` on.
    pub(super) fn truncate(&mut self, from: u64) {
        drop(self.0.split_off(&from));
        if let Some(mut extent) = self.0.last_entry()
            && let Some(before) = from.checked_sub(1)
        {
            extent.get_mut().last = extent.get().last.min(before);
        }
    }

    /// Removes the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: u64) {
        let retained = self.0.split_off(&(upto + 1));
        let removed = std::mem::replace(&mut self.0, retained);
        if let Some((_, extent)) = removed.last_key_value()
            && extent.last > upto
        {
            self.0.insert(upto + 1, *extent);
        }
    }

    /// The extents that overlap `from..to`, each with its first index.
    pub(super) fn overlapping(&self, from: u64, to: u64) -> impl Iterator<Item = (u64, Extent)> {
        let start = self.0.range(..=from).next_back().map_or(from, |(first, _)| *first);
        self.0
            .range(start..to.max(start))
            .filter(move |(_, extent)| extent.last >= from)
            .map(|(first, extent)| (*first, *extent))
    }

    /// The total size of the frames that hold entries after `index`, or of all frames for `None`.
    pub(super) fn bytes_after(&self, index: Option<u64>) -> usize {
        self.overlapping(index.map_or(0, |index| index + 1), u64::MAX).map(|(_, extent)| extent.location.size).sum()
    }

    /// The index to purge up to so that at most `max_bytes` of frames remain, or `None` if the log is not larger.
    pub(super) fn purge_point(&self, max_bytes: usize) -> Option<u64> {
        let mut bytes = 0;
        for extent in self.0.values().rev() {
            bytes += extent.location.size;
            if bytes > max_bytes {
                return Some(extent.last);
            }
        }
        None
    }

    /// The oldest segment that holds an entry. Entries with higher indexes are always written later.
    pub(super) fn oldest_segment(&self) -> Option<u64> {
        self.0.first_key_value().map(|(_, extent)| extent.location.segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds the location of a 10-byte frame at `offset`, with 100 offsets per segment.
    fn location(offset: u64) -> Location {
        Location { segment: offset / 100, offset, size: 10 }
    }

    /// The extents that overlap `from..to`, as first index, last index and frame offset.
    fn extents(locations: &Locations, from: u64, to: u64) -> Vec<(u64, u64, u64)> {
        locations.overlapping(from, to).map(|(first, extent)| (first, extent.last, extent.location.offset)).collect()
    }

    #[test]
    fn locations_follow_truncations_and_purges() {
        let mut locations = Locations::default();
        locations.add(5, 5, location(10));
        locations.add(6, 8, location(10));
        locations.add(9, 12, location(120));
        assert_eq!(extents(&locations, 0, 20), [(5, 8, 10), (9, 12, 120)]);
        assert_eq!(extents(&locations, 7, 9), [(5, 8, 10)]);
        assert_eq!(extents(&locations, 12, 13), [(9, 12, 120)]);
        assert_eq!((locations.bytes_after(None), locations.bytes_after(Some(8))), (20, 10));
        assert_eq!((locations.purge_point(20), locations.purge_point(15)), (None, Some(8)));
        locations.truncate(11);
        locations.add(11, 11, location(250));
        locations.purge(6);
        assert_eq!(extents(&locations, 0, 20), [(7, 8, 10), (9, 10, 120), (11, 11, 250)]);
        assert_eq!(locations.oldest_segment(), Some(0));
        locations.purge(10);
        assert_eq!((extents(&locations, 0, 20), locations.oldest_segment()), (vec![(11, 11, 250)], Some(2)));
        locations.truncate(0);
        assert_eq!(locations.oldest_segment(), None);
    }
}
