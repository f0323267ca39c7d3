//! The task file, `task.json`, from which a restarted worker recovers a task. It is written before each step that must
//! survive a crash.

use crate::data_dir::{DataDir, create_private_dir, is_valid_task_id, replace_file};
use crate::tasks::machine::{StoredTask, TaskMachine};
use longshore_wire::{Epoch, TaskId, level};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::Path;

/// The newest format version that this release reads and writes.
const FORMAT_VERSION: u32 = 4;
/// The version for the tasks that need each feature level. An earlier release would silently ignore that level's
/// settings, so a file that has them gets a version which that release rejects.
const FORMAT_VERSIONS: [(u32, u32); 3] =
    [(level::SAFE_DEFAULTS, FORMAT_VERSION), (level::SITE_DIRS, 3), (level::TASK_CONFIG, 2)];
pub(super) const FILE_NAME: &str = "task.json";
/// The file that records the last stop command, as the owner's epoch and the task's revision.
const STOP_FILE_NAME: &str = "stopped.json";

/// The content of `task.json`.
#[derive(Serialize, Deserialize)]
struct TaskFile {
    /// The version of the file format.
    format: u32,
    task: StoredTask,
}

/// Encodes a task as the content of `task.json`, in the oldest format version that can represent it.
pub(super) fn serialize(task: &TaskMachine) -> io::Result<Vec<u8>> {
    let is_needed = |level| task.specs_in_use().any(|spec| spec.level() >= level);
    let format = FORMAT_VERSIONS.into_iter().find(|(level, _)| is_needed(*level)).map_or(1, |(_, format)| format);
    Ok(serde_json::to_vec(&TaskFile { format, task: task.clone().into() })?)
}

/// Whether the task is starting or ending a run, and has changed only in ways that its guard would tell a restarted
/// worker. The next change is then near, and a write is not worth the wear of the disk.
pub(super) fn is_transient_change(task: &TaskMachine, saved: &[u8]) -> bool {
    let stable = |task: StoredTask| serde_json::to_vec(&task.without_progress()).ok();
    task.run().is_some_and(|run| !run.has_started())
        && serde_json::from_slice::<TaskFile>(saved)
            .is_ok_and(|saved| stable(task.clone().into()) == stable(saved.task))
}

/// Writes the task file in a task's directory, and syncs it to disk.
pub(super) fn write(dir: &Path, content: &[u8]) -> io::Result<()> {
    create_private_dir(dir)?;
    crate::hot_file::write(&dir.join(FILE_NAME), content)
}

/// Lists all tasks that have a directory, each with its state if its file is readable. A corrupt file is renamed and
/// logged, because it must not prevent the other tasks from running.
pub(super) fn read_all(dir: &DataDir) -> io::Result<Vec<(TaskId, Option<TaskMachine>)>> {
    let mut tasks = Vec::new();
    for entry in fs::read_dir(dir.tasks_dir())? {
        let task = TaskId(entry?.file_name().to_string_lossy().into_owned());
        let path = dir.task_dir(&task).join(FILE_NAME);
        let machine = read(&path, &task).inspect_err(|error| {
            if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) {
                let renamed = fs::rename(&path, path.with_extension("damaged")).is_ok();
                tracing::error!(path = %path.display(), %error, renamed, "cannot read the task file; the owner will resend the task");
            }
        });
        tasks.push((task, machine.ok()));
    }
    Ok(tasks)
}

fn read(path: &Path, expected: &TaskId) -> io::Result<TaskMachine> {
    let record: TaskFile = serde_json::from_slice(&fs::read(path)?)?;
    if record.format > FORMAT_VERSION {
        return Err(io::Error::other(format!(
            "unsupported format version {}; this release reads up to {FORMAT_VERSION}",
            record.format
        )));
    }
    let machine = TaskMachine::from(record.task);
    let task = &machine.spec().task;
    if task != expected || !is_valid_task_id(task) {
        return Err(io::Error::other(format!(
            "the task file is for task '{task}', which does not match its directory"
        )));
    }
    Ok(machine)
}

/// Removes the task file and the rendered files from a task's directory. The janitor removes the rest.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    // Rendered files may contain secrets.
    let rendered = crate::tasks::setup::render::remove(&dir.join(crate::tasks::setup::render::DIR_NAME));
    let task_file = match fs::remove_file(dir.join(FILE_NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| fs::File::open(dir)?.sync_all()),
    };
    task_file.and(rendered)
}

/// Persists a stop command, so that a delayed deployment cannot start this revision again.
pub(super) fn persist_stop(dir: &Path, epoch: Epoch, revision: u64) -> io::Result<()> {
    if was_stopped(dir, epoch, revision) {
        return Ok(());
    }
    replace_file(&dir.join(STOP_FILE_NAME), &serde_json::to_vec(&(epoch, revision))?)
}

/// Whether the owner with this epoch has stopped this revision. Commands of earlier owners are rejected anyway. A later
/// owner knows of the stop unless the cluster was restored from a snapshot, in which case the task should run.
pub(super) fn was_stopped(dir: &Path, epoch: Epoch, revision: u64) -> bool {
    let last_stop = serde_json::from_slice::<(Epoch, u64)>(&fs::read(dir.join(STOP_FILE_NAME)).unwrap_or_default());
    last_stop.is_ok_and(|(stop_epoch, stop_revision)| stop_epoch == epoch && revision <= stop_revision)
}
