//! Finds the user that owns a TCP socket of this machine, through sock_diag(7). The kernel answers from its hash table
//! during the call, so a lookup neither blocks nor depends on the number of sockets.

mod reply;

use reply::{HEADER_BYTES, REPLY_BYTES, SOCK_DIAG_BY_FAMILY, SocketInfo};
use rustix::io::Result;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Mutex, PoisonError};

const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_FIN_WAIT1: u8 = 4;
const TCP_LISTEN: u8 = 10;
/// The states of a connection that may be waiting for `accept`: established, SYN received and close wait.
const ACCEPTABLE_STATES: [u8; 3] = [1, 3, 8];
const ANY_STATE: [u8; 4] = [0xff; 4];
/// The index of `lo`. A lookup on it also finds a socket that is bound to that device, as a connection would.
const LOOPBACK_INTERFACE: [u8; 4] = 1_u32.to_ne_bytes();
const NO_COOKIE: [u8; 8] = [0xff; 8];

/// Opened at the first lookup.
static NETLINK_SOCKET: Mutex<Option<OwnedFd>> = Mutex::new(None);

/// Returns the owner of the socket at `client` that is connected to `server`, or `None` if it is no longer known.
pub(super) fn of_client(client: SocketAddr, server: SocketAddr) -> Result<Option<u32>> {
    // If the connection is gone, the kernel describes any listener on the client's port instead.
    Ok(find(client, server)?.filter(|socket| socket.state != TCP_LISTEN).and_then(|socket| socket.uid))
}

/// Returns the id of the v2 cgroup in which the client's socket was created, if the kernel still knows it.
pub(super) fn cgroup_of_client(client: SocketAddr, server: SocketAddr) -> Option<u64> {
    find(client, server).ok()?.filter(|socket| socket.state != TCP_LISTEN)?.cgroup
}

/// Whether the client has written data that the server's kernel has not acknowledged. A FIN counts as one byte.
pub(super) fn has_unsent_data(client: SocketAddr, server: SocketAddr) -> bool {
    matches!(find(client, server), Ok(Some(socket)) if socket.state != TCP_LISTEN && socket.send_queue > 1)
}

/// Whether the client has finished sending, and the server's kernel has acknowledged everything but its FIN.
pub(super) fn awaits_only_fin_ack(client: SocketAddr, server: SocketAddr) -> bool {
    matches!(find(client, server), Ok(Some(SocketInfo { state: TCP_FIN_WAIT1, send_queue: 1, .. })))
}

/// Whether the server has closed its end of a connection, so that no process can read or write it any more.
pub(super) fn is_closed_by_server(client: SocketAddr, server: SocketAddr) -> bool {
    let is_closed = |socket: SocketInfo| {
        socket.state == TCP_LISTEN || !(socket.has_inode || ACCEPTABLE_STATES.contains(&socket.state))
    };
    find(server, client).is_ok_and(|socket| socket.is_none_or(is_closed))
}

/// Returns the owners of the sockets that would accept a connection to a port at 127.0.0.1 or ::1.
pub(super) fn of_listeners(port: u16) -> impl Iterator<Item = u32> {
    let addresses: [(IpAddr, IpAddr); 2] = [
        (Ipv4Addr::LOCALHOST.into(), Ipv4Addr::UNSPECIFIED.into()),
        (Ipv6Addr::LOCALHOST.into(), Ipv6Addr::UNSPECIFIED.into()),
    ];
    let listeners = addresses.into_iter().filter_map(move |(ip, any)| find((ip, port).into(), (any, 0).into()).ok()?);
    listeners.filter_map(|socket| socket.uid)
}

fn find(local: SocketAddr, remote: SocketAddr) -> Result<Option<SocketInfo>> {
    reply::parse(&exchange(&encode_request(local, remote))?)
}

/// Encodes an `inet_diag_req_v2` for one socket.
fn encode_request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let family = if local.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let ports = [local, remote].map(|end| end.port().to_be_bytes()).concat();
    let hosts = [local, remote].map(|end| match end.ip() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    });
    let protocol = [family.as_raw() as u8, IPPROTO_TCP, 0, 0];
    let body = [&protocol[..], &ANY_STATE, &ports, &hosts.concat(), &LOOPBACK_INTERFACE, &NO_COOKIE].concat();
    let length = ((HEADER_BYTES + body.len()) as u32).to_ne_bytes();
    [&length[..], &SOCK_DIAG_BY_FAMILY.to_ne_bytes(), &NLM_F_REQUEST.to_ne_bytes(), &[0; 8], &body].concat()
}

/// Sends a request to the kernel, and returns the start of its reply.
fn exchange(request: &[u8]) -> Result<[u8; REPLY_BYTES]> {
    let open =
        || socket_with(AddressFamily::NETLINK, SocketType::DGRAM, SocketFlags::CLOEXEC, Some(netlink::SOCK_DIAG));
    let mut cached = NETLINK_SOCKET.lock().unwrap_or_else(PoisonError::into_inner);
    // After an error the socket is closed, so that no request reads the reply to another.
    let socket = cached.take().map_or_else(open, Ok)?;
    let mut reply = [0; REPLY_BYTES];
    send(&socket, request, SendFlags::empty())?;
    recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
    *cached = Some(socket);
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn an_open_socket_has_an_owner_and_a_closed_one_has_none() {
        let uid = rustix::process::geteuid().as_raw();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        assert_eq!(of_listeners(server.port()).next(), Some(uid));

        let client = TcpStream::connect(server).unwrap();
        assert!(!is_closed_by_server(client.local_addr().unwrap(), server), "it may still be accepted");
        let (_accepted, address) = listener.accept().unwrap();
        assert_eq!(of_client(address, server), Ok(Some(uid)));
        assert_eq!(of_client(server, "127.0.0.1:1".parse().unwrap()), Ok(None), "a listener is not a client");
        drop(client);
        // A process that another test has just forked may hold a copy of the socket for a moment.
        let is_closed = |_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            of_client(address, server) == Ok(None)
        };
        assert!((0..2000).any(is_closed));
    }
}
