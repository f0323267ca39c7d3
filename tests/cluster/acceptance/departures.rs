//! Leaving, stopping and crashing: what other nodes see, and what happens to the short id and the vote.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::control_group::ControlGroup;
use crate::harness::follower::EventFollower;
use crate::harness::process::{stderr, wait_for};
use crate::harness::scale::{record_time, seconds, within};
use rustix::process::Signal;
use serde_json::Value;
use std::time::Instant;

/// Starts an event follower on every node except `index`, and waits until each has received its snapshot.
fn start_observers(group: &ControlGroup, index: usize) -> Vec<(usize, EventFollower)> {
    let others = (0..group.nodes.len()).filter(|other| *other != index);
    let observers: Vec<_> = others.map(|other| (other, EventFollower::start(&group.cli(other), &[]))).collect();
    for (_, observer) in &observers {
        wait_for("a snapshot", || observer.events().first().map(drop).ok_or_else(String::new));
    }
    observers
}

/// Returns the first event of this kind about `node`.
fn find_event(observer: &EventFollower, event: &str, node: &Value) -> Result<Value, String> {
    let events = observer.events();
    let found = events.iter().find(|entry| entry["event"] == event && entry["node"]["id"] == node["id"]);
    found.cloned().ok_or_else(|| format!("{events:#?}"))
}

/// Returns whether node `index` lists a node with the id of `node`.
fn is_listed(group: &ControlGroup, index: usize, node: &Value) -> bool {
    let nodes = group.get(index, "/v1/nodes").unwrap();
    nodes.as_array().unwrap().iter().any(|entry| entry["id"] == node["id"])
}

/// The other control nodes report both a graceful leave and a crash as membership events.
#[test]
fn a_leave_and_a_crash_are_reported() {
    let mut group = ControlGroup::start(5, "[control]\non_stop = \"leave\"\n");
    // First a follower, then the leader.
    for round in 0..2 {
        let leader = wait_for("a leader", || group.leader(4));
        let leaver = if round == 0 { usize::from(leader == 0) } else { leader };
        let before = group.live_member(leaver, 4).unwrap();
        let observers = start_observers(&group, leaver);
        let start = Instant::now();
        group.nodes[leaver].signal(Signal::TERM);
        for (observer, follower) in &observers {
            let left = within(seconds(1), format!("'left' at control-{}", observer + 1), || {
                find_event(follower, "left", &before)
            });
            assert_eq!((&left["reason"], &left["node"]["short_id"]), (&"removed".into(), &before["short_id"]));
        }
        assert!(group.nodes[leaver].wait_exit().success(), "{}", group.nodes[leaver].log());
        record_time("leaving", start.elapsed(), seconds(5));
        // The node's record and its vote are gone, and the cluster still works.
        let (other, _) = observers[0];
        assert!(!is_listed(&group, other, &before), "the node that left must not be listed");
        let members = within(seconds(2), "the node that left is no longer a voter", || {
            let members = group.members(other)?;
            if members.iter().all(|member| member["id"] != before["id"]) {
                Ok(members)
            } else {
                Err(format!("{members:#?}"))
            }
        });
        let voters = members.iter().filter(|member| member["role"] == "voter").count();
        assert!(voters >= 3 - round, "{members:#?}");
        drop(observers);
        // Restarted on the same data directory, the node rejoins with a new short id.
        group.nodes[leaver].start(&[]);
        let rejoined = group.wait_joined(leaver, 4, seconds(15));
        assert_eq!(rejoined["id"], before["id"]);
        assert_ne!(rejoined["short_id"], before["short_id"], "the old short id must not be reused yet");
    }

    let leader = wait_for("a leader", || group.leader(4));
    for dead in [(leader + 1) % 4, leader] {
        let before = group.live_member(dead, 4).unwrap();
        let observers = start_observers(&group, dead);
        group.nodes[dead].kill();
        let start = Instant::now();
        for (observer, follower) in &observers {
            let remaining = seconds(10).saturating_sub(start.elapsed());
            within(remaining, format!("the crash is reported at control-{}", observer + 1), || {
                find_event(follower, "state", &before).and_then(|state| match &state["node"]["state"] {
                    gone if gone == "not_connected" => Ok(()),
                    _ => Err(state.to_string()),
                })
            });
        }
        assert!(is_listed(&group, observers[0].0, &before), "a crashed node must stay listed");
        drop(observers);
        group.nodes[dead].start(&[]);
        group.wait_joined(dead, 4, seconds(5));
    }
}

