//! Control nodes that run on copies of a data directory: an earlier one, another node's, or one from before a restore.

use crate::harness::control_group::{ControlGroup, copy_disk, wait_group_problems};
use crate::harness::process::wait_for;
use std::fs;

fn put(group: &ControlGroup, index: usize, key: &str) {
    wait_for("a write", || group.cli(index).try_json(&["kv", "put", key, "1"]));
}

/// Waits until `holder` has stored that `node` has got the latest write.
fn wait_progress_known(group: &ControlGroup, holder: usize, node: usize) {
    let committed = group.get(node, "/v1/cluster").unwrap()["committed"].as_u64().unwrap();
    let id = fs::read_to_string(group.data_dir(node).join("node-id")).unwrap();
    wait_for("the progress to be stored", || {
        let text = fs::read_to_string(group.data_dir(holder).join("progress")).map_err(|error| error.to_string())?;
        let index = text.lines().find_map(|line| line.strip_prefix(id.trim())?.trim().parse::<u64>().ok());
        if index >= Some(committed) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn a_reverted_voter_elects_no_leader_that_lacks_a_write_and_then_heals() {
    let mut group = ControlGroup::start(3, "");
    let (disk, copy) = (group.data_dir(1), group.dir.path().join("copy"));
    group.nodes[1].kill();
    copy_disk(&disk, &copy);
    group.nodes[1].start(&[]);
    put(&group, 1, "first");
    wait_group_problems(&group.cli(0), &[]);
    wait_progress_known(&group, 2, 1);
    group.nodes[2].kill();
    put(&group, 0, "second");
    group.nodes[0].kill();
    group.nodes[1].kill();
    copy_disk(&copy, &disk);
    group.nodes[1].start(&[]);
    group.nodes[2].start(&[]);
    group.nodes[1].wait_log(&["older than what it has acknowledged"]);
    assert!(group.cli(2).try_json(&["kv", "put", "third", "1", "--timeout", "5s"]).is_err());

    group.nodes[0].start(&[]);
    wait_group_problems(&group.cli(1), &[]);
    group.nodes[0].kill();
    put(&group, 1, "fourth");
    group.cli(1).text(&["kv", "get", "second"]);
}

#[test]
fn a_node_with_writes_that_the_leader_lacks_stops() {
    let mut group = ControlGroup::start(3, "");
    let (disk, copy) = (group.data_dir(1), group.dir.path().join("copy"));
    group.nodes[2].kill();
    group.nodes[1].kill();
    copy_disk(&disk, &copy);
    group.nodes[1].start(&[]);
    (0..10).for_each(|number| put(&group, 0, &format!("lost-{number}")));
    group.nodes[0].kill();
    group.nodes[1].kill();
    copy_disk(&copy, &disk);
    group.nodes[1].start(&[]);
    group.nodes[2].start(&[]);
    // Each of these elections gives the two a higher term.
    for number in 0..3 {
        put(&group, 2, &format!("later-{number}"));
        let leader = wait_for("a leader", || group.leader(2));
        group.nodes[leader].kill();
        group.nodes[leader].start(&[]);
    }
    put(&group, 2, "last");
    group.nodes[0].start(&[]);
    assert!(!group.nodes[0].wait_exit().success());
    group.nodes[0].wait_log(&["writes that the leader lacks"]);
}

#[test]
fn one_of_two_voters_heals_under_the_same_leader() {
    let mut group = ControlGroup::start(2, "");
    let (disk, copy) = (group.data_dir(1), group.dir.path().join("copy"));
    group.nodes[1].suspend();
    copy_disk(&disk, &copy);
    group.nodes[1].signal(rustix::process::Signal::CONT);
    put(&group, 1, "first");
    wait_progress_known(&group, 0, 1);
    group.nodes[1].kill();
    copy_disk(&copy, &disk);
    group.nodes[1].start(&[]);
    put(&group, 1, "second");
    group.cli(1).text(&["kv", "get", "first"]);
}

#[test]
fn a_copy_from_before_the_others_joined_stops() {
    let mut group = ControlGroup::start(1, "");
    let (disk, copy) = (group.data_dir(0), group.dir.path().join("copy"));
    group.nodes[0].kill();
    copy_disk(&disk, &copy);
    for index in 0..3 {
        if index > 0 {
            group.add(&[0]);
        }
        group.nodes[index].start(&[]);
    }
    group.wait_members(3);
    put(&group, 1, "key");
    group.nodes[0].kill();
    copy_disk(&copy, &disk);
    group.nodes[0].start(&[]);
    assert!(!group.nodes[0].wait_exit().success());
    group.nodes[0].wait_log(&["the cluster's only voter"]);
    put(&group, 1, "key");
}

#[test]
fn a_clone_is_named_and_does_not_start_again() {
    let mut group = ControlGroup::start(3, "");
    let clone = group.add(&[0]);
    put(&group, 1, "key");
    group.nodes[1].suspend();
    copy_disk(&group.data_dir(1), &group.data_dir(clone));
    group.nodes[1].signal(rustix::process::Signal::CONT);
    for _ in 0..2 {
        group.nodes[clone].start(&[]);
        assert!(!group.nodes[clone].wait_exit().success());
    }
    assert!(group.nodes[clone].log().matches("this data directory has a copy").count() >= 2);
    let message = wait_group_problems(&group.cli(0), &["control_node_conflict"]);
    assert!(message.contains("is a clone of control-2"), "{message}");
    put(&group, 1, "key");
}

#[test]
fn a_clone_of_the_only_control_node_names_the_original() {
    let mut group = ControlGroup::start(1, "");
    let clone = group.add(&[0]);
    group.nodes[0].suspend();
    copy_disk(&group.data_dir(0), &group.data_dir(clone));
    group.nodes[0].signal(rustix::process::Signal::CONT);
    group.nodes[clone].start(&[]);
    let message = wait_group_problems(&group.cli(clone), &["control_node_conflict"]);
    assert!(message.contains("is a clone of"), "{message}");
}

/// Restores a snapshot of the cluster into the data directory of node `index`.
fn restore(group: &ControlGroup, index: usize) {
    let (file, disk) = (group.dir.path().join("snap"), group.data_dir(index));
    drop(fs::remove_dir_all(&disk));
    group.cli(0).text(&["snapshot", "restore", file.to_str().unwrap(), "--data", disk.to_str().unwrap()]);
}

fn save(group: &ControlGroup) {
    group.cli(0).text(&["snapshot", "save", group.dir.path().join("snap").to_str().unwrap()]);
}

#[test]
fn control_nodes_from_before_a_restore_stop() {
    let mut group = ControlGroup::start(3, "");
    save(&group);
    group.nodes.iter_mut().for_each(|node| node.kill());
    restore(&group, 0);
    group.nodes[0].start(&[]);
    put(&group, 0, "key");
    for stale in &mut group.nodes[1..] {
        stale.start(&[]);
    }
    for stale in &mut group.nodes[1..] {
        assert!(!stale.wait_exit().success());
        stale.wait_log(&["from before the cluster was restored", "aside"]);
    }
    let message = wait_group_problems(&group.cli(0), &["control_node_conflict", "voters_missing"]);
    assert!(message.contains("has data from before the restore") && message.contains("it had 3"), "{message}");
    group.cli(0).text(&["cluster", "voters", "1"]);
    wait_group_problems(&group.cli(0), &["control_node_conflict"]);
}

#[test]
fn a_rehearsed_restore_is_named_but_stops_nothing() {
    let mut group = ControlGroup::start(1, "");
    save(&group);
    let rehearsal = group.add(&[0]);
    restore(&group, rehearsal);
    group.nodes[rehearsal].start(&[]);
    let message = wait_group_problems(&group.cli(0), &["control_node_conflict"]);
    assert!(message.contains("was restored from a snapshot of this cluster"), "{message}");
    put(&group, 0, "key");
}

#[test]
fn a_rival_cluster_of_the_same_name_is_named() {
    let mut group = ControlGroup::start(1, "");
    let rival = group.add(&[0]);
    group.nodes[rival].start(&["--bootstrap=force"]);
    let message = wait_group_problems(&group.cli(rival), &["control_node_conflict"]);
    assert!(message.contains("belongs to another cluster"), "{message}");
}
