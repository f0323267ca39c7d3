//! Feature levels: when a new command may enter the log.
//!
//! A control node that cannot read an entry of the log must stop. So every control node registers the highest level that its
//! program knows, and the leader raises the cluster's level once all of them know a higher one, absent ones too. A command that
//! needs more is refused before it enters the log. The level never falls, and an older program refuses to go on with it.
//!
//! To add a command, name it with the next level in [`Command::level`], and set [`LEVEL`] to that. Do the same for a new field
//! that changes what an old command does.

use crate::command::{Command, Outcome, Reply};
use crate::machine::State;
use crate::record::Node;
use longshore_wire::{Code, Failure};
use std::sync::Arc;

/// The highest feature level that this program knows.
pub const LEVEL: u32 = 2;
/// The feature level of a new cluster.
pub(crate) const FIRST: u32 = 1;

impl Command {
    /// The feature level that the command needs.
    pub fn level(&self) -> u32 {
        match self {
            Self::ForgetWorkers { .. }
            | Self::SetWorkerLimit { .. }
            | Self::SetWanted { .. }
            | Self::SetLabels { .. }
            | Self::AddOwnSecret { .. }
            | Self::Join { .. } => 2,
            Self::CreateToken(token) if token.join.is_some() => 2,
            Self::InstallApp { manifest, .. } if !manifest.requests.is_empty() => 2,
            Self::Fenced { write, .. } => write.level(),
            _ => FIRST,
        }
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

impl State {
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

    /// Whether a command may enter the log.
    ///
    /// # Errors
    /// `Unsupported` with the control nodes that do not know it; `Unavailable` when the level is about to rise.
    pub fn check_command(&self, command: &Command) -> Result<(), Failure> {
        let (needed, level) = (command.level(), self.level());
        if needed <= level {
            return Ok(());
        }
        let older = |node: &&Node| node.level < needed;
        let older: Vec<String> =
            self.controls().filter(older).map(|node| format!("'{}' (release {})", node.name, node.release)).collect();
        if older.is_empty() {
            let message = format!("this needs feature level {needed}, which the cluster is about to get; try again");
            return Err(Failure::new(Code::Unavailable, message));
        }
        let message = format!(
            "this needs feature level {needed}, and the cluster has level {level} until these control nodes run a newer release: {}. Upgrade them, or remove those that are gone for good with `longshore node remove`",
            older.join(", ")
        );
        Err(Failure::new(Code::Unsupported, message))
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
