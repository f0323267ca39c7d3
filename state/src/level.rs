//! Feature levels: when a new command may enter the log.
//!
//! A control node that cannot read an entry of the log must stop. So every control node registers the highest level that its
//! program knows, and the leader raises the cluster's level once all of them know a higher one, absent ones too. A command that
//! needs more is refused before it enters the log. The level never falls, and an older program refuses to go on with it.
//!
//! The level gates all that apply does, so replaying an old log gives the old state. CONTRIBUTING.md has the checklist.

mod commands;

use crate::command::{Command, Outcome, Reply};
use crate::machine::State;
use crate::record::Node;
use crate::tasks::Task;
use longshore_wire::level::{FLEET, HOLD_KEY, WORKER_LEVELS};
use longshore_wire::{Code, Digest, Failure, NodeId, RequestId, Role};
use std::sync::Arc;

pub use longshore_wire::level::CURRENT as LEVEL;
pub(crate) use longshore_wire::level::FIRST;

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
        if self.is_level_held() {
            let message = format!(
                "this needs feature level {needed}, and the cluster is held at level {level}; `longshore cluster level --release` lets it rise"
            );
            return Err(Failure::new(Code::Unsupported, message));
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

    /// Whether an operator keeps the level from rising. Apply must not depend on this: release 0.1.0 does not know the hold.
    pub fn is_level_held(&self) -> bool {
        self.kv_get(HOLD_KEY).is_some()
    }

    /// The level that a control node registers if its binary knows `known`. During a hold it claims no more than the cluster's
    /// level, because a leader that was downgraded to 0.1.0 would raise the level to what the records say.
    pub fn level_to_register(&self, known: u32) -> u32 {
        if self.is_level_held() { known.min(self.level()) } else { known }
    }

    /// The feature level that a worker needs for the app in this archive.
    pub fn archive_level(&self, digest: Digest) -> u32 {
        let mut versions = self.apps().flat_map(|app| app.versions.values());
        versions.find(|version| version.digest == digest).map_or(FIRST, |version| version.manifest.level())
    }

    /// Why a task is not sent to its worker, if the worker's binary is too old for it.
    pub(crate) fn needs_newer_worker(&self, task: &Task) -> Option<String> {
        let node = self.node(task.node).filter(|node| node.known_level() < self.level())?;
        let (app, _) = self.flow_of(self.instance(&task.instance)?, task.version)?;
        let (needed, known) = (app.manifest.level(), node.known_level());
        (needed > known).then(|| {
            format!("upgrade this worker: the app needs feature level {needed}, and '{}' has level {known}", node.name)
        })
    }

    /// The command that records a connected worker's level, if the record differs and the cluster can store it.
    pub fn worker_level_update(&self, node: NodeId, boot: RequestId, level: u32) -> Option<Command> {
        let record =
            self.node(node).filter(|record| !record.is_control() && record.boot(Role::Worker) == Some(boot))?;
        let is_due = self.level() >= WORKER_LEVELS && record.known_level() != level.max(FLEET);
        is_due.then_some(Command::SetWorkerLevel { node, boot, level })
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
