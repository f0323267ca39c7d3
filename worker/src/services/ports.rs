//! Chooses and stores the loopback ports at which a task reaches the services that it uses.

use super::{fin_filter, socket_owner};
use crate::data_dir::{create_private_dir, replace_file};
use rustix::net::sockopt::set_socket_reuseport;
use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::sleep;
use ulid::Ulid;

/// The file in a task's directory that holds the ports of its upstreams.
pub(super) const USED_FILE: &str = "ports.json";
/// The same for the ports on which it serves.
pub(super) const SERVED_FILE: &str = "served-ports.json";
/// Ranges without well-known ports, in order of preference. One is above the default ephemeral range, and one below.
const PORT_RANGES: [Range<u16>; 2] = [62_000..65_000, 13_000..15_000];
const EPHEMERAL_RANGE_FILE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// How many random ports are tried.
const MAX_ATTEMPTS: usize = 100;
/// How often a stored port is tried. A child process holds a copy of its last listener between `fork` and `exec`.
const REBIND_ATTEMPTS: usize = 10;
const REBIND_DELAY: Duration = Duration::from_millis(20);
const LISTEN_BACKLOG: u32 = 1024;

/// A task's ports, by the name in `uses` or `serves`.
pub(super) type Ports = BTreeMap<String, u16>;

/// Reads a task's ports. A missing or corrupt file has none.
pub(super) async fn load(task_dir: &Path, file: &str) -> Ports {
    serde_json::from_slice(&tokio::fs::read(task_dir.join(file)).await.unwrap_or_default()).unwrap_or_default()
}

pub(super) async fn store(task_dir: &Path, file: &'static str, ports: &Ports) -> io::Result<()> {
    let content = serde_json::to_vec(ports)?;
    let dir = task_dir.to_owned();
    let write = move || create_private_dir(&dir).and_then(|()| replace_file(&dir.join(file), &content));
    longshore_spawn::spawn_blocking(write).await.map_err(io::Error::other)?
}

/// Listens on the stored port, or on a new one if there is none or another process has taken it.
pub(super) async fn listen(stored: Option<u16>) -> io::Result<TcpListener> {
    if let Some(port) = stored {
        for _ in 0..REBIND_ATTEMPTS {
            // Another listener of this user would share the port, and get half of the connections.
            let is_taken = socket_owner::of_listeners(port).next().is_some();
            match bind(port, if is_taken { Sharing::Exclusive } else { Sharing::WithReservation }) {
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => sleep(REBIND_DELAY).await,
                result => return result,
            }
        }
    }
    let range = choose_range(&tokio::fs::read_to_string(EPHEMERAL_RANGE_FILE).await.unwrap_or_default());
    for _ in 0..MAX_ATTEMPTS {
        // Random, so that workers that share a machine rarely choose a port that another one has stored.
        let offset = Ulid::generate().random() % u128::from(range.end - range.start);
        match bind(range.start + offset as u16, Sharing::Exclusive) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            result => return result,
        }
    }
    Err(io::Error::other(format!("found no free port from {} to {}", range.start, range.end - 1)))
}

/// Returns a range from which the kernel gives no port to outgoing connections, if there is one.
fn choose_range(ephemeral_range: &str) -> Range<u16> {
    let mut bounds = ephemeral_range.split_whitespace().flat_map(str::parse::<u16>);
    let (first, last) = bounds.next().zip(bounds.next()).unwrap_or_default();
    let [preferred, _] = PORT_RANGES;
    PORT_RANGES.into_iter().find(|range| range.start > last || range.end <= first).unwrap_or(preferred)
}

/// Keeps other users from binding a task's port, and receiving its data, while the worker is down. The socket does not
/// listen, so connections are refused until the worker is back.
pub(crate) fn reserve(port: u16) -> io::Result<TcpSocket> {
    let socket = bound_socket(port, Sharing::WithReservation)?;
    // This option would let any user bind the port, whereas `SO_REUSEPORT` admits only this one.
    socket.set_reuseaddr(false)?;
    Ok(socket)
}

/// Whether a port may already be bound.
#[derive(PartialEq, Eq)]
enum Sharing {
    Exclusive,
    /// A listener and a reservation of the same user may share it.
    WithReservation,
}

fn bind(port: u16, sharing: Sharing) -> io::Result<TcpListener> {
    let socket = bound_socket(port, sharing)?;
    fin_filter::attach(&socket);
    let listener = socket.listen(LISTEN_BACKLOG)?;
    // Admits the guard's reservation.
    set_socket_reuseport(&listener, true)?;
    Ok(listener)
}

fn bound_socket(port: u16, sharing: Sharing) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(sharing == Sharing::WithReservation)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn two_listeners_never_share_a_port() {
        let first = listen(None).await.unwrap();
        let port = first.local_addr().unwrap().port();
        let _reservation = reserve(port).unwrap();
        assert_ne!(listen(Some(port)).await.unwrap().local_addr().unwrap().port(), port);
    }

    #[test]
    fn ports_are_outside_the_ephemeral_range_if_possible() {
        for (ephemeral, start) in
            [("32768\t60999\n", 62_000), ("15000 65535", 13_000), ("1024 65535", 62_000), ("", 62_000)]
        {
            assert_eq!(choose_range(ephemeral).start, start, "{ephemeral}");
        }
    }
}
