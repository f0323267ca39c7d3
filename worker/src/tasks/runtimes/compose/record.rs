//! `project.json` says that the engine may have a task's project. It is written before the first container is created,
//! and removed after the last, so no power cut can leave containers that the worker does not know of.

use super::Project;
use crate::clock::boot_ms;
use crate::hot_file;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::engine::block_on;
use longshore_wire::Labels;
use longshore_wire::Runtime;
use longshore_wire::task::TaskSpec;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::{fs, io};
use ulid::Ulid;

const FILE_NAME: &str = "project.json";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct ProjectRecord {
    pub(crate) project: Project,
    /// These three determine which data is in the task's data directory.
    pub(crate) app: String,
    app_removed: u64,
    group: Labels,
    /// If not, only networks are left.
    pub(crate) has_containers: bool,
}

impl ProjectRecord {
    /// Reads the record in a task's directory. Blocks.
    pub(crate) fn read(task_dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(task_dir.join(FILE_NAME)).ok()?).ok()
    }

    /// Records that a run of `project` is about to start, and gives that the salt of the earlier runs. Blocks.
    pub(crate) fn create(project: &mut Project, spec: &TaskSpec) -> io::Result<Self> {
        project.salt = Self::read(&project.dir).map_or_else(|| Ulid::generate().to_string(), |it| it.project.salt);
        let record = Self {
            project: project.clone(),
            app: spec.app.clone(),
            app_removed: spec.data.app_removed,
            group: spec.data.group.clone(),
            has_containers: true,
        };
        record.write().map(|()| record)
    }

    fn write(&self) -> io::Result<()> {
        hot_file::write(&self.project.dir.join(FILE_NAME), &serde_json::to_vec(self)?)
    }

    /// Whether a run of `spec` would reuse these containers, on the same data.
    pub(crate) fn fits(&self, spec: &TaskSpec) -> bool {
        spec.runtime == Runtime::Compose
            && (&self.app, self.app_removed, &self.group) == (&spec.app, spec.data.app_removed, &spec.data.group)
    }

    /// Stops and removes the containers, and undoes an unfinished adoption. Returns the record of what is left, and
    /// says how that adoption has ended.
    pub(crate) async fn take_down(&self) -> io::Result<(Self, Option<String>)> {
        let record = Self { has_containers: false, ..self.clone() };
        if !self.has_containers {
            return Ok((record, None));
        }
        let deadline = boot_ms() + self.project.stop_timeout_ms;
        self.project.take_down(&|| deadline).await?;
        let ending = self.project.end_adoption().await?;
        blocking(move || record.write().map(|()| (record, ending))).await
    }

    /// Removes everything that the engine has of the project, and then the record.
    pub(crate) async fn remove(&self) -> io::Result<()> {
        self.take_down().await?;
        self.project.remove_networks().await;
        let path = self.project.dir.join(FILE_NAME);
        blocking(move || match crate::reserve::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        })
        .await
    }
}

/// Takes a task's project down, if it has one. The package's removal calls this through a hidden subcommand. Blocks.
pub(crate) fn take_down_project(task_dir: &Path) -> io::Result<()> {
    ProjectRecord::read(task_dir).map_or(Ok(()), |record| block_on(record.remove())?)
}
