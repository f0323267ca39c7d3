//! The feature level of the cluster and of each node.

use crate::nodes::Nodes;
use crate::nodes::record::Node;
use crate::outcome::{Outcome, Reply};
use longshore_wire::level::{FIRST, FLEET};
use longshore_wire::{Code, Failure, NodeId, RequestId, Role};
use std::sync::Arc;

impl Node {
    /// Its release without the build.
    pub fn version(&self) -> &str {
        self.release.split_once('+').map_or(&self.release, |(version, _)| version)
    }

    /// What its binary was built from; release 0.1.0 does not say.
    pub fn build(&self) -> Option<&str> {
        self.release.split_once('+').map(|(_, build)| build)
    }

    /// The highest feature level that this worker is known to support.
    pub fn known_level(&self) -> u32 {
        self.level.max(FLEET)
    }
}

/// The program is older than the state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster uses feature level {level}, and this program knows only level {known}; install release {release} of longshore or a newer one"
)]
pub struct TooOld {
    /// The cluster's level.
    pub level: u32,
    /// The level that the program knows.
    pub known: u32,
    /// A release that knows the cluster's level.
    pub release: String,
}

impl Nodes {
    /// The feature level in force.
    pub fn level(&self) -> u32 {
        self.cluster().map_or(FIRST, |cluster| cluster.level)
    }

    /// Whether a program that knows this level can go on with the state.
    ///
    /// # Errors
    /// [`TooOld`] when it cannot.
    pub fn check_program(&self, known: u32) -> Result<(), TooOld> {
        match self.cluster() {
            Some(cluster) if cluster.level > known => {
                Err(TooOld { level: cluster.level, known, release: cluster.level_release.clone() })
            }
            _ => Ok(()),
        }
    }

    /// The control nodes that keep the feature level below what others know.
    pub fn holding_back(&self) -> impl Iterator<Item = &Node> {
        let highest = self.controls().map(|node| node.level).max();
        self.controls().filter(move |node| Some(node.level) < highest)
    }

    /// The level to which the feature level can be raised: all control nodes know it.
    pub fn next_level(&self) -> Option<u32> {
        self.controls().map(|node| node.level).min().filter(|level| *level > self.level())
    }

    pub(crate) fn set_worker_level(&mut self, node: NodeId, boot: RequestId, level: u32) -> Outcome {
        let record = self.worker_mut(node)?;
        if record.is_control() || record.boot(Role::Worker) != Some(boot) {
            return Err(Failure::new(Code::Conflict, format!("worker {node} has registered again meanwhile")));
        }
        record.level = level;
        Ok(Reply::Done)
    }

    pub(crate) fn set_level(&mut self, level: u32) -> Outcome {
        if level <= self.level() || self.next_level().is_none_or(|next| next < level) {
            let message = format!(
                "the feature level cannot rise from {} to {level}: not all control nodes know it",
                self.level()
            );
            return Err(Failure::new(Code::Conflict, message));
        }
        let release = self.controls().next().map(|node| node.release.clone());
        if let (Some(cluster), Some(release)) = (&mut self.cluster, release) {
            let cluster = Arc::make_mut(cluster);
            (cluster.level, cluster.level_release) = (level, release);
        }
        Ok(Reply::Done)
    }
}
