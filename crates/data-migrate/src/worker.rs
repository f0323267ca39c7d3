//! Migrates a worker's task directories one by one. The node id, `cluster.json` and unpacked archives need no change.
//!
//! ```text
//! task.json    →  task.json, with the result of a task that has exited
//! log.1, log   →  log/<position>
//! data/        →  data/<app>/, by renaming: the data is never copied
//! ```

mod log;
mod processes;

use crate::{list_dir, records, staging};
use longshore_storage::FileLock;
use longshore_storage::durable;
use longshore_wire::app::check_name;
use longshore_wire::task::TaskState;
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io;
use std::path::Path;

const RECORD_FILE: &str = "task.json";
const DATA_DIR: &str = "data";
/// The app name used for a stopped task that left no record. The instance's next task takes over the directory.
const UNKNOWN_APP: &str = "unknown.app";

/// The old `task.json`.
#[derive(Deserialize)]
struct TaskRecord {
    /// The task specification that the worker had received, as JSON.
    spec: Value,
    /// Where the task was in its life cycle.
    step: TaskPhase,
    /// How many times the task has been started, including the first time.
    runs: u32,
    exit_code: Option<i32>,
    /// When the task entered its current phase, in Unix milliseconds.
    since_ms: u64,
    message: Option<String>,
}

/// The `step` of an old task record: where the task was in its life cycle.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum TaskPhase {
    Waiting,
    Starting,
    Running { process: processes::Process },
    Stopping { process: processes::Process, then: AfterStop },
    Ended { state: TaskState },
}

/// What the old worker would have done once the task had stopped: remove it, replace it, or leave it stopped.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum AfterStop {
    /// Remove the task.
    Forget,
    /// Start the task again with this specification.
    Replace(Value),
    /// Leave the task stopped.
    Rest,
}

/// Stops the processes of a worker's old tasks and migrates their directories. Does nothing if there are none.
pub(crate) fn migrate(dir: &Path) -> io::Result<()> {
    let old_tasks = || {
        let mut tasks = list_dir(&dir.join("tasks")).unwrap_or_default();
        tasks.retain(|task| staging::is_staged(task) || task.join("log").is_file() || read_record(task).is_some());
        tasks
    };
    if old_tasks().is_empty() {
        return Ok(());
    }
    let lock_file = File::options().create(true).append(true).open(dir.join("worker.lock"))?;
    let _lock = FileLock::acquire(lock_file)
        .map_err(|_| io::Error::other("another process uses this data directory; stop it first"))?;
    let tasks = old_tasks();
    tracing::info!(dir = %dir.display(), tasks = tasks.len(), "migrating a worker's data from build 650837d");
    // Old tasks outlive their worker. They have no guard process and use the old data path, so they must be restarted.
    let recorded = tasks.iter().filter_map(|task| match read_record(task)?.step {
        TaskPhase::Running { process } | TaskPhase::Stopping { process, .. } => Some(process),
        _ => None,
    });
    processes::stop(recorded.collect(), &tasks)?;
    tasks.iter().try_for_each(|task| migrate_task(task))
}

/// Reads the old `task.json`. Returns `None` if it is missing, unreadable or in another format.
fn read_record(task: &Path) -> Option<TaskRecord> {
    serde_json::from_slice(&fs::read(task.join(RECORD_FILE)).ok()?).ok()
}

/// Migrates one old task directory (its logs, record and data) to the current layout, by way of a staging directory.
fn migrate_task(task: &Path) -> io::Result<()> {
    staging::stage(task, |target| {
        log::convert(task, &target.join("log"))?;
        staging::create_dir(&target.join(DATA_DIR))?;
        let Some(record) = read_record(task).map(convert_record) else { return Ok(()) };
        durable::replace_file(target, RECORD_FILE, |out| Ok(serde_json::to_writer_pretty(out, &record)?))
    })?;
    // `data` is committed before `task.json`, so the old record is still in place as long as the staged `data` exists.
    let staged = task.join(staging::STAGED_DIR).join(DATA_DIR);
    if staged.exists() && task.join(DATA_DIR).symlink_metadata().is_ok() {
        let spec = read_record(task).map(|record| record.spec).unwrap_or_default();
        let app = spec["app"].as_str().filter(|app| check_name("app", app).is_ok());
        staging::rename(&task.join(DATA_DIR), &staged.join(app.unwrap_or(UNKNOWN_APP)))?;
    }
    staging::move_to_originals(task, "log.1")?;
    staging::commit(task)
}

/// Converts the record to the format of release 0.1.0, for a task that has no running process.
fn convert_record(old: TaskRecord) -> Value {
    let TaskRecord { mut spec, step, runs, exit_code, since_ms, message } = old;
    let is_being_removed = matches!(step, TaskPhase::Stopping { then: AfterStop::Forget, .. });
    let mut since = None;
    let progress = match step {
        TaskPhase::Stopping { then: AfterStop::Replace(next), .. } => {
            spec = next;
            json!({"restarts": 0, "is_restart": false, "exit_code": null})
        }
        TaskPhase::Ended { state } => {
            let result = records::convert_task_state(state, exit_code, message.as_ref());
            since = Some((result, since_ms));
            json!({"result": result, "message": message})
        }
        TaskPhase::Starting | TaskPhase::Running { .. } | TaskPhase::Stopping { .. } if spec["restart"] == "never" => {
            json!({"result": TaskState::Stopped, "message": "stopped with its worker; its restart policy is never"})
        }
        _ => json!({}),
    };
    let history =
        json!({"restarts": runs.saturating_sub(1), "is_restart": runs > 0, "failures": 0, "exit_code": exit_code});
    let spec = records::with_fields(spec, json!({"ready": {"after": 1000}}));
    let task = json!({"spec": spec, "leaves": is_being_removed, "run": null, "history": records::with_fields(history, progress), "since": since});
    json!({"format": 1, "task": task})
}
