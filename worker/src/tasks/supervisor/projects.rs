//! Serves the requests about Compose projects: `task restart --service`, the dry run of `adopt`, and `app import`.

use super::Supervisor;
use crate::background::Background;
use crate::data_dir::is_valid_task_id;
use crate::tasks::guard::handle::LiveRun;
use crate::tasks::process::blocking;
use crate::tasks::runtimes::compose::ProjectRecord;
use crate::tasks::setup::prepare::{PrepareError, plan_for_check};
use longshore_wire::adoption::{Import, ProjectsReply, ProjectsRequest};
use longshore_wire::deployment::NO_SECRET_VALUE;
use longshore_wire::secret::split_declared;
use longshore_wire::task::{RestartService, TaskSpec};
use longshore_wire::{Code, Failure, TaskId};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long the reply waits for the restart, which includes the service's `stop_grace_period`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);

impl Supervisor {
    pub(crate) async fn list_projects(&self, request: ProjectsRequest) -> Result<ProjectsReply, Failure> {
        let engine = self.context.runtimes.compose_engine();
        let engine = engine.ok_or_else(|| Failure::new(Code::Conflict, "the worker lacks the runtime 'compose'"))?;
        let internal = |error: std::io::Error| Failure::new(Code::Internal, error.to_string());
        let projects = engine
            .hand_run_projects(&self.context.data_dir.tasks_dir())
            .await
            .map_err(|error| internal(error.into()))?;
        let context = std::sync::Arc::clone(&self.context);
        let has_data =
            blocking(move || context.data.has_files(&request.app, &request.instance)).await.map_err(internal)?;
        Ok(ProjectsReply { projects, has_data })
    }

    /// Compares the project that a task would adopt with the newest version that the task has.
    pub(crate) async fn import(&self, task: TaskId) -> Result<Import, Failure> {
        let specs = self.summaries().await?.into_iter().flat_map(|summary| summary.startable);
        let spec = specs.filter(|spec| spec.task == task).max_by_key(|spec| (spec.revision, spec.version));
        let not_ready = || Failure::new(Code::NotReady, "the worker does not have the app yet; try again later");
        let (spec, context) =
            (without_missing_secrets(spec.ok_or_else(not_ready)?), std::sync::Arc::clone(&self.context));
        let (plan, _rendered_files) = match plan_for_check(spec, context).await {
            Ok(checked) => checked,
            Err(PrepareError::Failed(reason)) => return Err(Failure::new(Code::Conflict, reason)),
            Err(PrepareError::ArchiveLost | PrepareError::SecretsLost) => return Err(not_ready()),
        };
        let Some(project) = plan.project.clone() else { return Ok(Import::default()) };
        project.import(plan).await.map_err(|reason| Failure::new(Code::Conflict, reason))
    }

    /// Restarts one service of a task's project. Returns whether that has finished; if not, it continues.
    pub(crate) async fn restart_service(
        &self,
        request: RestartService,
        background: &Background,
    ) -> Result<bool, Failure> {
        let RestartService { task, service } = request;
        let not_running =
            || Failure::new(Code::NotReady, format!("task '{task}' is not running; see `longshore task show {task}`"));
        if !is_valid_task_id(&task) {
            return Err(not_running());
        }
        let dir = self.context.data_dir.task_dir(&task);
        let found = blocking(move || Ok((LiveRun::read(&dir)?, ProjectRecord::read(&dir)))).await;
        let project = match found.map_err(|error| Failure::new(Code::Internal, error.to_string()))? {
            (None, _) => return Err(not_running()),
            (Some(run), _) if run.plan.project.is_none() => {
                return Err(Failure::new(
                    Code::Invalid,
                    format!("task '{task}' is no Compose project; omit --service"),
                ));
            }
            (Some(_), Some(record)) => record.project,
            // That launcher would take the restart for a crash.
            (Some(_), None) => {
                let message = format!("release 0.6.0 has started task '{task}'; restart the whole task once");
                return Err(Failure::new(Code::Conflict, message));
            }
        };
        let (sender, result) = oneshot::channel();
        background.spawn_task(async move { drop(sender.send(project.restart_service(&service).await)) });
        match timeout(REPLY_TIMEOUT, result).await {
            Ok(Ok(restarted)) => restarted.map(|()| true),
            Ok(Err(_)) => Err(Failure::unknown(Code::Unavailable, "this worker is stopping")),
            Err(_) => Ok(false),
        }
    }
}

/// Drops the secrets that have no value for this worker, and the variables that use them. The import recovers those.
fn without_missing_secrets(mut spec: TaskSpec) -> TaskSpec {
    for (declared, _) in spec.secrets.extract_if(.., |_, version| *version == NO_SECRET_VALUE) {
        let (_, name) = split_declared(&spec.app, &declared);
        spec.settings.env.retain(|_, template| !(template.contains("secrets") && template.contains(name)));
    }
    spec
}
