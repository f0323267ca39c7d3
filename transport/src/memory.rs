//! An in-memory link, for tests and for two nodes in one process.

use crate::link::{Carrier, Link, LinkInfo};

/// Bytes that one end may write before the other reads. Comparable to a socket buffer.
const BUFFER_BYTES: usize = 64 * 1024;

/// Creates both ends of an in-memory link.
pub fn memory_pair() -> (Link, Link) {
    let (a, b) = tokio::io::duplex(BUFFER_BYTES);
    let info = LinkInfo { carrier: Carrier::Memory, remote: None, exporter: None, cert_verified: false };
    (Link::new(a, info.clone()), Link::new(b, info))
}
