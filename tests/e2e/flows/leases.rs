//! Short leases under suspended workers, cut links and a leader change. The tasks ignore SIGTERM and log when they run.

use super::{PYTHON, run, shown, tasks, write};
use crate::harness::cable::cable;
use crate::harness::cluster::{Cluster, Reach};
use crate::harness::process::{Cli, wait_for};
use rustix::process::Signal;
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::NamedTempFile;

const HOLDER: &str = r#"
signal.signal(signal.SIGTERM, signal.SIG_IGN)
ledger = os.open(LEDGER, os.O_WRONLY | os.O_APPEND)
def work():
    os.write(ledger, "{LONGSHORE_INSTANCE} {LONGSHORE_LEASE} {LONGSHORE_NODE}\n".format(**os.environ).encode())
    time.sleep(0.1)
repeat(work)
"#;

/// Workers 1 to 3 suffer the faults, and worker 4 takes over. The link of worker 1 can be cut.
struct Scene {
    cluster: Cluster,
    cut: Arc<AtomicBool>,
    ledger: NamedTempFile,
}

impl Scene {
    fn start() -> Self {
        let mut cluster = Cluster::prepare(4, Reach::All);
        let cut = Arc::new(AtomicBool::new(false));
        let first = cluster.workers.remove(0).with("LONGSHORE_PROXY__URL", &cable(cluster.subnet, &cut));
        cluster.workers.insert(0, first);
        cluster.start_controls();
        for worker in &mut cluster.workers {
            worker.start(&[]);
        }
        cluster.wait_driven();
        // An app may run as its own user, which cannot enter the test's directory.
        let ledger = NamedTempFile::new_in("/tmp").unwrap();
        fs::set_permissions(&ledger, Permissions::from_mode(0o666)).unwrap();
        let script = format!("{PYTHON}LEDGER = {:?}{HOLDER}", ledger.path());
        cluster.cli(0).text(&["app", "deploy", &write(&cluster, "holder", &script, "stop.timeout = \"10m\"\n")]);
        run(&cluster.cli(0), "node standby worker-4", 0);
        Self { cluster, cut, ledger }
    }

    fn hold(&self, name: &str, worker: u8, more: &str) {
        let selector = format!("name=worker-{worker}||name=worker-4");
        run(&self.cluster.cli(0), &format!("flow start holder --name {name} --on one --where {selector}{more}"), 0);
        self.wait_on(name, worker);
    }

    /// Returns the fencing number and the worker of each ledger line of an instance.
    fn lines(&self, name: &str) -> Vec<(u64, String)> {
        let ledger = fs::read_to_string(&self.ledger).unwrap();
        let line = |line: &str| {
            let (fence, worker) = line.strip_suffix('\n')?.strip_prefix(name)?.strip_prefix(' ')?.split_once(' ')?;
            Some((fence.parse().unwrap(), worker.to_owned()))
        };
        ledger.split_inclusive('\n').filter_map(line).collect()
    }

    /// Waits until `worker` has written the last ten lines, and asserts that no holder has written after its successor.
    fn wait_on(&self, name: &str, worker: u8) {
        wait_for(&format!("{name} on worker {worker}"), || {
            let lines = self.lines(name);
            assert!(lines.is_sorted(), "{name} ran on two workers at once: {lines:?}");
            let own = lines.iter().rev().take_while(|(_, writer)| *writer == format!("worker-{worker}")).count();
            if own >= 10 { Ok(()) } else { Err(format!("{:?}", lines.last())) }
        });
    }
}

fn wait_closing(cli: &Cli, name: &str) {
    let is_closing = |flow: &Value| flow["tasks"][0]["reason"].as_str().is_some_and(|why| why.contains("lease ends"));
    wait_for("the disconnect to be detected", || shown(cli, name, is_closing));
}

#[test]
fn a_short_lease_moves_its_task_and_never_runs_it_twice() {
    let mut scene = Scene::start();
    let cli = scene.cluster.cli(0);
    for wrong in ["4s", "31s", "0s", "6", "soon"] {
        assert!(run(&cli, &format!("flow start holder --on one --lease {wrong}"), 2).contains("from 5 s to 30 s"));
    }
    for unleased in ["--on all", "--on one --when-lost wait"] {
        assert!(run(&cli, &format!("flow start holder --lease 6s {unleased}"), 2).contains("have no lease"));
    }
    let short = [("cut", 1), ("halted", 2), ("killed", 3)];
    for (name, worker) in &short {
        scene.hold(name, *worker, " --lease 6s");
    }
    scene.hold("default", 1, "");
    let lengths = ["cut", "default"].map(|name| cli.json(&["flow", "show", name])["lease_ms"].clone());
    assert_eq!(lengths, [6000, 30_000]);
    run(&cli, "node ready worker-4", 0);

    // Only lease expiry can stop this task in time: it ignores SIGTERM and has a stop timeout of ten minutes.
    run(&cli, "flow stop halted", 0);
    run(&cli, "flow start holder --name halted --on one --where name=worker-4 --lease 6s", 0);
    scene.cut.store(true, Ordering::Relaxed);
    scene.cluster.workers[1].halt();
    scene.cluster.workers[2].kill();
    for (name, _) in &short {
        scene.wait_on(name, 4);
    }

    let default = cli.json(&["flow", "show", "default"]);
    assert!(tasks(&default).iter().all(|task| task["node_name"] == "worker-1"), "{default}");
    let refusal = run(&cli, "node remove worker-1 --force", 4);
    assert!(refusal.contains("(default-") && refusal.contains("until their leases end at"));
    run(&cli, "node remove worker-3", 0);

    scene.cut.store(false, Ordering::Relaxed);
    scene.cluster.workers[1].signal(Signal::CONT);
    wait_for("the workers to reconnect without their old tasks", || {
        let nodes = scene.cluster.worker_records(0)?;
        if nodes.iter().all(|node| node["state"] == "ready") { Ok(()) } else { Err(format!("{nodes:?}")) }
    });
    for (name, _) in &short {
        scene.wait_on(name, 4);
    }
    assert!(scene.lines("default").is_sorted());
}

#[test]
fn a_new_leader_also_waits_for_a_short_lease_to_expire() {
    let scene = Scene::start();
    scene.hold("cut", 1, " --lease 6s");
    run(&scene.cluster.cli(0), "node ready worker-4", 0);
    let leader = wait_for("a leader", || scene.cluster.leader_seen_by(0));
    scene.cut.store(true, Ordering::Relaxed);
    wait_closing(&scene.cluster.cli(leader), "cut");
    scene.cluster.controls[leader].halt();
    scene.wait_on("cut", 4);

    // The old leader resumes with an expiry timer that is long overdue, and the old holder requests leases again.
    scene.cluster.controls[leader].signal(Signal::CONT);
    scene.cut.store(false, Ordering::Relaxed);
    scene.cluster.wait_voters();
    scene.cluster.wait_driven();
    scene.wait_on("cut", 4);
}
