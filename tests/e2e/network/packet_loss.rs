//! Sessions recover from packet loss, dropped NAT entries, address changes, and unreachable DNS servers or control
//! nodes. Needs root, iproute2 and nftables.

use crate::harness::netns::Net;
use crate::harness::netns_cluster::{Plan, Shore, cut_off};
use crate::harness::netns_dns::DnsProcess;
use crate::harness::process::wait_for;
use std::time::{Duration, Instant};

/// Host numbers in a cluster of one control node and one worker.
const CONTROL: u8 = 1;
const WORKER: u8 = 2;
/// Three default ping intervals, plus slack for a busy machine.
const NOTICED_WITHIN: Duration = Duration::from_secs(18);

/// Silently drops packets in both directions, then in each direction alone. Both sides must detect the loss within
/// three pings, the worker must reconnect once packets pass again, and its task must keep running.
fn silence(transport: &str) {
    let Some(shore) = Shore::start(transport) else { return };
    shore.greet();
    let tasks = shore.tasks(0);
    let control = Net::address(CONTROL);
    let worker = Net::address(WORKER);
    let up = format!("ip saddr {worker} ip daddr {control} drop");
    let down = format!("ip saddr {control} ip daddr {worker} drop");
    for (which, rules) in [("both ways", &format!("{up}\n{down}")), ("up", &up), ("down", &down)] {
        let sessions = shore.sessions();
        let losses = shore.losses();
        shore.net.rules(rules);
        let dropped_at = Instant::now();
        let mut control = None;
        let mut worker = None;
        wait_for("both sides to notice", || {
            if control.is_none() && shore.in_state(0, "not_connected").is_ok() {
                control = Some(dropped_at.elapsed());
            }
            if worker.is_none() && shore.losses() > losses {
                worker = Some(dropped_at.elapsed());
            }
            control.zip(worker).ok_or_else(|| format!("{control:?} {worker:?}"))
        });
        println!(
            "{transport}, dropped {which}: the control node noticed after {control:?}, the worker after {worker:?}"
        );
        assert!(control.max(worker) < Some(NOTICED_WITHIN), "{transport}, {which}: {control:?}, {worker:?}");
        shore.net.heal();
        shore.wait_sessions(sessions + 1);
        shore.wait_state(0, "ready");
        assert_eq!(shore.tasks(0), tasks, "{transport}, {which}: the task was restarted");
    }
}

#[test]
fn packet_loss_is_detected_on_tcp() {
    silence("tcp");
}

#[test]
fn packet_loss_is_detected_on_wss() {
    silence("wss");
}

#[test]
fn packet_loss_is_detected_on_quic() {
    silence("quic");
}

/// A firewall loses the connection's state and drops its packets without a reset. New connections still pass.
#[test]
fn connection_dropped_by_nat_is_replaced() {
    for transport in ["tcp", "wss"] {
        let Some(shore) = Shore::start(transport) else { return };
        shore.greet();
        let tasks = shore.tasks(0);
        let port = shore.local_port();
        shore.net.rules(&format!("tcp sport {port} drop\ntcp dport {port} drop"));
        let dropped_at = Instant::now();
        shore.wait_sessions(2);
        println!("{transport}, NAT entry dropped: a new session after {:?}", dropped_at.elapsed());
        shore.wait_state(0, "ready");
        assert_ne!(shore.local_port(), port);
        assert_eq!(shore.tasks(0), tasks, "the task was restarted");
    }
}

/// The worker's only address is replaced, and it reconnects without intervention.
#[test]
fn a_worker_reconnects_after_its_address_changes() {
    for transport in ["tcp", "wss"] {
        let Some(shore) = Shore::start(transport) else { return };
        shore.greet();
        let tasks = shore.tasks(0);
        shore.net.renumber(WORKER, 2, 77);
        let changed_at = Instant::now();
        shore.wait_sessions(2);
        println!("{transport}, address changed: a new session after {:?}", changed_at.elapsed());
        shore.wait_state(0, "ready");
        assert_eq!(shore.tasks(0), tasks, "the task was restarted");
    }
}

