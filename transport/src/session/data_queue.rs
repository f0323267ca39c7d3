//! The queue of outgoing stream data, which serves streams round-robin. Pure logic without IO.
//!
//! A full queue takes 8 s to drain at 256 kbit/s. In arrival order, each round trip of a database query would wait that
//! long behind a download.

use super::stream_state::credit_cost;
use bytes::Bytes;
use longshore_wire::frame::MIN_FRAME_COST_BYTES;
use std::collections::{BTreeMap, VecDeque};
use tokio::sync::OwnedSemaphorePermit;

/// Capacity for streams that have little queued, so that they need not wait for permits behind bulk transfers.
const RESERVE_BYTES: u32 = 128 * 1024;
/// A stream may take this fraction of the free reserve. Large frames therefore always leave room for smaller ones.
const RESERVE_SHARES: u32 = 4;

/// A queued chunk of stream data.
pub(super) struct DataFrame {
    /// The id of the stream that the data belongs to.
    pub(super) stream: u32,
    /// The payload, or `None` to mark the end of the stream.
    pub(super) bytes: Option<Bytes>,
    /// The frame's share of the queue capacity, released on drop. A frame without one uses the reserve.
    pub(super) permit: Option<OwnedSemaphorePermit>,
}

/// The queued frames of all streams of a session. Each stream's frames stay in order.
#[derive(Default)]
pub(super) struct DataQueue {
    /// The streams that have queued frames, by id.
    backlogs: BTreeMap<u32, Backlog>,
    /// The same streams, in the order in which they are served.
    turns: VecDeque<u32>,
    /// The total cost of the frames without a permit.
    used_reserve: u32,
}

#[derive(Default)]
struct Backlog {
    frames: VecDeque<DataFrame>,
    cost: u32,
}

impl DataFrame {
    fn cost(&self) -> u32 {
        self.bytes.as_ref().map_or(0, |bytes| credit_cost(bytes.len()))
    }
}

impl DataQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// Whether a stream may queue a frame of `length` bytes without a permit.
    pub(super) fn fits_reserve(&self, stream: u32, length: usize) -> bool {
        let queued = self.backlogs.get(&stream).map_or(0, |backlog| backlog.cost);
        queued + credit_cost(length) <= RESERVE_BYTES.saturating_sub(self.used_reserve) / RESERVE_SHARES
    }

    pub(super) fn push(&mut self, frame: DataFrame) {
        let backlog = self.backlogs.entry(frame.stream).or_default();
        if backlog.frames.is_empty() {
            self.turns.push_back(frame.stream);
        }
        if frame.permit.is_none() {
            self.used_reserve += frame.cost();
        }
        backlog.cost += frame.cost();
        backlog.frames.push_back(frame);
    }

    /// Dequeues the next stream's oldest frame, or about its first `max_bytes`.
    pub(super) fn pop(&mut self, max_bytes: usize) -> Option<DataFrame> {
        let stream = self.turns.pop_front()?;
        let backlog = self.backlogs.get_mut(&stream)?;
        let mut frame = backlog.frames.pop_front()?;
        let uses_reserve = frame.permit.is_none();
        // A part below the minimum cost of a frame would need more credit than was deducted.
        let min_part = MIN_FRAME_COST_BYTES as usize;
        let count = max_bytes.max(min_part);
        if let Some(bytes) = &mut frame.bytes
            && bytes.len().saturating_sub(count) >= min_part
        {
            let rest = DataFrame { stream, bytes: Some(bytes.split_off(count)), permit: frame.permit.take() };
            backlog.frames.push_front(rest);
        }
        if uses_reserve {
            self.used_reserve -= frame.cost();
        }
        backlog.cost -= frame.cost();
        if backlog.frames.is_empty() {
            self.backlogs.remove(&stream);
        } else {
            self.turns.push_back(stream);
        }
        Some(frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(stream: u32, length: Option<usize>) -> DataFrame {
        DataFrame { stream, bytes: length.map(|length| vec![0; length].into()), permit: None }
    }

    #[test]
    fn streams_take_turns_and_finish_after_their_data() {
        let mut queue = DataQueue::default();
        for (stream, length) in [(1, Some(2100)), (1, None), (3, Some(10)), (3, None)] {
            queue.push(frame(stream, length));
        }
        let frames = std::iter::from_fn(|| queue.pop(1000));
        let sent: Vec<_> = frames.map(|frame| (frame.stream, frame.bytes.map(|bytes| bytes.len()))).collect();
        assert_eq!(sent, [(1, Some(1000)), (3, Some(10)), (1, Some(1100)), (3, None), (1, None)]);
        assert_eq!((queue.used_reserve, queue.backlogs.len()), (0, 0));
    }

    #[test]
    fn the_reserve_is_bounded_and_keeps_room_for_smaller_frames() {
        let mut queue = DataQueue::default();
        for length in [16_384, 2000, 1] {
            assert!(queue.fits_reserve(0, length), "{length}");
            for stream in 1..1000 {
                while queue.fits_reserve(stream, length) {
                    queue.push(frame(stream, Some(length)));
                }
            }
            assert!(queue.used_reserve <= RESERVE_BYTES);
        }
    }
}
