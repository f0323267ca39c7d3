//! `node upgrade` restarts a node with a new binary, and rolls back if that fails. Tasks keep running.

use crate::harness::binaries::{EXEC_REAL_BINARY, fake_release, script};
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{BINARY, Cli, Process, stderr, wait_for};
use crate::harness::single::{PeerIdentity, SingleNode};
use longshore_wire::level::CURRENT;
use rustix::process::{Pid, Signal, kill_process};
use std::fs;
use std::path::Path;

/// Starts a long-running task that prints its process id, and returns that id.
fn start_task(cli: &Cli, dir: &Path, options: &[&str]) -> Pid {
    let app = dir.join("app");
    fs::create_dir(&app).unwrap();
    fs::write(app.join("app.toml"), "name = \"sleeper\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run\"]\n")
        .unwrap();
    script(&app, "run", "echo $$\nexec sleep 1000");
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    cli.text(&[&["flow", "start", "sleeper", "--name", "s", "--where", "name=w1", "--wait"], options].concat());
    wait_for("the task's process id", || {
        let text = task_log(cli)?;
        text.trim().parse().ok().and_then(Pid::from_raw).ok_or(text)
    })
}

/// Returns the log of the first listed task.
fn task_log(cli: &Cli) -> Result<String, String> {
    let tasks = cli.get("/v1/tasks")?;
    let output = cli.run(&["task", "logs", tasks[0]["task"].as_str().ok_or("no task yet")?]);
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(stderr(&output))
    }
}

/// Waits until the node's process runs the upgraded binary.
fn wait_upgraded(worker: &Process) {
    wait_for("the upgraded binary to run", || {
        let line = fs::read_to_string(format!("/proc/{}/cmdline", worker.pid())).unwrap_or_default();
        if line.contains("--upgrade=run") { Ok(()) } else { Err(line) }
    });
}

#[test]
fn failed_upgrade_rolls_back_and_tasks_keep_running() {
    let single = SingleNode::start();
    let cli = single.cli();
    let dir = single.dir.path();
    let secret = dir.join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let peer = |name| single.peer(name, claim, &single.wss_uri()).with_env("LONGSHORE_TIMERS__UPGRADE_GRACE", "2s");
    let mut worker = peer("w1");
    let mut upgrades_disabled = peer("w2").with_env("LONGSHORE_NODE__UPGRADE", "false");
    worker.start(&[]);
    upgrades_disabled.start(&[]);
    wait_for("two workers", || match cli.try_json(&["node", "list", "--where", "state=ready && role=worker"])? {
        list if list.as_array().map(Vec::len) == Some(2) => Ok(()),
        list => Err(list.to_string()),
    });
    let task = start_task(&cli, dir, &[]);
    let assert_task_not_restarted = || {
        let log = wait_for("the task's output", || task_log(&cli));
        assert_eq!(log.trim(), task.as_raw_nonzero().to_string(), "the task should have started only once");
    };

    let not_longshore = script(dir, "none", "echo 'it is no Longshore' >&2; exit 1");
    let rejected = cli.run(&["node", "upgrade", &not_longshore, "--where", "role=worker"]);
    let output = stderr(&rejected);
    assert!(
        output.contains("w1: the file is not Longshore for this machine") && output.contains("no Longshore"),
        "{output}"
    );
    assert!(output.contains("w2: the node cannot be upgraded remotely"), "{output}");
    assert!(!rejected.status.success() && !worker.log().contains("restarting with the new binary"), "{}", worker.log());

    let crashes = fake_release(dir, "crashes", 9, "echo 'there is no such option' >&2; exit 3");
    let hangs = fake_release(dir, "is-silent", 9, "exec sleep 1000");
    for (new, reason) in [(crashes, "exit status: 3: there is no such option"), (hangs, "not connected after 2s")] {
        let failed = cli.run(&["node", "upgrade", &new, "w1"]);
        let output = stderr(&failed);
        assert!(
            output.contains("w1: the new binary failed, and the node rolled back to the old one")
                && output.contains(reason),
            "{output}"
        );
        assert!(!failed.status.success());
        worker.wait_log(&["rolling back to the old one", reason]);
        assert_task_not_restarted();
    }

    let broken = dir.join("broken");
    let good = fake_release(dir, "good", 9, &format!("[ -e {} ] && exit 3\n{EXEC_REAL_BINARY}", broken.display()));
    for _ in 0..2 {
        assert_eq!(cli.text(&["node", "upgrade", &good, "w1"]), "w1 | runs release 9.0.0\n");
    }
    wait_upgraded(&worker);
    assert_task_not_restarted();
    // The worker keeps its process id, so the task is still its child and the exit code is known.
    kill_process(task, Signal::KILL).unwrap();
    wait_for("the task to exit", || match cli.get("/v1/tasks")? {
        tasks if tasks[0]["exit_code"] == 137 => Ok(()),
        tasks => Err(tasks.to_string()),
    });

    // Starting the installed binary again also hands over to the upgraded one.
    worker.kill();
    worker.start(&[]);
    wait_upgraded(&worker);

    assert_falls_back_to_installed_binary(&cli, &mut worker, dir, &broken);
}

