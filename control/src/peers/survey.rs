//! Probes every discovered address: for an existing cluster before this node bootstraps one, and later for conflicting nodes.

use super::dial::{authenticate, prefer_encrypted};
use super::{Peers, PeersOptions};
use futures_util::future::join_all;
use longshore_spawn::JoinSet;
use longshore_transport::{DialError, DialRace, Link, dial, query_membership};
use longshore_wire::handshake::{Membership, RejectCode};
use longshore_wire::{ClusterUri, Endpoint, NodeId, Transport};
use std::collections::HashSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::{sleep, timeout};

/// How long to wait for another machine to report a closed UDP port.
const UDP_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay before the first search for conflicting nodes, in which the members connect, and the one between later searches.
const FIRST_SEARCH_DELAY: Duration = Duration::from_secs(3);
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// The result of probing one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ProbeResult {
    /// No other control node is there: the connection is refused, or leads back to this node. The next probe may
    /// differ, because a control node may be starting there, or a load balancer may pick another backend.
    NoNode,
    /// A control node without data.
    Empty,
    /// A control node without data that is also bootstrapping a cluster.
    Bootstrapping(NodeId),
    /// A control node that belongs to a cluster.
    Member(NodeId),
    /// The probe was inconclusive, so a cluster may exist. The message names the address.
    Unknown(String),
}

/// This node's own addresses.
pub(crate) struct OwnAddresses<'a> {
    /// The addresses that this node listens on. They are not probed.
    pub(crate) listening: &'a [SocketAddr],
    /// The addresses at which others reach this node. A node behind NAT may be unable to reach them itself.
    pub(crate) advertised: &'a [ClusterUri],
}

impl Peers {
    /// Probes all addresses in `cluster.discovery` concurrently. Returns early if one belongs to a cluster.
    pub(crate) async fn probe_all(&self, own: &OwnAddresses<'_>) -> Vec<ProbeResult> {
        let (endpoints, mut results) = self.resolve_endpoints().await;
        let mut probes = JoinSet::new();
        for endpoint in endpoints {
            if own.listening.contains(&endpoint.address) {
                continue;
            }
            let peers = self.clone();
            let advertised = own.is_advertised(&endpoint);
            probes.spawn(async move { probe(&peers, endpoint, advertised).await });
        }
        while let Some(result) = probes.join_next().await {
            let result = result.unwrap_or_else(|error| ProbeResult::Unknown(error.to_string()));
            let found_cluster = matches!(result, ProbeResult::Member(_));
            results.push(result);
            if found_cluster {
                break;
            }
        }
        results
    }

    /// Resolves the discovery URIs. Returns the distinct endpoints, and an `Unknown` result for each URI that did not
    /// resolve completely.
    async fn resolve_endpoints(&self) -> (HashSet<Endpoint>, Vec<ProbeResult>) {
        let mut resolving = JoinSet::new();
        for uri in self.0.options.uris.clone() {
            let discovery = self.0.options.discovery.clone();
            resolving.spawn(async move { (discovery.resolve(&uri).await, uri) });
        }
        let mut endpoints = HashSet::new();
        let mut unknown = Vec::new();
        for (result, uri) in resolving.join_all().await {
            match result {
                Ok(resolution) => {
                    if resolution.stale {
                        unknown.push(ProbeResult::Unknown(format!("{uri}: DNS resolution is incomplete")));
                    }
                    endpoints.extend(resolution.endpoints);
                }
                Err(error) => unknown.push(ProbeResult::Unknown(error.to_string())),
            }
        }
        (endpoints, unknown)
    }
}

impl OwnAddresses<'_> {
    fn is_advertised(&self, endpoint: &Endpoint) -> bool {
        self.advertised.iter().any(|uri| {
            let transport = uri.transport.unwrap_or(endpoint.transport);
            let port = uri.port.unwrap_or_else(|| transport.default_port());
            let same_host = uri.host == endpoint.host || uri.ip() == Some(endpoint.address.ip());
            same_host && port == endpoint.address.port()
        })
    }
}

