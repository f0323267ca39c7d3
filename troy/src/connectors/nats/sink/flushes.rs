//! Determines which published bytes have left the client library's buffer.
//!
//! `Client::flush` returns at once if the socket is so full that the library could not write a single byte. A flush
//! therefore counts only after the socket has had room, and another flush has returned.

use crate::hub::SentBytes;

/// The flushes of one connection. Offsets count the bytes of all published messages.
#[derive(Default)]
pub(super) struct Flushes {
    /// The messages up to this offset have been written to the socket.
    confirmed_offset: u64,
    pending: Option<PendingFlush>,
}

struct PendingFlush {
    offset: u64,
    /// The socket has had room once the peer has acknowledged this many bytes.
    writable_at: u64,
    was_writable: bool,
}

impl Flushes {
    /// Records a flush of the messages up to `offset`, and the socket's counters after it. Returns the offset up to
    /// which messages are known to be written. The library must get time to write between two calls.
    pub(super) fn record(&mut self, offset: u64, sent: SentBytes) -> u64 {
        if let Some(flush) = self.pending.take_if(|flush| flush.was_writable) {
            self.confirmed_offset = flush.offset;
        }
        if offset > self.confirmed_offset {
            // The kernel limits memory, not payload, so a socket can still be full after most of its bytes have left.
            let writable_at = sent.acknowledged + sent.unacknowledged;
            let flush = self.pending.get_or_insert(PendingFlush { offset, writable_at, was_writable: false });
            // The kernel does not read its two counters atomically, so `writable_at` can be out of reach.
            flush.was_writable = sent.acknowledged >= flush.writable_at || sent.unacknowledged == 0;
        }
        self.confirmed_offset
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(acknowledged: u64, unacknowledged: u64) -> SentBytes {
        SentBytes { acknowledged, unacknowledged }
    }

    #[test]
    fn a_flush_counts_only_after_the_socket_has_had_room() {
        let mut flushes = Flushes::default();
        for offset in [1000, 2000, 3000] {
            assert_eq!(flushes.record(offset, sent(0, 1000)), 0);
        }
        assert_eq!(flushes.record(3000, sent(900, 100)), 0);
        assert_eq!(flushes.record(3000, sent(1000, 2000)), 0);
        assert_eq!(flushes.record(3000, sent(2000, 1000)), 1000);
        assert_eq!(flushes.record(3000, sent(3000, 0)), 1000);
        assert_eq!(flushes.record(3000, sent(3000, 0)), 3000);
    }

    #[test]
    fn an_empty_socket_confirms_a_flush_despite_inconsistent_counters() {
        let mut flushes = Flushes::default();
        flushes.record(1000, sent(1000, 1000));
        flushes.record(1000, sent(1000, 0));
        assert_eq!(flushes.record(1000, sent(1000, 0)), 1000);
    }
}