/// The name server is unreachable when the session breaks, so the worker dials the addresses that it last resolved.
#[test]
fn the_last_dns_answer_is_used_while_dns_is_down() {
    const DNS: u8 = 3;
    let Some(net) = Net::new(3) else { return };
    let records = format!(
        "_longshore._tcp IN SRV 10 10 8140 control-1.cluster.test.\ncontrol-1 IN A {}\n",
        Net::address(CONTROL)
    );
    let _dns = DnsProcess::start(&net.host(DNS), Net::address(DNS), &records);
    let more = format!("[dns]\nnameservers = [\"{}:5353\"]\ntimeout = \"1s\"\n", Net::address(DNS));
    let plan = Plan { uri: "longshore://cluster.test;transport=tcp", more: &more, ..Plan::pair("tcp") };
    let shore = Shore::start_in(net, plan);
    let port = shore.local_port();
    let silent = cut_off(Net::address(DNS));
    shore.net.rules(&format!("{silent}\ntcp sport {port} drop\ntcp dport {port} drop"));
    shore.wait_sessions(2);
    shore.workers[0].wait_log(&["using the last known addresses"]);
}

/// Builds nftables rules that cut the given links between control nodes. Workers still reach all of them.
fn part(controls: &[(u8, u8)]) -> String {
    let drop = |from, to| format!("ip saddr {} ip daddr {} drop\n", Net::address(from), Net::address(to));
    controls.iter().map(|(one, other)| drop(*one, *other) + &drop(*other, *one)).collect()
}

/// An owner that is partitioned from the other control nodes, but not from its workers, releases them, and no task is
/// started twice. When no control node has a quorum, workers keep their sessions and still receive requests.
#[test]
fn workers_leave_a_partitioned_owner_unless_no_node_has_a_quorum() {
    let Some(net) = Net::new(4) else { return };
    let shore = Shore::start_in(net, Plan { controls: 3, workers: 3, ..Plan::pair("tcp") });
    shore.greet();
    let tasks = shore.tasks(0);
    let owner_of = |node: &serde_json::Value| {
        shore.controls.iter().position(|control| node["owner_name"] == *control.name).ok_or_else(|| node.to_string())
    };
    let owner = wait_for("an owner", || owner_of(&shore.nodes(0)?[0]));
    let hosts = [1, 2, 3].map(|host| (host, host % 3 + 1));
    let isolated = u8::try_from(owner).unwrap() + 1;
    let witness = (owner + 1) % 3;
    let links: Vec<(u8, u8)> =
        hosts.into_iter().filter(|(one, other)| *one == isolated || *other == isolated).collect();
    shore.net.rules(&part(&links));
    let start = Instant::now();
    wait_for("the other nodes to manage all workers", || {
        let nodes = shore.nodes(witness)?;
        let driven = nodes.iter().filter(|node| node["state"] == "ready" && owner_of(node) != Ok(owner)).count();
        if driven == 3 { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    let took = start.elapsed();
    println!("{} partitioned: the other nodes manage all workers after {took:?}", shore.controls[owner].name);
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert_eq!(shore.tasks(witness), tasks, "a task was restarted");

    let owner = owner_of(&shore.nodes(witness).unwrap()[0]).unwrap();
    shore.net.rules(&part(&hosts));
    wait_for("the worker to look for another owner", || {
        let log = shore.workers[0].log();
        let (_, since) = log.rsplit_once("connected to a control node").ok_or("never connected")?;
        if since.contains("cannot replace the present session yet") { Ok(()) } else { Err(log.clone()) }
    });
    let reply = shore.cli(owner).json(&["request", "worker-1", "echo", r#"{"hello": 1}"#]);
    assert_eq!(reply["reply"]["hello"], 1, "the worker should keep its session: {reply}");
    shore.net.heal();
    shore.wait_voters();
    shore.wait_state(0, "ready");
    assert_eq!(shore.tasks(0), tasks, "a task was restarted");
}
