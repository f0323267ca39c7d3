//! Workers that an upgrade has left on an older release.

use longshore_api::status::{ProblemKind, Severity};
use longshore_problems::{Inputs, run_checks, summary};
use longshore_state::{Command, ControlNode, Proposal, State, WorkerNode};
use longshore_wire::level::CURRENT;
use longshore_wire::{ClusterId, NodeId, RequestId};
use std::sync::Arc;

#[test]
fn worker_on_an_older_release_than_the_control_nodes_is_a_warning() {
    let (node, boot) = (NodeId::from_u128(9), RequestId::default());
    let control =
        ControlNode { node, name: "c".into(), boot, addresses: vec![], release: "0.10.0".into(), level: CURRENT };
    let mut commands = vec![
        Command::InitCluster { cluster_id: ClusterId::default(), name: "c".into(), verifiers: vec![] },
        Command::RegisterControl(control),
    ];
    for (number, release) in [(1, "0.9.1+abc"), (2, "0.10.0+def"), (3, "0.11.0")] {
        let (node, name, release) = (NodeId::from_u128(number), format!("w{number}"), release.to_owned());
        commands.push(Command::RegisterWorker(WorkerNode { node, name, release, ..WorkerNode::default() }));
    }
    let mut state = State::default();
    for command in commands {
        let since = state.applied();
        let proposal = Proposal { request_id: RequestId::from_u128(since.into()), since, now_ms: 0, command };
        state.apply(since + 1, &[proposal]).remove(0).unwrap();
    }

    let scan = run_checks(Inputs { quorum: true, state: Arc::new(state), ..Inputs::default() });
    let outdated = Vec::from_iter(scan.findings.iter().filter(|finding| finding.kind == ProblemKind::WorkerOutdated));
    let problem = summary::describe(&scan.inputs.state, &outdated);
    assert_eq!(problem.message, "w1 runs an older release than the control nodes");
    assert_eq!(problem.severity, Severity::Warning);
}