#[test]
fn a_leader_leaves_although_its_successor_is_slow() {
    let mut group = ControlGroup::start(3, "[control]\non_stop = \"leave\"\n");
    let leader = wait_for("a leader", || group.leader(0));
    let before = group.live_member(leader, leader).unwrap();
    let [first, second] = [(leader + 1) % 3, (leader + 2) % 3];
    let leaver = &group.nodes[leader];
    let start = leaver.log().len();
    let wait_logged = |what: &str, matches: &dyn Fn(&str) -> bool| {
        wait_for(what, || {
            let log = leaver.log().split_off(start);
            if log.lines().any(matches) { Ok(()) } else { Err(log) }
        });
    };
    // After an election on a busy machine, the node leaves as a follower, without a transfer.
    let is_past_transfer = |line: &str| line.contains("successor=") || line.contains("has left the cluster");
    // The leader announces its departure and gives up its workers, while it waits a second for the first follower.
    group.nodes[first].suspend();
    leaver.signal(Signal::TERM);
    wait_logged("the departure", &|line| {
        is_past_transfer(line) || (line.contains("rebalancing workers") && !line.contains(&leaver.name))
    });
    group.nodes[second].suspend();
    // The transfer times out, unless this thread was too slow to prevent it.
    wait_logged("the end of the transfer", &is_past_transfer);
    for follower in [first, second] {
        group.nodes[follower].signal(Signal::CONT);
    }

    assert!(group.nodes[leader].wait_exit().success());
    wait_for("the removal of the former leader", || match group.members(second)? {
        members if members.iter().all(|member| member["id"] != before["id"]) => Ok(()),
        members => Err(format!("{members:#?}")),
    });
}

#[test]
fn the_last_voter_cannot_leave() {
    let mut group = ControlGroup::start(2, "");
    group.cli(0).text(&["kv", "put", "kept", "value"]);
    let before = group.live_member(0, 1).unwrap();
    // Node 0 is the leader, so the other node takes over first and then continues alone.
    assert_eq!(group.leader(1), Ok(0));
    let left = group.cli(0).json(&["cluster", "leave"]);
    assert_eq!((&left["left"], &left["id"]), (&true.into(), &before["id"]));
    assert!(group.nodes[0].wait_exit().success(), "{}", group.nodes[0].log());
    assert_eq!(group.leader(1), Ok(1));
    wait_for("a single remaining member", || match group.members(1)?.len() {
        1 => Ok(()),
        count => Err(format!("{count} members")),
    });
    assert_eq!(group.cli(1).text(&["kv", "get", "kept"]).trim_end(), "value");

    let rejected = group.cli(1).run(&["cluster", "leave"]);
    assert_eq!(rejected.status.code(), Some(4), "{}", stderr(&rejected));
    assert!(stderr(&rejected).contains("only voter"), "{}", stderr(&rejected));
    group.cli(1).text(&["kv", "put", "kept", "more"]);
    assert!(group.nodes[1].terminate().success(), "without `on_stop` the node must stop and remain a member");
    group.nodes[1].start(&[]);
    wait_for("the node to rejoin with the same identity", || {
        let rejoined = group.live_member(1, 1)?;
        if rejoined["generation"] == 2 { Ok(()) } else { Err(rejoined.to_string()) }
    });
}

#[test]
fn a_voter_cannot_leave_until_a_dead_one_is_removed() {
    let mut group = ControlGroup::start(3, "");
    let leaver = wait_for("a leader", || group.leader(0));
    let [dead, survivor] = [(leaver + 1) % 3, (leaver + 2) % 3];
    group.nodes[dead].kill();
    let dead_name = group.nodes[dead].name.clone();
    wait_for("the node to be reported as down", || {
        let members = group.members(leaver)?;
        let is_down = members.iter().any(|member| member["name"] == dead_name && member["alive"] == false);
        if is_down { Ok(()) } else { Err(format!("{members:#?}")) }
    });
    let rejected = group.cli(leaver).run(&["cluster", "leave"]);
    assert_eq!(rejected.status.code(), Some(4), "{}", stderr(&rejected));
    assert!(stderr(&rejected).contains(&format!("node remove {dead_name}")), "{}", stderr(&rejected));

    group.cli(leaver).text(&["node", "remove", &dead_name]);
    group.cli(leaver).text(&["cluster", "leave"]);
    assert!(group.nodes[leaver].wait_exit().success());
    group.cli(survivor).text(&["kv", "put", "key", "value"]);
}

