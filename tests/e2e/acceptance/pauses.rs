//! A leader that was suspended, or that transferred its leadership, continues as a follower.

use crate::harness::control_group::Fleet;
use crate::harness::process::wait_for;
use crate::harness::scale::{scaled, seconds, within};
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// Checks that node `index` is a live member, has `value` in its local state, and agrees with a peer on the leader.
fn is_back(fleet: &Fleet, index: usize, value: &str) -> Result<(), String> {
    let other = (index + 1) % 3;
    fleet.itself(index, other)?;
    fleet.itself(index, index)?;
    let own = fleet.leader(index)?;
    let theirs = fleet.leader(other)?;
    let seen = fleet.call(index, "GET", "/v1/kv/key?consistency=local", b"")?;
    let same = own == theirs && seen.body == value.as_bytes();
    if same { Ok(()) } else { Err(format!("leader {own} and {theirs}, {seen:?}")) }
}

#[test]
fn a15_a_suspended_leader_becomes_a_follower_again() {
    let mut fleet = Fleet::start(3, "");
    let halted = wait_for("a leader", || fleet.leader(0));
    let others = [(halted + 1) % 3, (halted + 2) % 3];
    fleet.cli(halted).text(&["kv", "put", "key", "before"]);
    fleet.nodes[halted].halt();
    let start = Instant::now();
    wait_for("another leader", || match fleet.leader(others[0])? {
        leader if leader == halted => Err("the suspended node is still the leader".to_owned()),
        leader => Ok(leader),
    });
    // The other nodes keep accepting writes during the suspension.
    let pause = Duration::from_secs(scaled(4, 10));
    let mut written = 0;
    while start.elapsed() < pause {
        written += 1;
        fleet.cli(others[written % 2]).text(&["kv", "put", "key", &format!("value {written}")]);
    }
    fleet.nodes[halted].signal(Signal::CONT);
    // Reads are linearizable, so the node must never return the value from before its suspension.
    let read = fleet.call(halted, "GET", "/v1/kv/key", b"").unwrap();
    let is_new = read.status == 200 && read.body == format!("value {written}").as_bytes();
    assert!(is_new || read.status == 503, "{read:?}");
    within(seconds(10), "the suspended leader catches up", || is_back(&fleet, halted, &format!("value {written}")));
    fleet.cli(halted).text(&["kv", "put", "key", "by the resumed node"]);

    // On SIGTERM a leader transfers its leadership first. After a restart it catches up.
    let deposed = wait_for("a leader", || fleet.leader(halted));
    let witness = (deposed + 1) % 3;
    assert!(fleet.nodes[deposed].terminate().success());
    fleet.nodes[deposed].wait_log(&["the leadership was transferred"]);
    fleet.cli(witness).text(&["kv", "put", "key", "without it"]);
    fleet.nodes[deposed].start(&[]);
    within(seconds(10), "the deposed leader catches up", || is_back(&fleet, deposed, "without it"));
}
