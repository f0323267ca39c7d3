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
use crate::peers::{Answer, OwnAddresses};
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
const AGAIN: Duration = Duration::from_millis(200);
/// How long a node that refuses connections may still be starting. After a power cut, all control nodes start together.
const STARTING: Duration = Duration::from_secs(5);
/// How long unresponsive addresses are probed before bootstrap fails. A handshake may take 5 s, and a new node on a
/// slow CPU responds only after it has derived its key.
const SILENT: Duration = Duration::from_secs(13);
/// Maximum number of unresponsive addresses listed in an error.
const MAX_NAMED: usize = 5;

/// What to do, given the probe results of all addresses.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// The given node is in a cluster, or is about to bootstrap one.
    Join(NodeId),
    /// No cluster exists.
    Found,
    /// No cluster exists, unless a control node is still starting.
    FoundLater,
    /// A cluster may exist. The message names the addresses in doubt.
    Unclear(String),
}

fn judge(me: NodeId, results: &[Answer]) -> Verdict {
    let mut doubts = Vec::new();
    let mut decision = Verdict::Found;
    for result in results {
        match result {
            Answer::Member(node) => return Verdict::Join(*node),
            Answer::Founder(node) if *node < me => return Verdict::Join(*node),
            Answer::Founder(node) => doubts.push(format!("control node {node} is also bootstrapping a cluster")),
            Answer::Unknown(reason) => doubts.push(reason.clone()),
            Answer::NoNode => decision = Verdict::FoundLater,
            Answer::Empty => (),
        }
    }
    doubts.truncate(MAX_NAMED);
    if doubts.is_empty() { decision } else { Verdict::Unclear(doubts.join("; ")) }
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
        if !options.force && !self.may_found(&own).await? {
            engine.peers.me().set_membership(Membership::Empty);
            if !members.is_empty() {
                let message = "a cluster already exists, and this data directory holds an unfinished bootstrap: delete the directory, then start again";
                return Err(GroupError::Bootstrap(Failure::new(Code::Conflict, message)));
            }
            self.spawn_loop(join::ask_until_member(self.clone(), me.clone()));
            return Ok(());
        }
        self.found(options, members.is_empty()).await
    }

    /// Probes the other nodes. Returns `true` if this node should create the cluster, and `false` if it should join
    /// one.
    async fn may_found(&self, own: &OwnAddresses<'_>) -> Result<bool, GroupError> {
        let engine = self.engine();
        let started = Instant::now();
        tracing::info!("--bootstrap: checking the addresses in cluster.discovery for an existing cluster");
        loop {
            let waited = started.elapsed();
            match judge(engine.node, &engine.peers.survey(own).await) {
                Verdict::Join(node) => {
                    tracing::info!(other = %node, "--bootstrap is ignored: another control node belongs to a cluster, or is creating one; joining it");
                    return Ok(false);
                }
                Verdict::Found => return Ok(true),
                Verdict::FoundLater if waited >= STARTING => return Ok(true),
                Verdict::Unclear(reason) if started.elapsed() >= SILENT => return Err(GroupError::MayExist(reason)),
                Verdict::FoundLater | Verdict::Unclear(_) => sleep(AGAIN).await,
            }
        }
    }

    /// Initializes a single-node Raft group and commits its first entry. Safe to repeat after a crash.
    async fn found(&self, options: Bootstrap, needs_init: bool) -> Result<(), GroupError> {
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
        let voters = Command::SetVoters { wanted: options.voters };
        for outcome in self.propose(vec![init, voters]).await.map_err(GroupError::Bootstrap)? {
            outcome.map_err(GroupError::Bootstrap)?;
        }
        tracing::info!(cluster = name, id = %cluster_id, "created a new cluster");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64) -> NodeId {
        NodeId::from(id)
    }

    #[test]
    fn bootstraps_only_if_no_address_may_belong_to_a_cluster() {
        let silent = || Answer::Unknown("10.0.0.3 is silent".to_owned());
        for (results, expected) in [
            (vec![], Verdict::Found),
            (vec![Answer::Empty, Answer::Empty], Verdict::Found),
            (vec![Answer::Empty, Answer::NoNode], Verdict::FoundLater),
            (vec![Answer::NoNode, silent()], Verdict::Unclear("10.0.0.3 is silent".to_owned())),
            (vec![silent(), Answer::Member(node(9))], Verdict::Join(node(9))),
            (vec![Answer::NoNode, Answer::Founder(node(4))], Verdict::Join(node(4))),
        ] {
            assert_eq!(judge(node(5), &results), expected, "{results:?}");
        }
        let larger = judge(node(5), &[Answer::Founder(node(6))]);
        assert!(matches!(larger, Verdict::Unclear(_)), "the node with the larger id must give up first: {larger:?}");
    }
}