/// Regularly dials the control nodes that workers would find, and that this node has no session with. Two Raft groups
/// that each have all their members would otherwise never meet.
pub(super) async fn look_for_conflicts(peers: Peers) {
    sleep(FIRST_SEARCH_DELAY).await;
    loop {
        if peers.me().cluster_id.get().is_some() && peers.0.check_dial_allowed().await.is_ok() {
            let mut endpoints = Vec::from_iter(peers.resolve_endpoints().await.0);
            prefer_encrypted(&mut endpoints, peers.uris());
            join_all(endpoints.into_iter().map(|endpoint| dial_if_unknown(&peers, endpoint))).await;
        }
        sleep(SEARCH_INTERVAL).await;
    }
}

/// Probes first, because a second session with a member would replace the one in use.
async fn dial_if_unknown(peers: &Peers, endpoint: Endpoint) {
    if let ProbeResult::Member(node) = probe(peers, endpoint.clone(), false).await
        && !peers.is_known(node)
        && peers.session(node).is_none()
        && let Some(dialed) = DialRace::new([endpoint], &peers.0.options.dial).next().await
        && let Err(error) = authenticate(peers, dialed, Some(node)).await
    {
        tracing::debug!(%node, %error, "failed to authenticate an unknown control node");
    }
}

/// Probes one endpoint. `advertised` means that it is one of this node's own addresses.
async fn probe(peers: &Peers, endpoint: Endpoint, advertised: bool) -> ProbeResult {
    let options = &peers.0.options.dial;
    if endpoint.transport == Transport::Quic && is_udp_port_closed(endpoint.address).await {
        return ProbeResult::NoNode;
    }
    let link = match dial(&endpoint, options).await {
        Ok(link) => link,
        Err(DialError::Connect { source, .. }) if source.kind() == ErrorKind::ConnectionRefused => {
            return ProbeResult::NoNode;
        }
        Err(_) if advertised => return ProbeResult::NoNode,
        Err(error) => return ProbeResult::Unknown(error.to_string()),
    };
    let other_route = options.other_route(&endpoint, &link);
    let result = query(peers, &endpoint, link).await;
    if matches!(result, ProbeResult::Unknown(_))
        && let Some(options) = other_route
        && let Ok(link) = dial(&endpoint, &options).await
    {
        return query(peers, &endpoint, link).await;
    }
    result
}

/// Asks the node at the other end of `link` whether it belongs to a cluster.
async fn query(peers: &Peers, endpoint: &Endpoint, link: Link) -> ProbeResult {
    let PeersOptions { me, keyring, .. } = &peers.0.options;
    match query_membership(link, me, keyring.credential()).await {
        Ok((node, Membership::Member)) => ProbeResult::Member(node),
        Ok((node, Membership::Bootstrapping)) => ProbeResult::Bootstrapping(node),
        Ok((_, Membership::Empty)) => ProbeResult::Empty,
        Err(error) if error.code() == Some(RejectCode::SelfDialed) => ProbeResult::NoNode,
        Err(error) => {
            peers.note_rejection(endpoint, &error);
            ProbeResult::Unknown(format!("{endpoint}: {error}"))
        }
    }
}

/// Whether nothing listens on this UDP port. QUIC does not detect that, and would wait for a timeout.
async fn is_udp_port_closed(address: SocketAddr) -> bool {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let exchange = async {
        let socket = UdpSocket::bind((any, 0)).await?;
        socket.connect(address).await?;
        socket.send(&[0]).await?;
        socket.recv(&mut [0]).await
    };
    let result: Result<io::Result<usize>, _> = timeout(UDP_PROBE_TIMEOUT, exchange).await;
    matches!(result, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advertised_addresses_are_recognized_by_host_or_ip_and_port() {
        let advertised = ["longshore://203.0.113.5:8143;transport=wss", "longshore://control-1.example.com"];
        let advertised = advertised.map(|uri| uri.parse().unwrap());
        let own = OwnAddresses { listening: &[], advertised: &advertised };
        for (host, address, expected) in [
            ("cluster.example.com", "203.0.113.5:8143", true),
            ("control-1.example.com", "10.0.0.1:8139", true),
            ("control-2.example.com", "10.0.0.2:8139", false),
            ("203.0.113.5", "203.0.113.5:8144", false),
        ] {
            let address = address.parse().unwrap();
            let host = host.to_owned();
            let path = String::new();
            let endpoint = Endpoint { transport: Transport::Tls, address, host, path, tls_verify: None };
            assert_eq!(own.is_advertised(&endpoint), expected, "{endpoint}");
        }
    }
}
