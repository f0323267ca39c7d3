//! The addresses that this worker needs to reach its cluster: those of control nodes, of a proxy and of name servers.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

/// Far more than a cluster has at one time.
const MAX_ADDRESSES: usize = 64;
/// The second lists the servers behind systemd's local resolver.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct UplinkAddresses {
    name_servers: Vec<IpAddr>,
    /// What the worker has resolved or dialed, most recently last.
    recent: Arc<Mutex<VecDeque<IpAddr>>>,
}

impl UplinkAddresses {
    /// `name_servers` are the configured ones.
    pub(crate) fn new(name_servers: impl IntoIterator<Item = IpAddr>) -> Self {
        Self { name_servers: name_servers.into_iter().collect(), recent: Arc::default() }
    }

    pub(crate) fn record(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        let mut recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        for address in addresses {
            recent.retain(|known| *known != address);
            recent.push_back(address);
            if recent.len() > MAX_ADDRESSES {
                recent.pop_front();
            }
        }
    }

    /// Returns them all, with the machine's name servers. Blocks.
    pub(crate) fn list(&self) -> Vec<IpAddr> {
        let files = RESOLVER_FILES.map(|path| std::fs::read_to_string(path).unwrap_or_default()).join("\n");
        let of_machine = files.lines().filter_map(|line| line.strip_prefix("nameserver")?.trim().parse().ok());
        let recent = self.recent.lock().unwrap_or_else(PoisonError::into_inner);
        recent.iter().chain(&self.name_servers).copied().chain(of_machine).collect()
    }
}
