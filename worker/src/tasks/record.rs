//! The task file, `task.json`, from which a restarted worker recovers a task. It is written before each step that must
//! survive a crash.

use super::machine::{Machine, StoredTask};
use crate::data_folder::{DataFolder, check_task_id, make_private, replace};
use longshore_wire::{Epoch, TaskId, level};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::Path;

/// The newest format version that this release reads and writes.
const FORMAT: u32 = 2;
/// The version written for tasks that use no setting of [`level::SERVICES`]. An earlier release would silently ignore
/// those settings, so a file that has them gets the newer version, which that release rejects.
const PLAIN_FORMAT: u32 = 1;
pub(super) const NAME: &str = "task.json";
/// The file that records the last stop command, as the owner's epoch and the task's revision.
const STOPPED: &str = "stopped.json";

/// The content of `task.json`.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    task: StoredTask,
}

pub(super) fn content(task: &Machine) -> io::Result<Vec<u8>> {
    let format = if task.specs().any(|spec| spec.level() >= level::SERVICES) { FORMAT } else { PLAIN_FORMAT };
    Ok(serde_json::to_vec_pretty(&Record { format, task: task.clone().into() })?)
}

/// Writes the task file in a task's directory, and syncs it to disk.
pub(super) fn write(folder: &Path, content: &[u8]) -> io::Result<()> {
    make_private(folder)?;
    replace(&folder.join(NAME), content)
}

/// Lists all tasks that have a directory, each with its state if its file is readable. A corrupt file is renamed and
/// logged, because it must not prevent the other tasks from running.
pub(super) fn read_all(folder: &DataFolder) -> io::Result<Vec<(TaskId, Option<Machine>)>> {
    let mut tasks = Vec::new();
    for entry in fs::read_dir(folder.tasks())? {
        let task = TaskId(entry?.file_name().to_string_lossy().into_owned());
        let path = folder.task(&task).join(NAME);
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

fn read(path: &Path, expected: &TaskId) -> io::Result<Machine> {
    let record: Record = serde_json::from_slice(&fs::read(path)?)?;
    if record.format > FORMAT {
        return Err(io::Error::other(format!(
            "unsupported format version {}; this release reads up to {FORMAT}",
            record.format
        )));
    }
    let machine = Machine::from(record.task);
    let task = &machine.spec().task;
    if task != expected || !check_task_id(task) {
        return Err(io::Error::other(format!("the file is for task '{task}', which does not match its directory")));
    }
    Ok(machine)
}

/// Removes the task file and the rendered files from a task's directory. The janitor removes the rest.
pub(super) fn forget(folder: &Path) -> io::Result<()> {
    // Rendered files may contain secrets.
    let rendered = super::render::remove(&folder.join(super::render::FOLDER));
    let task_file = match fs::remove_file(folder.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| fs::File::open(folder)?.sync_all()),
    };
    task_file.and(rendered)
}

/// Persists a stop command, so that a delayed start command cannot start this revision again.
pub(super) fn note_stop(folder: &Path, epoch: Epoch, revision: u64) -> io::Result<()> {
    if was_stopped(folder, epoch, revision) {
        return Ok(());
    }
    replace(&folder.join(STOPPED), &serde_json::to_vec(&(epoch, revision))?)
}

/// Whether the owner with this epoch has stopped this revision. Commands of earlier owners are rejected anyway. A later
/// owner knows of the stop unless the cluster was restored from a snapshot, in which case the task should run.
pub(super) fn was_stopped(folder: &Path, epoch: Epoch, revision: u64) -> bool {
    let last_stop = serde_json::from_slice::<(Epoch, u64)>(&fs::read(folder.join(STOPPED)).unwrap_or_default());
    last_stop.is_ok_and(|(stop_epoch, stop_revision)| stop_epoch == epoch && revision <= stop_revision)
}
