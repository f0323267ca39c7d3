//! What ages by the clock: one wrong clock deletes nothing, and a new leader starts no lifetime afresh.

use crate::harness::clock::{Clock, YEAR_SECONDS};
use crate::harness::control_group::{ControlGroup, wait_group_problems};
use crate::harness::process::{Cli, wait_for};
use std::time::{Duration, Instant};

fn start_with_clocks(count: usize) -> (ControlGroup, Vec<Clock>) {
    let mut group = ControlGroup::new("");
    let mut clocks = Vec::new();
    for index in 0..count {
        group.add(&[0]);
        clocks.push(Clock::install(group.dir.path(), &mut group.nodes[index]));
        group.nodes[index].start(if index == 0 { &["--bootstrap"] } else { &[] });
    }
    group.wait_members(count);
    (group, clocks)
}

fn create_with_record(cli: &Cli, topic: &str, keep: &str) {
    cli.text(&["topic", "create", topic, "--keep", keep]);
    cli.text(&["topic", "append", topic, "sale"]);
}

fn has_record(cli: &Cli, topic: &str) -> bool {
    cli.text(&["topic", "read", topic]).contains("sale")
}

fn wait_expired(cli: &Cli, topic: &str) {
    wait_for("the record to expire", || if has_record(cli, topic) { Err("it is stored".to_owned()) } else { Ok(()) });
}

#[test]
fn the_leaders_clock_alone_deletes_nothing() {
    let (group, clocks) = start_with_clocks(3);
    let leader = wait_for("a leader", || group.leader(0));
    let cli = group.cli(leader);
    create_with_record(&cli, "week", "7d");
    cli.text(&["token", "create", "ci", "--scope", "read", "--expires", "90d"]);
    clocks[leader].shift(YEAR_SECONDS);
    let message = wait_group_problems(&cli, &["clock_skew"]);
    assert_eq!(
        message,
        format!("Control node {}: its clock differs from the cluster's time", group.nodes[leader].name)
    );
    // This also shows that retention has run since the jump.
    create_with_record(&cli, "moment", "3s");
    wait_expired(&cli, "moment");
    assert!(has_record(&cli, "week"));
    assert!(!cli.json(&["token", "list"]).to_string().contains(r#""expired":true"#));
}

#[test]
fn a_single_node_holds_deletions_back_until_its_clock_returns() {
    let (mut group, clocks) = start_with_clocks(1);
    let cli = group.cli(0);
    create_with_record(&cli, "week", "7d");
    clocks[0].shift(YEAR_SECONDS);
    wait_group_problems(&cli, &["clock_jumped"]);
    create_with_record(&cli, "future", "3s");
    clocks[0].shift(YEAR_SECONDS - 3600);
    group.nodes[0].kill();
    group.nodes[0].start(&[]);
    wait_group_problems(&cli, &["clock_jumped"]);
    clocks[0].shift(0);
    wait_group_problems(&cli, &[]);
    wait_expired(&cli, "future");
    assert!(has_record(&cli, "week"));
}

#[test]
fn a_key_expires_although_no_leader_lasts_for_its_lifetime() {
    const LIFETIME: Duration = Duration::from_secs(20);
    let mut group = ControlGroup::start(1, "");
    let written = Instant::now();
    assert_eq!(group.call(0, "PUT", "/v1/kv/session?lease=20s", b"x").unwrap().status, 200);
    let mut started = Instant::now();
    wait_for("the key to expire", || {
        if started.elapsed() > LIFETIME * 3 / 4 {
            group.nodes[0].kill();
            group.nodes[0].start(&[]);
            started = Instant::now();
        }
        let status = group.call(0, "GET", "/v1/kv/session", b"")?.status;
        if status == 404 { Ok(()) } else { Err(format!("status {status}")) }
    });
    assert!(written.elapsed() >= LIFETIME);
}
