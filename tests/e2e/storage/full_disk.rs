//! Control nodes with full disks. Each has a small file system in memory; mounting needs root.

use crate::harness::cluster::{Cluster, Reach};
use crate::harness::http::{Answer, call};
use crate::harness::process::{PATIENCE, Process, wait_for};
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::or_skip;
use serde_json::Value;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The size of each node's disk.
const SIZE: &str = "128m";
/// The free space below which a node considers its disk low.
const LOW_MIB: &str = "16";

/// Three control nodes, each on its own small disk.
struct Town {
    cluster: Cluster,
    // Declared after `cluster`, so that the processes are killed before the disks are unmounted.
    disks: Vec<SmallDisk>,
}

impl Town {
    fn start() -> Option<Self> {
        let mut cluster = Cluster::prepare(0, Reach::All);
        let folders = (1..=3).map(|number| cluster.dir.path().join(format!("control-{number}")));
        let disks: Result<Vec<SmallDisk>, String> = folders.map(|folder| SmallDisk::at(&folder, SIZE)).collect();
        let disks = or_skip(disks)?;
        let low = |process: Process| process.with("LONGSHORE_LIMITS__DISK_LOW_MIB", LOW_MIB);
        cluster.controls = std::mem::take(&mut cluster.controls).into_iter().map(low).collect();
        cluster.start_controls();
        Some(Self { cluster, disks })
    }

    fn get(&self, index: usize, path: &str) -> Result<Answer, String> {
        call(self.cluster.socket(index), "GET", path, &[])
    }

    fn put(&self, index: usize, key: &str) -> Result<Answer, String> {
        call(self.cluster.socket(index), "PUT", &format!("/v1/kv/{key}"), b"value")
    }

    fn is_ready(&self, index: usize) -> Result<(), String> {
        let answer = self.get(index, "/readyz?verbose")?;
        if answer.status == 200 { Ok(()) } else { Err(text(&answer)) }
    }

    /// Waits until the node reports a full disk, and asserts that it is still live.
    fn wait_full(&self, index: usize) {
        wait_for("a node that is not ready", || {
            let answer = self.get(index, "/readyz?verbose")?;
            let said = text(&answer);
            let told = answer.status == 503 && said.contains("[-] disk: ") && said.contains("make room there");
            if told { Ok(()) } else { Err(said) }
        });
        assert_eq!(self.get(index, "/livez").unwrap().status, 200);
        let metrics = text(&self.get(index, "/metrics").unwrap());
        assert!(metrics.contains("longshore_disk_short 1"), "{metrics}");
    }
}

fn text(answer: &Answer) -> String {
    String::from_utf8_lossy(&answer.body).into_owned()
}

#[test]
fn a_leader_with_a_full_disk_hands_over_leadership() {
    let Some(town) = Town::start() else { return };
    let full = wait_for("a leader", || town.cluster.leader_seen_by(0));
    let other = (full + 1) % 3;
    let third = (full + 2) % 3;
    assert_eq!(town.put(full, "before").unwrap().status, 200);
    let writer = Writer::start(town.cluster.socket(other), "during");
    writer.wait(20);

    town.disks[full].fill_but(0);
    town.wait_full(full);
    let now = wait_for("another leader", || match town.cluster.leader_seen_by(other)? {
        leader if leader == full => Err("the node with the full disk still leads".to_owned()),
        leader => Ok(leader),
    });
    assert!([other, third].contains(&now));
    writer.wait(40);
    let local = town.get(full, "/v1/kv/before?consistency=local").unwrap();
    assert_eq!((local.status, &*local.body), (200, &b"value"[..]), "local reads should still work");
    let status: Value = wait_for("the status to report the full disk", || {
        let status = town.cluster.cli(other).try_json(&["cluster", "status"])?;
        let name = &town.cluster.controls[full].name;
        let member = status["members"].as_array().unwrap().iter().find(|member| member["name"] == **name);
        let member = member.ok_or_else(|| status.to_string())?.clone();
        if member["disk_short"] == true { Ok(member) } else { Err(status.to_string()) }
    });
    assert_eq!(status["role"], "voter", "the node should remain a voter: {status}");

    town.disks[full].empty();
    wait_for("the node to be ready again", || town.is_ready(full));
    let (count, gap) = writer.end();
    println!("{count} writes; the longest gap while the leader's disk filled up: {gap:?}");
    wait_for("the node to catch up", || {
        let last = town.get(full, &format!("/v1/kv/during/{}?consistency=local", count - 1))?;
        if last.status == 200 { Ok(()) } else { Err(text(&last)) }
    });
    for number in 0..count {
        assert_eq!(town.get(full, &format!("/v1/kv/during/{number}?consistency=local")).unwrap().status, 200);
    }
    let log = town.cluster.controls[full].log();
    assert_eq!(log.matches("the disk is nearly full").count(), 1, "the warning should be logged once");
    assert!(log.contains("there is room on the disk again"));
}

