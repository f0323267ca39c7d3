//! The test harness: runs the binary under test in its own temporary directory.

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Connector settings for one JSON value per line.
pub(crate) const JSON_LINES: &str = r#"codec = "json", preprocessors = ["separate"], postprocessors = ["separate"]"#;

/// A `longshore-flow` process, which is killed on drop.
pub(crate) struct FlowProcess {
    child: Child,
    /// The working directory. Standard output goes to its file `out`, and standard error to `log`.
    dir: TempDir,
}

/// Defines a flow `main` with a connector `io` for JSON lines on standard input and output.
pub(crate) fn main_flow(statements: &str) -> String {
    let io =
        format!("use tremor::pipelines; define connector io from stdio with {JSON_LINES} end; create connector io;");
    format!("define flow main flow {io}\n{statements}\nend;")
}

/// Defines a pipeline, and connects it between two connectors.
pub(crate) fn route_through(from: &str, name: &str, pipeline: &str, to: &str) -> String {
    format!(
        "define pipeline {name} pipeline {pipeline} end; create pipeline {name};
         connect /connector/{from} to /pipeline/{name}; connect /pipeline/{name} to /connector/{to};"
    )
}

/// A pipeline body that forwards every event unchanged.
pub(crate) const PASSTHROUGH: &str = "select event from in into out;";

/// Returns the Troy statements that define and create a connector of type `kind`.
pub(crate) fn connector(name: &str, kind: &str, settings: &str) -> String {
    format!("define connector {name} from {kind} with {settings} end; create connector {name};")
}

impl FlowProcess {
    /// Runs the binary with `args` in a new directory that holds `files`, given as pairs of path and content.
    pub(crate) fn start(args: &[&str], files: &[(&str, &str)]) -> Self {
        Self::spawn(args, files, &[])
    }

    /// Starts a flow with a task's data directory.
    pub(crate) fn with_data_dir(data: &Path, statements: &[String]) -> Self {
        Self::with_env(&[("LONGSHORE_DATA", data.to_str().unwrap())], statements)
    }

    pub(crate) fn with_env(env_vars: &[(&str, &str)], statements: &[String]) -> Self {
        Self::spawn(&["run", "main.troy"], &[("main.troy", &main_flow(&statements.join("\n")))], env_vars)
    }

    /// Like [`Self::start`], with more environment variables.
    pub(crate) fn spawn(args: &[&str], files: &[(&str, &str)], env_vars: &[(&str, &str)]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let file = |name| File::create(dir.path().join(name)).unwrap();
        let mut command = Command::new(env!("CARGO_BIN_EXE_longshore-flow"));
        command.args(args).current_dir(&dir).env_clear().env("TREMOR_PATH", "elsewhere");
        command.env("LONGSHORE_FLOW", "main").env("LONGSHORE_ARGS", "{}").envs(env_vars.iter().copied());
        Self { child: command.stdin(Stdio::piped()).stdout(file("out")).stderr(file("log")).spawn().unwrap(), dir }
    }

    /// Runs the flow that `main_flow` builds from `statements`.
    pub(crate) fn flow(statements: &[String]) -> Self {
        Self::start(&["run", "main.troy"], &[("main.troy", &main_flow(&statements.join("\n")))])
    }

    /// Writes `line` and a newline to standard input.
    pub(crate) fn send(&self, line: &str) {
        let result = self.child.stdin.as_ref().unwrap().write_all(format!("{line}\n").as_bytes());
        assert!(result.is_ok(), "{}", self.read_file("log"));
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    /// Reads a file in the working directory, such as `out` (standard output) or `log` (standard error).
    pub(crate) fn read_file(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    /// Parses the complete lines of standard output so far.
    pub(crate) fn events(&self) -> Vec<Value> {
        let out = self.read_file("out");
        let lines = out.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        lines.map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Waits until at least `count` events have been printed, and returns all of them.
    pub(crate) fn wait_events(&mut self, count: usize) -> Vec<Value> {
        self.wait(|this| Some(this.events()).filter(|events| events.len() >= count))
    }

    /// Polls `probe` until it returns a value. Panics if the process exits or `WAIT_TIMEOUT` passes first.
    pub(crate) fn wait<T>(&mut self, mut probe: impl FnMut(&mut Self) -> Option<T>) -> T {
        let start = Instant::now();
        loop {
            let should_give_up = self.child.try_wait().unwrap().is_some() || start.elapsed() > WAIT_TIMEOUT;
            if let Some(result) = probe(self) {
                return result;
            }
            assert!(
                !should_give_up,
                "the process exited or the wait timed out:\n{}\n{}",
                self.read_file("log"),
                self.read_file("out")
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    pub(crate) fn close_input(&mut self) -> &mut Self {
        self.child.stdin = None;
        self
    }

    /// Waits for the process to exit, asserts its exit code, and returns its log.
    pub(crate) fn wait_for_exit(&mut self, code: i32) -> String {
        let (actual, log) = self.exit();
        assert_eq!(actual, Some(code), "{log}");
        log
    }

    /// Waits for the process, and returns its exit code and log.
    pub(crate) fn exit(&mut self) -> (Option<i32>, String) {
        (self.wait(|this| this.child.try_wait().unwrap()).code(), self.read_file("log"))
    }
}

impl Drop for FlowProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
