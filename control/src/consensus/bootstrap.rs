//! Founds a new cluster, but only if there is none.
//!
//! ```text
//! ask every address in cluster.discovery, again and again
//!   ├─ one belongs to a cluster, or a node with a smaller id founds one ─▶ join it
//!   ├─ all are nodes without data ───────────────────────────────────────▶ found
//!   ├─ the others refuse connections for 5 s ────────────────────────────▶ found
//!   └─ one stays silent: it may be a cluster that is cut off ────────────▶ error
//! ```
//!
//! Two nodes that found at the same time and reach each other never both succeed. Each is asked while it asks: the one with the
//! larger id gives up, and the other one waits for that. A node that began to ask later finds the data of the first.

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

/// Pause before all addresses are asked again.
const AGAIN: Duration = Duration::from_millis(200);
/// After a power cut all control nodes start together. For this long one that refuses connections may be starting.
const STARTING: Duration = Duration::from_secs(5);
/// An address that is silent for this long is not asked again. A handshake may take 5 s, and a new node on a slow CPU answers only
/// after it has derived its key.
const SILENT: Duration = Duration::from_secs(13);
/// Most silent addresses that an error names.
const MAX_NAMED: usize = 5;

/// What follows from the answers of all addresses.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    /// There is a cluster, or this node will found it.
    Join(NodeId),
    /// There is none.
    Found,
    /// There is none, unless a control node is starting.
    FoundLater,
    /// There may be one; the reason names the address.
    Unclear(String),
}

fn judge(me: NodeId, answers: &[Answer]) -> Verdict {
    let (mut unclear, mut others) = (Vec::new(), Verdict::Found);
    for answer in answers {
        match answer {
            Answer::Member(node) => return Verdict::Join(*node),
            Answer::Founder(node) if *node < me => return Verdict::Join(*node),
            Answer::Founder(node) => unclear.push(format!("control node {node} is founding a cluster, too")),
            Answer::Unknown(why) => unclear.push(why.clone()),
            Answer::NoNode => others = Verdict::FoundLater,
            Answer::Empty => (),
        }
    }
    unclear.truncate(MAX_NAMED);
    if unclear.is_empty() { others } else { Verdict::Unclear(unclear.join("; ")) }
}

impl Group {
    /// Founds a new cluster, or joins the one that there is. Does nothing on a node that has data.
    ///
    /// # Errors
    /// When there may be a cluster that does not answer, or the new one cannot be founded.
    pub(crate) async fn bootstrap(
        &self,
        new: Bootstrap,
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
        if !new.force && !self.may_found(&own).await? {
            engine.peers.me().set_membership(Membership::Empty);
            if !members.is_empty() {
                let why = "there is one already, and this data directory holds an unfinished one: delete the directory, then start again";
                return Err(GroupError::Bootstrap(Failure::new(Code::Conflict, why)));
            }
            self.spawn_loop(join::ask_until_member(self.clone(), me.clone()));
            return Ok(());
        }
        self.found(new, members.is_empty()).await
    }

    /// Whether this node shall found the cluster. Otherwise it shall join one.
    async fn may_found(&self, own: &OwnAddresses<'_>) -> Result<bool, GroupError> {
        let engine = self.engine();
        let begun = Instant::now();
        tracing::info!(
            "--bootstrap: first asking the addresses in cluster.discovery whether there is a cluster already"
        );
        loop {
            let waited = begun.elapsed();
            match judge(engine.node, &engine.peers.survey(own).await) {
                Verdict::Join(node) => {
                    tracing::info!(other = %node, "--bootstrap is ignored: another control node belongs to a cluster, or creates one; joining it");
                    return Ok(false);
                }
                Verdict::Found => return Ok(true),
                Verdict::FoundLater if waited >= STARTING => return Ok(true),
                Verdict::Unclear(why) if begun.elapsed() >= SILENT => return Err(GroupError::MayExist(why)),
                Verdict::FoundLater | Verdict::Unclear(_) => sleep(AGAIN).await,
            }
        }
    }

    /// A group of this one node, and its first entry. Continues after a crash.
    async fn found(&self, new: Bootstrap, first_time: bool) -> Result<(), GroupError> {
        let engine = self.engine();
        let name = engine.peers.me().cluster.clone();
        if first_time {
            let first = BTreeMap::from([(engine.node, EmptyNode {})]);
            engine.raft.initialize(first).await.map_err(|error| GroupError::Engine(error.to_string()))?;
        }
        self.read_index().await.map_err(GroupError::Bootstrap)?;
        if self.state().cluster().is_some() {
            return Ok(());
        }
        let cluster_id = ClusterId::from(Ulid::generate());
        let init = Command::InitCluster { cluster_id, name: name.clone(), verifiers: new.verifiers };
        let voters = Command::SetVoters { wanted: new.voters };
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
    fn a_cluster_is_founded_only_if_no_address_may_belong_to_one() {
        let silent = || Answer::Unknown("10.0.0.3 is silent".to_owned());
        for (answers, expected) in [
            (vec![], Verdict::Found),
            (vec![Answer::Empty, Answer::Empty], Verdict::Found),
            (vec![Answer::Empty, Answer::NoNode], Verdict::FoundLater),
            (vec![Answer::NoNode, silent()], Verdict::Unclear("10.0.0.3 is silent".to_owned())),
            (vec![silent(), Answer::Member(node(9))], Verdict::Join(node(9))),
            (vec![Answer::NoNode, Answer::Founder(node(4))], Verdict::Join(node(4))),
        ] {
            assert_eq!(judge(node(5), &answers), expected, "{answers:?}");
        }
        let larger = judge(node(5), &[Answer::Founder(node(6))]);
        assert!(matches!(larger, Verdict::Unclear(_)), "it must give up first: {larger:?}");
    }
}
