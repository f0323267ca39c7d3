//! A copied data directory: two processes with one node id.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::control_group::copy_disk;
use crate::harness::process::{Process, wait_for};
use serde_json::Value;

/// Returns the record of the first worker, as listed by control node `index`.
fn worker_record(cluster: &Cluster, index: usize) -> Result<Value, String> {
    cluster.worker_records(index)?.first().cloned().ok_or_else(|| "no worker".to_owned())
}

/// Returns the control nodes' log lines that report a cloned node.
fn clone_alarms(cluster: &Cluster) -> Vec<String> {
    let logs = cluster.controls.iter().map(Process::log).collect::<String>();
    logs.lines().filter(|line| line.contains("clone alarm")).map(str::to_owned).collect()
}

/// Waits until the worker's record at control node `index` satisfies `predicate`, and returns it.
fn wait_record(cluster: &Cluster, index: usize, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, || {
        let record = worker_record(cluster, index)?;
        if predicate(&record) { Ok(record) } else { Err(record.to_string()) }
    })
}

#[test]
fn a_worker_with_a_copied_data_directory_is_reported_as_cloned() {
    let mut cluster = Cluster::start(1, Reachability::All);
    let before = worker_record(&cluster, 0).unwrap();
    let dir = cluster.dir.path().join("worker-1");
    let mut copy = cluster.worker("copy", "worker.secret", "");
    copy_disk(&dir, &cluster.dir.path().join("copy"));

    copy.start(&[]);
    println!("{}", copy.wait_log(&["not connected", "clone", "node.data_dir"]));
    for index in 0..3 {
        let seen = wait_record(&cluster, index, "the alarm at every control node", |record| !record["clone"].is_null());
        assert!(seen["clone"]["boot"].is_string() && seen["clone"]["address"].is_string(), "{seen}");
        for field in ["id", "name", "generation", "labels", "state"] {
            assert_eq!(seen[field], before[field], "the copy must not replace the worker: {seen}");
        }
    }
    let raised = clone_alarms(&cluster);
    println!("{raised:#?}");
    assert_eq!(raised.len(), 1, "the alarm must be logged once");
    for field in ["connected_boot", "connected_address", "clone_boot", "clone_address"] {
        assert!(raised[0].contains(field), "{}", raised[0]);
    }
    assert!(!cluster.workers[0].log().contains("the session was lost"), "{}", cluster.workers[0].log());

    copy.kill();
    wait_record(&cluster, 0, "the alarm to clear", |record| record["clone"].is_null());

    // A worker that restarts after being killed is not a clone.
    cluster.workers[0].kill();
    cluster.workers[0].start(&[]);
    let generation = |record: &Value| record["generation"].as_u64().unwrap();
    let reconnected = wait_record(&cluster, 0, "the worker to reconnect", |record| {
        record["state"] == "ready" && generation(record) > generation(&before)
    });
    assert!(reconnected["clone"].is_null(), "{reconnected}");

    // Neither is a worker whose old process no longer responds.
    cluster.workers[0].suspend();
    copy.start(&[]);
    wait_record(&cluster, 0, "the copy to replace the unresponsive worker", |record| {
        record["state"] == "ready" && record["name"] == "copy" && record["clone"].is_null()
    });
    assert_eq!(clone_alarms(&cluster).len(), 1, "there must be no second alarm");
}
