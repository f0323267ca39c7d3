//! Feature levels, which determine when a new command may enter the log.
//!
//! A control node that cannot read a log entry must stop. Every control node therefore registers the highest level that
//! its binary supports, and the leader raises the cluster's level once all of them, including disconnected ones,
//! support a higher one. A command that needs a higher level is rejected before it enters the log. The level never
//! decreases, and an older binary refuses to run with it.
//!
//! Every change to apply needs a new level, so replaying an old log gives the old state. CONTRIBUTING.md has the
//! checklist.

use crate::command::Command;
use crate::machine::State;
use crate::nodes::record::{ControlNode, Node};
use longshore_wire::level::{FLEET, FLOOR, PIN_KEY};
use longshore_wire::{Code, Failure, NodeId, RequestId, Role};

impl State {
    /// Checks that the cluster's feature level allows a command to enter the log.
    ///
    /// # Errors
    /// `Unsupported` with the control nodes that do not support the command; `Unavailable` if the level is about to
    /// rise.
    pub fn check_command(&self, command: &Command) -> Result<(), Failure> {
        let needed = command.level();
        let level = self.level();
        if needed <= level {
            return Ok(());
        }
        let requirement = format!("this needs feature level {needed}");
        if self.is_level_pinned() {
            let message = format!(
                "{requirement}, and an operator has pinned the cluster at level {level}; unpin it with `longshore cluster level --release`"
            );
            return Err(Failure::new(Code::Unsupported, message));
        }
        let is_outdated = |node: &&Node| node.level < needed;
        let older: Vec<String> = self
            .nodes()
            .controls()
            .filter(is_outdated)
            .map(|node| format!("'{}' (release {})", node.name, node.release))
            .collect();
        if older.is_empty() {
            let message = format!("{requirement}, which the cluster is about to reach; try again");
            return Err(Failure::new(Code::Unavailable, message));
        }
        let message = format!(
            "{requirement}, and the cluster has level {level} until these control nodes run a newer release: {}. Upgrade them, or remove those that are permanently offline with `longshore node remove`",
            older.join(", ")
        );
        Err(Failure::new(Code::Unsupported, message))
    }

    /// Whether an operator has pinned the cluster's feature level, so that it does not rise. Apply must not depend on
    /// this, because release 0.1.0 ignores that setting.
    pub fn is_level_pinned(&self) -> bool {
        self.kv_get(PIN_KEY).is_some()
    }

    /// The commands that raise a cluster to the floor, if it is below. Neither a pin nor a control node that is down
    /// may prevent that, so they register each control node as supporting it. Every release can apply them.
    pub fn floor_commands(&self) -> Vec<Command> {
        if self.level() >= FLOOR {
            return Vec::new();
        }
        let mut commands = Vec::new();
        for node in self.nodes().controls().filter(|node| node.level < FLOOR) {
            commands.push(Command::RegisterControl(ControlNode {
                node: node.id,
                name: node.name.clone(),
                boot: node.boot(Role::Control).unwrap_or_default(),
                addresses: node.addresses.to_vec(),
                release: node.release.clone(),
                level: FLOOR,
            }));
            if !node.alive {
                commands.push(Command::SetAlive { node: node.id, alive: false });
            }
        }
        commands.push(Command::SetLevel { level: FLOOR });
        commands
    }

    /// The feature level that a control node registers if its binary supports `supported`. While an operator has pinned
    /// the level, the node registers no more than the cluster's level, because a leader downgraded to 0.1.0 would raise
    /// the level to the registered values.
    pub fn level_to_register(&self, supported: u32) -> u32 {
        if self.is_level_pinned() { supported.min(self.level()) } else { supported }
    }

    /// The command that records a connected worker's level, if the record differs.
    pub fn worker_level_update(&self, node: NodeId, boot: RequestId, level: u32) -> Option<Command> {
        let record =
            self.nodes().node(node).filter(|record| !record.is_control() && record.boot(Role::Worker) == Some(boot))?;
        let needs_update = record.supported_level() != level.max(FLEET);
        needs_update.then_some(Command::SetWorkerLevel { node, boot, level })
    }
}
