//! Tasks under worker and guard failures. The tests reconstruct what ran when from timestamps that the tasks write.

use crate::harness::apps;
use crate::harness::blackhole_proxy::start_blackhole_proxy;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, stderr, wait_for};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A task that is hard to kill: it ignores SIGTERM and works in a child in a separate session. It exits when its data
/// directory is removed.
const TICKER_SCRIPT: &str = r#"#!/bin/sh
trap '' TERM
export RUN="$LONGSHORE_INSTANCE $LONGSHORE_NODE $LONGSHORE_LEASE $PPID $$"
exec 3>>"$LONGSHORE_DATA/ticks"
setsid sh -c 'while [ -e "$HOME/ticks" ]; do read now _ </proc/uptime; echo "$RUN $now" >&3; sleep 0.25; done' &
wait
"#;

/// One run of a task, with the times of its first and last tick in seconds of system uptime.
#[derive(Debug, Clone)]
struct Run {
    /// The name of the worker on which the task ran.
    node: String,
    /// The fencing number that the task received in `LONGSHORE_LEASE`.
    lease: u64,
    /// The process id of the guard that supervises the task.
    guard_pid: i32,
    pid: i32,
    first_tick: f64,
    last_tick: f64,
}

fn uptime_secs() -> f64 {
    fs::read_to_string("/proc/uptime").unwrap().split(' ').next().unwrap().parse().unwrap()
}

/// Returns the paths in a directory, or none if it cannot be read.
fn entries(dir: &Path) -> Vec<PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

/// Returns all runs of an instance, sorted by start time.
fn runs(cluster: &Cluster, instance: &str) -> Vec<Run> {
    let mut runs = BTreeMap::new();
    for task in entries(cluster.dir.path()).iter().flat_map(|node| entries(&node.join("tasks"))) {
        let ticks = fs::read_to_string(task.join("data/ticker/ticks")).unwrap_or_default();
        for line in ticks.split_inclusive('\n').filter_map(|line| line.strip_prefix(instance)?.strip_suffix('\n')) {
            let ["", node, lease, guard, pid, at] = line.split(' ').collect::<Vec<_>>()[..] else { continue };
            let lease = lease.parse().unwrap();
            let guard = guard.parse().unwrap();
            let pid = pid.parse().unwrap();
            let at = at.parse().unwrap();
            runs.entry(pid)
                .or_insert(Run { node: node.to_owned(), lease, guard_pid: guard, pid, first_tick: at, last_tick: at })
                .last_tick = at;
        }
    }
    let mut runs: Vec<Run> = runs.into_values().collect();
    runs.sort_by(|a, b| a.first_tick.total_cmp(&b.first_tick));
    runs
}

/// Waits until an instance has had `total` runs, of which `copies` are alive. Asserts that no more than `copies` ever
/// ran at the same time.
fn wait_runs(cluster: &Cluster, instance: &str, copies: usize, total: usize) -> Vec<Run> {
    let since = uptime_secs();
    wait_for(&format!("run {total} of {instance}"), || {
        let runs = runs(cluster, instance);
        let running_at = |at: f64| runs.iter().filter(|run| run.first_tick <= at && at < run.last_tick).count();
        assert!(
            runs.len() <= total && runs.iter().all(|run| running_at(run.first_tick) <= copies),
            "{instance}: {runs:#?}"
        );
        let alive = runs.iter().filter(|run| run.last_tick > since).count();
        if runs.len() == total && alive >= copies { Ok(runs) } else { Err(format!("{runs:#?}")) }
    })
}

/// Waits until the tasks of an instance have exactly these states, in listing order.
fn wait_states(cli: &Cli, instance: &str, states: &[&str]) {
    wait_for(&format!("{instance} to be {states:?}"), || {
        let tasks = cli.get(&format!("/v1/tasks?instance={instance}"))?;
        let found = tasks.as_array().into_iter().flatten().filter_map(|task| task["state"].as_str());
        if found.eq(states.iter().copied()) { Ok(()) } else { Err(tasks.to_string()) }
    });
}

/// Sends SIGKILL to the process.
fn kill(pid: i32) {
    kill_process(Pid::from_raw(pid).unwrap(), Signal::KILL).unwrap();
}

/// Deploys a single-script app, with `more_toml` appended to its manifest.
fn deploy(cluster: &Cluster, app: &str, script: &str, more_toml: &str) {
    let dir = cluster.dir.path().join(app);
    apps::write(&dir, app, script);
    fs::File::options().append(true).open(dir.join("app.toml")).unwrap().write_all(more_toml.as_bytes()).unwrap();
    cluster.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
}

