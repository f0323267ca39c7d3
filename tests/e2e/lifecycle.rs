//! The life of a flow: its plan, pauses, restarts, completion and stop.

use crate::harness::cluster::Cluster;
use crate::harness::flows::{check_instance, run, tasks, write_app};
use crate::harness::process::wait_for;
use serde_json::Value;

/// A task script that exits with code 0 as soon as its worker starts draining. That exit must not mark the task as
/// complete.
const EXIT_ON_DRAIN_SCRIPT: &str = r#"trap 'exit 0' USR1
curl -sN --unix-socket "$LONGSHORE_SOCKET" http://app/v1/status | { grep -q stopping; kill -USR1 $$; } &
wait"#;

#[test]
fn flows_are_planned_paused_restarted_and_stopped() {
    let cluster = Cluster::start_single(2);
    let cli = cluster.cli(0);
    for (app, script) in [("idle", EXIT_ON_DRAIN_SCRIPT), ("job", "true"), ("bad", "exit 3")] {
        let extra_manifest = if app == "bad" { "ready = \"socket\"\nrestart.policy = \"never\"\n" } else { "" };
        cli.text(&["app", "deploy", &write_app(&cluster, app, &format!("#!/bin/sh\n{script}\n"), extra_manifest)]);
    }
    let wait_state = |name: &str, state: &str| {
        let has_state = |flow: &Value| tasks(flow).len() == 1 && flow["tasks"][0]["state"] == state;
        wait_for(state, || check_instance(&cli, name, has_state))["tasks"][0].clone()
    };
    let plan = run(&cli, "flow start idle --on 3 --dry-run", 0);
    assert!(plan.contains("worker-2") && plan.contains("pending: 1 task: no worker fits"));
    run(&cli, "flow show idle", 3);
    assert!(run(&cli, "flow start bad --wait", 1).contains("code 3"));
    // A drain is refused while it would run a failed job again.
    run(&cli, "flow stop bad --wait", 0);

    assert!(run(&cli, "flow start idle --on one --paused --wait", 0).contains("fails over while it has no data"));
    wait_state("idle", "paused");
    run(&cli, "flow resume idle --wait", 0);
    run(&cli, "flow pause idle --wait", 0);
    run(&cli, "flow stop idle", 0);
    run(&cli, "flow start idle --on one --wait", 0);
    let first = wait_state("idle", "running");
    let task = first["task"].as_str().unwrap();
    run(&cli, &format!("task stop {task}"), 0);
    wait_state("idle", "stopped");
    run(&cli, &format!("task restart {task}"), 0);
    assert!(wait_state("idle", "running")["lease"].as_u64() > first["lease"].as_u64());

    // A drain moves running tasks, and does not rerun completed ones.
    let worker = first["node_name"].as_str().unwrap();
    run(&cli, &format!("flow start job --on one --where name={worker} --wait"), 0);
    let done = wait_state("job", "complete");
    run(&cli, &format!("node drain {worker}"), 0);
    run(&cli, &format!("node ready {worker}"), 0);
    assert_ne!(wait_state("idle", "running")["lease"], first["lease"]);
    assert_eq!(wait_state("job", "complete")["since"], done["since"]);
    assert!(run(&cli, "flow list", 0).contains("1 complete"));
    run(&cli, "flow stop idle --wait", 0);
}
