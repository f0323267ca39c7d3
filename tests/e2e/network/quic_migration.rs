//! A QUIC session survives network changes that break a TCP session. Needs root, iproute2 and nftables.

use crate::harness::dice::Dice;
use crate::harness::netns::Net;
use crate::harness::netns_cluster::{Plan, Shore};
use crate::harness::process::wait_for;
use std::path::Path;
use std::time::Instant;

const WORKER: u8 = 2;
/// The bandwidth of the link to the worker. The archive takes about four seconds to transfer.
const RATE: &str = "20mbit";
const ARCHIVE: usize = 10 * 1024 * 1024;
/// The network changes after the worker has received this many bytes.
const CHANGE_AT: u64 = 2 * 1024 * 1024;
/// Short timers, so that a dead session is detected within a few seconds.
const TIMERS: &str = "[timers]\nping_every = \"1s\"\nsession_lost_after = \"6s\"\n";

/// Writes an app with a large archive.
fn large_app(folder: &Path) {
    // Random, since downloads are compressed.
    let mut dice = Dice(1);
    let body: Vec<u8> = (0..ARCHIVE).map(|_| dice.next().to_le_bytes()[0]).collect();
    std::fs::create_dir(folder).unwrap();
    std::fs::write(folder.join("body"), body).unwrap();
    let script = "#!/bin/sh\nexec sleep 3600\n";
    std::fs::write(folder.join("run.sh"), script).unwrap();
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(folder.join("run.sh"), mode).unwrap();
    std::fs::write(
        folder.join("app.toml"),
        "name = \"large\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n",
    )
    .unwrap();
}

/// Applies `change` to the network during an archive download, and asserts that the same session completes the download
/// and stays up. Returns `None` if the test is skipped.
fn outlives(change: fn(&Net)) -> Option<Shore> {
    let net = Net::new(2)?;
    net.shape(WORKER, RATE);
    let shore = Shore::start_in(net, Plan { common: TIMERS, ..Plan::pair("quic") });
    let folder = shore.dir.path().join("large");
    large_app(&folder);
    let before = shore.received().unwrap();
    shore.run(&folder, "large");
    wait_for("the transfer to start", || match shore.received()? - before {
        received if received > CHANGE_AT => Ok(()),
        received => Err(format!("{received} bytes so far")),
    });
    assert!(
        !shore.workers[0].log().contains("an archive was received"),
        "the transfer finished before the network changed"
    );
    change(&shore.net);
    let changed = Instant::now();
    shore.workers[0].wait_log(&["an archive was received"]);
    println!("the transfer ended {:?} after the change", changed.elapsed());
    shore.tasks(0);
    // Long enough for either side to miss the pings of a dead session.
    wait_for(
        "the session timeout to pass",
        || {
            if changed.elapsed().as_secs() > 14 { Ok(()) } else { Err(String::new()) }
        },
    );
    assert_eq!(shore.in_state(0, "ready"), Ok(()));
    assert_eq!((shore.sessions(), shore.losses()), (1, 0), "the session was replaced: {}", shore.workers[0].log());
    Some(shore)
}

/// The worker's only address is replaced by another.
#[test]
fn a_quic_session_survives_an_address_change() {
    let shore = outlives(|net| net.renumber(WORKER, 2, 77));
    // The worker detects the change itself, without waiting until it has data to send.
    if let Some(shore) = shore {
        shore.workers[0].wait_log(&["the QUIC connection continues from it", "10.9.2.77"]);
    }
}

/// The path MTU shrinks, and larger packets are dropped silently.
#[test]
fn a_quic_session_works_with_a_small_mtu() {
    drop(outlives(|net| net.narrow(WORKER, 1300)));
}
