//! The membership event stream is the same on every control node, and delivers each event once.

use crate::harness::cluster::{Cluster, Reach};
use crate::harness::follower::Follower;
use crate::harness::process::{Cli, wait_for};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// Replays events into the node table that a reader would build: short id → (generation, state).
fn replay(told: &[Value]) -> BTreeMap<u64, (u64, String)> {
    let mut nodes = BTreeMap::new();
    for event in told {
        let key = |node: &Value| (node["short_id"].as_u64().unwrap(), node["generation"].as_u64().unwrap());
        let state = |node: &Value| node["state"].as_str().unwrap().to_owned();
        let node = &event["node"];
        match event["event"].as_str().unwrap() {
            "snapshot" => {
                let all = event["nodes"].as_array().unwrap();
                nodes = all.iter().map(|node| (key(node).0, (key(node).1, state(node)))).collect();
            }
            "joined" => {
                let old = nodes.insert(key(node).0, (key(node).1, state(node)));
                assert!(old.is_none(), "joined twice: {event}");
            }
            "left" => {
                let old = nodes.remove(&key(node).0);
                assert_eq!(old.map(|it| it.0), Some(key(node).1), "left without having joined: {event}");
            }
            "state" => drop(nodes.insert(key(node).0, (key(node).1, state(node)))),
            "owner" => assert!(nodes.contains_key(&key(node).0), "{event}"),
            _ => (),
        }
    }
    nodes
}

fn changes(told: &[Value]) -> Vec<Value> {
    told.iter().filter(|it| !["snapshot", "resumed"].contains(&it["event"].as_str().unwrap())).cloned().collect()
}

fn as_status_says(cli: &Cli) -> BTreeMap<u64, (u64, String)> {
    let nodes = cli.json(&["node", "list"]);
    let number = |node: &Value, name: &str| node[name].as_u64().unwrap();
    let state = |node: &Value| node["state"].as_str().unwrap().to_owned();
    let nodes = nodes.as_array().unwrap().iter();
    nodes.map(|node| (number(node, "short_id"), (number(node, "generation"), state(node)))).collect()
}

