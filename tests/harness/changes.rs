//! A fixture with one control node, workers `w1`, `w2`, …, and apps that record every start of their processes.

use crate::harness::process::{Cli, Process, TaskReaper, stderr, wait_for};
use crate::harness::secrets::wait_task;
use crate::harness::single::SingleNode;
use crate::harness::{apps, workers};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::cell::Cell;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Appends its version and password to the file `INSTANCE-NODE`, and crashes if `crash-INSTANCE-NODE-VERSION` exists.
pub(crate) const SERVICE_SCRIPT: &str = r#"#!/bin/sh
task=$LONGSHORE_INSTANCE-$LONGSHORE_NODE
echo $$ >$DIR/$task.pid
echo "$LONGSHORE_VERSION${PASSWORD:+ $PASSWORD}" >>$DIR/$task
[ -e $DIR/crash-$task-$LONGSHORE_VERSION ] && exit 1
exec sleep 600
"#;

/// Gives a flow its app's secret `db` as `$PASSWORD`.
pub(crate) const WITH_PASSWORD: &str = "secrets = ['db']\nenv.PASSWORD = '{{ secrets.db }}'\n";

/// A test cluster with one control node, workers `w1`, `w2` and so on, and apps that record every start of their
/// processes.
pub(crate) struct Fleet {
    pub(crate) workers: Vec<Process>,
    pub(crate) single: SingleNode,
    pub(crate) cli: Cli,
    /// Writable by the test and by every app's user. `$DIR` in scripts expands to this directory.
    shared_dir: TempDir,
    /// The number of app versions written so far. It makes each archive differ from all earlier ones.
    edit_count: Cell<u32>,
}

