//! The feature level of the cluster and of each node.

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::outcome::{Outcome, Reply};
use longshore_wire::level::{DURABLE_WORKERS, FIRST, FLEET, FLOOR, PLANNED_ROLLOUTS, SAFE_CHANGES};
use longshore_wire::{Code, Failure, NodeId, RequestId, Role};
use std::sync::Arc;

impl Node {
    /// The node's release without the build suffix.
    pub fn version(&self) -> &str {
        self.release.split_once('+').map_or(&self.release, |(version, _)| version)
    }

    /// The build suffix of the node's release. Release 0.1.0 does not report one.
    pub fn build(&self) -> Option<&str> {
        self.release.split_once('+').map(|(_, build)| build)
    }

    /// The highest feature level that this worker is known to support.
    pub fn supported_level(&self) -> u32 {
        self.level.max(FLEET)
    }

    /// Whether the worker's release is so old that it keeps its tasks, and can only be upgraded.
    pub fn is_below_floor(&self) -> bool {
        self.level < FLOOR
    }

    /// Whether a change can reach the worker's tasks now. Rollouts pass every other worker by.
    pub fn takes_changes(&self) -> bool {
        !self.is_disconnected() && !self.is_below_floor()
    }

    /// Whether new tasks may be placed on the worker.
    pub fn accepts_tasks(&self) -> bool {
        self.is_ready() && !self.is_below_floor()
    }
}

/// The binary is too old for the cluster's feature level.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster uses feature level {level}, and this binary supports only level {supported}; install release {release} of longshore or a newer one"
)]
/// The error for a binary that does not support the cluster's feature level.
pub struct BinaryTooOldError {
    /// The cluster's feature level.
    pub level: u32,
    /// The highest level that the binary supports.
    pub supported: u32,
    /// A release that supports the cluster's level.
    pub release: String,
}

impl Nodes {
    /// The cluster's current feature level.
    pub fn level(&self) -> u32 {
        self.cluster().map_or(FIRST, |cluster| cluster.level)
    }

    /// Checks that a binary that supports this level can use the state.
    ///
    /// # Errors
    /// [`BinaryTooOldError`] if the cluster's level is higher.
    pub fn check_binary_level(&self, supported: u32) -> Result<(), BinaryTooOldError> {
        match self.cluster() {
            Some(cluster) if cluster.level > supported => {
                Err(BinaryTooOldError { level: cluster.level, supported, release: cluster.level_release.clone() })
            }
            _ => Ok(()),
        }
    }

    /// The control nodes that support a lower level than others, and so prevent the cluster's level from rising.
    pub fn outdated_controls(&self) -> impl Iterator<Item = &Node> {
        let highest = self.controls().map(|node| node.level).max();
        self.controls().filter(move |node| Some(node.level) < highest)
    }

    /// The highest level that all control nodes support, if it is above the current one.
    pub fn next_level(&self) -> Option<u32> {
        self.controls().map(|node| node.level).min().filter(|level| *level > self.level())
    }

    /// Records the highest feature level that a worker supports. Fails if `boot` is not its current boot id.
    pub(crate) fn set_worker_level(&mut self, node: NodeId, boot: RequestId, level: u32) -> Outcome {
        let record = self.worker_mut(node)?;
        if record.is_control() || record.boot(Role::Worker) != Some(boot) {
            return Err(Failure::new(
                Code::Conflict,
                format!("cannot record the feature level of worker {node}: it has re-registered in the meantime"),
            ));
        }
        record.level = level;
        Ok(Reply::Done)
    }

    /// Raises the cluster's feature level. Fails unless all control nodes support the new level.
    pub(crate) fn set_level(&mut self, level: u32) -> Outcome {
        if level <= self.level() || self.next_level().is_none_or(|next| next < level) {
            let message = format!(
                "the feature level cannot be raised from {} to {level}: not all control nodes support it",
                self.level()
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let release = self.controls().next().map(|node| node.release.clone());
        if let (Some(cluster), Some(release)) = (&mut self.cluster, release) {
            let cluster = Arc::make_mut(cluster);
            cluster.level = level;
            cluster.level_release = release;
        }
        Ok(Reply::Done)
    }
}

impl Nodes {
    /// Whether the cluster's feature level allows sending deployments, which let a worker decide when to switch to a
    /// new specification, rather than plain start commands.
    pub(crate) fn has_deployments(&self) -> bool {
        self.level() >= SAFE_CHANGES
    }

    /// Whether the cluster's feature level is below 10, so that the rules of `flows::replay` apply.
    pub(crate) fn replays_old_rollouts(&self) -> bool {
        self.level() < PLANNED_ROLLOUTS
    }

    /// Whether rollouts pass a worker by for its release. Those that apply itself has planned did not.
    pub(crate) fn passes_by(&self, worker: &Node) -> bool {
        worker.is_below_floor() && !self.replays_old_rollouts()
    }

    /// Whether the cluster's feature level allows recording which workers have instance data, and which apps were
    /// removed.
    pub fn tracks_data(&self) -> bool {
        self.level() >= DURABLE_WORKERS
    }

    /// Whether this worker can prepare a new specification in advance, and delay the switch to it until its rollout
    /// wave.
    pub(crate) fn can_stage(&self, worker: NodeId) -> bool {
        self.has_deployments() && self.node(worker).is_some_and(|node| node.supported_level() >= SAFE_CHANGES)
    }
}
