//! A worker's `arch` and `os`. They have their own command, because the cluster may only reach the feature level for
//! them after the worker has registered.

use crate::command::Command;
use crate::machine::State;
use crate::outcome::{Outcome, Reply};
use longshore_wire::{Code, Failure, Labels, NodeId};
use std::sync::Arc;

/// Size limit of a worker's `arch` and `os` labels together.
const MAX_PLATFORM_BYTES: usize = 64;

impl State {
    /// The command that records a worker's reported platform, if the record differs and the cluster can store it.
    pub fn platform_update(&self, node: NodeId, platform: &Labels) -> Option<Command> {
        let record = self.nodes().node(node).filter(|record| record.is_worker())?;
        let needs_update = *record.platform != *platform && is_valid_platform(platform);
        (needs_update && !self.has_fixed_platform(node))
            .then(|| Command::SetPlatform { node, platform: platform.clone() })
    }

    /// Records a worker's `arch` and `os` labels.
    pub(super) fn set_platform(&mut self, node: NodeId, platform: &Labels) -> Outcome {
        if !is_valid_platform(platform) {
            return Err(Failure::new(Code::Invalid, "a platform must have the labels `arch` and `os`"));
        }
        if !self.has_fixed_platform(node) {
            self.nodes_mut().worker_mut(node)?.platform = Arc::new(platform.clone());
        }
        Ok(Reply::Done)
    }

    /// Selectors match the platform, so in strict mode a worker reports it only once.
    fn has_fixed_platform(&self, node: NodeId) -> bool {
        self.nodes().is_strict() && self.nodes().node(node).is_some_and(|record| !record.platform.is_empty())
    }
}

/// Whether the labels are a valid platform. Older releases report none, which leaves the recorded platform in place,
/// since the machine is the same.
fn is_valid_platform(labels: &Labels) -> bool {
    labels.items().eq(["arch", "os"]) && labels.to_string().len() <= MAX_PLATFORM_BYTES
}
