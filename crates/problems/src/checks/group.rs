//! Checks the Raft group as a whole: the number of its voters, and the control nodes that do not belong to it.

use crate::finding::{Finding, format_count};
use crate::scan::Inputs;
use longshore_api::status::{ProblemKind as Kind, ProblemSubject as Subject};
use longshore_wire::diagnostics::{Conflict, ConflictKind};
use std::collections::BTreeSet;

pub(super) fn check(inputs: &Inputs, findings: &mut Vec<Finding>) {
    findings.extend(missing_voters(inputs));
    let conflicts: BTreeSet<_> = inputs.reports().flat_map(|(_, report)| &report.conflicts).collect();
    findings.extend(conflicts.into_iter().map(|conflict| describe(inputs, conflict)));
}

fn missing_voters(inputs: &Inputs) -> Option<Finding> {
    let (count, former) = (inputs.voters.len(), inputs.state.cluster()?.former_voters as usize);
    if count >= former {
        return None;
    }
    let message = format!("The cluster has {}, but it had {former}", format_count(count, "voter"));
    let fewer = count.saturating_sub(1) | 1;
    let advice = format!("Add a control node, or accept fewer voters with `longshore cluster voters {fewer}`");
    let detail = (count < 3).then(|| "The loss of one voter stops the cluster".to_owned());
    Some(Finding::fixed(Kind::VotersMissing, message, advice).detail(detail))
}

fn describe(inputs: &Inputs, Conflict { kind, address }: &Conflict) -> Finding {
    let rejoin = "Move the data directory of that machine aside, and start it again, so that it joins as a new node";
    let (message, advice) = match kind {
        ConflictKind::Clone(node) => {
            let name = inputs.state.nodes().node_name(*node);
            let advice = "Stop the machine that is the copy, move its data directory aside, and start it as a new node";
            (format!("The control node at {address} is a clone of {name}, and shares its id"), advice)
        }
        ConflictKind::Stale => (format!("The control node at {address} has data from before the restore"), rejoin),
        ConflictKind::Restored => (
            format!("The control node at {address} was restored from a snapshot of this cluster"),
            "If that is a rehearsal, give it other addresses in cluster.discovery. If not, stop the old control nodes",
        ),
        ConflictKind::OtherCluster => (
            format!("The control node at {address} belongs to another cluster"),
            "Remove that address from cluster.discovery and DNS, or let that node join with an empty data directory",
        ),
    };
    let finding = Finding::fixed(Kind::ControlNodeConflict, message, advice).about(Subject::ControlNode, address);
    finding.critical().detail("This is listed until 5 minutes after the last contact".to_owned())
}