/// A node that has lost power counts as alive until its sessions time out.
#[test]
fn a_voter_stays_a_member_if_another_one_is_silent() {
    let group = ControlGroup::start(3, "[timers]\nsession_lost_after = \"10m\"\n");
    let leaver = wait_for("a leader", || group.leader(0));
    let [silent, survivor] = [(leaver + 1) % 3, (leaver + 2) % 3];
    group.nodes[silent].suspend();
    let failed = group.cli(leaver).run(&["cluster", "leave"]);
    assert!(!failed.status.success() && stderr(&failed).contains("cannot take writes"), "{}", stderr(&failed));
    group.cli(survivor).text(&["kv", "put", "key", "value"]);
    group.wait_joined(leaver, survivor, seconds(60));
}

/// A node that was removed while it was down or suspended requests to join again.
#[test]
fn a_removed_node_can_join_again() {
    let mut group =
        ControlGroup::start(4, "[timers]\nsession_lost_after = \"2s\"\nping_every = \"500ms\"\nvoter_grace = \"1s\"\n");
    let leader = wait_for("a leader", || group.leader(0));
    let absent = [(leader + 1) % 4, (leader + 2) % 4];
    for (number, index) in absent.into_iter().enumerate() {
        let before = group.live_member(index, leader).unwrap();
        if number == 0 {
            group.nodes[index].kill();
        } else {
            group.nodes[index].suspend();
        }
        wait_for("the node to be removed", || {
            match group.cli(leader).run(&["node", "remove", &group.nodes[index].name]) {
                output if output.status.success() => Ok(()),
                output => Err(stderr(&output)),
            }
        });
        wait_for("the node to leave the Raft group", || {
            let members = group.members(leader)?;
            let gone = members.iter().all(|member| member["id"] != before["id"]);
            if gone && members.len() == 3 { Ok(()) } else { Err(format!("{members:#?}")) }
        });
        if number == 0 {
            group.nodes[index].start(&[]);
        } else {
            group.nodes[index].signal(Signal::CONT);
        }
        let rejoined = group.wait_joined(index, leader, seconds(20));
        assert_eq!(rejoined["id"], before["id"]);
        let key = format!("after/{number}");
        group.cli(index).text(&["kv", "put", &key, "written"]);
        assert_eq!(group.cli(leader).text(&["kv", "get", &key]).trim_end(), "written");
    }
}

#[test]
fn a_leaving_node_hands_over_its_archives_and_its_secret_key() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    let (old, new) = (cluster.cli(0), cluster.cli(1));
    cluster.controls[0].start(&["--bootstrap=force"]);
    let app = cluster.dir.path().join("web");
    apps::write(&app, "web", "#!/bin/sh\nexec sleep 300\n");
    wait_for("a deployment", || old.try_json(&["app", "deploy", app.to_str().unwrap()]));
    // The URL is sealed, which creates the key. No event of this kind occurs.
    let url = format!("http://{}:8080/", cluster.subnet.host(21));
    wait_for("a webhook", || old.try_json(&["webhook", "add", "chat", &url, "--kind", "rollout.failed"]));
    cluster.controls[1].start(&[]);
    wait_for("the first node to leave", || old.try_json(&["cluster", "leave"]));
    assert!(cluster.controls[0].wait_exit().success());

    let snapshot = cluster.dir.path().join("backup.snap");
    let saved = wait_for("a snapshot", || new.try_json(&["snapshot", "save", snapshot.to_str().unwrap()]));
    assert!(saved["archives"][0].is_object() && saved["missing_archives"][0].is_null(), "{saved}");
    let key = |node: &str| std::fs::read(cluster.dir.path().join(node).join("secret.key")).unwrap();
    assert_eq!(key("control-1"), key("control-2"));
}
