//! Packs, deploys and runs Troy apps. `cargo test --workspace` builds `longshore-flow` next to `longshore`.

use crate::harness::cluster::Cluster;
use crate::harness::process::{BINARY, Cli, WAIT_TIMEOUT, stderr, wait_for};
use crate::harness::troy::is_built;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The Troy source of the test app. Each task connects to the test, reads `[command, value]` pairs, and sends back the
/// replies of `cluster_kv`.
const APP: &str = r#"
define flow main
args url, label = "none"
flow
  define connector keys from cluster_kv;
  define connector test from tcp_client args url
  with codec = "json", preprocessors = ["separate"], postprocessors = ["separate"], config = {"url": args.url} end;
  define pipeline command pipeline
    define script split script let $kv = event[0]; let $correlation = event; event[1] end;
    create script split;
    select event from in into split;
    select event from split into out;
  end;
  define pipeline reply args label pipeline
    use company::release;
    use tremor::{cluster, system};
    select {"value": event, "meta": $, "node": cluster::node_id(), "by": [system::instance(), args.label, release::NAME]}
    from in into out;
  end;
  create connector keys;
  create connector test with url = args.url end;
  create pipeline command;
  create pipeline reply with label = args.label end;
  connect /connector/test to /pipeline/command;
  connect /pipeline/command to /connector/keys;
  connect /connector/keys to /pipeline/reply;
  connect /connector/keys/err to /pipeline/reply;
  connect /pipeline/reply to /connector/test;
end;
deploy flow main with url = "nowhere:1" end;
"#;

/// Packs the app with a library that is deleted afterwards, and deploys the archive.
fn deploy(cli: &Cli, release: &str) {
    let build_dir = tempfile::tempdir().unwrap();
    let library = format!("use std::string; const NAME = string::uppercase(\"{release}\");");
    for (name, text) in [("ledger/main.troy", APP), ("libraries/company/release.tremor", &library)] {
        let path = build_dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(&path, text)).unwrap();
    }
    let mut pack = Command::new(BINARY);
    let packed =
        pack.args(["app", "pack", "ledger"]).current_dir(&build_dir).env("TREMOR_PATH", "libraries").output().unwrap();
    assert!(packed.status.success() && stderr(&packed).contains("`deploy` is ignored"), "{}", stderr(&packed));
    cli.text(&["app", "deploy", build_dir.path().join("ledger.tar").to_str().unwrap()]);
}

/// The test's connection to one task.
struct Task(BufReader<TcpStream>);

impl Task {
    fn accept(listener: &TcpListener) -> Self {
        Self(BufReader::new(wait_for("a task to connect", || listener.accept().map_err(|error| error.to_string())).0))
    }

    /// Sends a `cluster_kv` command to the task without waiting for the reply.
    fn send(&mut self, command: Value, value: Value) {
        self.0.get_mut().write_all(format!("[{command},{value}]\n").as_bytes()).unwrap();
    }

    /// Returns the next reply, or `None` on a timeout, EOF or invalid JSON.
    fn read_reply(&mut self, timeout: Duration) -> Option<Value> {
        self.0.get_ref().set_read_timeout(Some(timeout)).unwrap();
        serde_json::from_str(&(&mut self.0).lines().next()?.ok()?).ok()
    }

    /// Sends a `cluster_kv` command to the task and returns the reply.
    fn call(&mut self, command: Value, value: Value) -> Value {
        self.send(command, value);
        self.read_reply(WAIT_TIMEOUT).expect("the task should reply")
    }

    fn get(&mut self, key: &str) -> Value {
        self.call(json!({"get": key, "strict": true}), Value::Null)
    }
}

/// Waits until the instance's tasks have exactly these states, in order.
fn wait_tasks(cli: &Cli, instance: &str, states: &[&str]) {
    wait_for("the states of the tasks", || {
        let details = cli.get(&format!("/v1/instances/{instance}"))?;
        let found = details["tasks"].as_array().into_iter().flatten().map(|task| &task["state"]);
        if found.eq(states) { Ok(()) } else { Err(details.to_string()) }
    });
}

