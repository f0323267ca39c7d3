//! The table from a runtime's name to its program.

use super::docker::{Container, Engine};
use super::guard::{Pause, Plan};
use super::spawn::{SpawnError, use_entry};
use longshore_wire::task::TaskSpec;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// How tasks are run.
#[derive(Debug, Clone)]
enum Runtime {
    /// A program of the archive.
    Exec,
    /// This `longshore-flow` runs the archive's Troy.
    Troy(PathBuf),
    /// This engine runs a container. The path is this program's, for the cleaner.
    Docker(Engine, PathBuf),
}

/// The runtimes that this worker offers.
#[derive(Debug, Clone)]
pub(crate) struct Runtimes(Vec<(String, Runtime)>);

impl Runtimes {
    /// Those of the allowed ones that this machine has.
    pub(crate) fn find(allowed: &[String]) -> Self {
        let find = |name: &str| match name {
            "exec" => Some(Runtime::Exec),
            "troy" => installed("longshore-flow").map(Runtime::Troy),
            "docker" => Some(Runtime::Docker(Engine::find()?, std::env::current_exe().ok()?)),
            _ => {
                tracing::warn!(name, "worker.runtimes names a runtime that does not exist");
                None
            }
        };
        Self(allowed.iter().filter_map(|name| Some((name.clone(), find(name)?))).collect())
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.iter().map(|(name, _)| name.clone()).collect()
    }

    /// Puts the program of a task's runtime into its plan.
    pub(super) fn adapt(&self, spec: &TaskSpec, plan: &mut Plan) -> Result<(), SpawnError> {
        match self.get(&spec.runtime)? {
            Runtime::Exec => use_entry(&mut plan.launch, &spec.entry)?,
            Runtime::Docker(engine, program) => Container::plan(engine, program, spec, plan),
            Runtime::Troy(program) => {
                (plan.launch.program, plan.launch.args) = (program.clone(), vec!["task".to_owned()]);
                plan.pause = Pause::Signals;
            }
        }
        Ok(())
    }

    /// Removes what runtimes keep outside of the data folder and no longer need.
    pub(super) async fn sweep(&self, archives: &Path) {
        if let Ok(Runtime::Docker(engine, _)) = self.get("docker")
            && let Err(error) = engine.sweep(archives).await
        {
            tracing::warn!(%error, "unused containers and images cannot be removed");
        }
    }

    /// Fails unless programs of archives may run here.
    pub(super) fn check_exec(&self) -> Result<(), SpawnError> {
        self.get("exec").map(drop)
    }

    fn get(&self, name: &str) -> Result<&Runtime, SpawnError> {
        let found = self.0.iter().find_map(|(known, runtime)| (known == name).then_some(runtime));
        found.ok_or_else(|| SpawnError::Runtime(name.to_owned(), self.names().join(", ")))
    }
}

/// A program beside this one, or on the `PATH`.
fn installed(name: &str) -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(name));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut places = beside.into_iter().chain(std::env::split_paths(&path).map(|folder| folder.join(name)));
    let runs =
        |file: &PathBuf| file.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    places.find(runs)?.canonicalize().ok()
}
