//! Reports this node's unreplicated faults, and collects those of the other control nodes. Sends nothing to workers.

mod quorum;

pub(crate) use quorum::QuorumWatch;

use crate::clock::machine_ms;
use crate::consensus::Group;
use crate::peers::Peers;
use crate::rejections::Rejections;
use crate::resources::snapshot_schedule::Schedule;
use crate::secret_keys::SecretKeys;
use crate::workers::Proxies;
use futures_util::future::join_all;
use longshore_state::{Node, State};
use longshore_transport::ServerTls;
use longshore_wire::diagnostics::Diagnostics;
use longshore_wire::task::NodeState;
use longshore_wire::upgrade::UpgradeState;
use longshore_wire::{Code, Failure, NodeId, class, decode};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Short, because the status matters most while some nodes are unresponsive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// The limits of a report's lists, with which it fits into one message.
const MAX_WORKERS: usize = 10_000;
const MAX_MESSAGES: usize = 500;
/// How long a node may be away for an upgrade: the default `timers.upgrade_grace`, and the time to reconnect after it.
const UPGRADE_TIME: Duration = Duration::from_secs(150);
/// A node replies as soon as it is back, which may be this long before every control node has it as connected.
const RECONNECT_TIME: Duration = Duration::from_secs(10);

/// The sources of this node's [`Diagnostics`]. Cheap to clone.
#[derive(Clone)]
pub(crate) struct DiagnosticsCollector {
    pub(crate) me: NodeId,
    pub(crate) group: Group,
    pub(crate) peers: Peers,
    pub(crate) proxies: Proxies,
    pub(crate) unencrypted_peers: Arc<dyn Fn() -> Vec<NodeId> + Send + Sync>,
    pub(crate) rejections: Rejections,
    pub(crate) secret_keys: SecretKeys,
    pub(crate) snapshot_schedule: Schedule,
    pub(crate) tls: Option<ServerTls>,
    pub(crate) dashboard_url: Option<String>,
    pub(crate) upgrades: Upgrades,
    pub(crate) quorum: QuorumWatch,
}

/// The nodes that this node has told to try a new binary, each with the time at which it is overdue. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Upgrades(Arc<Mutex<HashMap<NodeId, Instant>>>);

impl Upgrades {
    /// Call this before the nodes are told, because a node may be gone before its reply has arrived.
    pub(crate) fn begin(&self, nodes: impl Iterator<Item = NodeId>) {
        let mut deadlines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        deadlines.extend(nodes.map(|node| (node, Instant::now() + UPGRADE_TIME)));
    }

    /// Records the state that a node has reported during its upgrade.
    pub(crate) fn record(&self, node: NodeId, state: &UpgradeState) {
        let mut deadlines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !matches!(state, UpgradeState::Trying(_)) {
            deadlines.entry(node).and_modify(|deadline| *deadline = Instant::now() + RECONNECT_TIME);
        }
    }

    fn in_progress(&self) -> Vec<NodeId> {
        let mut deadlines = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        deadlines.retain(|_, deadline| *deadline > Instant::now());
        deadlines.keys().copied().take(MAX_WORKERS).collect()
    }
}

impl std::fmt::Debug for DiagnosticsCollector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiagnosticsCollector").field("me", &self.me).finish_non_exhaustive()
    }
}

