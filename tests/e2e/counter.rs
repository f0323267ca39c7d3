//! Three control nodes and three workers discover each other through DNS. The workers increment a counter while the
//! leader is killed.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{WAIT_TIMEOUT, listening_addresses, wait_for};
use crate::harness::scale::{record_time, seconds};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The counter's full key, including the app's prefix.
const COUNTER_KEY: &str = "apps/counter/counter";

#[test]
fn three_workers_increment_one_counter() {
    let cluster = Cluster::start(3, Reachability::All);
    for worker in &cluster.workers {
        assert_eq!(listening_addresses(worker.pid()), Vec::<String>::new(), "{} must not listen", worker.name);
    }
    let workers = cluster.wait_spread(3);
    assert!(workers.iter().all(|node| node["transport"] == "wss"), "{workers:#?}");
    let short_ids: BTreeSet<u64> = workers.iter().filter_map(|node| node["short_id"].as_u64()).collect();
    assert_eq!(short_ids.len(), 3, "short ids should be unique: {workers:#?}");

    cluster.run_app("counter", &["--arg", "increments=50"]);
    assert_eq!(wait_count(&cluster, 0, 150), 150);
    wait_tasks_complete(&cluster, 0);
    for node in ["worker-1", "worker-2", "worker-3"] {
        let tasks = cluster.cli(1).json(&["task", "list", "--node", node]);
        let task = tasks[0]["task"].as_str().expect("the worker should have a task").to_owned();
        let logs = cluster.cli(2).text(&["task", "logs", &task]);
        assert!(logs.contains("done 50"), "{node}'s log through another control node: {logs}");
    }
}

/// A worker that dials another control node is redirected to its owner, the control node that is assigned to hold its
/// session.
#[test]
fn a_worker_is_redirected_to_its_owner() {
    let cluster = Cluster::start(3, Reachability::FirstDiscoverable);
    let workers = cluster.wait_spread(3);
    assert!(workers.iter().all(|node| node["transport"] == "wss"), "no worker should need a tunnel: {workers:#?}");
    let redirected =
        cluster.workers.iter().filter(|worker| worker.log().contains("redirected to another control node")).count();
    assert!(redirected >= 2, "two owners are not in DNS, but only {redirected} workers were redirected");
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn no_increment_is_lost_when_the_leader_is_killed() {
    let mut cluster = Cluster::start(3, Reachability::All);
    cluster.run_app("counter", &["--arg", "increments=150"]);
    wait_for("the counter to reach 60", || match read_counter(&cluster, 0) {
        Ok(value) if value >= 60 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    let survivor = (leader + 1) % 3;
    let before = member_status(&cluster, leader);
    let acknowledged = read_counter(&cluster, survivor).unwrap();
    cluster.controls[leader].kill();
    let killed_at = Instant::now();

    let write_gap = wait_write(&cluster, survivor, killed_at);
    let killed_id = before["id"].as_str().expect("the member should have an id");
    cluster.wait_workers_failed_over(survivor, killed_id);
    let recovery_time = killed_at.elapsed();
    assert!(read_counter(&cluster, survivor).unwrap() >= acknowledged, "an acknowledged increment was lost");
    println!("leader killed: {write_gap:?} without writes");
    record_time("every worker has a new owner", recovery_time, seconds(15));

    assert_eq!(wait_count(&cluster, survivor, 450), 450);
    wait_tasks_complete(&cluster, survivor);

    cluster.controls[leader].start(&[]);
    cluster.wait_voters();
    let after = wait_for("the killed node to catch up, and to register with a higher generation", || {
        let status = cluster.cli(leader).get("/v1/cluster")?;
        let other = cluster.cli(survivor).get("/v1/cluster")?;
        let member = find_member(&status, &cluster.controls[leader].name);
        let is_registered = member["generation"].as_u64() > before["generation"].as_u64();
        if is_registered && status["applied"].as_u64() >= other["applied"].as_u64() && status["applied"].is_u64() {
            Ok(member)
        } else {
            Err(format!("{status} behind {other}"))
        }
    });
    assert_eq!(after["id"], before["id"], "the node should keep its id");
    assert_eq!(after["short_id"], before["short_id"], "the node should keep its short id");
    let local = cluster.cli(leader).text(&["kv", "get", COUNTER_KEY, "--local"]);
    assert_eq!(parse_counter(&local), 450, "the killed node should have caught up");
}

/// Returns control node `index`'s own entry in its `cluster status`.
fn member_status(cluster: &Cluster, index: usize) -> Value {
    find_member(&cluster.cli(index).json(&["cluster", "status"]), &cluster.controls[index].name)
}

/// Returns the entry of the member `name` in the JSON output of `cluster status`.
fn find_member(status: &Value, name: &str) -> Value {
    let members = status["members"].as_array().expect("members");
    members.iter().find(|member| member["name"] == name).expect("the member should be listed").clone()
}

/// Returns the time from the leader's death until a write through control node `index` is acknowledged.
fn wait_write(cluster: &Cluster, index: usize, killed_at: Instant) -> Duration {
    let cli = cluster.cli(index);
    while killed_at.elapsed() < WAIT_TIMEOUT {
        if cli.run(&["kv", "put", "probe", "alive", "--timeout", "500ms"]).status.success() {
            return killed_at.elapsed();
        }
    }
    panic!("no write was acknowledged for {WAIT_TIMEOUT:?}")
}

fn parse_counter(text: &str) -> u64 {
    let value: Value = serde_json::from_str(text).expect("the counter should be JSON");
    value["value"].as_u64().expect("the counter's value should be a number")
}

/// Reads the counter key through the control node at `index`. The error is the stderr of `kv get`.
fn read_counter(cluster: &Cluster, index: usize) -> Result<u64, String> {
    let output = cluster.cli(index).run(&["kv", "get", COUNTER_KEY]);
    if output.status.success() {
        Ok(parse_counter(&String::from_utf8_lossy(&output.stdout)))
    } else {
        Err(crate::harness::process::stderr(&output))
    }
}

/// Waits until the counter, read through the control node at `index`, reaches `target`. Returns its value at that
/// point.
fn wait_count(cluster: &Cluster, index: usize, target: u64) -> u64 {
    wait_for(&format!("the counter to reach {target}"), || match read_counter(cluster, index) {
        Ok(value) if value >= target => Ok(value),
        other => Err(format!("{other:?}")),
    })
}

/// Waits until all tasks of `counter` have exited with code 0.
fn wait_tasks_complete(cluster: &Cluster, index: usize) {
    wait_for("the tasks to complete", || {
        let tasks = cluster.cli(index).get("/v1/tasks?instance=counter")?;
        let list = tasks.as_array().ok_or("the task list is not an array")?;
        let is_complete = |task: &&Value| task["state"] == "complete" && task["exit_code"] == 0;
        if list.len() == 3 && list.iter().filter(is_complete).count() == 3 { Ok(()) } else { Err(tasks.to_string()) }
    });
}
