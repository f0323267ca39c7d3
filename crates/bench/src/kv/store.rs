//! A running three-node key-value store: Longshore, or a system to compare with.

use super::client::{Client, Protocol, Request, Target};
use super::{NODES, etcd};
use crate::args::{Build, ClientProtocol, KvPeer};
use crate::cluster::{Cluster, temporary_dir};
use crate::node::Node;
use anyhow::Context as _;
use longshore_wire::{Role, Transport};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

/// How long to wait for a store to start or to elect a leader.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of each probe while waiting.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between probes while waiting for a store to start or to elect a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running store. Its nodes are killed on drop.
pub(super) struct Store {
    /// The store's name in the benchmark report.
    pub(super) name: String,
    /// The client address and protocol of each node.
    targets: Vec<Target>,
    nodes: Nodes,
}

/// The processes of a running store.
enum Nodes {
    Longshore(Box<Cluster>),
    // The nodes come before the directory, so that they are killed before it is removed.
    /// A store that Longshore is compared with, such as etcd: its kind, its server processes and its data directory.
    Peer(KvPeer, Vec<Node>, #[expect(dead_code, reason = "removed when dropped")] TempDir),
}

impl Store {
    /// Starts a Longshore cluster.
    pub(super) async fn longshore(
        build: &Build,
        data: Option<&Path>,
        protocol: ClientProtocol,
    ) -> anyhow::Result<Self> {
        let cluster = Cluster::start(build, data, NODES, &[Transport::Tcp]).await?;
        let keyring = Arc::new(cluster.keyring(Role::Client).await?);
        let target = |node: usize| {
            Ok(match protocol {
                ClientProtocol::Http => cluster_api(&cluster, node),
                ClientProtocol::Session => Target {
                    protocol: Protocol::Session(Arc::clone(&keyring)),
                    address: cluster.address(node, Transport::Tcp)?,
                },
            })
        };
        let targets = (0..NODES).map(target).collect::<anyhow::Result<_>>()?;
        Ok(Self { name: build.name.clone(), targets, nodes: Nodes::Longshore(Box::new(cluster)) })
    }

    /// Starts a store to compare with.
    pub(super) async fn peer(peer: KvPeer, data: Option<&Path>) -> anyhow::Result<Self> {
        let dir = temporary_dir(data)?;
        let (name, protocol, mut nodes) = match peer {
            KvPeer::Etcd => ("etcd", Protocol::Etcd, etcd::nodes(dir.path())?),
        };
        for node in &mut nodes {
            node.start().with_context(|| {
                format!("cannot start {name}; check that it is installed (apt-get install etcd-server)")
            })?;
        }
        let targets = nodes.iter().map(|node| Target { protocol: protocol.clone(), address: node.address }).collect();
        let mut store = Self { name: name.to_owned(), targets, nodes: Nodes::Peer(peer, nodes, dir) };
        store.wait_until_ready(Request::Put, 0).await?;
        Ok(store)
    }

    pub(super) fn nodes(&mut self) -> &mut [Node] {
        match &mut self.nodes {
            Nodes::Longshore(cluster) => &mut cluster.control,
            Nodes::Peer(_, nodes, _) => nodes,
        }
    }

    /// Returns the target of each node, starting with the leader.
    pub(super) async fn targets(&self) -> anyhow::Result<Vec<Target>> {
        let mut targets = self.targets.clone();
        targets.rotate_left(self.leader().await?);
        Ok(targets)
    }

    /// Returns the HTTP API address of each node of a Longshore store; empty for any other store.
    pub(super) fn apis(&self) -> Vec<Target> {
        let Nodes::Longshore(cluster) = &self.nodes else { return Vec::new() };
        (0..NODES).map(|node| cluster_api(cluster, node)).collect()
    }

    /// Waits until this request for this key has succeeded on every node.
    pub(super) async fn wait_until_ready(&mut self, request: Request, key: u32) -> anyhow::Result<()> {
        let start = Instant::now();
        for target in self.targets.clone() {
            let attempt = || async { Client::open(&target, key).await?.run(request).await };
            while let Err(error) =
                timeout(ATTEMPT_TIMEOUT, attempt()).await.unwrap_or_else(|elapsed| Err(elapsed.into()))
            {
                self.nodes().iter_mut().try_for_each(Node::ensure_running)?;
                anyhow::ensure!(
                    start.elapsed() < STARTUP_TIMEOUT,
                    "{} did not start within {STARTUP_TIMEOUT:?}: {error}",
                    self.name
                );
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Waits until there is a leader, and returns its index.
    pub(super) async fn leader(&self) -> anyhow::Result<usize> {
        let start = Instant::now();
        while start.elapsed() < STARTUP_TIMEOUT {
            for node in 0..NODES {
                if timeout(ATTEMPT_TIMEOUT, self.is_leader(node)).await.is_ok_and(|result| result.unwrap_or(false)) {
                    return Ok(node);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
        anyhow::bail!("{} has no leader after {STARTUP_TIMEOUT:?}", self.name)
    }

    /// Whether the node with this index in `targets` is the store's leader.
    async fn is_leader(&self, node: usize) -> anyhow::Result<bool> {
        let address = self.targets[node].address;
        match &self.nodes {
            Nodes::Longshore(cluster) => Ok(cluster.leader().await? == node),
            Nodes::Peer(KvPeer::Etcd, ..) => etcd::is_leader(address).await,
        }
    }
}

/// Returns the HTTP API target of the control node with this index.
fn cluster_api(cluster: &Cluster, node: usize) -> Target {
    Target { protocol: Protocol::Http(Arc::clone(&cluster.token)), address: cluster.control[node].address }
}
