//! Tells the cluster at which addresses the workers of the site can reach this one.

use super::Site;
use crate::socket::CurrentSession;
use longshore_wire::service::ServiceDirectory;
use longshore_wire::{ClusterUri, Transport, class, encode};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use sysinfo::Networks;
use tokio::sync::watch;
use tokio::time::sleep;

/// The maximum number of addresses that a wildcard stands for.
const MAX_ADDRESSES: usize = 4;
/// How often the addresses behind a wildcard are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Prefixes of the names of interfaces that usually lead to containers, virtual machines or a VPN, not to the site.
const VIRTUAL_INTERFACES: [&str; 11] =
    ["docker", "br-", "veth", "virbr", "cni", "podman", "flannel", "lxc", "tun", "wg", "tailscale"];

/// Announces the addresses of the listener that is bound to `bound`, in each session and after each change.
pub(super) async fn announce(bound: SocketAddr, site: Site, mut owner_session: watch::Receiver<CurrentSession>) {
    let is_wildcard = bound.ip().is_unspecified();
    let mut announced = Vec::new();
    loop {
        let session = owner_session.borrow_and_update().clone();
        match session {
            Ok(session) => {
                let addresses = if is_wildcard { machine_addresses(bound.ip()).await } else { vec![bound.ip()] };
                let uris: Vec<ClusterUri> = addresses.iter().map(|ip| uri(*ip, bound.port())).collect();
                if uris != announced && session.notify(class::SERVICE_ADDRESSES, encode(&uris)).await.is_ok() {
                    announced = uris;
                }
            }
            Err(_) if is_wildcard => site.dial_users(),
            Err(_) => {}
        }
        tokio::select! {
            changed = owner_session.changed() => match changed {
                Ok(()) => announced.clear(),
                Err(_) => return,
            },
            () = sleep(POLL_INTERVAL), if is_wildcard => {}
        }
    }
}

/// Announces in each session that this worker does not listen, in case it did before its restart. Addresses matter only within
/// a site, so a worker without one sends nothing.
pub(super) async fn announce_none(
    mut directory: watch::Receiver<Arc<ServiceDirectory>>,
    mut owner_session: watch::Receiver<CurrentSession>,
) {
    while directory.wait_for(|directory| directory.site.is_some()).await.is_ok() {
        let session = owner_session.borrow_and_update().clone();
        if let Ok(session) = session {
            // If the session has closed, the next one repeats this.
            let _ = session.notify(class::SERVICE_ADDRESSES, encode(&Vec::<ClusterUri>::new())).await;
        }
        if owner_session.changed().await.is_err() {
            return;
        }
    }
}

pub(super) fn uri(ip: IpAddr, port: u16) -> ClusterUri {
    ClusterUri { host: ip.to_string(), port: Some(port), transport: Some(Transport::Tls), path: None, tls_verify: None }
}

/// Returns the addresses at which a listener on `wildcard` is reachable.
async fn machine_addresses(wildcard: IpAddr) -> Vec<IpAddr> {
    let list = move || {
        let Ok(networks) = Networks::new_with_refreshed_list() else { return choose(wildcard, []) };
        let assigned = networks.iter().flat_map(|(name, data)| {
            data.ip_networks().iter().map(move |network| (name.to_str().unwrap_or_default(), network.addr))
        });
        choose(wildcard, assigned)
    };
    longshore_spawn::spawn_blocking(list).await.unwrap_or_default()
}

/// Chooses among the addresses of the named interfaces, best first. Loopback is used only if there is nothing else.
fn choose<'a>(wildcard: IpAddr, assigned: impl IntoIterator<Item = (&'a str, IpAddr)>) -> Vec<IpAddr> {
    let rank = |(interface, ip): (&str, IpAddr)| {
        let kind = match ip {
            _ if ip.is_loopback() => return None,
            IpAddr::V4(ip) if ip.is_private() => 0,
            IpAddr::V4(ip) if ip.is_link_local() => 4,
            IpAddr::V4(_) => 1,
            // A link-local IPv6 address is useless without the name of the dialing machine's interface.
            IpAddr::V6(ip) if wildcard.is_ipv4() || ip.is_unicast_link_local() => return None,
            IpAddr::V6(ip) if ip.is_unique_local() => 2,
            IpAddr::V6(_) => 3,
        };
        Some((VIRTUAL_INTERFACES.iter().any(|prefix| interface.starts_with(prefix)), kind, ip))
    };
    let mut ranked: Vec<(bool, u8, IpAddr)> = assigned.into_iter().filter_map(rank).collect();
    ranked.sort();
    ranked.dedup();
    if ranked.is_empty() {
        return vec![Ipv4Addr::LOCALHOST.into()];
    }
    ranked.into_iter().map(|(.., ip)| ip).take(MAX_ADDRESSES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_stands_for_the_addresses_that_most_likely_lead_to_the_site() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let assigned = [
            ("lo", "127.0.0.1"),
            ("docker0", "172.17.0.1"),
            ("eth0", "fe80::1"),
            ("eth0", "2001:db8::1"),
            ("eth0", "fd00::1"),
            ("wwan0", "192.0.2.7"),
            ("eth0", "192.168.1.5"),
        ]
        .map(|(interface, address)| (interface, ip(address)));
        assert_eq!(choose(ip("0.0.0.0"), assigned), ["192.168.1.5", "192.0.2.7", "172.17.0.1"].map(ip));
        assert_eq!(choose(ip("::"), assigned), ["192.168.1.5", "192.0.2.7", "fd00::1", "2001:db8::1"].map(ip));
        assert_eq!(choose(ip("0.0.0.0"), [assigned[0]]), [ip("127.0.0.1")]);
    }
}
