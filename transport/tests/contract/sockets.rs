//! Checks the socket options at both ends of a link, as the kernel reports them.

use crate::harness::{accept, client_tls, endpoint, listen};
use longshore_transport::{DialOptions, dial};
use longshore_wire::Transport;
use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
use socket2::Socket;
use std::collections::HashMap;
use std::net::SocketAddr;

/// The expected limit on unsent bytes in the kernel, which control frames have to wait behind.
const MAX_UNSENT_BYTES: u32 = 64 * 1024;

/// Returns this process's sockets that have `address` at either end, keyed by local and remote address.
fn sockets_at(address: SocketAddr) -> HashMap<(SocketAddr, SocketAddr), Socket> {
    let pidfd = pidfd_open(getpid(), PidfdFlags::empty()).unwrap();
    let fds = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
    let fds: Vec<i32> = fds.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    let copies = fds.into_iter().filter_map(|fd| pidfd_getfd(&pidfd, fd, PidfdGetfdFlags::empty()).ok());
    let connected = copies.filter_map(|copy| {
        let socket = Socket::from(copy);
        let addresses = (socket.local_addr().ok()?.as_socket()?, socket.peer_addr().ok()?.as_socket()?);
        Some((addresses, socket))
    });
    connected.filter(|((local, remote), _)| *local == address || *remote == address).collect()
}

#[tokio::test]
async fn both_ends_set_nodelay_and_the_unsent_limit() {
    for transport in [Transport::Tcp, Transport::Tls, Transport::Ws, Transport::Wss] {
        let listener = listen(transport).await;
        let endpoint = endpoint(transport, listener.local_addr());
        let options = DialOptions::new(client_tls());
        let (dialed, _accepted) = tokio::join!(dial(&endpoint, &options), accept(&listener));
        let _dialed = dialed.unwrap();
        let sockets = sockets_at(listener.local_addr());
        assert_eq!(sockets.len(), 2, "{sockets:?}");
        for ((local, remote), socket) in sockets {
            assert_eq!(socket.tcp_notsent_lowat().unwrap(), MAX_UNSENT_BYTES, "{transport}: {local} to {remote}");
            assert!(socket.tcp_nodelay().unwrap(), "{transport}: {local} to {remote}");
        }
    }
}
