//! Feature levels: when a new command may enter the log.
//!
//! A control node that cannot read an entry of the log must stop. So every control node registers the highest level that its
//! program knows, and the leader raises the cluster's level once all of them know a higher one, absent ones too. A command that
//! needs more is refused before it enters the log. The level never falls, and an older program refuses to go on with it.
//!
//! The level gates all that apply does, so replaying an old log gives the old state. CONTRIBUTING.md has the checklist.

use crate::command::Command;
use crate::machine::State;
use crate::nodes::record::Node;
use longshore_wire::level::{FLEET, HOLD_KEY, WORKER_LEVELS};
use longshore_wire::{Code, Failure, NodeId, RequestId, Role, legacy};

impl State {
    /// Whether a command may enter the log.
    ///
    /// # Errors
    /// `Unsupported` with the control nodes that do not know it; `Unavailable` when the level is about to rise.
    pub fn check_command(&self, command: &Command) -> Result<(), Failure> {
        let (needed, level) = (command.level(), self.level());
        if needed <= level {
            return Ok(());
        }
        let requirement = legacy::needs_feature_level(needed);
        if self.is_level_held() {
            let message = format!(
                "{requirement}, and the cluster is held at level {level}; `longshore cluster level --release` lets it rise"
            );
            return Err(Failure::new(Code::Unsupported, message));
        }
        let older = |node: &&Node| node.level < needed;
        let older: Vec<String> =
            self.controls().filter(older).map(|node| format!("'{}' (release {})", node.name, node.release)).collect();
        if older.is_empty() {
            let message = format!("{requirement}, which the cluster is about to get; try again");
            return Err(Failure::new(Code::Unavailable, message));
        }
        let message = format!(
            "{requirement}, and the cluster has level {level} until these control nodes run a newer release: {}. Upgrade them, or remove those that are gone for good with `longshore node remove`",
            older.join(", ")
        );
        Err(Failure::new(Code::Unsupported, message))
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

    /// The command that records a connected worker's level, if the record differs and the cluster can store it.
    pub fn worker_level_update(&self, node: NodeId, boot: RequestId, level: u32) -> Option<Command> {
        let record =
            self.node(node).filter(|record| !record.is_control() && record.boot(Role::Worker) == Some(boot))?;
        let is_due = self.level() >= WORKER_LEVELS && record.known_level() != level.max(FLEET);
        is_due.then_some(Command::SetWorkerLevel { node, boot, level })
    }
}
