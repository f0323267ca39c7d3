//! Collects from all control nodes which credentials are in use, and checks that retiring a secret preserves quorum.

use super::super::LiveSessions;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_state::{Credential, State};
use longshore_transport::Keyring;
use longshore_wire::peer::{CredentialReport, CredentialUse, CredentialUseRequest};
use longshore_wire::{Code, DecodeError, Failure, NodeId, Role, class, decode, encode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;

const ANSWER: Duration = Duration::from_secs(2);
/// The maximum number of nodes that an error message lists.
const SHOWN: usize = 10;

/// The merged reports of the control nodes that responded.
#[derive(Debug, Default)]
pub(crate) struct UsageReport {
    uses: BTreeMap<(String, u32), CredentialUse>,
    /// The credential and secret with which each control node dials others.
    own: BTreeMap<NodeId, (String, u32)>,
    /// The workers, connected or not, by the secret with which they last authenticated.
    workers: BTreeMap<(Arc<str>, u32), Vec<NodeId>>,
}

/// Collects which credentials are in use.
#[derive(Debug, Clone)]
pub(crate) struct CredentialUsage {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) live_sessions: LiveSessions,
}

impl CredentialUsage {
    /// Reports the credentials in use on this node. Nodes are listed only for the credential `nodes_of`.
    pub(crate) async fn here(&self, nodes_of: Option<&str>) -> CredentialReport {
        let state = self.group.state();
        let keyring = self.peers.keyring();
        let secret = match state.credential(keyring.credential()) {
            Some(credential) => own_secret(keyring, credential).await,
            None => 0,
        };
        let uses = self.live_sessions.uses(nodes_of);
        CredentialReport { own: keyring.credential().to_owned(), own_secret: secret, uses }
    }

    /// Collects the reports of all control nodes. Nodes that do not respond in time are omitted.
    pub(crate) async fn everywhere(&self, nodes_of: Option<&str>) -> UsageReport {
        let mut asking = JoinSet::new();
        for node in self.peers.connected() {
            let peers = self.peers.clone();
            let request = encode(&CredentialUseRequest { nodes_of: nodes_of.map(str::to_owned) });
            asking.spawn(async move {
                let reply = peers.request(node, class::CREDENTIAL_USE, request, ANSWER).await;
                let unreadable = |error: DecodeError| Failure::new(Code::Unsupported, error.to_string());
                (node, reply.and_then(|reply| decode(&reply).map_err(unreadable)))
            });
        }
        let mut report = UsageReport::default();
        for worker in self.group.state().workers() {
            report.workers.entry((Arc::clone(&worker.credential), worker.secret)).or_default().push(worker.id);
        }
        report.add(self.me, self.here(nodes_of).await);
        while let Some(Ok((node, result))) = asking.join_next().await {
            match result {
                Ok(node_report) => report.add(node, node_report),
                Err(failure) => {
                    tracing::debug!(%node, %failure, "a control node did not report its credentials")
                }
            }
        }
        report
    }

    /// Checks that a majority of the voters could still connect to each other without the secrets for which
    /// `is_retired` returns true. Losing quorum could not be undone.
    ///
    /// # Errors
    /// [`Code::Conflict`], listing the voters that still need the secret.
    pub(crate) async fn check_voters(
        &self,
        credential: &Credential,
        ends: impl Fn(u32) -> bool + Send,
    ) -> Result<(), Failure> {
        if credential.role != Role::Control {
            return Ok(());
        }
        let report = self.everywhere(None).await;
        let voters = self.group.status().voters;
        let lost: Vec<NodeId> = voters
            .iter()
            .copied()
            .filter(|voter| {
                report.own.get(voter).is_none_or(|(name, secret)| *name == credential.name && ends(*secret))
            })
            .collect();
        if (voters.len() - lost.len()) * 2 > voters.len() {
            return Ok(());
        }
        let names = name_all(&self.group.state(), &lost);
        let message = format!(
            "nothing was changed: these control nodes use the secret of credential '{0}' or do not respond, and without them there is no majority: {names}. Give them another secret first (`longshore credential rotate {0}`), and check with `longshore credential show {0}` that they use it",
            credential.name
        );
        Err(Failure::new(Code::Conflict, message))
    }
}

impl UsageReport {
    fn add(&mut self, from: NodeId, report: CredentialReport) {
        self.own.insert(from, (report.own, report.own_secret));
        for each in report.uses {
            let key = (each.credential.clone(), each.secret);
            match self.uses.get_mut(&key) {
                None => drop(self.uses.insert(key, each)),
                Some(known) => {
                    known.sessions += each.sessions;
                    known.last_used_ms = known.last_used_ms.max(each.last_used_ms);
                    known.nodes.extend(each.nodes);
                    known.nodes.sort();
                    known.nodes.dedup();
                }
            }
        }
    }

    fn of(&self, credential: &str, secret: u32) -> Option<&CredentialUse> {
        self.uses.get(&(credential.to_owned(), secret))
    }

    /// The number of live sessions that authenticated with a secret.
    pub(crate) fn sessions(&self, credential: &str, secret: u32) -> u64 {
        self.of(credential, secret).map_or(0, |known| known.sessions)
    }

    /// When a secret was last used, in Unix milliseconds. `None` if it has not been used since the control nodes
    /// started.
    pub(crate) fn last_used(&self, credential: &str, secret: u32) -> Option<u64> {
        self.of(credential, secret).map(|known| known.last_used_ms)
    }

    /// The nodes that use a secret: those with sessions, control nodes that dial with it, and disconnected workers that
    /// last authenticated with it.
    pub(crate) fn nodes(&self, credential: &str, secret: u32) -> Vec<NodeId> {
        let mut nodes = self.of(credential, secret).map(|known| known.nodes.clone()).unwrap_or_default();
        // A worker that has switched to a newer secret briefly keeps its old session open.
        let key = |secret: u32| (Arc::<str>::from(credential), secret);
        let newer = self.workers.range(key(secret.saturating_add(1))..=key(u32::MAX));
        let changed: BTreeSet<&NodeId> = newer.flat_map(|(_, workers)| workers).collect();
        nodes.retain(|node| !changed.contains(node));
        for (node, (name, number)) in &self.own {
            if name == credential && *number == secret {
                nodes.push(*node);
            }
        }
        nodes.extend(self.workers.get(&key(secret)).into_iter().flatten());
        nodes.sort();
        nodes.dedup();
        nodes
    }
}

/// Formats the names of the first [`SHOWN`] nodes, followed by the number of omitted ones.
pub(crate) fn name_all(state: &State, nodes: &[NodeId]) -> String {
    let name = |node: &NodeId| state.node_name(*node);
    let shown = nodes.iter().take(SHOWN).map(name).collect::<Vec<_>>().join(", ");
    match nodes.len().saturating_sub(SHOWN) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Returns the number of the secret in this node's secret file, or 0 if it matches none of the credential's secrets.
async fn own_secret(keyring: &Keyring, credential: &Credential) -> u32 {
    for secret in credential.secrets.iter().rev() {
        if keyring.fits(&secret.verifier).await {
            return secret.number;
        }
    }
    0
}
