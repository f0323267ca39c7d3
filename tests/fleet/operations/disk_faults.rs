//! `status` names the nodes whose disks have free space, but cannot be written.

use crate::harness::process::wait_for;
use crate::harness::single::SingleNode;
use crate::harness::small_disk::{ReadOnlyFile, SmallDisk};
use crate::harness::workers::{wait_responsive, worker};
use longshore_testkit::or_skip;
use std::fs::{self, File};

#[test]
fn disks_without_inodes_and_read_only_disks_are_problems() {
    let dir = tempfile::tempdir().unwrap();
    let Some(_disk) = or_skip(SmallDisk::mount(dir.path(), "512m,nr_inodes=400")) else { return };
    let [control_data, worker_data, files] = ["control", "worker", "files"].map(|name| dir.path().join(name));
    let single = SingleNode::start_on(&control_data);
    let mut worker = worker(&single, "w1", &single.wss_uri(), "")
        .with_env("LONGSHORE_NODE__DATA_DIR", worker_data.to_str().unwrap());
    worker.start(&[]);
    wait_responsive(&single, "w1");
    let wait_problems = |kind: &str, text: &str| {
        wait_for(kind, || {
            let output = single.cli().run(&["status", "-o", "json"]);
            let status: serde_json::Value =
                serde_json::from_slice(&output.stdout).map_err(|error| error.to_string())?;
            let disks =
                status["problems"].as_array().unwrap().iter().filter(|it| it["kind"].to_string().contains("disk"));
            let matches =
                Vec::from_iter(disks.map(|it| it["kind"] == kind && it["message"].to_string().contains(text)));
            if matches == [true, true] && output.status.code() == Some(1) { Ok(()) } else { Err(status.to_string()) }
        });
    };

    fs::create_dir(&files).unwrap();
    assert!((0..400).any(|number| File::create(files.join(number.to_string())).is_err()));
    wait_problems("disk_full", "out of inodes");
    fs::remove_dir_all(files).unwrap();
    let _locks = [control_data.join("lock"), worker_data.join("worker.lock")].map(ReadOnlyFile::mount);
    wait_problems("disk_read_only", "read-only disk");
}

#[test]
fn full_disk_to_which_data_is_linked_is_a_problem_until_the_worker_counts_as_offline() {
    let single = SingleNode::start();
    let dir = single.dir.path();
    let Some(_disk) = or_skip(SmallDisk::mount(&dir.join("second"), "1m")) else { return };
    let mut worker = worker(&single, "w1", &single.wss_uri(), "");
    worker.start(&[]);
    wait_responsive(&single, "w1");
    let data = dir.join("w1/tasks/db-2/data");
    fs::create_dir_all(&data).unwrap();
    std::os::unix::fs::symlink(dir.join("second"), data.join("db")).unwrap();
    assert!(fs::write(data.join("db/table"), vec![0; 2 << 20]).is_err());
    let [full, offline] = ["w1 is out of disk space", "w1 is not connected"];
    let status = || String::from_utf8(single.cli().run(&["status"]).stdout).unwrap();
    wait_for("the full disk", || {
        let status = status();
        if status.contains(full) { Ok(()) } else { Err(status) }
    });

    worker.kill();
    wait_for("the worker to be offline", || {
        // After a write, `status` cannot reuse its last scan.
        single.cli().text(&["kv", "put", "probe", "1"]);
        let status = status();
        assert!(status.contains(full) || status.contains(offline), "{status}");
        if status.contains(offline) && !status.contains(full) { Ok(()) } else { Err(status) }
    });
}
