//! Records client operations while faults are injected, and checks the history for linearizability with a library.
//! Watches are checked under the same faults.
//!
//! A client records when it sent each request (`invoked`), when the response arrived (`returned`), and the result. An
//! operation with an unknown outcome never returns: it may take effect at any later time, or never. Each value is
//! written only once, so every read identifies the write that it observed.

mod api_client;
mod audit;
mod faults;
mod history;
mod load;
mod observers;
mod test_cluster;

pub(crate) use api_client::ApiClient;
pub(crate) use history::check;
pub(crate) use load::{Load, LoadPlan, NO_HEADERS};

use crate::harness::process::{WAIT_TIMEOUT, wait_for};
use crate::harness::rng::SeededRng;
use crate::harness::scale::{is_full_run, scaled};
use audit::audit;
use faults::{Fault, Nemesis};
use history::{Operation, Outcome};
use load::{Client, KEY_PREFIX, Recorder};
use observers::{Listing, Observer, list};
use rustix::process::Signal;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use test_cluster::TestCluster;
use tokio::runtime::{Builder, Runtime};

/// Builds a runtime with two threads, for clients and observers.
pub(crate) fn runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap()
}

/// The number of write outcomes that the cluster caches. It is small so that earlier outcomes are evicted during every
/// fault.
const CACHED_OUTCOMES: usize = 50;

/// The test's client load: eight clients that work on four keys at a time.
const LOAD_PLAN: LoadPlan = LoadPlan {
    clients: 8,
    keys: 4,
    max_operations_per_key: 150,
    max_unknown_per_key: 5,
    delay: Duration::from_millis(20),
    seed: 1,
};

#[test]
fn history_under_faults_is_linearizable_and_watches_deliver_every_change() {
    if is_full_run() {
        let round = [
            Fault::KillLeader,
            Fault::IsolateLeader,
            Fault::SuspendLeader,
            Fault::DropLeaderOutbound,
            Fault::SetVoters(3),
            Fault::DropLeaderInbound,
            Fault::DropFollowerInbound,
            Fault::KillLeader,
            Fault::SetVoters(5),
            Fault::Split,
            Fault::Bridge,
            Fault::ReplaceFollower,
            Fault::RevertFollower,
            Fault::LeaveFollower,
            Fault::ShiftLeaderClock,
            Fault::KillAll,
        ];
        let mut faults = round.repeat(3);
        faults.extend([Fault::FullDisk, Fault::CloneFollower]);
        run(5, &faults, 100, 20_000);
    } else {
        let faults = [
            Fault::RevertFollower,
            Fault::DropFollowerInbound,
            Fault::SuspendLeader,
            Fault::IsolateLeader,
            Fault::LeaveFollower,
            Fault::ShiftLeaderClock,
            Fault::CloneFollower,
        ];
        run(3, &faults, 50, 1_000);
    }
}

/// Runs eight clients and three observers through `faults`, then cross-checks the history, the watches and the final
/// state. The clients complete `progress` operations during and after each fault, and at least `operations` in total.
fn run(controls: u8, faults: &[Fault], progress: usize, operations: usize) {
    let start = Instant::now();
    let mut cluster = TestCluster::start(controls);
    let clocks = cluster.restart_with_clocks();
    let runtime = runtime();
    let sockets = cluster.sockets();
    let limits = json!({"outcomes": CACHED_OUTCOMES}).to_string();
    let reply = runtime.block_on(ApiClient::new(&sockets[0]).send(
        WAIT_TIMEOUT,
        ("PUT", "/v1/cluster/limits"),
        NO_HEADERS,
        limits,
    ));
    reply.unwrap();
    let observers: Vec<Observer> =
        (0..3).map(|number| Observer::start(&runtime, &sockets, number % sockets.len(), 0)).collect();
    let load = Load::start(&runtime, LOAD_PLAN, &sockets);
    load.recorder.wait_progress(progress);
    let has_namespaces = cluster.net().is_some();
    let mut nemesis = Nemesis {
        cluster: &mut cluster,
        recorder: &load.recorder,
        voters: usize::from(controls),
        progress,
        rng: SeededRng(LOAD_PLAN.seed),
        clocks,
        had_clone: false,
    };
    for fault in faults.iter().filter(|fault| has_namespaces || !fault.needs_root()) {
        nemesis.inject(*fault);
    }
    while load.recorder.completed() < operations {
        load.recorder.wait_progress(progress);
    }
    let recorder = load.stop(&runtime);
    let (final_state, final_revision) = read_final_state(&runtime, &sockets);
    let observed: Vec<_> = observers.into_iter().map(|observer| observer.stop(final_revision)).collect();
    let records = recorder.records();
    let audit_summary = audit(&records, &observed, &final_state);
    let verdict = check(&records).unwrap_or_else(|error| panic!("{error}"));
    println!("{} operations in {:.1?}: {verdict}; {audit_summary}", records.len(), start.elapsed());
    assert!(verdict.checked >= operations, "{verdict}");
}

