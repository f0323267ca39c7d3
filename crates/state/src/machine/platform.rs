//! A worker's `arch` and `os`. They have their own command, since the cluster's level may rise after the worker has registered.

use crate::command::Command;
use crate::machine::State;
use crate::outcome::{Outcome, Reply};
use longshore_wire::level::SERVICES;
use longshore_wire::{Code, Failure, Labels, NodeId};
use std::sync::Arc;

/// Bytes of both labels.
const MAX_PLATFORM: usize = 64;

impl State {
    /// The command that records what a worker has reported, if the record differs and the cluster can store it.
    pub fn platform_update(&self, node: NodeId, platform: &Labels) -> Option<Command> {
        let record = self.node(node).filter(|record| record.is_worker())?;
        let is_due = self.level() >= SERVICES && *record.platform != *platform && is_platform(platform);
        is_due.then(|| Command::SetPlatform { node, platform: platform.clone() })
    }

    pub(super) fn set_platform(&mut self, node: NodeId, platform: &Labels) -> Outcome {
        if !is_platform(platform) {
            return Err(Failure::new(Code::Invalid, "a platform has the labels `arch` and `os`"));
        }
        self.worker_mut(node)?.platform = Arc::new(platform.clone());
        Ok(Reply::Done)
    }
}

/// An earlier release reports nothing. The machine is the same, so its record stays.
fn is_platform(labels: &Labels) -> bool {
    labels.items().eq(["arch", "os"]) && labels.to_string().len() <= MAX_PLATFORM
}
