//! Recovery: from a saved snapshot, and from the only remaining control node.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{BINARY, stderr, wait_for};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Runs a command that needs no cluster.
fn run_offline(arguments: &[&str]) -> Output {
    Command::new(BINARY).args(arguments).env_remove("LONGSHORE_API").output().unwrap()
}

fn run_offline_json(arguments: &[&str]) -> Value {
    let output = run_offline(&[arguments, &["-o", "json"]].concat());
    assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the data directory of `control-{number}`, counting from 1.
fn data_dir(cluster: &Cluster, number: usize) -> PathBuf {
    cluster.dir.path().join(format!("control-{number}"))
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns the node ids of all workers, sorted.
fn worker_ids(cluster: &Cluster) -> Vec<String> {
    let records = wait_for("the workers' records", || cluster.worker_records(0));
    let mut ids: Vec<String> = records.iter().map(|node| node["id"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

/// Starts all control nodes, and waits until the cluster has the same workers as before and accepts writes.
fn restart_and_verify(cluster: &mut Cluster, ids: &[String]) {
    for control in &mut cluster.controls {
        control.start(&[]);
    }
    cluster.wait_voters();
    cluster.wait_workers_ready();
    assert_eq!(worker_ids(cluster), ids, "exactly the same workers should reconnect");
    for number in 0..3 {
        cluster.cli(number).text(&["kv", "put", "after", "written again"]);
    }
}

#[test]
fn a_cluster_is_restored_from_a_saved_snapshot() {
    let mut cluster = Cluster::start(2, Reachability::All);
    for number in 0..20 {
        cluster.cli(number % 3).text(&["kv", "put", &format!("keep/{number}"), &format!("value {number}")]);
    }
    let ids = worker_ids(&cluster);
    let file = cluster.dir.path().join("cluster.snap");
    // A follower's snapshot is also complete, because it waits for the read index.
    let follower = (wait_for("a leader", || cluster.leader_seen_by(0)) + 1) % 3;
    let entry_before = cluster.cli(follower).json(&["kv", "get", "keep/7"]);
    let saved = cluster.cli(follower).json(&["snapshot", "save", path_str(&file)]);
    assert_eq!((&saved["counts"]["keys"], &saved["counts"]["workers"]), (&20.into(), &2.into()), "{saved}");
    cluster.cli(0).text(&["kv", "put", "lost", "written after the snapshot"]);
    let verified = run_offline_json(&["snapshot", "verify", path_str(&file)]);
    assert_eq!(verified, saved);

    let corrupt = cluster.dir.path().join("damaged.snap");
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&corrupt, bytes).unwrap();
    let rejected = run_offline(&["snapshot", "verify", path_str(&corrupt)]);
    assert_eq!(rejected.status.code(), Some(1));
    assert!(stderr(&rejected).contains("damaged.snap: the snapshot is corrupt in block"), "{}", stderr(&rejected));

    let dir = data_dir(&cluster, 1);
    let occupied = run_offline(&["snapshot", "restore", path_str(&file), "--data", path_str(&dir)]);
    assert!(stderr(&occupied).contains("not empty"), "{}", stderr(&occupied));
    for (index, control) in cluster.controls.iter_mut().enumerate() {
        control.kill();
        std::fs::remove_dir_all(cluster.dir.path().join(format!("control-{}", index + 1))).unwrap();
    }
    let restored = run_offline(&["snapshot", "restore", path_str(&file), "--data", path_str(&dir)]);
    assert!(restored.status.success(), "{}", stderr(&restored));
    restart_and_verify(&mut cluster, &ids);

    assert_eq!(cluster.cli(2).json(&["kv", "get", "keep/7"]), entry_before, "value and revision should be restored");
    let lost = cluster.cli(1).run(&["kv", "get", "lost"]);
    assert_eq!(lost.status.code(), Some(3), "{}", stderr(&lost));
    let status = cluster.cli(0).json(&["cluster", "status"]);
    assert_eq!(status["cluster_id"], saved["cluster_id"]);
}

/// A disaster recovery drill in which two of three control nodes are destroyed.
#[test]
fn a_lost_quorum_is_recovered() {
    let mut cluster = Cluster::start(2, Reachability::All);
    for number in 0..20 {
        cluster.cli(0).text(&["kv", "put", &format!("keep/{number}"), &format!("value {number}")]);
    }
    let ids = worker_ids(&cluster);
    let before = cluster.cli(0).json(&["cluster", "status"]);
    let entry_before = cluster.cli(0).json(&["kv", "get", "keep/7"]);
    let dir = data_dir(&cluster, 1);
    let running = run_offline(&["recover", "--data", path_str(&dir)]);
    assert!(stderr(&running).contains("another process uses this data directory"), "{}", stderr(&running));

    // A linearizable read ensures that the surviving node has applied all writes.
    cluster.cli(0).text(&["kv", "get", "keep/19"]);
    for control in &mut cluster.controls[1..] {
        control.kill();
    }
    for list in ["node", "task"] {
        let listed = cluster.cli(0).run(&[list, "list", "--local"]);
        assert!(listed.status.success() && stderr(&listed).contains("may be stale"), "{listed:?}");
    }
    cluster.controls[0].kill();
    let dry_run = run_offline(&["recover", "--data", path_str(&dir)]);
    let report = String::from_utf8_lossy(&dry_run.stdout).into_owned();
    assert_eq!(dry_run.status.code(), Some(4), "{report}");
    assert!(report.contains("keys: 20") && report.contains("control-3"), "{report}");
    assert!(stderr(&dry_run).contains("--accept-lost-writes"), "{}", stderr(&dry_run));
    let again = run_offline(&["recover", "--data", path_str(&dir)]);
    assert_eq!(String::from_utf8_lossy(&again.stdout), report, "a dry run should change nothing");

    let recovered = run_offline_json(&["recover", "--data", path_str(&dir), "--accept-lost-writes"]);
    assert!(Path::new(recovered["founded"]["kept"].as_str().unwrap()).join("log").exists(), "{recovered}");

    // The other two nodes restart with their old data, and must not outvote the recovered node.
    for control in &mut cluster.controls {
        control.start(&[]);
    }
    cluster.controls[1].wait_log(&["from before the cluster was restored", "aside"]);
    assert_eq!(cluster.cli(0).json(&["cluster", "status"])["members"].as_array().unwrap().len(), 1);
    for control in &mut cluster.controls {
        control.kill();
    }
    for number in [2, 3] {
        std::fs::remove_dir_all(data_dir(&cluster, number)).unwrap();
    }
    restart_and_verify(&mut cluster, &ids);

    assert_eq!(cluster.cli(2).json(&["kv", "get", "keep/7"]), entry_before, "value and revision should be recovered");
    let after = cluster.cli(0).json(&["cluster", "status"]);
    assert_eq!(after["cluster_id"], before["cluster_id"]);
    assert_eq!(after["members"].as_array().unwrap().len(), 3, "{after}");
}

#[test]
fn snapshots_are_saved_regularly() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    let dir = cluster.dir.path().join("backup");
    let config = cluster.dir.path().join("control-1.toml");
    let section = format!("[snapshots]\nfolder = \"{}\"\nevery = \"100ms\"\nkeep = 2\n", dir.display());
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + &section).unwrap();
    cluster.controls[0].start(&["--bootstrap=force"]);
    let wait_status = |what: &str, predicate: fn(&Value) -> bool| {
        wait_for(what, || {
            let saved = cluster.cli(0).get("/v1/cluster")?["saved_snapshots"].clone();
            if predicate(&saved) { Ok(saved) } else { Err(saved.to_string()) }
        })
    };
    let saved = wait_status("a saved snapshot", |saved| saved["file"].is_string());
    assert!(saved["age_ms"].is_u64() && saved["failure"].is_null(), "{saved}");
    let files = || -> Vec<PathBuf> {
        let items = std::fs::read_dir(&dir).unwrap().map(|item| item.unwrap().path());
        let mut files: Vec<PathBuf> = items.filter(|path| path.extension().is_some_and(|end| end == "snap")).collect();
        files.sort();
        files
    };
    let first = files()[0].clone();
    wait_for("the first snapshot to be pruned", || if first.exists() { Err(format!("{:?}", files())) } else { Ok(()) });

    // Replace the directory with a file. Saving then fails, and both the status and the log report it.
    let aside = cluster.dir.path().join("aside");
    std::fs::rename(&dir, &aside).unwrap();
    wait_for("the directory to be a file", || {
        std::fs::write(&dir, "in the way").map_err(|error| {
            drop(std::fs::remove_dir_all(&dir));
            error.to_string()
        })
    });
    let failed = wait_status("the failure to be reported", |saved| saved["failure"].is_string());
    assert!(failed["failure"].as_str().unwrap().contains("backup"), "{failed}");
    assert!(failed["file"].is_string(), "the last good snapshot should still be reported: {failed}");
    cluster.controls[0].wait_log(&["ERROR", "failed to save a scheduled snapshot", "backup"]);
    std::fs::remove_file(&dir).unwrap();
    wait_status("a success after the failure", |saved| saved["failure"].is_null());
    cluster.controls[0].kill();
    let last = files().pop().unwrap();
    assert_eq!(run_offline_json(&["snapshot", "verify", path_str(&last)])["cluster"], "test");
    assert!(files().len() <= 3, "expected two, plus at most one being saved when the node was killed: {:?}", files());
}

#[test]
fn a_scheduled_snapshot_waits_for_an_archive_that_the_node_is_fetching() {
    let mut cluster = Cluster::start(0, Reachability::All);
    cluster.controls[2].kill();
    let app = cluster.dir.path().join("till");
    crate::harness::apps::write(&app, "till", "#!/bin/sh\n");
    wait_for("a deployment", || cluster.cli(0).try_json(&["app", "deploy", path_str(&app)]));
    let config = cluster.dir.path().join("control-3.toml");
    let section = format!("[snapshots]\nfolder = \"{}\"\n", cluster.dir.path().join("backup").display());
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + &section).unwrap();
    cluster.controls[2].start(&[]);
    let saved = wait_for("a saved snapshot", || {
        let saved = cluster.cli(2).get("/v1/cluster")?["saved_snapshots"].clone();
        if saved["file"].is_string() { Ok(saved) } else { Err(saved.to_string()) }
    });
    assert!(saved["failure"].is_null(), "{saved}");
}

/// A follower with a corrupt log or snapshot logs the file, moves its data aside, and recovers from its peers.
#[test]
fn corrupt_node_rejoins_from_its_peers() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    for number in 1..=3 {
        let config = cluster.dir.path().join(format!("control-{number}.toml"));
        let text = std::fs::read_to_string(&config).unwrap() + "[timers]\nvoter_grace = \"1s\"\n";
        std::fs::write(&config, text).unwrap();
    }
    cluster.controls[0].start(&["--bootstrap=force"]);
    wait_for("the first key", || match cluster.cli(0).run(&["kv", "put", "keep", "this"]) {
        output if output.status.success() => Ok(()),
        output => Err(stderr(&output)),
    });
    // Recovery creates a new Raft group, in which every node has a snapshot.
    cluster.controls[0].kill();
    run_offline_json(&["recover", "--data", path_str(&data_dir(&cluster, 1)), "--accept-lost-writes"]);
    cluster.start_controls();
    for (round, corruption) in ["flip log", "cut log", "flip snapshot", "cut snapshot"].iter().enumerate() {
        let leader = wait_for("a leader", || cluster.leader_seen_by(0));
        let follower = (1..3).find(|index| *index != leader).unwrap();
        let dir = data_dir(&cluster, follower + 1);
        wait_for("the follower to know the others", || {
            let known = std::fs::read_to_string(dir.join("members")).unwrap_or_default();
            if known.lines().count() >= 3 { Ok(()) } else { Err(known) }
        });
        cluster.controls[follower].kill();
        let old_id = std::fs::read_to_string(dir.join("node-id")).unwrap().trim().to_owned();
        let file = if corruption.ends_with("log") { first_segment(&dir) } else { newest_snapshot(&dir) };
        corrupt_file(&file, corruption.starts_with("cut"));
        cluster.controls[follower].start(&[]);
        let name = file.file_name().unwrap().to_str().unwrap();
        cluster.controls[follower].wait_log(&["ERROR", "this control node's data is corrupt", name, &old_id]);
        assert!(dir.join(format!("damaged-{old_id}")).exists(), "{corruption}");
        // The others may still count the old node as a live voter.
        let new_id = wait_for("the new node to vote", || {
            let id = std::fs::read_to_string(dir.join("node-id")).map_err(|error| error.to_string())?;
            let status = cluster.cli(follower).get("/v1/cluster")?;
            let votes = |member: &Value| member["id"] == id.trim() && member["role"] == "voter";
            let members = status["members"].as_array();
            if members.is_some_and(|members| members.iter().any(votes)) { Ok(id) } else { Err(status.to_string()) }
        });
        assert_ne!(new_id.trim(), old_id, "{corruption}");
        cluster.wait_voters();
        let key = format!("after/{round}");
        cluster.cli(follower).text(&["kv", "put", &key, corruption]);
        assert_eq!(cluster.cli(follower).text(&["kv", "get", "keep"]).trim_end(), "this", "{corruption}");
        wait_for("the old node to be removed", || match cluster.cli(0).run(&["node", "remove", &old_id]) {
            output if output.status.success() => Ok(()),
            output => Err(stderr(&output)),
        });
    }
}

