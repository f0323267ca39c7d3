//! Migrates a QUIC connection when this machine's address changes, for example from Wi-Fi to a mobile network.
//!
//! The peer learns the new address from the first packet sent from it, but a side that only receives never sends one.
//! The dialer therefore polls the source address that the kernel would use and rebinds to a new socket when it changes,
//! which makes quinn send a packet immediately.

use quinn::Endpoint;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;
use tokio::time::MissedTickBehavior;

/// Interval between checks of the source address. Each check costs four system calls.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Binds a UDP socket to the wildcard address of `remote`'s address family.
pub(super) fn bind_wildcard(remote: SocketAddr) -> io::Result<UdpSocket> {
    let ip = if remote.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((ip, 0))
}

/// Returns the source address of packets to `remote`, or `None` if there is no route.
pub(super) fn source_address(remote: SocketAddr) -> Option<IpAddr> {
    let socket = bind_wildcard(remote).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Rebinds the endpoint to a new socket whenever the source address changes. Runs until it is cancelled.
pub(super) async fn run(endpoint: Endpoint, remote: SocketAddr, mut current_source: Option<IpAddr>) {
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let new_source = source_address(remote);
        if new_source == current_source {
            continue;
        }
        // Without a route there is no address to migrate to. Record that, so that its return counts as a change.
        let Some(address) = new_source else {
            tracing::debug!(%remote, "no route to the peer of a QUIC connection");
            current_source = None;
            continue;
        };
        match bind_wildcard(remote).and_then(|socket| endpoint.rebind(socket)) {
            Ok(()) => {
                tracing::info!(%remote, from = %address, "local address changed; migrated the QUIC connection");
                current_source = new_source;
            }
            Err(error) => {
                tracing::warn!(%remote, %error, "failed to migrate the QUIC connection to the new local address")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_source_address_follows_the_route() {
        assert_eq!(source_address("127.0.0.9:9".parse().unwrap()), Some(IpAddr::from(Ipv4Addr::LOCALHOST)));
    }
}
