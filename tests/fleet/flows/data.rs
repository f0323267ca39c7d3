//! Data directories from an operator's view, and a worker that is low on disk space or file descriptors.

use crate::harness::cluster::Cluster;
use crate::harness::flows::{check_instance, run, tasks, write_app};
use crate::harness::process::{Cli, wait_for};
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;
use serde_json::Value;
use std::fs;

/// A task script that appends an `x` to a file in its data directory on each start.
const COUNTER_SCRIPT: &str = "#!/bin/sh\nprintf x >>\"$LONGSHORE_DATA/file\"\nexec sleep 600\n";
/// A task script that keeps filling its worker's disk whenever space becomes free.
const DISK_HOG_SCRIPT: &str =
    "#!/bin/sh\ncd \"$LONGSHORE_DATA\"\nwhile [ -e \"$PWD\" ]; do cat /dev/zero >>big 2>&-; sleep 0.05; done\n";

/// Waits until the data copies match `expected`, each as `worker:content`. Set-aside copies are in parentheses.
fn wait_files(cli: &Cli, expected: &[&str]) {
    let describe = |copy: &Value| {
        let text = fs::read_to_string(format!("{}/file", copy["path"].as_str().unwrap())).unwrap_or_default();
        let text = format!("{}:{text}", copy["node_name"].as_str().unwrap());
        if copy["copy"].is_null() { text } else { format!("({text})") }
    };
    wait_for(&format!("the data {expected:?}"), || {
        let found: Vec<_> = cli.try_json(&["data", "list"])?.as_array().unwrap().iter().map(describe).collect();
        if found == expected { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[test]
fn data_is_deleted_only_by_a_command() {
    let mut cluster = Cluster::start_single(2);
    let cli = cluster.cli(0);
    let app = write_app(&cluster, "db", COUNTER_SCRIPT, "data = \"pinned\"\n");
    wait_for("the feature level", || cli.try_json(&["app", "deploy", &app]));
    run(&cli, "flow start db --on one --where name=worker-2 --wait", 0);
    wait_files(&cli, &["worker-2:x"]);
    assert!(cli.try_json(&["data", "remove", "db", "worker-2"]).unwrap_err().contains("in use"));
    run(&cli, "data remove typo --all", 3);

    // The worker registers again while its task keeps running.
    cluster.workers[1].kill();
    wait_for("the worker's removal", || cli.try_json(&["node", "remove", "worker-2", "--force", "--empty"]));
    run(&cli, "node admit worker-2", 0);
    cluster.workers[1].start(&[]);
    wait_files(&cli, &["worker-2:xx"]);

    run(&cli, "flow stop db --wait", 0);
    assert!(run(&cli, "app remove db", 0).contains("until `longshore data remove` deletes it"));
    cli.text(&["app", "deploy", &app]);
    run(&cli, "flow start db --where name=worker-2 --wait", 0);
    wait_files(&cli, &["worker-2:x", "(worker-2:xx)"]);
    let copies = cli.json(&["data", "list"]);
    assert!(copies[1]["copy"].is_u64() && copies[1]["expires"].is_null(), "{copies}");
    assert!(run(&cli, "data list", 0).contains("set aside"));
    run(&cli, "flow stop db --wait", 0);
    run(&cli, "data restore db --all", 0);
    run(&cli, "flow start db --on one --force --wait", 0);
    wait_files(&cli, &["worker-2:xxx", "(worker-2:x)"]);

    run(&cli, "node drain worker-2", 0);
    wait_for("the pin", || {
        check_instance(&cli, "db", |flow| flow["reason"].to_string().contains("pinned to 'worker-2'"))
    });
    assert!(run(&cli, "data list", 0).contains("unused"));
    run(&cli, "data remove db worker-2", 0);
    wait_files(&cli, &["worker-1:x"]);

    run(&cli, "node ready worker-2", 0);
    run(&cli, "flow stop db --wait", 0);
    cli.text(&["app", "deploy", &write_app(&cluster, "db", COUNTER_SCRIPT, "")]);
    run(&cli, "flow start db --on one --where name=worker-2 --when-lost replace --wait", 0);
    assert!(run(&cli, "flow show db", 0).contains("started empty; earlier data is on 'worker-1'"));
    run(&cli, "flow stop db --wait", 0);
    run(&cli, "app remove db --purge", 0);
    wait_files(&cli, &[]);
}

#[test]
fn a_worker_without_disk_space_or_spare_descriptors_stays_usable() {
    let mut cluster = Cluster::prepare_single(0);
    let dir = cluster.dir.path().join("full");
    let Some(_disk) = or_skip(SmallDisk::mount(&dir, "8m")) else { return };
    cluster.start_controls();
    let mut worker = cluster.worker("full", "worker.secret", "").with_env("LONGSHORE_WORKER__EXEC", "any");
    // Enough for five tasks.
    worker.limit_open_files(64);
    worker.start(&[]);
    let cli = cluster.cli(0);
    let wait_task = |name: &str, predicate: &dyn Fn(&Value) -> bool| {
        wait_for(name, || check_instance(&cli, name, |flow| tasks(flow).iter().any(predicate)))["tasks"][0].clone()
    };
    let is_running = |task: &Value| task["state"] == "running";
    cli.text(&["app", "deploy", &write_app(&cluster, "hog", DISK_HOG_SCRIPT, "")]);
    run(&cli, "flow start hog", 0);
    let free = || rustix::fs::statvfs(&dir).unwrap().f_bavail;
    wait_for("a full disk", || if free() == 0 { Ok(()) } else { Err(format!("{} blocks free", free())) });

    // The worker must persist its new short id on the full disk, and the new id gives the task a new directory.
    worker.kill();
    wait_for("the worker's removal", || cli.try_json(&["node", "remove", "full", "--force"]));
    run(&cli, "node admit full", 0);
    worker.start(&[]);
    let task = wait_task("hog", &is_running);
    cli.text(&["task", "restart", task["task"].as_str().unwrap()]);
    wait_task("hog", &|current| is_running(current) && current["since"] != task["since"]);

    let extra_instances = ["a", "b", "c", "d"];
    for name in &extra_instances {
        drop(cli.text(&["flow", "start", "hog", "--name", name]));
    }
    for name in &extra_instances {
        drop(wait_task(name, &is_running));
    }
    run(&cli, "flow start hog --name excess", 0);
    wait_task("excess", &|task| task["reason"].to_string().contains("64 open files"));
    assert!(run(&cli, "exec full -- echo reachable", 0).contains("full | reachable"));
    run(&cli, "node drain full", 0);
    run(&cli, "data remove hog full", 0);
    assert!(free() > 0);
}
