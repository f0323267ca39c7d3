//! Bootstraps a new cluster, unless one already exists.
//!
//! ```text
//! repeatedly probe every address in cluster.discovery
//!   ├─ one is in a cluster, or a node with a smaller id is bootstrapping ─▶ join it
//!   ├─ all are nodes without data ────────────────────────────────────────▶ bootstrap
//!   ├─ the others refuse connections for 5 s ─────────────────────────────▶ bootstrap
//!   └─ one does not respond: it may be a partitioned cluster ─────────────▶ error
//! ```
//!
//! Two nodes that bootstrap concurrently and can reach each other never both succeed. Each responds to probes while it
//! is probing: the node with the larger id gives up, and the other waits until it has. A node that starts probing later
//! sees that the first one has data.

use super::start::GroupError;
use super::{Group, join, status};
use crate::options::Bootstrap;
use crate::peers::{OwnAddresses, ProbeResult};
use longshore_state::Command;
use longshore_wire::handshake::Membership;
use longshore_wire::peer::Join;
use longshore_wire::{ClusterId, Code, Failure, NodeId};
use openraft::EmptyNode;
use openraft::async_runtime::WatchReceiver as _;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use ulid::Ulid;

/// Delay between rounds of probes.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node that refuses connections may still be starting. After a power cut, all control nodes start together.
const PEER_STARTUP_GRACE: Duration = Duration::from_secs(5);
/// How long unresponsive addresses are probed before bootstrap fails. A handshake may take 5 s, and a new node on a
/// slow CPU responds only after it has derived its key.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(28);
/// Maximum number of unresponsive addresses listed in an error.
const MAX_LISTED_ADDRESSES: usize = 5;

/// What to do, given the probe results of all addresses.
#[derive(Debug, PartialEq, Eq)]
enum BootstrapDecision {
    /// The given node is in a cluster, or is about to bootstrap one.
    Join(NodeId),
    /// No cluster exists.
    Bootstrap,
    /// No cluster exists, unless a control node is still starting.
    BootstrapAfterGrace,
    /// A cluster may exist. The message names the addresses in doubt.
    Unclear(String),
}

/// Decides from the probe results whether node `me` bootstraps a cluster, joins one, or keeps probing.
fn decide(me: NodeId, results: &[ProbeResult]) -> BootstrapDecision {
    let mut doubts = Vec::new();
    let mut decision = BootstrapDecision::Bootstrap;
    for result in results {
        match result {
            ProbeResult::Member(node) => return BootstrapDecision::Join(*node),
            ProbeResult::Bootstrapping(node) if *node < me => return BootstrapDecision::Join(*node),
            ProbeResult::Bootstrapping(node) => {
                doubts.push(format!("control node {node} is also bootstrapping a cluster"))
            }
            ProbeResult::Unknown(reason) => doubts.push(reason.clone()),
            ProbeResult::NoNode => decision = BootstrapDecision::BootstrapAfterGrace,
            ProbeResult::Empty => (),
        }
    }
    doubts.truncate(MAX_LISTED_ADDRESSES);
    if doubts.is_empty() { decision } else { BootstrapDecision::Unclear(doubts.join("; ")) }
}

impl Group {
    /// Bootstraps a new cluster, or joins the existing one. Does nothing on a node that already has data.
    ///
    /// # Errors
    /// Fails if an unresponsive address may belong to a cluster, or if the new cluster cannot be created.
    pub(crate) async fn bootstrap(
        &self,
        options: Bootstrap,
        me: &Join,
        listening: &[SocketAddr],
    ) -> Result<(), GroupError> {
        let engine = self.engine();
        let cluster = &engine.peers.me().cluster;
        let members = status::members(&engine.raft.server_metrics().borrow_watched());
        if self.state().cluster().is_some() || members.len() > 1 {
            tracing::info!(cluster, "this data directory already belongs to this cluster; --bootstrap is not needed");
            return Ok(());
        }
        let own = OwnAddresses { listening, advertised: &me.addresses };
        if !options.force && !self.should_bootstrap(&own).await? {
            engine.peers.me().set_membership(Membership::Empty);
            if !members.is_empty() {
                let message = "cannot bootstrap: a cluster already exists, and this data directory holds an unfinished bootstrap; move the directory aside and restart the node";
                return Err(GroupError::Bootstrap(Failure::new(Code::Conflict, message)));
            }
            self.spawn_loop(join::join_cluster(self.clone(), me.clone()));
            return Ok(());
        }
        self.create_cluster(options, me, members.is_empty()).await
    }

