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
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Binds a UDP socket to the wildcard address of `remote`'s address family.
pub(super) fn any(remote: SocketAddr) -> io::Result<UdpSocket> {
    let ip = if remote.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    UdpSocket::bind((ip, 0))
}

/// Returns the source address of packets to `remote`, or `None` if there is no route.
pub(super) fn source(remote: SocketAddr) -> Option<IpAddr> {
    let socket = any(remote).ok()?;
    socket.connect(remote).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Rebinds the endpoint to a new socket whenever the source address changes. Runs until it is cancelled.
pub(super) async fn run(endpoint: Endpoint, remote: SocketAddr, mut present: Option<IpAddr>) {
    let mut looks = tokio::time::interval(LOOK_EVERY);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        looks.tick().await;
        let now = source(remote);
        if now == present {
            continue;
        }
        // Without a route there is no address to migrate to. Record that, so that its return counts as a change.
        let Some(address) = now else {
            tracing::debug!(%remote, "no route to the peer of a QUIC connection");
            present = None;
            continue;
        };
        match any(remote).and_then(|socket| endpoint.rebind(socket)) {
            Ok(()) => {
                tracing::info!(%remote, from = %address, "local address changed; migrated the QUIC connection");
                present = now;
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
        assert_eq!(source("127.0.0.9:9".parse().unwrap()), Some(IpAddr::from(Ipv4Addr::LOCALHOST)));
    }
}