impl DiagnosticsCollector {
    pub(crate) fn local(&self) -> Diagnostics {
        let expiry_s = self.tls.as_ref().and_then(ServerTls::not_after);
        let mut report = Diagnostics {
            time_ms: machine_ms(),
            dashboard: self.dashboard_url.clone(),
            certificate_expiry_ms: expiry_s.map(|seconds| u64::try_from(seconds).unwrap_or(0).saturating_mul(1000)),
            backup_error: self.snapshot_schedule.describe().and_then(|schedule| schedule.failure).map(Into::into),
            log_error: self.group.storage_status().log_error().map(Into::into),
            missing_keys: self.secret_keys.missing_ids(),
            disk_fault: self.group.disk_fault(),
            upgrading: self.upgrades.in_progress(),
            quorum_gap_ms: self.quorum.gap_ms(),
            upload_room: self.group.upload_room(),
            unencrypted: (self.unencrypted_peers)(),
            conflicts: self.peers.conflicts(),
            ..Diagnostics::default()
        };
        let state = self.group.state();
        self.proxies.add_machine_faults(&state, &mut report);
        self.proxies.add_unmanaged_tasks(&state, &mut report);
        report.unencrypted.retain(|node| self.proxies.attached(*node).is_none());
        report.unencrypted.truncate(MAX_WORKERS);
        report.rejected = self.rejections.list(&state);
        report.awaited =
            state.nodes().workers().filter(|node| self.proxies.awaits(&state, node)).map(|node| node.id).collect();
        for (_, usage) in self.proxies.service_usage() {
            for entry in usage.iter() {
                if let Some(failure) = &entry.failure {
                    report.connections.push((
                        entry.task.clone(),
                        entry.service.clone(),
                        failure.message.clone().into(),
                    ));
                }
            }
        }
        let lengths = [
            report.disks.len(),
            report.disk_faults.len(),
            report.clocks.len(),
            report.awaited.len(),
            report.unmanaged.len(),
        ];
        report.truncated = lengths.iter().any(|length| *length > MAX_WORKERS)
            || report.connections.len().max(report.config_errors.len()).max(report.certificate_errors.len())
                > MAX_MESSAGES;
        report.config_errors.truncate(MAX_MESSAGES);
        report.certificate_errors.truncate(MAX_MESSAGES);
        report.disks.truncate(MAX_WORKERS);
        report.disk_faults.truncate(MAX_WORKERS);
        report.unmanaged.truncate(MAX_WORKERS);
        report.awaited.truncate(MAX_WORKERS);
        report.clocks.truncate(MAX_WORKERS);
        report.connections.truncate(MAX_MESSAGES);
        report
    }

    /// Returns the current state of a node. Returns `None` if this control node is partitioned from the others and has
    /// no session with the node, because its replicated state may then be stale.
    pub(crate) fn node_state(&self, state: &State, node: &Node) -> Option<NodeState> {
        if self.group.is_fresh() {
            let is_awaited = node.is_worker() && self.proxies.awaits(state, node);
            Some(if is_awaited { NodeState::Connecting } else { state.nodes().node_state(node) })
        } else if node.is_worker() {
            self.proxies.attached(node.id).map(|_| state.nodes().node_state(node))
        } else {
            (node.id == self.me || self.peers.session(node.id).is_some()).then_some(NodeState::Ready)
        }
    }

    /// The reports of this node and of all control nodes that are connected to it.
    pub(crate) async fn collect(&self) -> BTreeMap<NodeId, Result<Diagnostics, Failure>> {
        let requests = self.peers.connected().into_iter().map(|peer| async move { (peer, self.fetch(peer).await) });
        join_all(requests).await.into_iter().chain([(self.me, Ok(self.local()))]).collect()
    }

    async fn fetch(&self, peer: NodeId) -> Result<Diagnostics, Failure> {
        let reply = self.peers.request(peer, class::DIAGNOSTICS, "", REQUEST_TIMEOUT).await?;
        decode(&reply).map_err(|error| Failure::new(Code::Unsupported, error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_of_an_upgrade_begins_before_the_first_reply_and_outlasts_the_last() {
        let (upgrades, node) = (Upgrades::default(), NodeId::from_u128(1));
        upgrades.begin([node].into_iter());
        assert_eq!(upgrades.in_progress(), [node]);
        upgrades.record(node, &UpgradeState::Running("2".into()));
        assert_eq!(upgrades.in_progress(), [node]);
    }
}