#[test]
fn corrupt_single_node_exits_without_changing_its_data() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap=force"]);
    wait_for("a leader", || cluster.leader_seen_by(0));
    cluster.controls[0].kill();
    let dir = data_dir(&cluster, 1);
    let file = first_segment(&dir);
    corrupt_file(&file, true);
    let before = std::fs::read(&file).unwrap();
    let output = cluster.controls[0].command(&["run"]);
    let report = stderr(&output);
    assert!(!output.status.success() && report.contains("knows of no other control node"), "{report}");
    assert!(report.contains(file.to_str().unwrap()) && report.contains("snapshot restore"), "{report}");
    assert_eq!(std::fs::read(&file).unwrap(), before);
    assert!(dir.join("node-id").exists());
}

/// Returns the oldest log segment in this data directory.
fn first_segment(dir: &Path) -> PathBuf {
    let items = std::fs::read_dir(dir.join("log")).unwrap().map(|item| item.unwrap().path());
    items.min().expect("the log should have a segment")
}

fn newest_snapshot(dir: &Path) -> PathBuf {
    let items = std::fs::read_dir(dir.join("snapshots")).unwrap().map(|item| item.unwrap().path());
    items.max().expect("the node should have a snapshot")
}

/// Flips bits throughout the file, or truncates it to half its length.
fn corrupt_file(file: &Path, truncate: bool) {
    let mut bytes = std::fs::read(file).unwrap();
    if truncate {
        bytes.truncate(bytes.len() / 2);
    } else {
        // Leave the header intact, and corrupt one byte in every 512.
        for byte in bytes.iter_mut().skip(4096).step_by(512) {
            *byte ^= 0x55;
        }
    }
    std::fs::write(file, bytes).unwrap();
}
