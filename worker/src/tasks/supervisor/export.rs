//! `longshore local export`: takes the place of a stopped supervisor, to give one project back to plain Compose.

use super::record;
use crate::data_dir::DataDir;
use crate::error::StartError;
use crate::services::address_variable;
use crate::socket::NodeLabels;
use crate::tasks::guard::RenderJob;
use crate::tasks::guard::handle::{LiveRun, read_plan};
use crate::tasks::process::blocking;
use crate::tasks::process::launch_spec::{LaunchSpec, RenderedEnv};
use crate::tasks::runtimes::compose::Exported;
use crate::tasks::runtimes::plan::RunPlan;
use crate::tasks::setup::{render, secrets};
use futures_util::future::LocalBoxFuture;
use longshore_archive::template::{Dirs, Inputs, Node, Rendered};
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure, Labels};
use std::env::consts::{ARCH, OS};
use std::path::{Path, PathBuf};

/// A request to export the Compose project of an instance.
#[derive(Debug)]
pub struct Export {
    pub data_dir: PathBuf,
    /// The labels in the worker's configuration.
    pub labels: Labels,
    pub instance: String,
    /// An absolute path.
    pub target: PathBuf,
}

impl Export {
    /// Takes the project down, and writes a directory from which plain Compose runs it.
    ///
    /// # Errors
    /// Fails before anything has stopped if the worker runs, the target has files, or its disk has too little room.
    pub fn run(self) -> LocalBoxFuture<'static, Result<Exported, Failure>> {
        Box::pin(async move {
            // The lock also keeps a worker from starting meanwhile.
            let data_dir = DataDir::open(&self.data_dir).map_err(|error| match error {
                StartError::InUse(_) => Failure::new(
                    Code::Conflict,
                    "the worker is running; stop it first, with `systemctl disable --now longshore-worker`",
                ),
                error => internal(error),
            })?;
            if self
                .target
                .ancestors()
                .find_map(|dir| dir.canonicalize().ok())
                .is_some_and(|dir| dir.starts_with(data_dir.root()))
            {
                return Err(Failure::new(Code::Invalid, "choose a directory outside the worker's data directory"));
            }
            let (spec, mut plan) = self.find_run(&data_dir)?;
            let task_dir = data_dir.task_dir(&spec.task);
            let labels = NodeLabels::read(data_dir.root(), self.labels.clone()).await.merged();
            let Some(project) = &plan.project else {
                let data = data_dir.task_data_dir(&spec.task, &spec.app);
                let message = format!("'{}' is no Compose project; its data is in {}", self.instance, data.display());
                return Err(Failure::new(Code::Invalid, message));
            };
            let rendered = render_again(&spec, &plan.launch, &data_dir, &labels).await?;
            render::write_for_project(&task_dir.join(render::DIR_NAME), &rendered.files).map_err(internal)?;
            plan.launch.variables = RenderedEnv(rendered.env);
            // The launcher would take the stop for a failure. The containers outlive it.
            let end_run = || {
                if let Ok(Some(run)) = LiveRun::read(&task_dir) {
                    run.guard.kill();
                    run.task.kill();
                }
            };
            project.export(&spec, &plan, &self.target, &end_run).await
        })
    }

    /// Returns the specification and the plan of the instance's latest run.
    fn find_run(&self, data_dir: &DataDir) -> Result<(TaskSpec, RunPlan), Failure> {
        let instance = &self.instance;
        let mut machines = record::read_all(data_dir).map_err(internal)?.into_iter().filter_map(|(_, machine)| machine);
        let missing = || Failure::new(Code::NotFound, format!("this machine has no task of an instance '{instance}'"));
        let machine = machines.find(|machine| machine.spec().instance == *instance).ok_or_else(missing)?;
        let spec = machine.run_spec_with_newest_secrets().unwrap_or_else(|| machine.spec().clone());
        match read_plan(&data_dir.task_dir(&spec.task)) {
            Some(plan) if plan.launch.archive_dir().ends_with(spec.digest.to_string()) => Ok((spec, plan)),
            _ => {
                let message = format!("'{instance}' has yet to start its version; let the worker do that first");
                Err(Failure::new(Code::Conflict, message))
            }
        }
    }
}

/// Renders a run's templates again. Its variables are never stored, and its files may be gone.
async fn render_again(
    spec: &TaskSpec,
    launch: &LaunchSpec,
    data_dir: &DataDir,
    labels: &Labels,
) -> Result<Rendered, Failure> {
    let path = |name: &str| launch.path_in(name).map(Path::to_owned).unwrap_or_default();
    let text = |name: &str| path(name).display().to_string();
    let address = |name: &String| Some((name.clone(), text(&address_variable(name)).parse().ok()?));
    let inputs = Inputs {
        node: Node {
            name: text("LONGSHORE_NODE"),
            id: data_dir.node_id().map_err(internal)?.to_string(),
            short_id: text("LONGSHORE_SHORT_ID").parse().unwrap_or_default(),
            arch: ARCH.to_owned(),
            os: OS.to_owned(),
        },
        labels: Labels::platform().merged(spec.labels.as_ref().unwrap_or(labels), &[]),
        args: spec.args.clone(),
        secrets: secrets::values(&data_dir.task_dir(&spec.task), spec).map_err(internal)?,
        services: spec.settings.uses.keys().filter_map(address).collect(),
        dirs: Dirs { app: launch.dir.clone(), config: path("LONGSHORE_CONFIG"), data: path("LONGSHORE_DATA") },
    };
    let job = RenderJob { dir: launch.dir.clone(), spec: spec.clone(), inputs };
    blocking(move || job.run().map_err(std::io::Error::other)).await.map_err(internal)
}

fn internal(error: impl ToString) -> Failure {
    Failure::new(Code::Internal, error.to_string())
}
