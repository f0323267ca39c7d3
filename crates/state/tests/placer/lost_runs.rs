//! Tests of scheduled runs whose worker dies.

use super::fixture::Fixture;
use super::{EPOCH, commit, connected, id, start};
use longshore_state::{Command, IncidentKind};
use longshore_wire::Digest;
use longshore_wire::schedule::TickClaim;
use longshore_wire::task::NodeState;
use serde_json::json;

#[test]
fn granted_tick_without_a_result_is_lost_with_its_worker() {
    let result = json!({"revision": 1, "tick_ms": 1000, "started_ms": 1000, "duration_ms": 5, "exit_code": 0});
    for (state, results, is_lost) in
        [("scheduled", json!([]), true), ("running", json!([result]), true), ("scheduled", json!([result]), false)]
    {
        let mut fixture = Fixture::new("keep");
        fixture.install(Digest([9; 32]), &json!({"args": {}, "schedule": {"cron": "* * * * *", "time_zone": "UTC"}}));
        fixture.run(start("job", "one", ""));
        let task = fixture.state.flows().tasks().iter().next().unwrap().clone();
        let (node, revision) = (task.node, task.revision);
        let claim = TickClaim { task: task.id.clone(), revision, tick_ms: 1000, token: 1 };
        let schedule = json!({"runs": 0, "failures": 0, "results": results, "run_request": 0});
        let status = json!([{"task": task.id, "revision": revision, "state": state, "restarts": 0, "since_ms": 0, "schedule": schedule}]);
        for command in [
            Command::ClaimTick { node, claim },
            Command::ReportTasks { node, epoch: EPOCH, tasks: serde_json::from_value(status).unwrap(), ended: vec![] },
            connected((0..3).find(|worker| id(*worker) == node).unwrap(), NodeState::NotConnected),
            Command::CloseWorkers(vec![node]),
        ] {
            commit(&mut fixture.state, command).unwrap();
        }
        fixture.reload();
        let closing = fixture.state.nodes().node(node).unwrap().closing.unwrap();
        commit(&mut fixture.state, Command::ReleaseWorkers(vec![(node, closing.revision)])).unwrap();
        let kinds = Vec::from_iter(fixture.state.incidents().iter().map(|(key, _)| key.kind));
        assert_eq!(kinds, Vec::from_iter(is_lost.then_some(IncidentKind::RunLost)), "{state} {results}");
    }
}
