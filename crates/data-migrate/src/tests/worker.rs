//! Tests of migrating worker directories.

use super::{fixture, interrupt_at_every_step, read_json};
use crate::{list_dir, migrate_data_dir};
use longshore_wire::log::LogLine;
use serde_json::Value;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Finds the directory of an instance's task in a worker's data directory.
fn task_dir(worker: &Path, instance: &str) -> PathBuf {
    let mut tasks = list_dir(&worker.canonicalize().unwrap().join("tasks")).unwrap().into_iter();
    tasks.find(|path| path.file_name().unwrap().to_str().unwrap().starts_with(instance)).unwrap()
}

/// The result in a migrated task's record, or null if the task has not ended.
fn task_result(task: &Path) -> Value {
    read_json(&task.join("task.json"))["task"]["history"]["result"].take()
}

/// Reassembles a task's raw output from its first migrated log file.
fn task_output(task: &Path) -> Vec<u8> {
    let log = fs::read(task.join("log/00000000000000000000")).unwrap();
    let lines = log.split_inclusive(|byte| *byte == b'\n').map(|line| LogLine::parse(line).unwrap());
    lines.flat_map(|line| [line.text, if line.is_partial { b"" } else { b"\n" }].concat()).collect()
}

#[test]
fn data_output_and_results_survive_an_interruption_at_any_step() {
    interrupt_at_every_step("./worker-1", |worker| {
        for (instance, app) in [("notes", "notes"), ("single", "notes"), ("job", "notes"), ("stopped", "unknown.app")] {
            let task = task_dir(worker, instance);
            assert_eq!(fs::read_to_string(task.join(format!("data/{app}/notes/starts"))).unwrap(), "started\n");
            assert_eq!(task_output(&task), fs::read(task.join("before-migration/log")).unwrap());
        }
        assert_eq!(task_result(&task_dir(worker, "job")), "complete");
        assert_eq!(task_result(&task_dir(worker, "notes")), Value::Null);
    });
}

#[test]
fn rotated_long_and_binary_output_is_unchanged() {
    let root = fixture(&["./worker-2"]);
    let worker = root.path().join("worker-2");
    let task = task_dir(&worker, "notes");
    let older = [&b"a\n\n"[..], &[0xff; 40_000]].concat();
    fs::write(task.join("log.1"), &older).unwrap();
    fs::write(task.join("log"), "rest\r\nno end").unwrap();
    migrate_data_dir(&worker).unwrap();
    assert!(task_output(&task) == [&older[..], b"rest\r\nno end"].concat());
}

#[test]
fn only_processes_of_old_tasks_are_stopped() {
    let root = fixture(&["./worker-2"]);
    let worker = root.path().join("worker-2");
    let task = task_dir(&worker, "never");
    let spawn =
        |data| Command::new("cat").env("LONGSHORE_DATA", task.join(data)).stdin(Stdio::piped()).spawn().unwrap();
    let mut old = spawn("data");
    let mut other = spawn("data/notes");
    // Simulate pid reuse: the record points to an unrelated process.
    let mut record = read_json(&task.join("task.json"));
    record["step"]["running"]["process"]["pid"] = other.id().into();
    fs::write(task.join("task.json"), record.to_string()).unwrap();
    while fs::read(format!("/proc/{}/environ", old.id())).unwrap().is_empty() {
        std::thread::yield_now();
    }
    migrate_data_dir(&worker).unwrap();
    assert_eq!(old.wait().unwrap().signal(), Some(15));
    assert!(other.wait().unwrap().success());
    assert_eq!(task_result(&task), "stopped", "a task with restart policy never must not run again");
}
