//! Records client operations while faults are injected, and checks the history for linearizability with a library.
//! Watches are checked under the same faults.
//!
//! A client records when it sent each request (`invoked`), when the response arrived (`returned`), and the result. An
//! operation with an unknown outcome never returns: it may take effect at any later time, or never. Each value is
//! written only once, so every read identifies the write that it observed.

mod audit;
mod door;
mod faults;
mod ground;
mod history;
mod load;
mod observers;

pub(crate) use door::Door;
pub(crate) use history::check;
pub(crate) use load::{Load, NONE, Plan};

use crate::harness::dice::Dice;
use crate::harness::process::{PATIENCE, wait_for};
use crate::harness::scale::{full, scaled};
use audit::audit;
use faults::{Fault, Nemesis};
use ground::Ground;
use history::{Answer, Wish};
use load::{Book, Client, PREFIX};
use observers::{Listed, Observer, list};
use rustix::process::Signal;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::runtime::{Builder, Runtime};

/// Builds a runtime with two threads, for clients and observers.
pub(crate) fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// How many write outcomes the cluster caches. So few that earlier outcomes are evicted during every fault.
const REMEMBERED: usize = 50;

/// Eight clients that work on four keys at a time.
const PLAN: Plan =
    Plan { clients: 8, keys: 4, per_key: 150, unknown_per_key: 5, pause: Duration::from_millis(20), seed: 1 };

#[test]
fn history_under_faults_is_linearizable_and_watches_deliver_every_change() {
    if full() {
        let round = [
            Fault::Kill,
            Fault::Cut,
            Fault::Stop,
            Fault::Mute,
            Fault::Voters(3),
            Fault::Deaf,
            Fault::DeafFollower,
            Fault::Kill,
            Fault::Voters(5),
            Fault::Split,
            Fault::Bridge,
            Fault::Replace,
            Fault::KillAll,
        ];
        let mut faults = round.repeat(3);
        faults.push(Fault::FullDisk);
        run(5, &faults, 100, 20_000);
    } else {
        run(3, &[Fault::Kill, Fault::DeafFollower, Fault::Stop, Fault::Cut], 50, 1_000);
    }
}

/// Runs eight clients and three observers through `faults`, then cross-checks the history, the watches and the final
/// state. The clients complete `progress` operations during and after each fault, and at least `operations` in total.
fn run(controls: u8, faults: &[Fault], progress: usize, operations: usize) {
    let start = Instant::now();
    let mut cluster = Ground::start(controls);
    let runtime = runtime();
    let sockets = cluster.sockets();
    let limits = json!({"outcomes": REMEMBERED}).to_string();
    let reply = runtime.block_on(Door::new(&sockets[0]).ask(PATIENCE, ("PUT", "/v1/cluster/limits"), NONE, limits));
    reply.unwrap();
    let observers: Vec<Observer> =
        (0..3).map(|number| Observer::start(&runtime, &sockets, number % sockets.len(), 0)).collect();
    let load = Load::start(&runtime, PLAN, &sockets);
    load.book.wait_more(progress);
    let apart = cluster.net().is_some();
    let mut nemesis = Nemesis {
        ground: &mut cluster,
        book: &load.book,
        voters: usize::from(controls),
        progress,
        dice: Dice(PLAN.seed),
    };
    for fault in faults.iter().filter(|fault| apart || !fault.needs_root()) {
        nemesis.carry_out(*fault);
    }
    while load.book.done() < operations {
        load.book.wait_more(progress);
    }
    let book = load.stop(&runtime);
    let (last, end) = settle(&runtime, &sockets);
    let seen: Vec<_> = observers.into_iter().map(|observer| observer.stop(end)).collect();
    let records = book.records();
    let account = audit(&records, &seen, &last);
    let verdict = check(&records).unwrap_or_else(|why| panic!("{why}"));
    println!("{} operations in {:.1?}: {verdict}; {account}", records.len(), start.elapsed());
    assert!(verdict.checked >= operations, "{verdict}");
}

/// Writes a final key and lists all keys. Returns the listing and the revision of the final write.
fn settle(runtime: &Runtime, sockets: &[PathBuf]) -> (Listed, u64) {
    let mut api = Door::new(&sockets[0]);
    let patience = Duration::from_secs(5);
    let mut number = 0;
    let end = wait_for("the last write", || {
        number += 1;
        let line = ("PUT", &*format!("/v1/kv/{PREFIX}end"));
        let reply = runtime.block_on(api.ask(patience, line, NONE, format!("end {number}")));
        reply.ok().filter(|reply| reply.status < 300).and_then(|reply| reply.revision).ok_or_else(String::new)
    });
    let listed = wait_for("the final listing", || {
        runtime.block_on(list(&mut api, patience)).ok_or_else(|| "no response".to_owned())
    });
    (listed, end)
}

