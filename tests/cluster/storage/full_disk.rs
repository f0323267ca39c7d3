//! Control nodes with full disks. Each has a small file system in memory; mounting needs root.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http::{HttpResponse, call};
use crate::harness::process::{Process, WAIT_TIMEOUT, wait_for};
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The size of each node's disk.
const DISK_SIZE: &str = "128m";
/// The free space below which a node considers its disk low.
const DISK_LOW_MIB: &str = "16";

/// Three control nodes, each on its own small disk.
struct SmallDiskCluster {
    cluster: Cluster,
    // Declared after `cluster`, so that the processes are killed before the disks are unmounted.
    disks: Vec<SmallDisk>,
}

impl SmallDiskCluster {
    /// Starts the cluster, or returns `None` to skip the test if the disks cannot be mounted.
    fn start() -> Option<Self> {
        let mut cluster = Cluster::prepare(0, Reachability::All);
        let dirs = (1..=3).map(|number| cluster.dir.path().join(format!("control-{number}")));
        let disks: Result<Vec<SmallDisk>, String> = dirs.map(|dir| SmallDisk::mount(&dir, DISK_SIZE)).collect();
        let disks = or_skip(disks)?;
        let with_disk_limit = |process: Process| process.with_env("LONGSHORE_LIMITS__DISK_LOW_MIB", DISK_LOW_MIB);
        cluster.controls = std::mem::take(&mut cluster.controls).into_iter().map(with_disk_limit).collect();
        cluster.start_controls();
        Some(Self { cluster, disks })
    }

    /// Sends `GET path` to the API of control node `index`.
    fn get(&self, index: usize, path: &str) -> Result<HttpResponse, String> {
        call(self.cluster.socket(index), "GET", path, &[])
    }

    /// Writes a fixed value to `key` through control node `index`.
    fn put(&self, index: usize, key: &str) -> Result<HttpResponse, String> {
        call(self.cluster.socket(index), "PUT", &format!("/v1/kv/{key}"), b"value")
    }

    /// Returns an error with the response body unless `/readyz` on control node `index` responds with 200.
    fn check_ready(&self, index: usize) -> Result<(), String> {
        let response = self.get(index, "/readyz?verbose")?;
        if response.status == 200 { Ok(()) } else { Err(body_text(&response)) }
    }

    /// Waits until the node reports a full disk, and asserts that it is still live.
    fn wait_full(&self, index: usize) {
        wait_for("a node that is not ready", || {
            let response = self.get(index, "/readyz?verbose")?;
            let body = body_text(&response);
            let reports_full =
                response.status == 503 && body.contains("[-] disk: ") && body.contains("free some space there");
            if reports_full { Ok(()) } else { Err(body) }
        });
        assert_eq!(self.get(index, "/livez").unwrap().status, 200);
        let metrics = body_text(&self.get(index, "/metrics").unwrap());
        assert!(metrics.contains("longshore_disk_short 1"), "{metrics}");
    }
}

fn body_text(response: &HttpResponse) -> String {
    String::from_utf8_lossy(&response.body).into_owned()
}