/// Kills the Raft leader and the control node that manages `worker`, so that both roles move. Returns a CLI for a
/// surviving control node.
fn change_leader_and_owner(cluster: &mut Cluster, worker: &str) -> Cli {
    let owner = cluster.cli(0).json(&["node", "show", worker])["owner_name"].clone();
    let owner = cluster.controls.iter().position(|control| owner == control.name.as_str()).unwrap();
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    if leader != owner {
        cluster.controls[leader].kill();
        wait_for("another leader", || {
            let current = cluster.leader_seen_by(owner)?;
            if current == leader { Err(String::new()) } else { Ok(current) }
        });
        cluster.controls[leader].start(&[]);
    }
    cluster.controls[owner].kill();
    cluster.cli((owner + 1) % 3)
}

/// The workers of the exclusive task test, each named after the fault that it suffers.
const WORKER_NAMES: [&str; 7] = ["cut", "removed", "halted", "halted-no-guard", "killed", "killed-no-guard", "healthy"];

/// Starts the workers, the first two behind `proxy`, and an exclusive instance on each.
fn start_exclusive_instances(cluster: &mut Cluster, proxy: &str) {
    let cli = cluster.cli(0);
    for name in WORKER_NAMES {
        let worker = cluster.worker(name, "worker.secret", "");
        cluster.workers.push(if WORKER_NAMES[..2].contains(&name) {
            worker.with_env("HTTPS_PROXY", proxy)
        } else {
            worker
        });
    }
    for worker in &mut cluster.workers {
        worker.start(&[]);
    }
    cluster.wait_workers_ready();
    deploy(cluster, "ticker", TICKER_SCRIPT, "");
    let start = |name: &str, on: &str, nodes: &str| {
        cli.text(&[
            "flow",
            "start",
            "ticker",
            "--when-lost=replace",
            "--name",
            name,
            "--on",
            on,
            "--where",
            &format!("name=spare || {nodes}"),
        ]);
    };
    for name in &WORKER_NAMES {
        start(name, "one", &format!("name={name}"));
    }
    start("two", "2", "name=cut || name=healthy");
    start("no-guard", "one", "name=healthy");
    wait_runs(cluster, "two", 2, 2);
    for name in &WORKER_NAMES {
        wait_states(&cli, name, &["running"]);
    }
}

/// Each worker runs an instance with the worker's name, which may move to `spare`. All faults are injected at once, so
/// the test waits for lease expiry only once.
#[test]
fn an_exclusive_task_moves_and_never_runs_twice_under_any_worker_failure() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let cut = Arc::new(AtomicBool::new(false));
    let proxy = start_blackhole_proxy(cluster.subnet, &cut);
    let cli = cluster.cli(0);
    start_exclusive_instances(&mut cluster, &proxy);
    let guards =
        ["halted-no-guard", "killed-no-guard", "no-guard"].map(|name| wait_runs(&cluster, name, 1, 1)[0].guard_pid);
    let mut spare = cluster.worker("spare", "worker.secret", "");
    spare.start(&[]);

    cut.store(true, Ordering::Relaxed);
    for worker in &cluster.workers[2..4] {
        worker.suspend();
    }
    for worker in &mut cluster.workers[4..6] {
        worker.kill();
    }
    guards.into_iter().for_each(kill);
    let injected_at = uptime_secs();
    let early_removal = cli.run(&["node", "remove", "removed", "--force"]);
    assert_eq!(early_removal.status.code(), Some(4), "{}", stderr(&early_removal));
    wait_states(&cli, "killed", &["unknown"]);
    let cli = change_leader_and_owner(&mut cluster, "healthy");
    wait_for("the leases to expire", || if uptime_secs() > injected_at + 35.0 { Ok(()) } else { Err(String::new()) });
    wait_for("the removal", || {
        let output = cli.run(&["node", "remove", "removed", "--force"]);
        if output.status.success() { Ok(()) } else { Err(stderr(&output)) }
    });
    for name in &WORKER_NAMES[..6] {
        let [old, new] = &wait_runs(&cluster, name, 1, 2)[..] else { unreachable!() };
        println!(
            "{name}: stopped after {:.1} s, ran again after {:.1} s",
            old.last_tick - injected_at,
            new.first_tick - injected_at
        );
        let expected = if name.ends_with("no-guard") { -10.0..10.0 } else { 20.0..45.0 };
        assert!(
            expected.contains(&(old.last_tick - injected_at)) && new.node == "spare" && new.lease > old.lease,
            "{old:?} {new:?}"
        );
    }

    cut.store(false, Ordering::Relaxed);
    for worker in &cluster.workers[2..4] {
        worker.signal(Signal::CONT);
    }
    for worker in &mut cluster.workers[4..6] {
        worker.start(&[]);
    }
    for name in WORKER_NAMES[..6].iter().filter(|name| **name != "removed") {
        wait_for(&format!("{name} to remove its tasks"), || {
            let tasks = entries(&cluster.dir.path().join(name).join("tasks"));
            if tasks.iter().any(|task| task.join("task.json").exists()) { Err(format!("{tasks:?}")) } else { Ok(()) }
        });
        wait_runs(&cluster, name, 1, 2);
    }
    for (name, copies, total) in [("removed", 1, 2), ("healthy", 1, 1), ("no-guard", 1, 2), ("two", 2, 3)] {
        wait_runs(&cluster, name, copies, total);
    }
}

