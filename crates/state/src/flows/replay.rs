//! The rollout rules of feature levels up to 9, under which apply itself chooses each wave. They only replay old logs,
//! so they are frozen. The current rules are in `rollouts`.
//!
//! `conversion` hands their rollouts over when the level rises, and `verdict` judges the tasks of older workers.

mod canary;
mod conversion;
mod next_wave;
mod pinned_secrets;
mod predicates;
mod rollbacks;
mod secret_waves;
mod start;
pub(super) mod verdict;
mod waves;

use crate::flows::Flows;
use longshore_wire::data::is_default;
use longshore_wire::{NodeId, TaskId};
use serde::{Deserialize, Serialize};

/// The leader's evaluation of a wave.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WaveResult {
    pub(crate) instance: String,
    /// The revision that identifies the evaluated wave.
    pub(crate) wave_revision: u64,
    /// The number of the wave's tasks that succeeded.
    #[serde(rename = "good")]
    pub(crate) succeeded: usize,
    /// The number of the wave's tasks that failed.
    pub(crate) failures: usize,
    /// A description of one of the failures.
    pub(crate) reason: Option<String>,
    /// The number of the wave's tasks that failed, but had been failing before.
    #[serde(rename = "excused", default, skip_serializing_if = "is_default")]
    pub(crate) already_failing: usize,
    /// The workers whose tasks failed while they were waiting for a later wave, and are counted in `failures` or
    /// `already_failing`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failed_staged: Vec<NodeId>,
    /// The task that `reason` is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failed_task: Option<TaskId>,
}

/// Reads the state by the frozen rules.
#[derive(Clone, Copy)]
pub(crate) struct ReplayRules<'a> {
    flows: &'a Flows,
}

impl Flows {
    pub(crate) const fn replay(&self) -> ReplayRules<'_> {
        ReplayRules { flows: self }
    }
}

/// Changes the state by the frozen rules.
pub(crate) struct ReplayCommands<'a> {
    flows: &'a mut Flows,
}

impl Flows {
    pub(crate) const fn replay_mut(&mut self) -> ReplayCommands<'_> {
        ReplayCommands { flows: self }
    }
}