#[test]
fn a_leader_with_a_full_disk_hands_over_leadership() {
    let Some(fixture) = SmallDiskCluster::start() else { return };
    let full = wait_for("a leader", || fixture.cluster.leader_seen_by(0));
    let other = (full + 1) % 3;
    let third = (full + 2) % 3;
    assert_eq!(fixture.put(full, "before").unwrap().status, 200);
    let writer = Writer::start(fixture.cluster.socket(other), "during");
    writer.wait_progress(20);

    fixture.disks[full].fill_leaving(0);
    fixture.wait_full(full);
    let new_leader = wait_for("another leader", || match fixture.cluster.leader_seen_by(other)? {
        leader if leader == full => Err("the node with the full disk still leads".to_owned()),
        leader => Ok(leader),
    });
    assert!([other, third].contains(&new_leader));
    writer.wait_progress(40);
    let local = fixture.get(full, "/v1/kv/before?consistency=local").unwrap();
    assert_eq!((local.status, &*local.body), (200, &b"value"[..]), "local reads should still work");
    let status: Value = wait_for("the status to report the full disk", || {
        let status = fixture.cluster.cli(other).get("/v1/cluster")?;
        let name = &fixture.cluster.controls[full].name;
        let member = status["members"].as_array().unwrap().iter().find(|member| member["name"] == **name);
        let member = member.ok_or_else(|| status.to_string())?.clone();
        if member["disk_short"] == true { Ok(member) } else { Err(status.to_string()) }
    });
    assert_eq!(status["role"], "voter", "the node should remain a voter: {status}");

    fixture.disks[full].remove_ballast();
    wait_for("the node to be ready again", || fixture.check_ready(full));
    let (count, gap) = writer.finish();
    println!("{count} writes; the longest gap while the leader's disk filled up: {gap:?}");
    wait_for("the node to catch up", || {
        let last = fixture.get(full, &format!("/v1/kv/during/{}?consistency=local", count - 1))?;
        if last.status == 200 { Ok(()) } else { Err(body_text(&last)) }
    });
    for number in 0..count {
        assert_eq!(fixture.get(full, &format!("/v1/kv/during/{number}?consistency=local")).unwrap().status, 200);
    }
    let log = fixture.cluster.controls[full].log();
    assert_eq!(log.matches("the disk is nearly full").count(), 1, "the warning should be logged once");
    assert!(log.contains("the disk has enough free space again"));
}

#[test]
fn writes_are_rejected_when_all_disks_are_full() {
    let Some(mut fixture) = SmallDiskCluster::start() else { return };
    let writer = Writer::start(fixture.cluster.socket(0), "kept");
    writer.wait_progress(20);
    for disk in &fixture.disks {
        disk.fill_leaving(0);
    }
    // Each attempt uses a new key, because the first ones may still be accepted.
    let mut attempts = 0;
    let rejected = wait_for("a write to be rejected", || {
        attempts += 1;
        match fixture.put(1, &format!("refused/{attempts}"))? {
            response if response.status == 507 => Ok(response),
            response => Err(body_text(&response)),
        }
    });
    let problem = rejected.json().unwrap();
    assert_eq!((&problem["code"], &problem["outcome"]), (&"no_space".into(), &"not_done".into()), "{problem}");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("control-") && detail.contains("free some space there"), "{detail}");
    for index in 0..3 {
        fixture.wait_full(index);
    }
    let (count, _) = writer.finish();
    assert_eq!(fixture.get(2, "/v1/kv/kept/0").unwrap().status, 200, "linearizable reads should still work");

    // A node can also start with a full disk.
    fixture.cluster.controls[2].kill();
    fixture.cluster.controls[2].start(&[]);
    wait_for("the node to be live", || fixture.get(2, "/livez").map(drop));
    fixture.wait_full(2);

    fixture.disks.iter().for_each(SmallDisk::remove_ballast);
    for index in 0..3 {
        wait_for("the node to be ready again", || fixture.check_ready(index));
    }
    wait_for("writes", || match fixture.put(1, "after")? {
        response if response.status == 200 => Ok(()),
        response => Err(body_text(&response)),
    });
    println!("{count} writes were acknowledged before the disks were full");
    for number in 0..count {
        assert_eq!(fixture.get(1, &format!("/v1/kv/kept/{number}")).unwrap().status, 200, "acknowledged: {number}");
    }
    assert_eq!(
        fixture.get(1, &format!("/v1/kv/refused/{attempts}")).unwrap().status,
        404,
        "a rejected write must not be applied"
    );
    fixture.cluster.wait_voters();
}

/// A thread that writes keys sequentially, retrying each until it is acknowledged.
struct Writer {
    /// The number of acknowledged writes, which is also the number of the next key.
    count: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    /// The writer thread, whose result is the longest gap between two acknowledgements.
    thread: JoinHandle<Duration>,
}

