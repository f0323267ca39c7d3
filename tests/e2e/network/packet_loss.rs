//! Lost packets, forgotten connections, changed addresses, unreachable DNS and control nodes: sessions recover. Needs root,
//! iproute2 and nftables.

use crate::harness::netns::Net;
use crate::harness::netns_cluster::{Plan, Shore, cut_off};
use crate::harness::netns_dns::DnsProcess;
use crate::harness::process::wait_for;
use std::time::{Duration, Instant};

/// Host of the control node, and of the worker, where there is one of each.
const CONTROL: u8 = 1;
const WORKER: u8 = 2;
/// Three pings of the default timers, and time for a busy machine to look.
const NOTICED_WITHIN: Duration = Duration::from_secs(18);

/// Packets are dropped silently: both ways, and each way alone. Both sides notice within three pings; the worker is back as
/// soon as packets pass again, and its task has never stopped.
fn silence(transport: &str) {
    let Some(shore) = Shore::start(transport) else { return };
    shore.greet();
    let tasks = shore.tasks(0);
    let (control, worker) = (Net::address(CONTROL), Net::address(WORKER));
    let up = format!("ip saddr {worker} ip daddr {control} drop");
    let down = format!("ip saddr {control} ip daddr {worker} drop");
    for (which, rules) in [("both ways", &format!("{up}\n{down}")), ("up", &up), ("down", &down)] {
        let (sessions, losses) = (shore.sessions(), shore.losses());
        shore.net.rules(rules);
        let cut = Instant::now();
        let (mut control, mut worker) = (None, None);
        wait_for("both sides to notice", || {
            if control.is_none() && shore.in_state(0, "not_connected").is_ok() {
                control = Some(cut.elapsed());
            }
            if worker.is_none() && shore.losses() > losses {
                worker = Some(cut.elapsed());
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
        assert_eq!(shore.tasks(0), tasks, "{transport}, {which}: another task runs");
    }
}

#[test]
fn lost_packets_are_noticed_on_tcp() {
    silence("tcp");
}

#[test]
fn lost_packets_are_noticed_on_wss() {
    silence("wss");
}

#[test]
fn lost_packets_are_noticed_on_quic() {
    silence("quic");
}

/// A firewall forgets the connection and drops what belongs to it, without a reset; new connections pass.
#[test]
fn a_connection_that_nat_forgot_is_replaced() {
    for transport in ["tcp", "wss"] {
        let Some(shore) = Shore::start(transport) else { return };
        shore.greet();
        let (tasks, port) = (shore.tasks(0), shore.local_port());
        shore.net.rules(&format!("tcp sport {port} drop\ntcp dport {port} drop"));
        let cut = Instant::now();
        shore.wait_sessions(2);
        println!("{transport}, connection forgotten: a new session after {:?}", cut.elapsed());
        shore.wait_state(0, "ready");
        assert_ne!(shore.local_port(), port);
        assert_eq!(shore.tasks(0), tasks, "another task runs");
    }
}

/// The worker's only address is replaced: it is back by itself.
#[test]
fn a_worker_reconnects_after_its_address_changes() {
    for transport in ["tcp", "wss"] {
        let Some(shore) = Shore::start(transport) else { return };
        shore.greet();
        let tasks = shore.tasks(0);
        shore.net.renumber(WORKER, 2, 77);
        let cut = Instant::now();
        shore.wait_sessions(2);
        println!("{transport}, other address: a new session after {:?}", cut.elapsed());
        shore.wait_state(0, "ready");
        assert_eq!(shore.tasks(0), tasks, "another task runs");
    }
}

/// The name server is out of reach when the session breaks: the worker goes where it was sent before.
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

/// Rules that part control nodes from each other; workers still reach all of them.
fn part(controls: &[(u8, u8)]) -> String {
    let drop = |from, to| format!("ip saddr {} ip daddr {} drop\n", Net::address(from), Net::address(to));
    controls.iter().map(|(one, other)| drop(*one, *other) + &drop(*other, *one)).collect()
}

/// An owner that loses the other control nodes, but not its workers, lets go of them, and nothing is started twice. When no
/// control node has a majority, workers stay where they are, and requests still reach them.
#[test]
fn workers_leave_an_owner_that_is_cut_off_and_stay_when_all_are() {
    let Some(net) = Net::new(4) else { return };
    let shore = Shore::start_in(net, Plan { controls: 3, workers: 3, ..Plan::pair("tcp") });
    shore.greet();
    let tasks = shore.tasks(0);
    let owner_of = |node: &serde_json::Value| {
        shore.controls.iter().position(|control| node["owner_name"] == *control.name).ok_or_else(|| node.to_string())
    };
    let owner = wait_for("an owner", || owner_of(&shore.nodes(0)?[0]));
    let hosts = [1, 2, 3].map(|host| (host, host % 3 + 1));
    let (cut, witness) = (u8::try_from(owner).unwrap() + 1, (owner + 1) % 3);
    let links: Vec<(u8, u8)> = hosts.into_iter().filter(|(one, other)| *one == cut || *other == cut).collect();
    shore.net.rules(&part(&links));
    let start = Instant::now();
    wait_for("the others to drive all workers", || {
        let nodes = shore.nodes(witness)?;
        let driven = nodes.iter().filter(|node| node["state"] == "ready" && owner_of(node) != Ok(owner)).count();
        if driven == 3 { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    let took = start.elapsed();
    println!("{} cut off: the others drive all workers after {took:?}", shore.controls[owner].name);
    assert!(took < Duration::from_secs(15), "{took:?}");
    assert_eq!(shore.tasks(witness), tasks, "another task runs");

    let owner = owner_of(&shore.nodes(witness).unwrap()[0]).unwrap();
    shore.net.rules(&part(&hosts));
    wait_for("the worker to look for another owner", || {
        let log = shore.workers[0].log();
        let (_, since) = log.rsplit_once("connected to a control node").ok_or("never connected")?;
        if since.contains("cannot replace the present session yet") { Ok(()) } else { Err(log.clone()) }
    });
    let reply = shore.cli(owner).json(&["request", "worker-1", "echo", r#"{"hello": 1}"#]);
    assert_eq!(reply["reply"]["hello"], 1, "its session stays: {reply}");
    shore.net.heal();
    shore.wait_voters();
    shore.wait_state(0, "ready");
    assert_eq!(shore.tasks(0), tasks, "another task runs");
}
