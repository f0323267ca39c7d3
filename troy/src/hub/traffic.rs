//! Detects whether bytes move on TCP connections, including those that a client library owns.
//!
//! The counters come from sock_diag(7). A sent byte counts when the peer has acknowledged it, not when it is written.

mod dump;

use dump::{HEADER_BYTES, INET_DIAG_INFO, SOCK_DIAG_BY_FAMILY, Totals};
use rustix::io::Result;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};
use std::cell::RefCell;

/// Fewer bytes between two readings are not progress. A keep-alive and its response stay below this, even with TLS.
const MIN_PROGRESS_BYTES: u64 = 256;
/// `NLM_F_REQUEST | NLM_F_DUMP`
const DUMP_REQUEST: u16 = 0x301;
const IPPROTO_TCP: u8 = 6;
/// The TCP states in which data can move: established, FIN-WAIT-1, FIN-WAIT-2 and CLOSE-WAIT.
const OPEN_STATES: u32 = 1 << 1 | 1 << 4 | 1 << 5 | 1 << 8;
/// The kernel sends a dump in parts of at most this size.
const REPLY_BYTES: usize = 32 << 10;

/// The bytes that were written to a socket, by whether the peer's kernel has acknowledged them.
#[derive(Clone, Copy, Default)]
pub(crate) struct SentBytes {
    pub(crate) acknowledged: u64,
    pub(crate) unacknowledged: u64,
}

impl SentBytes {
    /// Returns a lower bound on the transferred part of `flushed_bytes`. Protocol overhead and later writes lower it.
    pub(crate) fn transferred(self, flushed_bytes: u64) -> u64 {
        flushed_bytes.saturating_sub(self.unacknowledged)
    }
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

    /// Returns `None` without an open connection or socket diagnostics.
    pub(crate) fn sent_bytes(&self) -> Option<SentBytes> {
        let totals = self.read();
        (!totals.is_empty()).then(|| SentBytes {
            acknowledged: totals.values().map(|counters| counters.acknowledged).sum(),
            unacknowledged: totals.values().map(|counters| counters.unacknowledged).sum(),
        })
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
            if dump::parse_part(&reply[..length], totals)?.is_break() {
                return Ok(());
            }
        }
    }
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
