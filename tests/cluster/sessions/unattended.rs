//! A worker finds another control node, although it knows one address only or cannot write to its disk.

use crate::harness::cluster::{Cluster, Reachability, WSS_PORT};
use crate::harness::process::wait_for;
use crate::harness::small_disk::ReadOnlyFile;
use longshore_testkit::or_skip;
use std::fs;

#[test]
fn worker_that_was_off_outlives_its_only_configured_control_node() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let section = format!("name = 'test'\ndiscovery = ['longshore://control-1.cluster.test:{WSS_PORT};transport=wss']");
    cluster.workers.push(cluster.worker("shop", "worker.secret", &section));
    cluster.workers[0].start(&[]);
    let known = cluster.dir.path().join("shop/controls");
    wait_for("the stored addresses", || {
        let text = fs::read_to_string(&known).map_err(|error| error.to_string())?;
        let stored: serde_json::Value = serde_json::from_str(&text).unwrap();
        if stored["addresses"].as_array().unwrap().len() >= 3 { Ok(()) } else { Err(text) }
    });
    cluster.workers[0].kill();
    cluster.controls[0].kill();
    cluster.workers[0].start(&[]);
    wait_for("the restarted worker", || {
        let workers = cluster.worker_records(1)?;
        let is_back = workers[0]["generation"] == 2 && workers[0]["state"] == "ready";
        if is_back { Ok(()) } else { Err(format!("{workers:?}")) }
    });
}

#[test]
fn worker_with_a_read_only_disk_follows_a_new_owner_and_restarts() {
    let is_root = rustix::process::geteuid().is_root();
    let Some(()) = or_skip(is_root.then_some(()).ok_or("mounting a file system needs root".to_owned())) else { return };
    let mut cluster = Cluster::start(1, Reachability::All);
    let _disk = ReadOnlyFile::mount(cluster.dir.path().join("worker-1"));
    let worker = cluster.wait_spread(1).remove(0);
    let index = cluster.controls.iter().position(|control| worker["owner_name"] == control.name).unwrap();
    cluster.controls[index].terminate();
    cluster.workers[0].wait_log(&["only in memory"]);
    let survivor = (index + 1) % 3;
    cluster.wait_workers_failed_over(survivor, worker["owner"].as_str().unwrap());
    wait_for("a reply", || cluster.cli(survivor).try_json(&["request", "worker-1", "echo", "1"]));

    cluster.workers[0].kill();
    cluster.workers[0].start(&[]);
    wait_for("the restarted worker", || {
        let worker = cluster.worker_records(survivor)?.remove(0);
        if worker["generation"] == 2 && worker["state"] == "ready" { Ok(()) } else { Err(worker.to_string()) }
    });
}
