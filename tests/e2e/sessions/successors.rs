//! Workers know who owns them next.

use crate::harness::cluster::{Cluster, Reach};
use crate::harness::http;
use crate::harness::process::{Process, wait_for};

/// Without a hint, each worker of the killed node would need a second handshake in one of two runs.
const WORKERS: usize = 15;

/// The sum of the metrics that begin with this name.
fn metric(cluster: &Cluster, node: usize, name: &str) -> usize {
    let metrics = String::from_utf8(http::call(cluster.socket(node), "GET", "/metrics", b"").unwrap().body).unwrap();
    let lines = metrics.lines().filter(|line| line.starts_with(name));
    lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<usize>().unwrap()).sum()
}

/// Sessions that these nodes have accepted since their start.
fn handshakes(cluster: &Cluster, nodes: &[usize]) -> usize {
    let of = |node, name| metric(cluster, node, name);
    nodes.iter().map(|node| of(*node, "longshore_sessions ") + of(*node, "longshore_sessions_ended_total{")).sum()
}

#[test]
fn the_workers_of_a_killed_node_need_one_handshake_each() {
    let mut cluster = Cluster::start(WORKERS, Reach::All);
    let records = cluster.wait_spread(3);
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    let (victim, others) = ((leader + 1) % 3, [leader, (leader + 2) % 3]);
    let dead = cluster.controls[victim].name.clone();
    let orphans: Vec<_> = records.iter().filter(|node| node["owner_name"] == *dead).map(|node| &node["name"]).collect();
    // The ring has changed with each new worker. A worker that starts again is told the final successor in its first heartbeat.
    for worker in cluster.workers.iter_mut().filter(|worker| orphans.iter().any(|name| **name == *worker.name)) {
        worker.kill();
        let told = |worker: &Process| worker.log().matches("has named its successor").count();
        let before = told(worker);
        worker.start(&[]);
        wait_for("a successor", || if told(worker) > before { Ok(()) } else { Err(worker.log()) });
    }
    // Sessions that were only redirected have ended, so that none is counted while it ends.
    let settled = |cluster: &Cluster| {
        wait_for("unused sessions to end", || {
            let unused = |node| {
                metric(cluster, node, "longshore_sessions ") != metric(cluster, node, "longshore_proxies_connected ")
            };
            if others.into_iter().any(unused) {
                Err("some are open".to_owned())
            } else {
                Ok(handshakes(cluster, &others))
            }
        })
    };
    let before = settled(&cluster);
    cluster.controls[victim].kill();
    wait_for("all workers to be attached", || {
        let attached: usize = others.iter().map(|node| metric(&cluster, *node, "longshore_proxies_connected ")).sum();
        if attached == WORKERS { Ok(()) } else { Err(attached.to_string()) }
    });
    assert_eq!(settled(&cluster) - before, orphans.len());
}
