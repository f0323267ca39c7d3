//! An in-memory link, for tests and for two nodes in one process.

use crate::link::{Carrier, Link, LinkInfo};

/// Bytes that one end may write before the other reads. Comparable to a socket buffer.
const BUFFER: usize = 64 * 1024;

/// Creates both ends of an in-memory link.
pub fn memory_pair() -> (Link, Link) {
    let (a, b) = tokio::io::duplex(BUFFER);
    let info = LinkInfo { carrier: Carrier::Memory, remote: None, exporter: None, certified: false };
    (Link::new(a, info.clone()), Link::new(b, info))
}