/// If the upgraded binary breaks later, the installed one takes over and keeps the machine reachable.
/// Creating the file `broken` makes the upgraded binary exit.
fn assert_falls_back_to_installed_binary(cli: &Cli, worker: &mut Process, dir: &Path, broken: &Path) {
    let wait_responsive = || wait_for("a response", || cli.try_json(&["request", "w1", "echo", "1"]));
    wait_responsive();
    worker.terminate();
    fs::write(broken, "").unwrap();
    // Neither the handover nor the fallback may fail on a configuration key of the newer release.
    let config = dir.join("w1.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap() + "key_of_release_9 = true\n").unwrap();
    for _ in 0..5 {
        assert_eq!(worker.command(&["run"]).status.code(), Some(3));
    }
    worker.start(&[]);
    wait_responsive();
}

#[test]
fn control_nodes_are_upgraded_one_by_one_before_the_workers() {
    let cluster = Cluster::start(1, Reachability::All);
    let cli = cluster.cli(0);
    let dir = cluster.dir.path();
    wait_for("the newest feature level", || match cli.get("/v1/cluster")? {
        status if status["feature_level"].as_u64() > Some(1) => Ok(()),
        status => Err(status.to_string()),
    });
    let old = cli.run(&["node", "upgrade", &fake_release(dir, "old", 1, EXEC_REAL_BINARY), "control-2"]);
    assert!(stderr(&old).contains("this binary supports only level 1"), "{}", stderr(&old));
    assert!(!old.status.success());

    let upgraded = cli.text(&["node", "upgrade", &fake_release(dir, "good", 99, EXEC_REAL_BINARY)]);
    let order: Vec<&str> = upgraded.lines().filter_map(|line| line.strip_suffix(" | runs release 9.0.0")).collect();
    assert_eq!((order.len(), order[3]), (4, "worker-1"), "{upgraded}");
    // A busy machine may elect another leader while the binary is sent, so only the leader at the restart counts.
    let log = cluster.controls.iter().find(|control| control.name == order[0]).unwrap().log();
    let (until_restart, _) = log.split_once("trying the new binary").unwrap();
    assert!(!until_restart.contains("the leadership was transferred"), "the leader was upgraded first: {log}");
    cluster.controls.iter().chain(&cluster.workers).for_each(wait_upgraded);
    cluster.wait_voters();
    cli.text(&["kv", "put", "a", "1"]);
}

#[test]
fn an_upgrade_keeps_the_troy_runtime_and_a_failed_one_keeps_leases() {
    let single = SingleNode::start();
    let cli = single.cli();
    let dir = single.dir.path();
    let secret = dir.join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut worker = single.peer("w1", claim, &single.wss_uri()).with_env("LONGSHORE_WORKER__RUNTIMES", "exec,troy");
    worker.start(&[]);
    let connected = |generation: u64| {
        wait_for("the worker", || {
            let node = cli.get("/v1/nodes/w1")?;
            if node["state"] == "ready" && node["generation"] == generation { Ok(node) } else { Err(node.to_string()) }
        })
    };
    let before = connected(1);
    if before["runtimes"].to_string().contains("troy") {
        cli.text(&["node", "upgrade", BINARY, "w1"]);
        assert_eq!(connected(3)["runtimes"], before["runtimes"]);
    } else {
        longshore_testkit::skip("longshore-flow, which `cargo test --workspace` builds");
    }

    let task = start_task(&cli, dir, &["--on", "one"]);
    let failed = cli.run(&["node", "upgrade", &fake_release(dir, "is-silent", 9, "exec cat"), "w1"]);
    assert!(stderr(&failed).contains("not connected after 12s"), "{}", stderr(&failed));
    assert_eq!(wait_for("the task's output", || task_log(&cli)).trim(), task.as_raw_nonzero().to_string());
    assert_eq!(rustix::process::test_kill_process(task), Ok(()));
}

#[test]
fn short_lease_shortens_the_upgrade_trial_and_survives_it() {
    let (single, _workers) = crate::harness::workers::start_with_two_workers(("LONGSHORE_WORKER__RUNTIMES", "exec"));
    let cli = single.cli();
    let dir = single.dir.path();
    let task = start_task(&cli, dir, &["--on", "one", "--lease", "15s"]);
    let failed = cli.run(&["node", "upgrade", &fake_release(dir, "is-silent", 9, "exec cat"), "w1"]);
    assert!(stderr(&failed).contains("not connected after 6s"), "{}", stderr(&failed));
    // After this sleep, the last lease granted before the trial has expired.
    std::thread::sleep(std::time::Duration::from_secs(9));
    assert_eq!(rustix::process::test_kill_process(task), Ok(()));
}

#[test]
fn the_troy_runtime_is_replaced_for_new_tasks_and_can_be_rolled_back() {
    if !Path::new(BINARY).with_file_name("longshore-flow").exists() {
        return longshore_testkit::skip("longshore-flow, which `cargo test --workspace` builds");
    }
    let single = SingleNode::start();
    let cli = single.cli();
    let dir = single.dir.path();
    let secret = dir.join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut worker = single.peer("w1", claim, &single.wss_uri()).with_env("LONGSHORE_WORKER__RUNTIMES", "exec,troy");
    worker.start(&[]);
    wait_for("the worker", || {
        cli.try_json(&["node", "show", "w1"])
            .and_then(|node| if node["state"] == "ready" { Ok(()) } else { Err(node.to_string()) })
    });
    cli.text(&["app", "deploy", concat!(env!("CARGO_MANIFEST_DIR"), "/examples/thermostat")]);
    for (release, instance) in [("8", "first"), ("9", "second"), ("8", "third")] {
        let runtime =
            script(dir, "runtime", &format!("echo longshore-flow {release}\n[ $1 != task ] || exec sleep 1000"));
        let output = cli.text(&["node", "upgrade", &runtime]);
        assert!(output.contains(&format!("release {release} of longshore-flow")), "{output}");
        cli.text(&["flow", "start", "thermostat", "--name", instance]);
        wait_for("a task of the new runtime", || {
            let log = String::from_utf8(cli.run(&["task", "logs", instance]).stdout).unwrap();
            if log.contains(&format!("longshore-flow {release}")) { Ok(()) } else { Err(log) }
        });
    }
    assert_eq!(cli.try_json(&["node", "show", "w1"]).unwrap()["generation"], 1);
}

#[test]
fn queued_upgrade_halts_at_a_failed_trial_and_reaches_a_worker_that_was_off() {
    let single = SingleNode::start();
    let (cli, dir) = (single.cli(), single.dir.path());
    let secret = dir.join("made/worker.secret");
    let claim = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let peer = |name| single.peer(name, claim, &single.wss_uri()).with_env("LONGSHORE_TIMERS__UPGRADE_GRACE", "2s");
    let mut workers = [peer("w1"), peer("w2")];
    workers.iter_mut().for_each(|worker| worker.start(&[]));
    wait_for("two workers", || match cli.try_json(&["node", "list", "--where", "state=ready && role=worker"])? {
        list if list.as_array().map(Vec::len) == Some(2) => Ok(()),
        list => Err(list.to_string()),
    });
    let task = start_task(&cli, dir, &[]);
    let queue = |binary: &str| cli.text(&["node", "upgrade", binary, "--queue", "--batch", "1"]).trim().to_owned();
    let outcome = |entry: &str| stderr(&cli.run(&["queue", "show", entry, "--wait"]));

    let failed = outcome(&queue(&fake_release(dir, "broken", CURRENT, "exit 1")));
    assert!(failed.contains("rolled back to the old one") && failed.contains("failed on too many"), "{failed}");

    let version = format!("{{\"release\":\"0.9.0\",\"protocol\":1,\"feature_level\":{CURRENT}}}");
    let refused = outcome(&queue(&script(dir, "older", &format!("echo '{version}'"))));
    assert!(refused.contains("which is newer than 0.9.0") && refused.contains("2 not done"), "{refused}");

    workers[0].kill();
    // The first trial of this binary ends early, as in a power cut.
    let start = format!("mkdir '{}' && exit 1; {EXEC_REAL_BINARY}", dir.join("has-failed").display());
    let entry = queue(&fake_release(dir, "next", CURRENT, &start));
    wait_upgraded(&workers[1]);
    workers[0].start(&[]);
    cli.text(&["queue", "show", &entry, "--wait"]);
    wait_upgraded(&workers[0]);
    assert_eq!(task_log(&cli), Ok(format!("{task}\n")));
}
