//! Checks that messages from a later release can still be decoded.

use longshore_wire::task::{NodeState, TaskState};
use longshore_wire::worker::Report;
use longshore_wire::{decode, encode};
use serde_json::json;

#[test]
fn unknown_state_affects_only_its_own_item_in_a_report() {
    let task = |state| json!({"task": "a-1", "revision": 1, "state": state, "restarts": 0, "since_ms": 0, "later": 1});
    let sent = json!({"state": "hibernating", "tasks": [task("unhealthy"), task("running")], "archives": []});
    let report: Report = decode(&encode(&sent)).expect("the report is readable");
    let states: Vec<_> = report.tasks.iter().map(|task| task.state).collect();
    assert_eq!((report.state, states), (NodeState::Standby, vec![TaskState::Unknown, TaskState::Running]));
}
