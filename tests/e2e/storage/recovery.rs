//! Recovery: from a saved snapshot, and from the only remaining control node.

use crate::harness::cluster::{Cluster, Reach};
use crate::harness::process::{BINARY, stderr, wait_for};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

/// Runs a command that needs no cluster.
fn offline(arguments: &[&str]) -> Output {
    Command::new(BINARY).args(arguments).env_remove("LONGSHORE_API").output().unwrap()
}

fn offline_json(arguments: &[&str]) -> Value {
    let output = offline(&[arguments, &["-o", "json"]].concat());
    assert!(output.status.success(), "{arguments:?}: {}", stderr(&output));
    serde_json::from_slice(&output.stdout).unwrap()
}

fn data(cluster: &Cluster, number: usize) -> PathBuf {
    cluster.dir.path().join(format!("control-{number}"))
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn worker_ids(cluster: &Cluster) -> Vec<String> {
    let records = wait_for("the workers' records", || cluster.worker_records(0));
    let mut ids: Vec<String> = records.iter().map(|node| node["id"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

/// Starts all control nodes, and waits until the cluster has the same workers as before and accepts writes.
fn come_back(cluster: &mut Cluster, ids: &[String]) {
    for control in &mut cluster.controls {
        control.start(&[]);
    }
    cluster.wait_voters();
    cluster.wait_driven();
    assert_eq!(worker_ids(cluster), ids, "exactly the same workers should reconnect");
    for number in 0..3 {
        cluster.cli(number).text(&["kv", "put", "after", "written again"]);
    }
}

#[test]
fn a_cluster_is_restored_from_a_saved_snapshot() {
    let mut cluster = Cluster::start(2, Reach::All);
    for number in 0..20 {
        cluster.cli(number % 3).text(&["kv", "put", &format!("keep/{number}"), &format!("value {number}")]);
    }
    let ids = worker_ids(&cluster);
    let file = cluster.dir.path().join("cluster.snap");
    // A follower's snapshot is also complete, because it waits for the read index.
    let follower = (wait_for("a leader", || cluster.leader_seen_by(0)) + 1) % 3;
    let kept = cluster.cli(follower).json(&["kv", "get", "keep/7"]);
    let saved = cluster.cli(follower).json(&["snapshot", "save", text(&file)]);
    assert_eq!((&saved["counts"]["keys"], &saved["counts"]["workers"]), (&20.into(), &2.into()), "{saved}");
    cluster.cli(0).text(&["kv", "put", "lost", "written after the snapshot"]);
    let verified = offline_json(&["snapshot", "verify", text(&file)]);
    assert_eq!(verified, saved);

    let damaged = cluster.dir.path().join("damaged.snap");
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&damaged, bytes).unwrap();
    let refused = offline(&["snapshot", "verify", text(&damaged)]);
    assert_eq!(refused.status.code(), Some(1));
    assert!(stderr(&refused).contains("damaged.snap: the snapshot is damaged in block"), "{}", stderr(&refused));

    let folder = data(&cluster, 1);
    let occupied = offline(&["snapshot", "restore", text(&file), "--data", text(&folder)]);
    assert!(stderr(&occupied).contains("not empty"), "{}", stderr(&occupied));
    for (index, control) in cluster.controls.iter_mut().enumerate() {
        control.kill();
        std::fs::remove_dir_all(cluster.dir.path().join(format!("control-{}", index + 1))).unwrap();
    }
    let restored = offline(&["snapshot", "restore", text(&file), "--data", text(&folder)]);
    assert!(restored.status.success(), "{}", stderr(&restored));
    come_back(&mut cluster, &ids);

    assert_eq!(cluster.cli(2).json(&["kv", "get", "keep/7"]), kept, "value and revision should be restored");
    let lost = cluster.cli(1).run(&["kv", "get", "lost"]);
    assert_eq!(lost.status.code(), Some(3), "{}", stderr(&lost));
    let status = cluster.cli(0).json(&["cluster", "status"]);
    assert_eq!(status["cluster_id"], saved["cluster_id"]);
}

/// A disaster recovery drill in which two of three control nodes are destroyed.
#[test]
fn a_lost_quorum_is_recovered() {
    let mut cluster = Cluster::start(2, Reach::All);
    for number in 0..20 {
        cluster.cli(0).text(&["kv", "put", &format!("keep/{number}"), &format!("value {number}")]);
    }
    let ids = worker_ids(&cluster);
    let before = cluster.cli(0).json(&["cluster", "status"]);
    let kept = cluster.cli(0).json(&["kv", "get", "keep/7"]);
    let folder = data(&cluster, 1);
    let running = offline(&["recover", "--data", text(&folder)]);
    assert!(stderr(&running).contains("another process uses this data directory"), "{}", stderr(&running));

    // A linearizable read ensures that the surviving node has applied all writes.
    cluster.cli(0).text(&["kv", "get", "keep/19"]);
    for control in &mut cluster.controls[1..] {
        control.kill();
    }
    for list in ["node", "task"] {
        let listed = cluster.cli(0).run(&[list, "list", "--local"]);
        assert!(listed.status.success() && stderr(&listed).contains("may be old"), "{listed:?}");
    }
    cluster.controls[0].kill();
    let shown = offline(&["recover", "--data", text(&folder)]);
    let told = String::from_utf8_lossy(&shown.stdout).into_owned();
    assert_eq!(shown.status.code(), Some(4), "{told}");
    assert!(told.contains("keys: 20") && told.contains("control-3"), "{told}");
    assert!(stderr(&shown).contains("--accept-lost-writes"), "{}", stderr(&shown));
    let again = offline(&["recover", "--data", text(&folder)]);
    assert_eq!(String::from_utf8_lossy(&again.stdout), told, "a dry run should change nothing");

    let recovered = offline_json(&["recover", "--data", text(&folder), "--accept-lost-writes"]);
    assert!(Path::new(recovered["founded"]["kept"].as_str().unwrap()).join("log").exists(), "{recovered}");

    // The other two nodes restart with their old data, and must not outvote the recovered node.
    for control in &mut cluster.controls {
        control.start(&[]);
    }
    cluster.controls[1].wait_log(&["from before the cluster was recovered", "empty its data directory"]);
    assert_eq!(cluster.cli(0).json(&["cluster", "status"])["members"].as_array().unwrap().len(), 1);
    for control in &mut cluster.controls {
        control.kill();
    }
    for number in [2, 3] {
        std::fs::remove_dir_all(data(&cluster, number)).unwrap();
    }
    come_back(&mut cluster, &ids);

    assert_eq!(cluster.cli(2).json(&["kv", "get", "keep/7"]), kept, "value and revision should be recovered");
    let after = cluster.cli(0).json(&["cluster", "status"]);
    assert_eq!(after["cluster_id"], before["cluster_id"]);
    assert_eq!(after["members"].as_array().unwrap().len(), 3, "{after}");
}

#[test]
fn snapshots_are_saved_regularly() {
    let mut cluster = Cluster::prepare(0, Reach::All);
    let folder = cluster.dir.path().join("backup");
    let config = cluster.dir.path().join("control-1.toml");
    let section = format!("[snapshots]\nfolder = \"{}\"\nevery = \"100ms\"\nkeep = 2\n", folder.display());
    std::fs::write(&config, std::fs::read_to_string(&config).unwrap() + &section).unwrap();
    cluster.controls[0].start(&["--bootstrap=force"]);
    let wait_status = |what: &str, fits: fn(&Value) -> bool| {
        wait_for(what, || {
            let saved = cluster.cli(0).try_json(&["cluster", "status"])?["saved_snapshots"].clone();
            if fits(&saved) { Ok(saved) } else { Err(saved.to_string()) }
        })
    };
    let saved = wait_status("a saved snapshot", |saved| saved["file"].is_string());
    assert!(saved["age_ms"].is_u64() && saved["failure"].is_null(), "{saved}");
    let files = || -> Vec<PathBuf> {
        let items = std::fs::read_dir(&folder).unwrap().map(|item| item.unwrap().path());
        let mut files: Vec<PathBuf> = items.filter(|path| path.extension().is_some_and(|end| end == "snap")).collect();
        files.sort();
        files
    };
    let first = files()[0].clone();
    wait_for("the first snapshot to be pruned", || if first.exists() { Err(format!("{:?}", files())) } else { Ok(()) });

    // Replace the directory with a file. Saving then fails, and both the status and the log report it.
    let aside = cluster.dir.path().join("aside");
    std::fs::rename(&folder, &aside).unwrap();
    wait_for("the directory to be a file", || {
        std::fs::write(&folder, "in the way").map_err(|error| {
            drop(std::fs::remove_dir_all(&folder));
            error.to_string()
        })
    });
    let failed = wait_status("the failure to be reported", |saved| saved["failure"].is_string());
    assert!(failed["failure"].as_str().unwrap().contains("backup"), "{failed}");
    assert!(failed["file"].is_string(), "the last good snapshot should still be reported: {failed}");
    cluster.controls[0].wait_log(&["ERROR", "no snapshot could be saved", "backup"]);
    std::fs::remove_file(&folder).unwrap();
    wait_status("a success after the failure", |saved| saved["failure"].is_null());
    cluster.controls[0].kill();
    let last = files().pop().unwrap();
    assert_eq!(offline_json(&["snapshot", "verify", text(&last)])["cluster"], "test");
    assert!(files().len() <= 3, "expected two, plus at most one being saved when the node was killed: {:?}", files());
}

/// A follower with a corrupt log or snapshot logs the file, moves its data aside, and recovers from its peers.
#[test]
fn corrupt_node_rejoins_from_its_peers() {
    let mut cluster = Cluster::prepare(0, Reach::All);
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
    offline_json(&["recover", "--data", text(&data(&cluster, 1)), "--accept-lost-writes"]);
    cluster.start_controls();
    for (round, damage) in ["flip log", "cut log", "flip snapshot", "cut snapshot"].iter().enumerate() {
        let leader = wait_for("a leader", || cluster.leader_seen_by(0));
        let follower = (1..3).find(|index| *index != leader).unwrap();
        let folder = data(&cluster, follower + 1);
        wait_for("the follower to know the others", || {
            let known = std::fs::read_to_string(folder.join("members")).unwrap_or_default();
            if known.lines().count() >= 3 { Ok(()) } else { Err(known) }
        });
        cluster.controls[follower].kill();
        let old = std::fs::read_to_string(folder.join("node-id")).unwrap().trim().to_owned();
        let file = if damage.ends_with("log") { first_segment(&folder) } else { newest_snapshot(&folder) };
        spoil(&file, damage.starts_with("cut"));
        cluster.controls[follower].start(&[]);
        let name = file.file_name().unwrap().to_str().unwrap();
        cluster.controls[follower].wait_log(&["ERROR", "this control node's data is damaged", name, &old]);
        assert!(folder.join(format!("damaged-{old}")).exists(), "{damage}");
        cluster.wait_voters();
        let key = format!("after/{round}");
        cluster.cli(follower).text(&["kv", "put", &key, damage]);
        assert_eq!(cluster.cli(follower).text(&["kv", "get", "keep"]).trim_end(), "this", "{damage}");
        wait_for("the old node to be removed", || match cluster.cli(0).run(&["node", "remove", &old]) {
            output if output.status.success() => Ok(()),
            output => Err(stderr(&output)),
        });
    }
}

#[test]
fn corrupt_single_node_exits_without_changing_its_data() {
    let mut cluster = Cluster::prepare(0, Reach::All);
    cluster.controls[0].start(&["--bootstrap=force"]);
    wait_for("a leader", || cluster.leader_seen_by(0));
    cluster.controls[0].kill();
    let folder = data(&cluster, 1);
    let file = first_segment(&folder);
    spoil(&file, true);
    let before = std::fs::read(&file).unwrap();
    let output = cluster.controls[0].command(&["run"]);
    let told = stderr(&output);
    assert!(!output.status.success() && told.contains("knows of no other control node"), "{told}");
    assert!(told.contains(file.to_str().unwrap()) && told.contains("snapshot restore"), "{told}");
    assert_eq!(std::fs::read(&file).unwrap(), before);
    assert!(folder.join("node-id").exists());
}

fn first_segment(folder: &Path) -> PathBuf {
    let items = std::fs::read_dir(folder.join("log")).unwrap().map(|item| item.unwrap().path());
    items.min().expect("the log should have a segment")
}

fn newest_snapshot(folder: &Path) -> PathBuf {
    let items = std::fs::read_dir(folder.join("snapshots")).unwrap().map(|item| item.unwrap().path());
    items.max().expect("the node should have a snapshot")
}

/// Flips bits throughout the file, or truncates it to half its length.
fn spoil(file: &Path, cut: bool) {
    let mut bytes = std::fs::read(file).unwrap();
    if cut {
        bytes.truncate(bytes.len() / 2);
    } else {
        // Leave the header intact, and corrupt one byte in every 512.
        for byte in bytes.iter_mut().skip(4096).step_by(512) {
            *byte ^= 0x55;
        }
    }
    std::fs::write(file, bytes).unwrap();
}
