//! `adoption.json`, in the task's directory. Each stage is recorded before its first effect. All functions block.

use crate::data_dir::replace_file;
use crate::tasks::runtimes::compose::container::{Container, RestartPolicy};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "adoption.json";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Stage {
    /// The old containers are being stopped, and the data directory holds at most a part of a copy.
    Copying,
    /// The copy is complete, and the new project may have written to it.
    Trial,
    /// The new project is healthy. The old containers are being removed.
    Adopted,
    /// The new project has no containers, and the old one may have written to its own data again.
    Undoing,
    /// The old project runs. The worker has yet to set the copy aside.
    Undone,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Adoption {
    pub(super) project: String,
    pub(super) stage: Stage,
    pub(super) data: PathBuf,
    /// The old containers as they were found, by id.
    pub(super) containers: BTreeMap<String, Original>,
    /// Whether the trial has begun.
    pub(super) has_run: bool,
    /// What of the old project has no equal in the new one.
    #[serde(rename = "omitted")]
    pub(super) changes: Option<String>,
    /// Clauses about what the adoption leaves behind.
    #[serde(default)]
    pub(super) leftovers: Vec<String>,
    /// Why the old project does not run again.
    pub(super) problem: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Original {
    pub(super) name: String,
    pub(super) policy: RestartPolicy,
    pub(super) was_running: bool,
    /// As the new file says.
    #[serde(default)]
    pub(super) depends_on: Vec<String>,
}

impl Adoption {
    pub(crate) fn read(task_dir: &Path) -> io::Result<Option<Self>> {
        match fs::read(task_dir.join(FILE_NAME)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            json => Ok(Some(serde_json::from_slice(&json?)?)),
        }
    }

    /// Whether an old container depends on a service. Compose 1 does not label that, so the new file is used.
    pub(super) fn depends(&self, container: &Container, service: &str) -> bool {
        match self.containers.get(&container.id) {
            Some(original) if !container.knows_dependencies() => original.depends_on.iter().any(|it| it == service),
            _ => container.depends_on(service),
        }
    }

    pub(super) fn enter(&mut self, stage: Stage, task_dir: &Path) -> io::Result<()> {
        self.stage = stage;
        replace_file(&task_dir.join(FILE_NAME), &serde_json::to_vec(self)?)
    }

    /// Returns the adoption whose copy is in the task's data directory, if that has been undone.
    pub(crate) fn read_undone(task_dir: &Path) -> io::Result<Option<Self>> {
        Ok(Self::read(task_dir)?.filter(|adoption| adoption.stage == Stage::Undone))
    }

    pub(crate) const fn has_left_project_down(&self) -> bool {
        self.problem.is_some()
    }

    /// Says what an operator must know after an adoption has been undone, if anything.
    pub(crate) fn describe_aftermath(&self) -> Option<String> {
        let project = &self.project;
        let down = self.problem.as_ref().map(|problem| format!("has left project '{project}' down ({problem})"));
        let aside = self.has_run.then(|| {
            format!("has set aside what it wrote during the adoption, which '{project}' lacks; see `data list`")
        });
        let parts = Vec::from_iter(down.into_iter().chain(aside));
        (!parts.is_empty()).then(|| parts.join(", and "))
    }

    pub(crate) fn forget(task_dir: &Path) -> io::Result<()> {
        crate::reserve::remove_file(&task_dir.join(FILE_NAME))?;
        fs::File::open(task_dir)?.sync_all()
    }
}
