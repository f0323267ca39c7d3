//! Runs the current binary on the data directories, configuration and snapshots that build 650837d wrote.

use crate::harness::cluster::Subnet;
use crate::harness::process::{BINARY, Cli, Process, TaskReaper, stderr, wait_for};
use serde_json::{Value, json};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// Prefixes of queries whose responses must have their old values. Other responses only need to keep their fields.
const EXACT_QUERY_PREFIXES: [&str; 7] =
    ["app ", "token ", "kv get", "kv lease", "cluster voters", "snapshot ", "config "];

/// An unpacked copy of the old cluster's files.
struct Fixture {
    _tasks: TaskReaper,
    dir: TempDir,
    subnet: Subnet,
    /// The contents of `expected.json`: the old build's responses, metric names, flags and acknowledged writes.
    expected: Value,
}

impl Fixture {
    fn unpack() -> Self {
        let dir = TempDir::new().unwrap();
        let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/crates/data-migrate/fixtures/650837d.tar.gz");
        assert!(Command::new("tar").args(["-xmzf", archive, "-C"]).arg(dir.path()).status().unwrap().success());
        let mut expected: Value = serde_json::from_slice(&fs::read(dir.path().join("expected.json")).unwrap()).unwrap();
        // The upgrade steps of 0.10.0, which has removed two keys, a command and a field.
        let remove_keys = "sed -i '/^loopback =/d; /^ping_deadline =/d' *.toml";
        assert!(Command::new("sh").args(["-c", remove_keys]).current_dir(&dir).status().unwrap().success());
        expected["answers"].as_object_mut().unwrap().remove("cluster brake");
        expected["answers"]["cluster quota"].as_object_mut().unwrap().remove("brake");
        Self { _tasks: TaskReaper(dir.path().to_owned()), dir, subnet: Subnet::allocate(), expected }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Starts a node with its old configuration, on this test's addresses.
    fn start(&self, name: &str, data: &str) -> Process {
        let config = self.path(&format!("{name}.toml"));
        let zero = self.subnet.host(0).to_string();
        let text = fs::read_to_string(&config).unwrap().replace("127.6.50.", zero.trim_end_matches('0'));
        fs::write(&config, text).unwrap();
        let node = Process::new(name, config).with_env("LONGSHORE_NODE__DATA_DIR", self.path(data).to_str().unwrap());
        let mut node = node.with_env("LONGSHORE_WORKER__ON_STOP", "stop");
        node.start(&[]);
        node
    }

    /// Returns a client of the node whose data directory is named `data`.
    fn cli(&self, data: &str) -> Cli {
        Cli::for_socket(&self.path(data).join("api.sock"))
    }

    /// Runs a command and parses its JSON output, whatever its exit code.
    fn json(&self, line: &str) -> Value {
        let mut command = Command::new(BINARY);
        command.current_dir(self.dir.path()).env("LONGSHORE_API", self.cli("control-1").api);
        let output = command.args(line.split(' ')).args(["-o", "json"]).output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{line}: {}", stderr(&output)))
    }

    /// Calls the API over TCP with the old token.
    fn http(&self, method: &str, path: &str, body: &Value, headers: &[&str]) -> Value {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "-X", method, "-d", &body.to_string(), "--oauth2-bearer"]);
        curl.arg(fs::read_to_string(self.path("admin.token")).unwrap());
        curl.args(headers.iter().flat_map(|header| ["-H", header])).arg(format!("{}:8138{path}", self.subnet.host(1)));
        let text = String::from_utf8(curl.output().unwrap().stdout).unwrap();
        serde_json::from_str(&text).unwrap_or(text.into())
    }

    /// Waits for a quorum, and asserts that the keys under `fixed/` are those that the old build listed.
    fn wait_for_old_keys(&self, data: &str) {
        let keys = wait_for("a quorum", || self.cli(data).try_json(&["kv", "list", "fixed/"]));
        assert_eq!(keys["entries"], self.expected["answers"]["kv list fixed/"]["entries"]);
    }

    /// Waits until the task logs of `instance` contain `text`.
    fn wait_for_output(&self, instance: &str, text: &str) {
        wait_for(&format!("'{text}' from {instance}"), || {
            let output = self.cli("control-1").run(&["task", "logs", instance]);
            let log = String::from_utf8_lossy(&output.stdout).into_owned();
            if log.contains(text) { Ok(()) } else { Err(log + &stderr(&output)) }
        });
    }
}