/// Writes a final key and lists all keys. Returns the listing and the revision of the final write.
fn read_final_state(runtime: &Runtime, sockets: &[PathBuf]) -> (Listing, u64) {
    let mut api = ApiClient::new(&sockets[0]);
    let timeout = Duration::from_secs(5);
    let mut number = 0;
    let end = wait_for("the last write", || {
        number += 1;
        let route = ("PUT", &*format!("/v1/kv/{KEY_PREFIX}end"));
        let reply = runtime.block_on(api.send(timeout, route, NO_HEADERS, format!("end {number}")));
        reply.ok().filter(|reply| reply.status < 300).and_then(|reply| reply.revision).ok_or_else(String::new)
    });
    let listed = wait_for("the final listing", || {
        runtime.block_on(list(&mut api, timeout)).ok_or_else(|| "no response".to_owned())
    });
    (listed, end)
}

/// Uses the same clients, recorder and checker with a deliberately broken read path, which the checker must detect.
#[test]
fn checker_detects_a_stale_read_recorded_as_linearizable() {
    let mut cluster = TestCluster::start_on_loopback(3);
    let runtime = runtime();
    let sockets = cluster.sockets();
    let recorder = Recorder::new(LOAD_PLAN);
    let mut client = Client::new(recorder.clone(), 0, &sockets);
    let leader = cluster.wait_leader(&[0, 1, 2], None);
    let lagging = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    let mut execute_until_known = |node: usize, operation: Operation| {
        wait_for("a definite outcome", || match runtime.block_on(client.execute(node, 0, operation)) {
            outcome @ (Outcome::NotDone | Outcome::Unknown) => Err(format!("{outcome:?}")),
            outcome => Ok(outcome),
        })
    };
    let old = recorder.unique_value();
    execute_until_known(leader, Operation::Put(old));
    assert_eq!(execute_until_known(lagging, Operation::Get), Outcome::Read(Some(old)));
    // One node misses a write, and restarts while the other two are suspended, so it cannot catch up.
    cluster.controls()[lagging].kill();
    let new = recorder.unique_value();
    execute_until_known(leader, Operation::Put(new));
    cluster.controls()[leader].suspend();
    cluster.controls()[third].suspend();
    cluster.controls()[lagging].start(&[]);
    let mut broken = Client::new(recorder.clone(), 1, &sockets);
    let stale = wait_for("a stale read", || match runtime.block_on(broken.read_stale(lagging, 0)) {
        Outcome::Read(seen) => Ok(seen),
        outcome => Err(format!("{outcome:?}")),
    });
    assert_ne!(stale, Some(new), "the lagging node cannot know the new value");
    // A linearizable read fails while there is no quorum, and returns the newest value afterwards.
    let mut correct = Client::new(recorder.clone(), 2, &sockets);
    assert!(matches!(
        runtime.block_on(correct.execute(lagging, 0, Operation::Get)),
        Outcome::NotDone | Outcome::Unknown
    ));
    for node in [leader, third] {
        cluster.controls()[node].signal(Signal::CONT);
    }
    let fresh = wait_for("a fresh read", || match runtime.block_on(correct.execute(lagging, 0, Operation::Get)) {
        Outcome::Read(seen) => Ok(seen),
        outcome => Err(format!("{outcome:?}")),
    });
    assert_eq!(fresh, Some(new));

    let records = recorder.records();
    let report = check(&records).expect_err("the history contains a stale read");
    println!("{report}");
    assert!(report.contains("not linearizable") && report.contains(&format!("{:?}", Outcome::Read(stale))), "{report}");
    let valid_records: Vec<_> = records.into_iter().filter(|record| record.client != 1).collect();
    check(&valid_records).unwrap_or_else(|error| panic!("{error}"));
}

/// A leader that restarts before an election does not know its commit index, and must not serve reads until it does.
#[test]
fn quickly_restarted_leader_serves_no_stale_reads() {
    let mut cluster = TestCluster::start_on_loopback(3);
    let runtime = runtime();
    let sockets = cluster.sockets();
    let put = |node: usize, value: usize| {
        let mut api = ApiClient::new(&sockets[node]);
        let route = ("PUT", "/v1/kv/newest");
        let reply = runtime.block_on(api.send(WAIT_TIMEOUT, route, NO_HEADERS, value.to_string())).unwrap();
        assert!(reply.status < 300, "{reply:?}");
    };
    for round in 0..scaled(3, 20) {
        let leader = cluster.wait_leader(&[0, 1, 2], None);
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
            let mut api = ApiClient::new(&sockets[node]);
            runtime.spawn(async move {
                loop {
                    match api.send(WAIT_TIMEOUT, ("GET", "/v1/kv/newest"), NO_HEADERS, "").await {
                        Ok(reply) if reply.status < 500 => return reply,
                        // The node is not listening yet, or knows no leader.
                        _ => tokio::time::sleep(Duration::from_millis(2)).await,
                    }
                }
            })
        };
        let reads: Vec<_> = (0..16).map(|number| read([leader, second][number % 2])).collect();
        let mut api = ApiClient::new(&sockets[leader]);
        wait_for("the first node to be live", || {
            let reply = runtime.block_on(api.send(WAIT_TIMEOUT, ("GET", "/livez"), NO_HEADERS, ""));
            reply.map(drop).map_err(|error| format!("{error:?}"))
        });
        cluster.controls()[second].start(&[]);
        for read in reads {
            let reply = runtime.block_on(async { tokio::time::timeout(WAIT_TIMEOUT, read).await });
            let reply = reply.expect("the read should not time out").unwrap();
            assert_eq!((reply.status, &*reply.body), (200, newest.to_string().as_bytes()), "round {round}");
        }
        cluster.controls()[3 - leader - second].start(&[]);
        cluster.wait_converged(3);
    }
}
