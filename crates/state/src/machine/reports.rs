//! Builds the Raft command for a worker's report.

use crate::command::Command;
use crate::machine::State;
use longshore_wire::level::HEARTBEATS;
use longshore_wire::task::TaskStatus;
use longshore_wire::{Epoch, NodeId, TaskId};

impl State {
    /// The command that commits a worker's full report; `None` if it would change nothing.
    pub fn report_command(
        &self,
        node: NodeId,
        epoch: Epoch,
        reported: &[TaskStatus],
        ended: Vec<(TaskId, u64)>,
    ) -> Option<Command> {
        let (tasks, gone) = self.flows.report_filter().diff(node, reported, &ended);
        let adopts = self.flows.would_adopt(node, reported);
        if !adopts && tasks.is_empty() && gone.is_empty() {
            return None;
        }
        // Adoption after a restore also needs the tasks that the state does not know.
        Some(if adopts || self.level() < HEARTBEATS {
            Command::ReportTasks { node, epoch, tasks: reported.to_vec(), ended }
        } else {
            Command::ReportChanges { node, epoch, tasks, gone, ended }
        })
    }
}