/// Whether `new` has every field of `old`, and `same` holds for their values.
fn covers(new: &Value, old: &Value, same: &dyn Fn(&Value, &Value) -> bool) -> bool {
    match (new, old) {
        (_, Value::Object(old)) => {
            old.iter().all(|(name, old)| new.get(name).is_some_and(|new| covers(new, old, same)))
        }
        (Value::Array(new), Value::Array(old)) => old.iter().all(|old| new.iter().any(|new| covers(new, old, same))),
        _ => same(new, old),
    }
}

#[test]
fn cluster_killed_during_writes_migrates_with_its_keys_workers_and_data() {
    let old = Fixture::unpack();
    let mut names = ["control-1", "control-2", "control-3"];
    names.sort_by_key(|name| old.expected["lagging"] != *name);
    // The first quorum includes the former leader with its uncommitted write.
    let mut controls = vec![old.start(names[0], names[0]), old.start(names[1], names[1])];
    old.wait_for_old_keys(names[0]);
    controls.push(old.start(names[2], names[2]));
    let workers = ["worker-1", "worker-2"].map(|name| old.start(name, name));
    let keys = names.map(|name| wait_for("a read", || old.cli(name).try_json(&["kv", "list"]))["entries"].take());
    assert!(keys[0] == keys[1] && keys[1] == keys[2]);
    let has = |entry: Value| covers(&keys[0], &json!([entry]), &Value::eq);
    for (key, revision) in old.expected["acknowledged"].as_object().unwrap() {
        assert!(has(json!({"key": key, "value": key, "revision": revision})), "{key}");
    }
    assert!(!has(json!({"key": "uncommitted"})));

    let anonymous = Cli::new(&format!("http://{}:8138", old.subnet.host(1)));
    assert_eq!(anonymous.run(&["node", "list"]).status.code(), Some(7));
    assert_tasks_resume(&old);
    assert_responses_keep_their_fields(&old);
    assert_old_requests_work(&old);
    assert!(workers.map(|mut worker| worker.terminate()).iter().all(|status| status.success()));
}

/// Asserts that the tasks of the old cluster have their expected states after the migration, and kept their data.
fn assert_tasks_resume(old: &Fixture) {
    let mut tasks = Vec::new();
    for task in old.expected["answers"]["task list"].as_array().unwrap() {
        let (state, restarts) = match task["instance"].as_str().unwrap() {
            "job" => ("complete", 0),
            "never" => ("stopped", 0),
            _ => ("running", 1),
        };
        tasks.push(json!({"task": task["task"], "node": task["node"], "state": state, "restarts": restarts}));
    }
    wait_for("the old tasks", || {
        let current = old.cli("control-1").get("/v1/tasks")?;
        if covers(&current, &json!(tasks), &Value::eq) { Ok(()) } else { Err(current.to_string()) }
    });
    old.wait_for_output("notes", "start 1 of version 1");
    old.wait_for_output("notes", r#"start 2 of version 1 with {"word":"kept"}"#);
    // No worker has version 2 yet, and only this instance's data remains.
    old.json("flow start notes --name stopped --where name=worker-1");
    old.wait_for_output("stopped", "start 2 of version 2");
    assert!(!old.cli("control-1").text(&["task", "logs", "job"]).contains("start 2"));
}

/// Asserts that each query that was recorded with the old build still returns all of its old fields.
fn assert_responses_keep_their_fields(old: &Fixture) {
    for (line, old_response) in old.expected["answers"].as_object().unwrap() {
        let same = |new: &Value, old: &Value| match EXACT_QUERY_PREFIXES.iter().any(|start| line.starts_with(start)) {
            true => new == old,
            false => new.is_null() || old.is_null() || std::mem::discriminant(new) == std::mem::discriminant(old),
        };
        let mut current = old.json(line);
        if line == "version" {
            // This was a list in 650837d and a number in release 0.1.0, whose format takes precedence.
            current["protocol"] = json!([current["protocol"]]);
        }
        assert!(
            covers(&current, old_response, &same),
            "{line}:\n{current}\ndoes not cover the old response\n{old_response}"
        );
    }
    let metrics = ["control-1", "control-2", "control-3"].map(|name| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--noproxy", "*", "localhost/metrics", "--unix-socket"]).arg(old.path(name).join("api.sock"));
        String::from_utf8(curl.output().unwrap().stdout).unwrap()
    });
    let names = old.expected["metrics"].as_array().unwrap().iter().map(|name| name.as_str().unwrap());
    assert_eq!(names.filter(|name| !metrics.concat().contains(name)).collect::<Vec<_>>(), [""; 0]);
}

