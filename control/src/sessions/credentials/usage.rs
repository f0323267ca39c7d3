//! Collects from all control nodes which credentials are in use, and checks that retiring a secret preserves quorum.

use super::super::LiveSessions;
use crate::consensus::Group;
use crate::peers::Peers;
use longshore_spawn::JoinSet;
use longshore_state::{Credential, State};
use longshore_transport::Keyring;
use longshore_wire::peer::{CredentialReport, CredentialUse, CredentialUseRequest};
use longshore_wire::{Code, DecodeError, Failure, NodeId, Role, class, decode, encode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Time for another control node to report which credentials are in use.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of nodes that an error message lists.
const MAX_LISTED_NODES: usize = 10;

/// The merged reports of the control nodes that responded.
#[derive(Debug, Default)]
pub(crate) struct UsageReport {
    /// The usage of each secret, by credential name and secret number.
    uses: BTreeMap<(String, u32), CredentialUse>,
    /// The credential and secret with which each control node dials others.
    control_secrets: BTreeMap<NodeId, (String, u32)>,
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
    pub(crate) async fn local_report(&self, nodes_of: Option<&str>) -> CredentialReport {
        let state = self.group.state();
        let keyring = self.peers.keyring();
        let secret = match state.auth().credential(keyring.credential()) {
            Some(credential) => own_secret_number(keyring, credential).await,
            None => 0,
        };
        let uses = self.live_sessions.uses(nodes_of);
        CredentialReport { own: keyring.credential().to_owned(), own_secret: secret, uses }
    }

    /// Collects the reports of all control nodes. Nodes that do not respond in time are omitted.
    pub(crate) async fn cluster_report(&self, nodes_of: Option<&str>) -> UsageReport {
        let mut requests = JoinSet::new();
        for node in self.peers.connected() {
            let peers = self.peers.clone();
            let request = encode(&CredentialUseRequest { nodes_of: nodes_of.map(str::to_owned) });
            requests.spawn(async move {
                let reply = peers.request(node, class::CREDENTIAL_USE, request, REPORT_TIMEOUT).await;
                let decode_failure = |error: DecodeError| Failure::new(Code::Unsupported, error.to_string());
                (node, reply.and_then(|reply| decode(&reply).map_err(decode_failure)))
            });
        }
        let mut report = UsageReport::default();
        for worker in self.group.state().nodes().workers() {
            report.workers.entry((Arc::clone(&worker.credential), worker.secret)).or_default().push(worker.id);
        }
        report.add(self.me, self.local_report(nodes_of).await);
        while let Some(Ok((node, result))) = requests.join_next().await {
            match result {
                Ok(node_report) => report.add(node, node_report),
                Err(failure) => {
                    tracing::debug!(%node, %failure, "failed to get credential usage from a control node")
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
    pub(crate) async fn check_quorum_without(
        &self,
        credential: &Credential,
        is_retired: impl Fn(u32) -> bool + Send,
    ) -> Result<(), Failure> {
        if credential.role != Role::Control {
            return Ok(());
        }
        let report = self.cluster_report(None).await;
        let voters = self.group.status().voters;
        let locked_out: Vec<NodeId> = voters
            .iter()
            .copied()
            .filter(|voter| {
                report
                    .control_secrets
                    .get(voter)
                    .is_none_or(|(name, secret)| *name == credential.name && is_retired(*secret))
            })
            .collect();
        if (voters.len() - locked_out.len()) * 2 > voters.len() {
            return Ok(());
        }
        let names = format_node_names(&self.group.state(), &locked_out);
        let message = format!(
            "nothing was changed: these control nodes use the secret of credential '{0}' or do not respond, and without them there is no majority: {names}. Give them another secret first (`longshore credential rotate {0}`), and check with `longshore credential show {0}` that they use it",
            credential.name
        );
        Err(Failure::new(Code::Conflict, message))
    }
}

impl UsageReport {
    /// Merges the report of control node `from` into this one.
    fn add(&mut self, from: NodeId, report: CredentialReport) {
        self.control_secrets.insert(from, (report.own, report.own_secret));
        for usage in report.uses {
            let key = (usage.credential.clone(), usage.secret);
            match self.uses.get_mut(&key) {
                None => drop(self.uses.insert(key, usage)),
                Some(merged) => {
                    merged.sessions += usage.sessions;
                    merged.last_used_ms = merged.last_used_ms.max(usage.last_used_ms);
                    merged.nodes.extend(usage.nodes);
                    merged.nodes.sort();
                    merged.nodes.dedup();
                }
            }
        }
    }

    /// Returns the usage of the credential's secret with this number, if any control node has reported it.
    fn get(&self, credential: &str, secret: u32) -> Option<&CredentialUse> {
        self.uses.get(&(credential.to_owned(), secret))
    }

    /// The number of live sessions that authenticated with a secret.
    pub(crate) fn sessions(&self, credential: &str, secret: u32) -> u64 {
        self.get(credential, secret).map_or(0, |merged| merged.sessions)
    }

    /// When a secret was last used, in Unix milliseconds. `None` if it has not been used since the control nodes
    /// started.
    pub(crate) fn last_used(&self, credential: &str, secret: u32) -> Option<u64> {
        self.get(credential, secret).map(|merged| merged.last_used_ms)
    }

    /// The nodes that use a secret: those with sessions, control nodes that dial with it, and disconnected workers that
    /// last authenticated with it.
    pub(crate) fn nodes(&self, credential: &str, secret: u32) -> Vec<NodeId> {
        let mut nodes = self.get(credential, secret).map(|merged| merged.nodes.clone()).unwrap_or_default();
        // A worker that has switched to a newer secret briefly keeps its old session open.
        let key = |secret: u32| (Arc::<str>::from(credential), secret);
        let newer = self.workers.range(key(secret.saturating_add(1))..=key(u32::MAX));
        let switched: BTreeSet<&NodeId> = newer.flat_map(|(_, workers)| workers).collect();
        nodes.retain(|node| !switched.contains(node));
        for (node, (name, number)) in &self.control_secrets {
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

/// Formats the names of the first [`MAX_LISTED_NODES`] nodes, followed by the number of omitted ones.
pub(crate) fn format_node_names(state: &State, nodes: &[NodeId]) -> String {
    let name = |node: &NodeId| state.nodes().node_name(*node);
    let names = nodes.iter().take(MAX_LISTED_NODES).map(name).collect::<Vec<_>>().join(", ");
    match nodes.len().saturating_sub(MAX_LISTED_NODES) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

/// Returns the number of the secret in this node's secret file, or 0 if it matches none of the credential's secrets.
async fn own_secret_number(keyring: &Keyring, credential: &Credential) -> u32 {
    for secret in credential.secrets.iter().rev() {
        if keyring.matches_verifier(&secret.verifier).await {
            return secret.number;
        }
    }
    0
}