/// Uses the same clients, recorder and checker with a deliberately broken read path, which the checker must detect.
#[test]
fn checker_detects_a_stale_read_recorded_as_linearizable() {
    let mut cluster = Ground::together(3);
    let runtime = runtime();
    let sockets = cluster.sockets();
    let book = Book::new(PLAN);
    let mut client = Client::new(book.clone(), 0, &sockets);
    let leader = cluster.leader(&[0, 1, 2], None);
    let behind = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let mut must = |node: usize, wish: Wish| {
        wait_for("a definite outcome", || match runtime.block_on(client.act(node, 0, wish)) {
            answer @ (Answer::NotDone | Answer::Unknown) => Err(format!("{answer:?}")),
            answer => Ok(answer),
        })
    };
    let old = book.value();
    must(leader, Wish::Put(old));
    assert_eq!(must(behind, Wish::Get), Answer::Read(Some(old)));
    // One node misses a write, and restarts while the other two are suspended, so it cannot catch up.
    cluster.controls()[behind].kill();
    let new = book.value();
    must(leader, Wish::Put(new));
    cluster.controls()[leader].halt();
    cluster.controls()[third].halt();
    cluster.controls()[behind].start(&[]);
    let mut broken = Client::new(book.clone(), 1, &sockets);
    let stale = wait_for("a stale read", || match runtime.block_on(broken.read_stale(behind, 0)) {
        Answer::Read(seen) => Ok(seen),
        answer => Err(format!("{answer:?}")),
    });
    assert_ne!(stale, Some(new), "the lagging node cannot know the new value");
    // A linearizable read fails while there is no quorum, and returns the newest value afterwards.
    let mut honest = Client::new(book.clone(), 2, &sockets);
    assert!(matches!(runtime.block_on(honest.act(behind, 0, Wish::Get)), Answer::NotDone | Answer::Unknown));
    for node in [leader, third] {
        cluster.controls()[node].signal(Signal::CONT);
    }
    let fresh = wait_for("a fresh read", || match runtime.block_on(honest.act(behind, 0, Wish::Get)) {
        Answer::Read(seen) => Ok(seen),
        answer => Err(format!("{answer:?}")),
    });
    assert_eq!(fresh, Some(new));

    let records = book.records();
    let told = check(&records).expect_err("the history contains a stale read");
    println!("{told}");
    assert!(told.contains("not linearizable") && told.contains(&format!("{:?}", Answer::Read(stale))), "{told}");
    let valid_records: Vec<_> = records.into_iter().filter(|record| record.client != 1).collect();
    check(&valid_records).unwrap_or_else(|why| panic!("{why}"));
}

/// A leader that restarts before an election does not know its commit index, and must not serve reads until it does.
#[test]
fn quickly_restarted_leader_serves_no_stale_reads() {
    let mut cluster = Ground::together(3);
    let runtime = runtime();
    let sockets = cluster.sockets();
    let put = |node: usize, value: usize| {
        let mut api = Door::new(&sockets[node]);
        let line = ("PUT", "/v1/kv/newest");
        let reply = runtime.block_on(api.ask(PATIENCE, line, NONE, value.to_string())).unwrap();
        assert!(reply.status < 300, "{reply:?}");
    };
    for round in 0..scaled(3, 20) {
        let leader = cluster.leader(&[0, 1, 2], None);
        let newest = round * 100 + 49;
        for value in round * 100..=newest {
            put(leader, value);
        }
        for control in cluster.controls() {
            control.kill();
        }
        // Reads wait at the first restarted node until a second node restores the quorum.
        let second = (leader + 1) % 3;
        cluster.controls()[leader].start(&[]);
        let read = |node: usize| {
            let mut api = Door::new(&sockets[node]);
            runtime.spawn(async move {
                loop {
                    match api.ask(PATIENCE, ("GET", "/v1/kv/newest"), NONE, "").await {
                        Ok(reply) if reply.status < 500 => return reply,
                        // The node is not listening yet, or knows no leader.
                        _ => tokio::time::sleep(Duration::from_millis(2)).await,
                    }
                }
            })
        };
        let reads: Vec<_> = (0..16).map(|number| read([leader, second][number % 2])).collect();
        let mut api = Door::new(&sockets[leader]);
        wait_for("the first node to be live", || {
            let reply = runtime.block_on(api.ask(PATIENCE, ("GET", "/livez"), NONE, ""));
            reply.map(drop).map_err(|lost| format!("{lost:?}"))
        });
        cluster.controls()[second].start(&[]);
        for read in reads {
            let reply = runtime.block_on(async { tokio::time::timeout(PATIENCE, read).await });
            let reply = reply.expect("the read should not time out").unwrap();
            assert_eq!((reply.status, &*reply.body), (200, newest.to_string().as_bytes()), "round {round}");
        }
        cluster.controls()[3 - leader - second].start(&[]);
        cluster.settle(3);
    }
}