/// Asserts that commands and API requests in the old build's format are still accepted.
fn assert_old_requests_work(old: &Fixture) {
    const REQUEST_ID: &str = "01K00000000000000000000002";
    assert_eq!(old.json("cluster write-limit")["write_limit"], 90_000);
    old.json("kv put watch 1");
    assert_eq!(old.json("kv delete watch")["existed"], true);
    let put = |id: &str| {
        old.http("PUT", "/v1/kv/new", &json!(1), &[&format!("X-Longshore-Request-Id: {id}"), "X-Longshore-Since: 0"])
    };
    assert_eq!(put("01K00000000000000000000001")["outcome"], "unknown", "this request ran before the migration");

    let outcome = |id: &str| old.json(&format!("outcome worker-1 {id}"));
    assert_eq!(outcome(REQUEST_ID)["outcome"], "unknown");
    for body in [1, 2] {
        let request = json!({"class": "echo", "body": body, "id": REQUEST_ID});
        assert_eq!(old.http("POST", "/v1/nodes/worker-1/request", &request, &[])["reply"], 1);
    }
    assert!(covers(&outcome(REQUEST_ID), &json!({"outcome": "done", "reply": 1}), &Value::eq));
    assert_eq!(outcome(old.json("request worker-1 echo 7")["id"].as_str().unwrap())["reply"], 7);
}

#[test]
fn old_snapshots_restore_and_old_data_dirs_recover() {
    let old = Fixture::unpack();
    let report = &old.expected["logs"]["control-2"];
    assert!(covers(&old.json("recover --data control-2"), report, &Value::eq));
    assert!(!old.path("control-2/before-migration").exists());
    assert!(covers(&old.json("recover --data control-2 --accept-lost-writes"), report, &Value::eq));
    old.json("snapshot restore 4.snap --data restored");
    for data in ["control-2", "restored", "recovered-control-2"] {
        let _node = old.start("control-2", data);
        old.wait_for_old_keys(data);
    }
}

#[test]
fn old_commands_flags_and_configuration_keys_are_accepted() {
    let old = Fixture::unpack();
    assert_eq!(old.json("config check -c all-keys.toml")["valid"], true);
    let is_removed = |command: &str| command.starts_with("bench") || command == "cluster brake";
    for (command, flags) in old.expected["flags"].as_object().unwrap().iter().filter(|(name, _)| !is_removed(name)) {
        let help = old.cli("none").text(&command.split_whitespace().chain(["-h"]).collect::<Vec<_>>());
        for flag in flags.as_array().unwrap().iter().filter_map(Value::as_str) {
            // Hidden, and used by every test that calls `init`.
            assert!(help.contains(flag) || flag == "--iterations", "{command} {flag}");
        }
    }
}
