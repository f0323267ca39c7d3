//! Parses a sock_diag(7) dump of TCP sockets.

use rustix::io::{Errno, Result};
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The sizes of `nlmsghdr` and `inet_diag_msg`.
pub(super) const HEADER_BYTES: usize = 16;
const SOCKET_BYTES: usize = 72;
/// The offsets of `idiag_wqueue` and `idiag_inode` in `inet_diag_msg`.
const SEND_QUEUE_OFFSET: usize = 60;
const INODE_OFFSET: usize = 68;
/// The offsets of `tcpi_bytes_acked` and `tcpi_bytes_received` in `tcp_info`.
const COUNTER_OFFSETS: [usize; 2] = [120, 128];
pub(super) const SOCK_DIAG_BY_FAMILY: u16 = 20;
pub(super) const INET_DIAG_INFO: u16 = 2;

/// The counters of each socket, by inode.
pub(super) type Totals = BTreeMap<u32, Counters>;

#[derive(Clone, Copy)]
pub(super) struct Counters {
    /// The bytes that have moved in both directions.
    pub(super) moved: u64,
    pub(super) acknowledged: u64,
    pub(super) unacknowledged: u64,
}

/// Adds the sockets in one part of a dump to `totals`. Breaks at the end of the dump.
pub(super) fn parse_part(part: &[u8], totals: &mut Totals) -> Result<ControlFlow<()>> {
    let mut rest = part;
    while !rest.is_empty() {
        if field(rest, 4).map(u16::from_ne_bytes) != Some(SOCK_DIAG_BY_FAMILY) {
            // `NLMSG_DONE` or `NLMSG_ERROR`
            return Ok(ControlFlow::Break(()));
        }
        let length = field(rest, 0).map_or(0, u32::from_ne_bytes) as usize;
        totals.extend(parse_socket(rest.get(HEADER_BYTES..length).ok_or(Errno::BADMSG)?));
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(ControlFlow::Continue(()))
}

/// Returns the inode and the counters in an `inet_diag_msg` and its attributes.
fn parse_socket(message: &[u8]) -> Option<(u32, Counters)> {
    let inode = u32::from_ne_bytes(field(message, INODE_OFFSET)?);
    let unacknowledged = u32::from_ne_bytes(field(message, SEND_QUEUE_OFFSET)?).into();
    let mut attributes = message.get(SOCKET_BYTES..)?;
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let payload = attributes.get(4..length)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == INET_DIAG_INFO {
            let [acked, received] = COUNTER_OFFSETS.map(|offset| field(payload, offset).map(u64::from_ne_bytes));
            let acknowledged = acked?;
            let moved = acknowledged.saturating_add(received?);
            return Some((inode, Counters { moved, acknowledged, unacknowledged }));
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