#[test]
fn the_desired_state_is_restored_after_a_full_crash_and_a_removed_app_is_cleaned_up() {
    let mut cluster = Cluster::start(2, Reachability::All);
    let cli = cluster.cli(0);
    deploy(&cluster, "ticker", &TICKER_SCRIPT.replace("trap '' TERM", ""), "");
    deploy(&cluster, "job", "#!/bin/sh\necho worked\n", "");
    let limited = "restart.policy = \"never\"\nlimits.memory = \"32MiB\"\n";
    deploy(&cluster, "greedy", "#!/bin/sh\nexec dd if=/dev/zero of=/dev/null bs=100M count=1\n", limited);
    let tickers = [("every", "all"), ("single", "one"), ("held", "one")];
    for (name, on) in tickers {
        cli.text(&["flow", "start", "ticker", "--name", name, "--on", on, "--wait"]);
    }
    for (app, state) in [("job", "complete"), ("greedy", "failed")] {
        cli.text(&["flow", "start", app, "--name", app, "--on", "one"]);
        wait_states(&cli, app, &[state]);
    }
    assert!(cli.text(&["flow", "show", "greedy"]).contains("out of memory (its limit is 32 MiB)"));
    let rejection = cli.run(&["request", "worker-1", "ticker/nothing", "", "-o", "json"]);
    let rejection = String::from_utf8_lossy(&rejection.stdout);
    assert!(rejection.contains("not_done") && rejection.contains("does not poll for requests"), "{rejection}");
    cli.text(&["flow", "pause", "held"]);
    let held = wait_for("the pause", || {
        let run = runs(&cluster, "held").pop().ok_or("no run")?;
        let stat = fs::read_to_string(format!("/proc/{}/stat", run.pid)).unwrap();
        if stat.contains(") T ") { Ok(run) } else { Err(stat) }
    });

    // Round 1 kills only the nodes, so their tasks keep running. Round 2 also kills the guards, like a power cut.
    for round in [1, 2] {
        let before = [wait_runs(&cluster, "every", 2, 2), wait_runs(&cluster, "single", 1, 1)].concat();
        for node in cluster.controls.iter_mut().chain(&mut cluster.workers) {
            node.kill();
        }
        if round == 2 {
            for run in before.iter().chain([&held]) {
                kill(run.guard_pid);
            }
        }
        for node in cluster.controls.iter_mut().chain(&mut cluster.workers) {
            node.start(&[]);
        }
        wait_for("the workers to reconnect", || {
            let workers = cluster.worker_records(0)?;
            let all_reconnected = workers.iter().all(|node| node["generation"] == round + 1);
            if all_reconnected { Ok(()) } else { Err(format!("{workers:?}")) }
        });
        wait_runs(&cluster, "every", 2, 2 * round);
        wait_runs(&cluster, "single", 1, round);
        for (name, state) in [("single", "running"), ("held", "paused"), ("job", "complete"), ("greedy", "failed")] {
            wait_states(&cli, name, &[state]);
        }
    }
    assert_eq!(cli.text(&["task", "logs", "job"]).matches("worked").count(), 1);
    assert!(
        runs(&cluster, "held").iter().all(|run| run.last_tick < held.last_tick + 2.0),
        "a paused task made progress"
    );
    cli.text(&["flow", "resume", "held"]);
    wait_runs(&cluster, "held", 1, 2);

    for name in ["every", "single", "held", "job", "greedy"] {
        cli.text(&["flow", "stop", name, "--wait"]);
    }
    for app in ["ticker", "greedy"] {
        cli.text(&["app", "remove", app]);
    }
    wait_for("only the archive and the directory of the job to be left", || {
        let entries_of =
            |worker| ["tasks", "cache", "trash"].map(|part| entries(&cluster.dir.path().join(worker).join(part)));
        let remaining = ["worker-1", "worker-2"].map(entries_of).concat().concat();
        if remaining.len() == 2 { Ok(()) } else { Err(format!("{remaining:?}")) }
    });
}