#[test]
fn writes_are_rejected_when_all_disks_are_full() {
    let Some(mut town) = Town::start() else { return };
    let writer = Writer::start(town.cluster.socket(0), "kept");
    writer.wait(20);
    for disk in &town.disks {
        disk.fill_but(0);
    }
    // Each attempt uses a new key, because the first ones may still be accepted.
    let mut attempts = 0;
    let refused = wait_for("a write to be rejected", || {
        attempts += 1;
        match town.put(1, &format!("refused/{attempts}"))? {
            answer if answer.status == 507 => Ok(answer),
            answer => Err(text(&answer)),
        }
    });
    let problem = refused.json().unwrap();
    assert_eq!((&problem["code"], &problem["outcome"]), (&"no_space".into(), &"not_done".into()), "{problem}");
    let detail = problem["detail"].as_str().unwrap();
    assert!(detail.contains("control-") && detail.contains("free some space there"), "{detail}");
    for index in 0..3 {
        town.wait_full(index);
    }
    let (count, _) = writer.end();
    assert_eq!(town.get(2, "/v1/kv/kept/0").unwrap().status, 200, "linearizable reads should still work");

    // A node can also start with a full disk.
    town.cluster.controls[2].kill();
    town.cluster.controls[2].start(&[]);
    wait_for("the node to be live", || town.get(2, "/livez").map(drop));
    town.wait_full(2);

    town.disks.iter().for_each(SmallDisk::empty);
    for index in 0..3 {
        wait_for("the node to be ready again", || town.is_ready(index));
    }
    wait_for("writes", || match town.put(1, "after")? {
        answer if answer.status == 200 => Ok(()),
        answer => Err(text(&answer)),
    });
    println!("{count} writes were acknowledged before the disks were full");
    for number in 0..count {
        assert_eq!(town.get(1, &format!("/v1/kv/kept/{number}")).unwrap().status, 200, "acknowledged: {number}");
    }
    assert_eq!(
        town.get(1, &format!("/v1/kv/refused/{attempts}")).unwrap().status,
        404,
        "a rejected write must not be applied"
    );
    town.cluster.wait_voters();
}

/// A thread that writes keys sequentially, retrying each until it is acknowledged.
struct Writer {
    count: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Duration>,
}

impl Writer {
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
                if call(&api, "PUT", &path, b"value").is_ok_and(|answer| answer.status == 200) {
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
    fn wait(&self, more: usize) {
        let wanted = self.count.load(Ordering::SeqCst) + more;
        wait_for("writes", || match self.count.load(Ordering::SeqCst) {
            count if count >= wanted => Ok(()),
            count => Err(format!("{count} of {wanted}")),
        });
    }

    /// Stops writing. Returns the number of acknowledged writes and the longest gap between two of them.
    fn end(self) -> (usize, Duration) {
        self.stop.store(true, Ordering::SeqCst);
        let gap = self.thread.join().unwrap();
        assert!(gap < PATIENCE);
        (self.count.load(Ordering::SeqCst), gap)
    }
}