impl Fleet {
    /// Starts the control node and `count` workers, with `worker_config` appended to each worker's configuration.
    pub(crate) fn start(count: usize, worker_config: &str) -> Self {
        let single = SingleNode::start();
        let shared_dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&shared_dir, Permissions::from_mode(0o777)).unwrap();
        let mut workers = Vec::new();
        for number in 1..=count {
            let mut worker = workers::worker(&single, &format!("w{number}"), &single.wss_uri(), worker_config);
            worker.start(&[]);
            workers.push(worker);
        }
        let cli = single.cli();
        wait_for("the workers to be ready", || {
            let ready = cli.get(workers::READY_WORKERS)?;
            if ready.as_array().map(Vec::len) == Some(count) { Ok(()) } else { Err(ready.to_string()) }
        });
        Self { workers, single, cli, shared_dir, edit_count: Cell::new(0) }
    }

    /// Returns a path in the test's directory, which also holds each worker's data directory under the worker's name.
    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.single.dir.path().join(name)
    }

    /// Writes a new version of an app, with `extra_manifest` appended to its flow `main`. Returns its directory.
    pub(crate) fn write_app(&self, app: &str, script: &str, extra_manifest: &str) -> PathBuf {
        let dir = self.path(app);
        drop(fs::remove_dir_all(&dir));
        apps::write(&dir, app, &script.replace("$DIR", self.shared_dir.path().to_str().unwrap()));
        let manifest = dir.join("app.toml");
        fs::write(&manifest, fs::read_to_string(&manifest).unwrap() + extra_manifest).unwrap();
        self.edit_count.set(self.edit_count.get() + 1);
        fs::write(dir.join("edit"), self.edit_count.get().to_string()).unwrap();
        dir
    }

    /// Deploys a new version of an app that runs [`SERVICE_SCRIPT`].
    pub(crate) fn deploy(&self, app: &str, extra_manifest: &str) {
        self.run(&format!("app deploy {}", self.write_app(app, SERVICE_SCRIPT, extra_manifest).display()), 0);
    }

    /// Writes an apply file and applies it with `flags`, like [`Self::run`].
    pub(crate) fn apply(&self, text: &str, flags: &str, code: i32) -> String {
        let file = self.path("apply.toml");
        fs::write(&file, text).unwrap();
        self.run(&format!("apply -f {} {flags}", file.display()), code)
    }

    /// Runs a command line that must exit with `code`, and returns its stdout followed by its stderr. Single quotes
    /// group words.
    pub(crate) fn run(&self, line: &str, code: i32) -> String {
        let mut arguments = vec!["--timeout", "90s"];
        for (index, part) in line.split('\'').enumerate() {
            if index % 2 == 1 {
                arguments.push(part);
            } else {
                arguments.extend(part.split_whitespace());
            }
        }
        let output = self.cli.run(&arguments);
        let text = format!("{}{}", String::from_utf8_lossy(&output.stdout), stderr(&output));
        println!("$ longshore {line}\n{text}");
        assert_eq!(output.status.code(), Some(code), "{line}");
        text
    }

    /// Runs a command line that queues an entry, and returns its id.
    pub(crate) fn queue(&self, line: &str) -> String {
        self.run(line, 0).lines().next().unwrap().to_owned()
    }

    /// Returns the JSON output of `flow show` for an instance.
    pub(crate) fn instance(&self, instance: &str) -> Value {
        self.cli.json(&["flow", "show", instance])
    }

    /// Waits until an instance satisfies `predicate`, and returns it.
    pub(crate) fn wait_instance(&self, instance: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("the instance {instance}"), || {
            let flow = self.cli.get(&format!("/v1/instances/{instance}"))?;
            if predicate(&flow) { Ok(flow) } else { Err(format!("{flow:#}")) }
        })
    }

    /// Waits until an instance's latest rollout is in `state`, and returns the rollout.
    pub(crate) fn wait_rollout(&self, instance: &str, state: &str) -> Value {
        self.wait_instance(instance, |flow| flow["upgrade"]["state"] == state)["upgrade"].clone()
    }

    /// Waits until the instance's task on `worker` is running and its pending change is in `phase`. Returns the task.
    pub(crate) fn wait_phase(&self, instance: &str, worker: &str, phase: &str) -> Value {
        wait_task(&self.cli, instance, worker, |task| task["change"]["phase"] == phase && task["state"] == "running")
    }

    /// Waits for an event of this kind that satisfies `predicate`, and returns it.
    pub(crate) fn wait_event(&self, kind: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("the event {kind}"), || {
            let lines = self.cli.text(&["events", "--kind", kind, "-o", "json"]);
            let found = lines.lines().flat_map(serde_json::from_str).find(&predicate);
            found.ok_or(lines)
        })
    }

    /// The directory that `$DIR` names in scripts.
    pub(crate) fn shared_dir(&self) -> &Path {
        self.shared_dir.path()
    }

    /// Creates an empty file in the shared directory, and returns its path.
    pub(crate) fn touch(&self, name: &str) -> PathBuf {
        let path = self.shared_dir.path().join(name);
        fs::write(&path, "").unwrap();
        path
    }

    /// Returns one line for each process start of a task, with the app version and any password. `task` is
    /// `INSTANCE-NODE`.
    pub(crate) fn starts(&self, task: &str) -> Vec<String> {
        let text = fs::read_to_string(self.shared_dir.path().join(task)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Waits until a task has started as many processes as `expected` lists, and asserts that they are exactly those.
    #[track_caller]
    pub(crate) fn expect_starts(&self, task: &str, expected: &[&str]) {
        let starts = wait_for(&format!("{task} to start {expected:?}"), || match self.starts(task) {
            starts if starts.len() < expected.len() => Err(format!("{starts:?}")),
            starts => Ok(starts),
        });
        assert_eq!(starts, expected, "the processes of {task}");
    }

    /// Returns the id of a task's latest process. `task` is `INSTANCE-NODE`.
    fn pid(&self, task: &str) -> Pid {
        let text = fs::read_to_string(self.shared_dir.path().join(format!("{task}.pid"))).unwrap();
        Pid::from_raw(text.trim().parse().unwrap()).unwrap()
    }

    /// Returns whether a task's latest process is running. A zombie has no working directory.
    pub(crate) fn is_running(&self, task: &str) -> bool {
        fs::read_link(format!("/proc/{}/cwd", self.pid(task).as_raw_nonzero())).is_ok()
    }

    /// Kills a task's process.
    pub(crate) fn crash(&self, task: &str) {
        kill_process(self.pid(task), Signal::KILL).unwrap();
    }

    /// Kills the worker at `index`, but not its tasks, and waits until the cluster has noticed.
    pub(crate) fn disconnect(&mut self, index: usize) {
        self.workers[index].kill();
        wait_for("the worker to be disconnected", || {
            let node = self.cli.get(&format!("/v1/nodes/{}", self.workers[index].name))?;
            if node["state"] == "not_connected" { Ok(()) } else { Err(node.to_string()) }
        });
    }

    /// Saves the snapshot that [`Self::restore`] returns to.
    pub(crate) fn save_snapshot(&self) {
        self.run(&format!("secret key save {}", self.path("before.key").display()), 0);
        self.run(&format!("snapshot save {}", self.path("before.snap").display()), 0);
    }

    /// Replaces the control node with one that is restored from the saved snapshot.
    pub(crate) fn restore(&mut self) {
        let [snapshot, key, restored] = ["before.snap", "before.key", "restored"].map(|name| self.path(name));
        self.run(&format!("snapshot restore {} --data {}", snapshot.display(), restored.display()), 0);
        self.single.restart_on(&restored);
        self.cli = self.single.cli();
        self.run(&format!("secret key load {}", key.display()), 0);
    }

    /// Waits until the output of `status` contains all of `parts`.
    pub(crate) fn wait_status(&self, parts: &[&str]) {
        wait_for(&format!("`status` to mention {parts:?}"), || {
            let status = String::from_utf8_lossy(&self.cli.run(&["status"]).stdout).into_owned();
            if parts.iter().all(|part| status.contains(part)) { Ok(()) } else { Err(status) }
        });
    }

    /// Kills the worker at `index` with all its tasks, as a power cut would, and starts it again.
    pub(crate) fn reboot(&mut self, index: usize) {
        self.workers[index].kill();
        drop(TaskReaper(self.path(&self.workers[index].name)));
        self.workers[index].start(&[]);
    }
}

/// Asserts that a command's output contains all of `parts`.
#[track_caller]
pub(crate) fn assert_mentions(output: &str, parts: &[&str]) {
    for part in parts {
        assert!(output.contains(part), "'{part}' is missing from:\n{output}");
    }
}