    /// Probes the other nodes. Returns `true` if this node should create the cluster, and `false` if it should join
    /// one.
    async fn should_bootstrap(&self, own: &OwnAddresses<'_>) -> Result<bool, GroupError> {
        let engine = self.engine();
        let started = Instant::now();
        tracing::info!("--bootstrap: checking the addresses in cluster.discovery for an existing cluster");
        loop {
            let waited = started.elapsed();
            match decide(engine.node, &engine.peers.probe_all(own).await) {
                BootstrapDecision::Join(node) => {
                    tracing::info!(other = %node, "--bootstrap is ignored: another control node belongs to a cluster, or is creating one; joining that cluster");
                    return Ok(false);
                }
                BootstrapDecision::Bootstrap => return Ok(true),
                BootstrapDecision::BootstrapAfterGrace if waited >= PEER_STARTUP_GRACE => return Ok(true),
                BootstrapDecision::Unclear(reason) if started.elapsed() >= UNRESPONSIVE_TIMEOUT => {
                    return Err(GroupError::MayExist(reason));
                }
                BootstrapDecision::BootstrapAfterGrace | BootstrapDecision::Unclear(_) => sleep(PROBE_INTERVAL).await,
            }
        }
    }

    /// Initializes a single-node Raft group and commits its first entry. Safe to repeat after a crash.
    async fn create_cluster(&self, options: Bootstrap, me: &Join, needs_init: bool) -> Result<(), GroupError> {
        let engine = self.engine();
        let name = engine.peers.me().cluster.clone();
        if needs_init {
            let members = BTreeMap::from([(engine.node, EmptyNode {})]);
            engine.raft.initialize(members).await.map_err(|error| GroupError::Engine(error.to_string()))?;
        }
        self.read_index().await.map_err(GroupError::Bootstrap)?;
        if self.state().cluster().is_some() {
            return Ok(());
        }
        let cluster_id = ClusterId::from(Ulid::generate());
        let init = Command::InitCluster { cluster_id, name: name.clone(), verifiers: options.verifiers };
        let voters = Command::SetVoters { desired: options.voters };
        let (register, level) = (Command::RegisterControl(me.clone().into()), Command::SetLevel { level: me.level });
        for outcome in self.propose(vec![init, voters, register, level]).await.map_err(GroupError::Bootstrap)? {
            outcome.map_err(GroupError::Bootstrap)?;
        }
        tracing::info!(cluster = name, id = %cluster_id, "created a new cluster");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a test `NodeId` whose numeric value is `id`.
    fn node(id: u64) -> NodeId {
        NodeId::from(id)
    }

    #[test]
    fn bootstraps_only_if_no_address_may_belong_to_a_cluster() {
        let silent = || ProbeResult::Unknown("10.0.0.3 is silent".to_owned());
        for (results, expected) in [
            (vec![], BootstrapDecision::Bootstrap),
            (vec![ProbeResult::Empty, ProbeResult::Empty], BootstrapDecision::Bootstrap),
            (vec![ProbeResult::Empty, ProbeResult::NoNode], BootstrapDecision::BootstrapAfterGrace),
            (vec![ProbeResult::NoNode, silent()], BootstrapDecision::Unclear("10.0.0.3 is silent".to_owned())),
            (vec![silent(), ProbeResult::Member(node(9))], BootstrapDecision::Join(node(9))),
            (vec![ProbeResult::NoNode, ProbeResult::Bootstrapping(node(4))], BootstrapDecision::Join(node(4))),
        ] {
            assert_eq!(decide(node(5), &results), expected, "{results:?}");
        }
        let larger = decide(node(5), &[ProbeResult::Bootstrapping(node(6))]);
        assert!(
            matches!(larger, BootstrapDecision::Unclear(_)),
            "the node with the larger id must give up first: {larger:?}"
        );
    }
}
