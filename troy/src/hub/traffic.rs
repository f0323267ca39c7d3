//! Detects whether bytes move on TCP connections, including those that a client library owns.
//!
//! The counters come from sock_diag(7). A sent byte counts when the peer has acknowledged it, not when it is written.

use rustix::io::{Errno, Result};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Fewer bytes between two readings are not progress. A keep-alive and its response stay below this, even with TLS.
const MIN_PROGRESS_BYTES: u64 = 256;
/// The sizes of `nlmsghdr` and `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const SOCKET_BYTES: usize = 72;
/// The offsets of `idiag_wqueue` and `idiag_inode` in `inet_diag_msg`.
const SEND_QUEUE_OFFSET: usize = 60;
const INODE_OFFSET: usize = 68;
/// The offsets of `tcpi_bytes_acked` and `tcpi_bytes_received` in `tcp_info`.
const COUNTER_OFFSETS: [usize; 2] = [120, 128];
const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST | NLM_F_DUMP`
const DUMP_REQUEST: u16 = 0x301;
const IPPROTO_TCP: u8 = 6;
const INET_DIAG_INFO: u16 = 2;
/// The TCP states in which data can move: established, FIN-WAIT-1, FIN-WAIT-2 and CLOSE-WAIT.
const OPEN_STATES: u32 = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8;
/// The kernel sends a dump in parts of at most this size.
const REPLY_BYTES: usize = 32 << 10;

/// The counters of each socket, by inode.
type Totals = BTreeMap<u32, Counters>;

#[derive(Clone, Copy)]
struct Counters {
    /// The bytes that have moved in both directions.
    moved: u64,
    unacknowledged: u64,
}

/// Selects a TCP connection by its ports.
pub(crate) struct Traffic {
    local_port: u16,
    peer_port: u16,
    last_reading: RefCell<Option<Totals>>,
}

impl Traffic {
    pub(crate) fn between(local_port: u16, peer_port: u16) -> Self {
        Self { local_port, peer_port, last_reading: RefCell::default() }
    }

    /// The written bytes that the peer has not acknowledged. `None` without an open connection or socket diagnostics.
    pub(crate) fn unacknowledged_bytes(&self) -> Option<u64> {
        self.read().values().map(|counters| counters.unacknowledged).reduce(|sum, bytes| sum + bytes)
    }

    /// Whether data has moved since the previous call. False for the first call, and without socket diagnostics.
    pub(super) fn has_moved(&self) -> bool {
        let totals = self.read();
        let Some(previous) = self.last_reading.replace(Some(totals.clone())) else { return false };
        let moved_before = |inode| previous.get(inode).map_or(0, |counters| counters.moved);
        totals.iter().any(|(inode, counters)| counters.moved >= moved_before(inode) + MIN_PROGRESS_BYTES)
    }

    fn read(&self) -> Totals {
        let mut totals = Totals::new();
        for family in [AddressFamily::INET, AddressFamily::INET6] {
            // A kernel without IPv6 still reports the other family.
            let _ = self.read_totals(family, &mut totals);
        }

        totals
    }

    fn read_totals(&self, family: AddressFamily, totals: &mut Totals) -> Result<()> {
        // `inet_diag_req_v2`. A dump is filtered by the ports, and ignores the 44 bytes after them.
        let selector = [family.as_raw() as u8, IPPROTO_TCP, 1 << (INET_DIAG_INFO - 1), 0];
        let ports = [self.local_port, self.peer_port].map(u16::to_be_bytes).concat();
        let body = [&selector[..], &OPEN_STATES.to_ne_bytes(), &ports, &[0; 44]].concat();
        let length = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes();
        let request =
            [&length[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes(), &DUMP_REQUEST.to_ne_bytes(), &[0; 8], &body].concat();
        let socket =
            socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG))?;
        send(&socket, &request, SendFlags::empty())?;
        let mut reply = vec![0; REPLY_BYTES];
        loop {
            // The kernel queues each part during the previous call, so this never has to wait.
            let (length, _) = recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
            let mut rest = &reply[..length];
            while !rest.is_empty() {
                if field(rest, 4).map(u16::from_ne_bytes) != Some(SOCK_DIAG_BY_FAMILY) {
                    // `NLMSG_DONE` or `NLMSG_ERROR`
                    return Ok(());
                }
                let length = field(rest, 0).map_or(0, u32::from_ne_bytes) as usize;
                totals.extend(parse_socket(rest.get(HEADER_BYTES..length).ok_or(Errno::BADMSG)?));
                rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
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
            return Some((inode, Counters { moved: acked? + received?, unacknowledged }));
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn data_in_either_direction_is_progress_but_a_keep_alive_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let client = TcpStream::connect(address).unwrap();
        let server = listener.accept().unwrap().0;
        let local_port = client.local_addr().unwrap().port();
        let transfer = |mut from: &TcpStream, mut to: &TcpStream, length: usize| {
            from.write_all(&vec![0; length]).unwrap();
            to.read_exact(&mut vec![0; length]).unwrap();
        };
        let traffic = Traffic::between(local_port, address.port());
        assert!(!traffic.has_moved());
        for (sent, received, is_progress) in [(1000, 2, true), (2, 2, false), (2, 1000, true)] {
            transfer(&client, &server, sent);
            // The response carries the acknowledgement.
            transfer(&server, &client, received);
            assert_eq!(traffic.has_moved(), is_progress, "{sent} bytes sent, {received} received");
        }
    }
}