impl Writer {
    /// Starts writing the keys `{name}/0`, `{name}/1` and so on through the socket `api`.
    fn start(api: PathBuf, name: &'static str) -> Self {
        let count = Arc::new(AtomicUsize::new(0));
        let stop = Arc::new(AtomicBool::new(false));
        let counted = Arc::clone(&count);
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut last = Instant::now();
            let mut gap = Duration::ZERO;
            while !stopped.load(Ordering::SeqCst) {
                let path = format!("/v1/kv/{name}/{}", counted.load(Ordering::SeqCst));
                if call(&api, "PUT", &path, b"value").is_ok_and(|response| response.status == 200) {
                    gap = gap.max(last.elapsed());
                    last = Instant::now();
                    counted.fetch_add(1, Ordering::SeqCst);
                }
                std::thread::sleep(Duration::from_millis(20));
            }
            gap
        });
        Self { count, stop, thread }
    }

    /// Waits until `more` further writes are acknowledged.
    fn wait_progress(&self, more: usize) {
        let target = self.count.load(Ordering::SeqCst) + more;
        wait_for("writes", || match self.count.load(Ordering::SeqCst) {
            count if count >= target => Ok(()),
            count => Err(format!("{count} of {target}")),
        });
    }

    /// Stops writing. Returns the number of acknowledged writes and the longest gap between two of them.
    fn finish(self) -> (usize, Duration) {
        self.stop.store(true, Ordering::SeqCst);
        let gap = self.thread.join().unwrap();
        assert!(gap < WAIT_TIMEOUT);
        (self.count.load(Ordering::SeqCst), gap)
    }
}

#[test]
fn scheduled_snapshots_leave_room_for_writes_and_status_says_when_a_deployment_has_none() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    let data = cluster.dir.path().join("control-1");
    let Some(disk) = or_skip(SmallDisk::mount(&data, DISK_SIZE)) else { return };
    let config = cluster.dir.path().join("control-1.toml");
    let snapshots = format!("[snapshots]\nfolder = '{}/saved'\nevery = '200ms'\nkeep = 1000\n", data.display());
    let unscheduled = std::fs::read_to_string(&config).unwrap() + "[limits]\ndisk_low_mib = 4\n";
    std::fs::write(&config, unscheduled.clone() + &snapshots).unwrap();
    cluster.controls[0].start(&["--bootstrap=force"]);
    let socket = cluster.socket(0);
    let put = |key: &str, size: usize| match call(&socket, "PUT", &format!("/v1/kv/{key}"), &vec![1; size])? {
        response if response.status < 300 => Ok(()),
        response => Err(body_text(&response)),
    };
    wait_for("the first write", || put("large", 1 << 20));
    let app = cluster.dir.path().join("till");
    crate::harness::apps::write(&app, "till", &format!("#!/bin/sh\n#{}\n", "x".repeat(6 << 20)));
    cluster.cli(0).text(&["app", "deploy", app.to_str().unwrap()]);
    disk.fill_leaving(12 << 20);
    wait_for("the problems", || {
        let status = cluster.cli(0).get("/v1/problems")?.to_string();
        let is_said = status.contains("of 1000 snapshots") && status.contains("backup_failed");
        if is_said { Ok(()) } else { Err(status) }
    });
    assert!(disk.free_bytes() > 6 << 20, "{} bytes are free", disk.free_bytes());
    put("price", 1).unwrap();

    // Further snapshots would take the room of the next version, if packing it is slow.
    cluster.controls[0].terminate();
    std::fs::write(&config, unscheduled).unwrap();
    // A disk that is less than 90% full is not low by itself.
    disk.remove_ballast();
    cluster.controls[0].start(&[]);
    wait_for("a write", || put("price", 1));
    std::fs::write(app.join("image"), vec![0; 30 << 20]).unwrap();
    cluster.cli(0).text(&["app", "deploy", app.to_str().unwrap()]);
    wait_for("the warning", || {
        let status = cluster.cli(0).get("/v1/problems")?.to_string();
        if status.contains("too little disk space for another version of till") { Ok(()) } else { Err(status) }
    });
}