#[test]
fn a7_every_control_node_reports_the_same_events_once() {
    let mut cluster = Cluster::prepare(2, Reach::All);
    cluster.start_controls();
    let early: Vec<Follower> = (0..3).map(|index| Follower::start(&cluster.cli(index), &[])).collect();
    for follower in &early {
        wait_for("a snapshot", || follower.told().first().map(drop).ok_or_else(String::new));
    }
    for worker in &mut cluster.workers {
        worker.start(&[]);
    }
    cluster.wait_driven();
    wait_for("every member to report its state", || {
        let status = cluster.cli(0).try_json(&["cluster", "status"])?;
        let has_reported = |member: &&Value| member["lag"].is_u64() && member["disk_free"].as_u64() > Some(0);
        let count = status["members"].as_array().map_or(0, |members| members.iter().filter(has_reported).count());
        if count == 3 { Ok(()) } else { Err(status.to_string()) }
    });
    let late = Follower::start(&cluster.cli(1), &[]);
    cluster.workers[0].kill();
    early[0].wait("state", "worker-1", |it| it["node"]["state"] == "not_connected");
    cluster.workers[0].start(&[]);
    early[0].wait("joined", "worker-1", |it| it["node"]["generation"] == 2);
    cluster.wait_driven();

    // Kill the leader. The two other nodes must report the same events about it.
    let leader = cluster.leader_seen_by(0).unwrap();
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let dead = cluster.controls[leader].name.clone();
    cluster.controls[leader].kill();
    let down = early[one].wait("state", &dead, |it| it["node"]["state"] == "not_connected");
    assert_eq!(down, early[other].wait("state", &dead, |it| it["node"]["state"] == "not_connected"));
    cluster.wait_driven_by_others(one, &dead);
    wait_for("both nodes to report the same, complete events", || {
        let mine = changes(&early[one].told());
        let theirs = changes(&early[other].told());
        let known = as_status_says(&cluster.cli(one));
        // Each follower started from a snapshot taken at a different time, so compare only what follows the later one.
        let from = mine.iter().position(|it| Some(it) == theirs.first()).unwrap_or(0);
        let skip = theirs.iter().position(|it| Some(it) == mine.get(from)).unwrap_or(0);
        let same = mine[from..] == theirs[skip..] && replay(&early[one].told()) == known;
        if same { Ok(()) } else { Err(format!("{mine:#?}\n{theirs:#?}\n{known:#?}")) }
    });
    assert!(early[one].told().iter().any(|it| it["event"] == "leader"), "{:#?}", early[one].told());
    if leader != 1 {
        wait_for("the late follower to reach the same state", || {
            let told = replay(&late.told());
            if told == as_status_says(&cluster.cli(one)) { Ok(()) } else { Err(format!("{told:#?}")) }
        });
    }

    // A stream that started on one node can be resumed on another.
    let told = changes(&early[one].told());
    let (seen, rest) = told.split_at(told.len() / 2);
    let after = seen.last().unwrap()["id"].as_str().unwrap();
    let resumed = Follower::start(&cluster.cli(other), &["--after", after, "--no-follow"]);
    wait_for("the remaining events", || {
        let told = resumed.told();
        if changes(&told).starts_with(rest) { Ok(()) } else { Err(format!("{told:#?}")) }
    });
    assert_eq!(resumed.told()[0]["event"], "resumed");
    let fresh = Follower::start(&cluster.cli(other), &["--after", "999999999.1", "--no-follow"]);
    let first = wait_for("a snapshot", || fresh.told().first().cloned().ok_or_else(String::new));
    assert!(first["reason"].as_str().unwrap().contains("another cluster"), "{first}");
}

/// Appends `entries` entries to the Raft log, one at a time.
fn fill_log(api: &Path, entries: usize) {
    let mut stream = BufReader::new(UnixStream::connect(api).unwrap());
    for number in 0..entries {
        let text = format!("PUT /v1/kv/fill HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\n{number:04}");
        stream.get_mut().write_all(text.as_bytes()).unwrap();
        let mut line = String::new();
        let mut length = 0;
        stream.read_line(&mut line).unwrap();
        assert!(line.contains(" 200 ") || line.contains(" 201 "), "{line}");
        while line != "\r\n" {
            line.clear();
            stream.read_line(&mut line).unwrap();
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length: ") {
                length = value.trim().parse().unwrap();
            }
        }
        stream.read_exact(&mut vec![0; length]).unwrap();
    }
}

#[test]
fn a8_a_reused_short_id_does_not_remove_the_new_node() {
    let mut cluster = Cluster::prepare(1, Reach::All);
    cluster.start_controls();
    let follower = Follower::start(&cluster.cli(1), &[]);
    cluster.workers[0].start(&[]);
    cluster.wait_driven();
    cluster.workers[0].kill();
    follower.wait("state", "worker-1", |it| it["node"]["state"] == "not_connected");
    cluster.cli(0).text(&["node", "remove", "worker-1"]);
    let left = follower.wait("left", "worker-1", |it| it["reason"] == "removed");
    // A freed short id is not reused for 1,000 log entries.
    fill_log(&cluster.socket(0), 1_100);
    let mut newcomer = cluster.worker("worker-9", "worker.secret", "");
    newcomer.start(&[]);
    let joined = follower.wait("joined", "worker-9", |_| true);
    assert_eq!(joined["node"]["short_id"], left["node"]["short_id"]);
    wait_for("the replayed events to match `node list`", || {
        let told = replay(&follower.told());
        let known = as_status_says(&cluster.cli(1));
        if told == known { Ok(()) } else { Err(format!("{told:#?} {known:#?}")) }
    });
}
