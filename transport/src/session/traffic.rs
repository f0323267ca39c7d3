//! Byte counters for session traffic.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counts the bytes of all frames. Sessions that are started with clones of the same options share the counters.
#[derive(Debug, Default)]
pub struct Traffic {
    received: Counters,
    sent: Counters,
}

/// The counters for one direction. `bulk` is stream data, and `control` is everything else, including frame headers.
#[derive(Debug, Default)]
struct Counters {
    /// Bytes of frame headers and of all frames other than stream data.
    control: AtomicU64,
    /// Bytes of stream data.
    bulk: AtomicU64,
}

impl Counters {
    fn add(&self, control: usize, bulk: usize) {
        self.control.fetch_add(control as u64, Relaxed);
        if bulk > 0 {
            self.bulk.fetch_add(bulk as u64, Relaxed);
        }
    }
}

impl Traffic {
    /// Adds received bytes to the counters: `bulk` bytes of stream data, and `control` bytes of everything else.
    pub(super) fn record_received(&self, control: usize, bulk: usize) {
        self.received.add(control, bulk);
    }

    /// Adds sent bytes to the counters: `bulk` bytes of stream data, and `control` bytes of everything else.
    pub(super) fn record_sent(&self, control: usize, bulk: usize) {
        self.sent.add(control, bulk);
    }

    /// Returns each counter as direction (`received` or `sent`), kind (`bulk` or `control`) and bytes.
    pub fn counts(&self) -> [(&'static str, &'static str, u64); 4] {
        let bytes = |counter: &AtomicU64| counter.load(Relaxed);
        [
            ("received", "control", bytes(&self.received.control)),
            ("received", "bulk", bytes(&self.received.bulk)),
            ("sent", "control", bytes(&self.sent.control)),
            ("sent", "bulk", bytes(&self.sent.bulk)),
        ]
    }
}
