//! A node that restarts for a reboot, new settings or an upgrade has no critical problem while it is on time.

use crate::finding::Finding;
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject, Severity};
use longshore_state::queue::{Phase, Target, TargetState};
use longshore_wire::NodeId;
use std::collections::HashMap;
use std::sync::Arc;

/// The nodes that are restarting on purpose, each with the command for which it does.
pub(super) struct PlannedGaps(HashMap<NodeId, String>);

impl PlannedGaps {
    /// A queued command ends at its deadline, and the control node that has started an upgrade forgets it.
    pub(super) fn new(inputs: &Inputs) -> Self {
        let upgrading = inputs.reports().flat_map(|(_, report)| &report.upgrading);
        let mut commands: HashMap<_, _> = upgrading.map(|node| (*node, "node upgrade".to_owned())).collect();
        let entries = inputs.state.queue().entries().filter(|entry| entry.request.action.is_maintenance());
        for entry in entries.filter(|entry| entry.counts[TargetState::Started] > 0) {
            // The download before an upgrade restarts nothing.
            let is_restarting = |target: &Target| matches!(target.phase, Phase::Started(it) if !it.needs_release);
            for (worker, target) in entry.targets(None).filter(|(_, target)| is_restarting(target)) {
                let controls = target.machine.iter().flat_map(|machine| &machine.controls);
                commands.extend(controls.chain([&worker]).map(|node| (*node, entry.request.action.name().to_owned())));
            }
        }
        Self(commands)
    }

    pub(super) fn command(&self, node: NodeId) -> Option<&str> {
        self.0.get(&node).map(String::as_str)
    }

    /// Turns what a restart explains into a warning. A problem that was announced before it stays critical.
    pub(super) fn excuse(&self, inputs: &Inputs, findings: &mut [Finding]) {
        if self.0.is_empty() {
            return;
        }
        for finding in findings.iter_mut().filter(|finding| finding.is_critical() && is_absence(finding)) {
            let problem = Arc::new(finding.problem_id());
            let is_open = |worker| inputs.state.open_problems().contains(&(Arc::clone(&problem), worker));
            let is_planned = if finding.subject == Subject::ControlNode {
                let mut nodes = inputs.state.nodes().nodes_named(finding.name.as_deref().unwrap_or_default());
                nodes.any(|node| node.is_control() && self.0.contains_key(&node.id)) && !is_open(None)
            } else {
                let workers = finding.scope.workers();
                workers.iter().any(|worker| self.0.contains_key(worker))
                    && !is_open(None)
                    && !workers.iter().any(|worker| is_open(Some(*worker)))
            };
            if is_planned {
                finding.severity = Severity::Warning;
                finding.is_planned = true;
            }
        }
    }
}

/// Whether a finding says that something is not there yet. A crash is never planned.
const fn is_absence(finding: &Finding) -> bool {
    finding.awaits_worker
        || matches!(
            finding.kind,
            Kind::ControlNodeDown | Kind::WorkerOffline | Kind::TaskLost | Kind::TaskUnknown | Kind::TaskPending
        )
}
