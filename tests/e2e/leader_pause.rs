//! A leader that was suspended, or that transferred its leadership, continues as a follower.

use crate::harness::control_group::ControlGroup;
use crate::harness::process::wait_for;
use crate::harness::scale::{scaled, seconds, within};
use rustix::process::Signal;
use std::time::{Duration, Instant};

/// Checks that node `index` is a live member, has `value` in its local state, and agrees with a peer on the leader.
fn check_caught_up(group: &ControlGroup, index: usize, value: &str) -> Result<(), String> {
    let other = (index + 1) % 3;
    group.live_member(index, other)?;
    group.live_member(index, index)?;
    let own_leader = group.leader(index)?;
    let peer_leader = group.leader(other)?;
    let local_read = group.call(index, "GET", "/v1/kv/key?consistency=local", b"")?;
    let same = own_leader == peer_leader && local_read.body == value.as_bytes();
    if same { Ok(()) } else { Err(format!("leader {own_leader} and {peer_leader}, {local_read:?}")) }
}

#[test]
fn a_suspended_leader_becomes_a_follower_again() {
    let mut group = ControlGroup::start(3, "");
    let suspended = wait_for("a leader", || group.leader(0));
    let others = [(suspended + 1) % 3, (suspended + 2) % 3];
    group.cli(suspended).text(&["kv", "put", "key", "before"]);
    group.nodes[suspended].suspend();
    let start = Instant::now();
    wait_for("another leader", || match group.leader(others[0])? {
        leader if leader == suspended => Err("the suspended node is still the leader".to_owned()),
        leader => Ok(leader),
    });
    // The other nodes keep accepting writes during the suspension.
    let suspension = Duration::from_secs(scaled(4, 10));
    let mut written = 0;
    while written == 0 || start.elapsed() < suspension {
        written += 1;
        group.cli(others[written % 2]).text(&["kv", "put", "key", &format!("value {written}")]);
    }
    group.nodes[suspended].signal(Signal::CONT);
    // Reads are linearizable, so the node must never return the value from before its suspension.
    let read = group.call(suspended, "GET", "/v1/kv/key", b"").unwrap();
    let is_new = read.status == 200 && read.body == format!("value {written}").as_bytes();
    assert!(is_new || read.status == 503, "{read:?}");
    within(seconds(10), "the suspended leader catches up", || {
        check_caught_up(&group, suspended, &format!("value {written}"))
    });
    group.cli(suspended).text(&["kv", "put", "key", "by the resumed node"]);

    // On SIGTERM a leader transfers its leadership first. After a restart it catches up.
    let deposed = wait_for("a leader", || group.leader(suspended));
    let witness = (deposed + 1) % 3;
    assert!(group.nodes[deposed].terminate().success());
    group.nodes[deposed].wait_log(&["the leadership was transferred"]);
    group.cli(witness).text(&["kv", "put", "key", "without it"]);
    group.nodes[deposed].start(&[]);
    within(seconds(10), "the deposed leader catches up", || check_caught_up(&group, deposed, "without it"));
}
