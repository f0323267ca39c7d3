//! A task's file, so that a worker that was killed finds the task again. Written before each step that must not be forgotten.

use super::machine::{Machine, StoredTask};
use crate::data_folder::{DataFolder, check_task_id, make_private, replace};
use longshore_wire::{Epoch, TaskId, level};
use serde::{Deserialize, Serialize};
use std::fs;
use std::io;
use std::path::Path;

/// Version of the format.
const FORMAT: u32 = 2;
/// Written where it is enough. An earlier release would ignore the keys of services, so it must refuse a file that has them.
const PLAIN_FORMAT: u32 = 1;
pub(super) const NAME: &str = "task.json";
/// The last order to stop: the owner's epoch and the task's revision.
const STOPPED: &str = "stopped.json";

/// The file's content.
#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    task: StoredTask,
}

pub(super) fn content(task: &Machine) -> io::Result<Vec<u8>> {
    let format = if task.specs().any(|spec| spec.level() >= level::SERVICES) { FORMAT } else { PLAIN_FORMAT };
    Ok(serde_json::to_vec_pretty(&Record { format, task: task.clone().into() })?)
}

/// Writes the file in a task's directory. It is on disk when this returns.
pub(super) fn write(folder: &Path, content: &[u8]) -> io::Result<()> {
    make_private(folder)?;
    replace(&folder.join(NAME), content)
}

/// All tasks that have a directory, and their files. A damaged one is renamed and reported: it must not keep the other tasks from running.
pub(super) fn read_all(folder: &DataFolder) -> io::Result<Vec<(TaskId, Option<Machine>)>> {
    let mut tasks = Vec::new();
    for entry in fs::read_dir(folder.tasks())? {
        let task = TaskId(entry?.file_name().to_string_lossy().into_owned());
        let path = folder.task(&task).join(NAME);
        let machine = read(&path, &task).inspect_err(|error| {
            if !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) {
                let renamed = fs::rename(&path, path.with_extension("damaged")).is_ok();
                tracing::error!(path = %path.display(), %error, renamed, "a task's file is unreadable; its owner will send it again");
            }
        });
        tasks.push((task, machine.ok()));
    }
    Ok(tasks)
}

fn read(path: &Path, expected: &TaskId) -> io::Result<Machine> {
    let record: Record = serde_json::from_slice(&fs::read(path)?)?;
    if record.format > FORMAT {
        return Err(io::Error::other(format!("it has format {}; this release reads up to {FORMAT}", record.format)));
    }
    let machine = Machine::from(record.task);
    let task = &machine.spec().task;
    if task != expected || !check_task_id(task) {
        return Err(io::Error::other(format!("it belongs to task '{task}', not to its directory")));
    }
    Ok(machine)
}

/// Removes the file in a task's directory, and its rendered files. The janitor removes the rest.
pub(super) fn forget(folder: &Path) -> io::Result<()> {
    // They may hold secrets.
    let rendered = super::render::remove(&folder.join(super::render::FOLDER));
    match fs::remove_file(folder.join(NAME)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| fs::File::open(folder)?.sync_all()),
    }
    .and(rendered)
}

/// Writes down an order to stop, so that a late order cannot start this revision again.
pub(super) fn note_stop(folder: &Path, epoch: Epoch, revision: u64) -> io::Result<()> {
    if was_stopped(folder, epoch, revision) {
        return Ok(());
    }
    replace(&folder.join(STOPPED), &serde_json::to_vec(&(epoch, revision))?)
}

/// Whether this owner has stopped this revision. Orders of earlier owners are refused anyway. A later one knows of the stop, unless
/// the cluster was restored from a snapshot, and then the task shall run.
pub(super) fn was_stopped(folder: &Path, epoch: Epoch, revision: u64) -> bool {
    let note = serde_json::from_slice::<(Epoch, u64)>(&fs::read(folder.join(STOPPED)).unwrap_or_default());
    note.is_ok_and(|(by, stopped)| by == epoch && revision <= stopped)
}
