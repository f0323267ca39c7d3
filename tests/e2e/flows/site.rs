//! One control node with workers `w1`, `w2`, … and an app `site`, for the tests of health checks and schedules.

use super::{run, shown};
use crate::harness::process::{Cli, Process, wait_for};
use crate::harness::single::Single;
use crate::harness::{apps, http, workers};
use serde_json::Value;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use tempfile::TempDir;

pub(super) struct Site {
    pub(super) workers: Vec<Process>,
    pub(super) single: Single,
    pub(super) cli: Cli,
    /// The test and the app's user can write here. `$DIR` in scripts and manifests stands for it.
    shared: TempDir,
}

impl Site {
    pub(super) fn start(count: usize) -> Self {
        let (single, shared) = (Single::start(), tempfile::tempdir().unwrap());
        fs::set_permissions(&shared, Permissions::from_mode(0o777)).unwrap();
        let names = (1..=count).map(|number| format!("w{number}"));
        let mut workers: Vec<_> =
            names.clone().map(|name| workers::worker(&single, &name, &single.wss(), "")).collect();
        workers.iter_mut().for_each(|worker| worker.start(&[]));
        names.for_each(|name| workers::works(&single, &name));
        Self { workers, cli: single.cli(), single, shared }
    }

    /// Deploys a version with more lines for its flow. `$IP` stands for an address of this test.
    pub(super) fn deploy(&self, script: &str, more: &str) {
        let (dir, ip) = (self.shared.path().to_str().unwrap(), self.single.subnet.host(70).to_string());
        let fill = |text: &str| text.replace("$DIR", dir).replace("$IP", &ip);
        let folder = self.single.dir.path().join("app");
        drop(fs::remove_dir_all(&folder));
        apps::write(&folder, "site", &fill(script));
        let manifest = folder.join("app.toml");
        fs::write(&manifest, fs::read_to_string(&manifest).unwrap() + &fill(more)).unwrap();
        self.cli.text(&["app", "deploy", folder.to_str().unwrap()]);
    }

    pub(super) fn run(&self, line: &str, code: i32) -> String {
        run(&self.cli, line, code)
    }

    /// Waits until the instance `site` has one task, which passes the test.
    pub(super) fn task(&self, what: &str, test: impl Fn(&Value) -> bool) -> Value {
        let passes = |flow: &Value| flow["tasks"][1].is_null() && test(&flow["tasks"][0]);
        wait_for(what, || shown(&self.cli, "site", passes))["tasks"][0].clone()
    }

    pub(super) fn events(&self, kind: &str) -> Vec<Value> {
        let lines = self.cli.text(&["events", "--kind", kind, "-o", "json"]);
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    pub(super) fn has_metric(&self, line: &str) -> bool {
        let answer = http::call(self.single.socket(), "GET", "/metrics", b"").unwrap();
        String::from_utf8_lossy(&answer.body).lines().any(|each| each == line)
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        fs::write(self.shared.path().join(file), text).unwrap();
    }

    pub(super) fn lines(&self, file: &str) -> Vec<String> {
        fs::read_to_string(self.shared.path().join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
    }

    pub(super) fn wait_lines(&self, file: &str, count: usize) -> Vec<String> {
        wait_for(&format!("{count} lines in {file}"), || {
            let lines = self.lines(file);
            if lines.len() >= count { Ok(lines) } else { Err(format!("{} lines", lines.len())) }
        })
    }
}