/// Kills the nodes, and then the tasks and their guards.
fn kill_all(cluster: &mut Cluster) {
    for node in cluster.workers.iter_mut().chain(&mut cluster.controls) {
        node.kill();
    }
    let test_dir = cluster.dir.path().to_str().unwrap();
    for process in fs::read_dir("/proc").unwrap().flatten() {
        let is_guard = fs::read_to_string(process.path().join("cmdline")).is_ok_and(|line| line.contains(test_dir));
        let is_task = fs::read_link(process.path().join("cwd")).is_ok_and(|dir| dir.starts_with(test_dir));
        if let Some(pid) = process.file_name().to_str().and_then(|name| Pid::from_raw(name.parse().ok()?))
            && (is_guard || is_task)
        {
            let _ = kill_process(pid, Signal::KILL);
        }
    }
}

#[test]
fn an_app_shares_keys_and_survives_pause_upgrade_rollback_and_a_full_restart() {
    if !is_built() {
        return;
    }
    let mut cluster = Cluster::start_single(2);
    let cli = cluster.cli(0);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    deploy(&cli, "one");
    let url = format!("--arg=url={}", listener.local_addr().unwrap());
    assert!(stderr(&cli.run(&["flow", "start", "ledger"])).contains("url"));
    assert!(stderr(&cli.run(&["flow", "start", "ledger", &url, "--arg=colour=red"])).contains("colour"));
    cli.text(&["flow", "start", "ledger", "--name=books", "--on=all", "--min-ready=1s", &url, "--arg=label=blue"]);
    let mut first = Task::accept(&listener);
    let mut second = Task::accept(&listener);
    wait_tasks(&cli, "books", &["running"; 2]);

    let written = first.call(json!({"put": "sum"}), json!({"b": 2, "a": 1}));
    let read = second.get("sum");
    assert_eq!((&read["value"], &read["by"]), (&written["value"], &json!(["books", "blue", "ONE"])));
    assert_eq!(
        read["meta"],
        json!({"kv": {"op": "get", "ok": "sum"}, "correlation": [{"get": "sum", "strict": true}, null]})
    );
    assert_ne!(read["node"], written["node"]);
    assert_eq!(cli.text(&["kv", "get", "apps/ledger/books/keys/sum"]).trim_end(), r#"{"a":1,"b":2}"#);
    let metrics: Value = serde_json::from_str(&cli.text(&["request", "worker-1", "ledger/metrics", ""])).unwrap();
    assert_eq!(metrics["pipelines"]["main::command"]["inputs"]["in"], 1);
    use_all_commands(&mut first);

    cli.text(&["flow", "pause", "books"]);
    wait_tasks(&cli, "books", &["paused"; 2]);
    wait_for("the source to stop", || {
        second.send(json!({"get": "sum"}), Value::Null);
        second.read_reply(Duration::from_secs(1)).map_or(Ok(()), |reply| Err(reply.to_string()))
    });
    cli.text(&["flow", "resume", "books"]);
    assert_eq!(second.read_reply(WAIT_TIMEOUT).unwrap()["value"], written["value"]);
    wait_tasks(&cli, "books", &["running"; 2]);

    // The connections must stay open, because a task would reconnect if its connection were closed.
    let new_tasks = |release: &str| {
        let mut tasks = [Task::accept(&listener), Task::accept(&listener)];
        wait_tasks(&cli, "books", &["running"; 2]);
        for read in tasks.iter_mut().map(|task| task.get("sum")) {
            assert_eq!(
                (&read["value"], &read["by"]),
                (&written["value"], &json!(["books", "blue", release])),
                "{read}"
            );
        }
        tasks
    };
    deploy(&cli, "two");
    cli.text(&["flow", "upgrade", "books", "--batch=2"]);
    let _upgraded = new_tasks("TWO");
    cli.text(&["flow", "rollback", "books"]);
    let _rolled_back = new_tasks("ONE");
    kill_all(&mut cluster);
    for node in cluster.controls.iter_mut().chain(&mut cluster.workers) {
        node.start(&[]);
    }
    cluster.wait_workers_ready();
    let _restarted = new_tasks("ONE");
    cli.text(&["flow", "stop", "books", "--wait"]);
    use_the_template(&cli, cluster.dir.path());
}

/// Runs the `cluster_kv` commands through the task, and checks their replies.
fn use_all_commands(task: &mut Task) {
    let key = "a/../b ?ü";
    assert_eq!(task.get(key)["meta"]["kv"], json!({"op": "get", "ok": key, "missing": true}));
    assert_eq!(task.call(json!({"cas": key}), Value::Null)["meta"]["kv"], json!({"op": "cas", "ok": key}));
    assert_eq!(task.get(key)["meta"]["kv"], json!({"op": "get", "ok": key}));
    let conflict = task.call(json!({"cas": key}), json!(1));
    assert_eq!(conflict["meta"]["error"], "CAS error: expected no value but found null.");
    assert_eq!(conflict["meta"]["kv"], json!({"op": "cas", "key": key}));
    task.call(json!({"cas": key, "old": null}), json!(2));
    assert_eq!(task.call(json!({"swap": key}), json!(3))["value"], 2);
    task.call(json!({"put": "c"}), json!(4));
    assert_eq!(task.call(json!({"scan": key, "end": "sum", "strict": true}), Value::Null)["value"], 3);
    assert_eq!(task.read_reply(WAIT_TIMEOUT).unwrap()["meta"]["kv"], json!({"op": "scan", "ok": "c"}));
    assert_eq!(task.call(json!({"delete": key}), Value::Null)["value"], 3);
    assert_eq!(task.call(json!({"delete": key}), Value::Null)["meta"]["kv"]["missing"], true);
    assert_eq!(task.call(json!({"get": 7}), Value::Null)["meta"]["error"], r#"Invalid command: {"get":7}"#);
}

/// Creates and runs an app from the Troy template, which is `examples/thermostat`, with an added `app.toml`.
fn use_the_template(cli: &Cli, dir: &Path) {
    let app = dir.join("new");
    cli.text(&["app", "new", app.to_str().unwrap(), "--template", "troy"]);
    fs::write(app.join("app.toml"), "name = 'heat'\nruntime = 'troy'\n[flows.main.limits]\nopen_files = 100").unwrap();
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    cli.text(&["flow", "start", "heat", "--name", "sites", "--arg=every_ms=200"]);
    cli.text(&["flow", "start", "heat/adjust", "--name", "warmer", "--on", "one", "--arg=degrees=23"]);
    wait_tasks(cli, "warmer", &["complete"]);
    wait_for("both sites to follow the setpoint", || {
        let log = String::from_utf8(cli.run(&["task", "logs", "sites"]).stdout).unwrap();
        let follows = |worker| log.lines().any(|line| line.contains(worker) && line.contains("setpoint 23"));
        if follows("worker-1") && follows("worker-2") { Ok(()) } else { Err(log) }
    });
    cli.text(&["flow", "stop", "sites", "--wait"]);
}

#[test]
fn packing_without_the_runtime_says_how_to_install_it() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let lone_binary = dir.path().join("longshore");
    let app = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/thermostat");
    fs::hard_link(BINARY, &lone_binary).unwrap();
    let packed = Command::new(lone_binary)
        .args(["app", "pack", app])
        .current_dir(&dir)
        .env("PATH", dir.path())
        .output()
        .unwrap();
    assert!(!packed.status.success() && stderr(&packed).contains("cargo install --locked --path troy"), "{packed:?}");
}

#[test]
fn packing_warns_that_ready_has_no_effect() {
    if !is_built() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let app = dir.path().join("heat");
    fs::create_dir(&app).unwrap();
    fs::copy(concat!(env!("CARGO_MANIFEST_DIR"), "/examples/thermostat/main.troy"), app.join("main.troy")).unwrap();
    for (setting, is_ignored) in [("ready = '1s'", true), ("ready = 'socket'", false), ("data = 'keep'", false)] {
        fs::write(app.join("app.toml"), format!("runtime = 'troy'\n[flows.adjust]\n{setting}\n")).unwrap();
        let packed = Command::new(BINARY).args(["app", "pack", "heat"]).current_dir(&dir).output().unwrap();
        assert!(packed.status.success(), "{setting}: {packed:?}");
        assert_eq!(stderr(&packed).contains("`ready` has no effect"), is_ignored, "{setting}: {packed:?}");
    }
}
