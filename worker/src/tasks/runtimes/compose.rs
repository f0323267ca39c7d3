//! The `compose` runtime: a task is a Docker Compose project (docs/internals/decisions/0045-compose.md).
//!
//! ```text
//! files ── compose config ──▶ model ── images, mounts ──▶ compose up ─▶ containers ◀── Docker restarts them
//!                                                                           │ events
//!                                          worker ◀── report ── launcher ◀──┘
//! ```
//!
//! The containers belong to the task, and outlive its runs: a run only brings them up to date, and reports on them.
//! The model holds secrets, so it stays in memory, and Compose reads it from a pipe.

mod adapt;
mod adoption;
mod app_socket;
mod checks;
mod cli;
mod container;
mod content;
mod data_record;
mod difference;
mod down;
mod engine_volumes;
mod error;
mod events;
mod export;
mod export_mark;
mod first_start;
mod hand_run;
mod images;
mod judge;
mod launcher;
mod logs;
mod model;
mod mounts;
mod neighbours;
mod networks;
mod origin;
mod record;
mod relay;
mod report;
mod seeds;
mod up;
mod volumes;

pub(crate) use adoption::Adoption;
pub(crate) use data_record::DataRecord;
pub use export::Exported;
pub(crate) use judge::{Baseline, ProjectVerdict};
pub(crate) use launcher::{DesiredProject, Ending};
pub(crate) use record::{ProjectRecord, take_down_project};
pub(crate) use report::{AdoptionReport, AdoptionStep, ProjectReport};
#[cfg(test)]
pub(crate) use {
    judge::simulated,
    report::{ServiceCondition, ServiceState},
};

use super::engine::{ContainerExec, Engine, PROJECT_LABEL, query_blocking, short_hash};
use super::error::SpawnError;
use super::plan::RunPlan;
use error::ProjectError;
use longshore_archive::compose::{Compose, files_of_site};
use longshore_wire::app::is_template;
use longshore_wire::data::DataNote;
use longshore_wire::settings::FilePermissions;
use longshore_wire::shell::ShellRequest;
use longshore_wire::task::{RestartPolicy, TaskSpec};
use longshore_wire::{Code, Failure};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;

/// The Compose-specific part of a run's plan.
///
/// Release 0.6.0 reads and writes this too, so a later field needs a default.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Project {
    engine: Engine,
    compose: Compose,
    /// The same for all runs of an instance on this worker.
    name: String,
    flow: String,
    /// The flow's `compose` setting, followed by the site's Compose file if there is one.
    files: Vec<String>,
    /// The site directory, under which the archive has the images that only this site uses.
    #[serde(default)]
    pub(crate) site_dir: Option<String>,
    /// Whether the project must not start if the archive lacks that directory.
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub(crate) needs_site_dir: bool,
    has_secrets: bool,
    /// The variables whose values may contain secrets.
    secret_variables: Vec<String>,
    stop_timeout_ms: u64,
    /// The flow's `restart`.
    #[serde(default)]
    restart: RestartPolicy,
    #[serde(default)]
    is_scheduled: bool,
    #[serde(default, rename = "opening")]
    pub(crate) startup: Startup,
    /// See [`ProjectReport::final_exits`]. These are from the task's earlier runs.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) final_exits: BTreeMap<String, i32>,
    /// The addresses that no network of the project may hide from the worker.
    #[serde(default)]
    pub(crate) uplink: Vec<IpAddr>,
    /// The task's directory.
    #[serde(default)]
    pub(crate) dir: PathBuf,
    /// Keys the hashes of content. They appear in paths that every user can read, and must not reveal a secret.
    #[serde(default)]
    salt: String,
    /// The hand-run project to take over if the task has no data.
    #[serde(default)]
    pub(crate) adopt: Option<String>,
    #[serde(default)]
    adopt_accept: Vec<String>,
    /// Whether a run only reports a running project that it would adopt.
    #[serde(default)]
    pub(crate) holds_adoption: bool,
    /// See [`crate::Options::is_temporary`].
    #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
    pub(crate) is_temporary: bool,
    #[serde(default)]
    permissions: BTreeMap<String, FilePermissions>,
    /// The service in `uses` to which the worker relays each port. A launcher before 0.8.0 relays them itself.
    #[serde(default)]
    pub(crate) relays: BTreeMap<u16, String>,
    /// Whether the model also has the services of inactive profiles, as for an export.
    #[serde(skip)]
    has_all_profiles: bool,
    /// The variables of the launch that an import has recovered from the hand-run project. The flow sets the others.
    #[serde(skip)]
    recovered: BTreeSet<String>,
}

/// What a run first does with the containers that it finds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Startup {
    /// It brings them up to date.
    #[default]
    Up,
    /// It replaces all of them.
    Restart,
    /// It starts nothing, because the flow must not run twice.
    Watch,
}

/// What holds the task's ports while its next version is prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Predecessor {
    /// Nothing, or containers of the same project.
    Project,
    /// The project that is to be adopted.
    HandRun,
    /// A run of another runtime, whose ports are unknown.
    Process,
}

impl Project {
    /// Converts a run's plan to run a project.
    pub(crate) fn add_to_plan(
        engine: &Engine,
        compose: &Compose,
        spec: &TaskSpec,
        plan: &mut RunPlan,
    ) -> Result<(), SpawnError> {
        // A lease must stop a task while the engine hangs, which is certain only for confined containers.
        if spec.exclusive {
            return Err(SpawnError::LeasedProject);
        }
        let unique = short_hash(&plan.launch.dir.with_file_name(&spec.instance));
        let may_be_secret = |source: &str| (is_template(source) || source.contains("{%")) && source.contains("secrets");
        let secret_variables = spec.settings.env.iter().filter(|(_, source)| may_be_secret(source));
        plan.launch.user = None;
        plan.launch.account = None;
        plan.project = Some(Self {
            engine: engine.clone(),
            compose: compose.clone(),
            name: format!("{}-{unique}", spec.instance.replace('.', "-")),
            flow: spec.flow.clone(),
            files: match spec.settings.site_dir {
                Some(_) => files_of_site(&plan.launch.dir, &spec.settings.compose),
                None => spec.settings.compose.clone(),
            },
            site_dir: None,
            needs_site_dir: false,
            has_secrets: !spec.secrets.is_empty(),
            secret_variables: secret_variables.map(|(name, _)| name.clone()).collect(),
            stop_timeout_ms: crate::tasks::process::lifecycle::stop_timeout_ms(spec),
            restart: spec.settings.restart,
            is_scheduled: spec.settings.schedule.is_some(),
            startup: Startup::Up,
            final_exits: BTreeMap::new(),
            uplink: Vec::new(),
            dir: PathBuf::new(),
            salt: String::new(),
            adopt: None,
            adopt_accept: spec.settings.adopt_accept.clone(),
            holds_adoption: false,
            is_temporary: false,
            permissions: spec.settings.permissions.clone(),
            relays: BTreeMap::new(),
            has_all_profiles: false,
            recovered: BTreeSet::new(),
        });
        Ok(())
    }

    /// Checks that the project can start, and provides its images. Changes nothing that a running project reads.
    /// Returns what an adoption would change and leave behind. An error has become a message without secrets.
    pub(crate) async fn prepare(
        &self,
        plan: &RunPlan,
        predecessor: Predecessor,
        progress: &AtomicU64,
    ) -> Result<Option<DataNote>, String> {
        let validate = async {
            let adapted = self.load_leniently(plan, progress).await?;
            let old = if predecessor == Predecessor::HandRun { self.find_adoptee(&plan.launch).await? } else { None };
            // A refusal comes first, because the site's settings may be just what the other checks miss.
            let adoption = match &old {
                Some(old) => Some((&old.name, self.check_adoption(&plan.launch, old, &adapted).await?)),
                None => None,
            };
            adapted.check_complete()?;
            if let Some(conflicts) = &adapted.mounts.conflicts {
                return Err(ProjectError::ConflictingFiles(conflicts.clone()));
            }
            if let Some(volume) = adapted.mounts.find_replaced_volume() {
                return Err(ProjectError::ReplacedVolume(volume));
            }
            // This comes after the images, because a pull can take hours.
            self.check_start(plan, &adapted, predecessor).await?;
            adapted.mounts.record_names()?;
            Ok(adoption.and_then(|(project, adoption)| adoption.describe(project)))
        };
        Box::pin(validate).await.map_err(|error| match &error {
            // A refusal has no values, and its names must stay usable.
            ProjectError::Refused(_) => error.to_string(),
            _ => self.redact(&plan.launch, error.to_string()),
        })
    }

    async fn check_start(
        &self,
        plan: &RunPlan,
        adapted: &adapt::Adapted,
        predecessor: Predecessor,
    ) -> Result<(), ProjectError> {
        let uid = rustix::process::geteuid();
        if !uid.is_root() && self.permissions.values().any(|it| it.uid.is_some_and(|owner| owner != uid.as_raw())) {
            return Err(ProjectError::NeedsRoot(
                "give a file the `owner` in `permissions`, which packing sets for a mounted secret; or write permissions.\"FILE\" = { mode = \"600\" } in app.toml",
            ));
        }
        let adopted = self.adoptee(&adapted.mounts.data)?;
        checks::check_machine(&adapted.model, self, predecessor, adopted.as_deref()).await?;
        self.call(plan, &adapted.model, &["config", "--quiet"]).await
    }

    /// The filter that selects what Compose has created for this project.
    fn label(&self) -> String {
        format!("{PROJECT_LABEL}={}", self.name)
    }

    /// Prepares a command in a container of the requested service, which a project with only one need not name. Returns
    /// `None` while the project has no containers, or is paused.
    pub(crate) async fn create_exec(&self, request: &ShellRequest) -> Result<Option<ContainerExec>, Failure> {
        let containers = self.containers_of(request.service.as_deref()).await?;
        let Some(first) = containers.first() else { return Ok(None) };
        let Some(container) = containers.iter().find(|container| container.is_up()) else {
            return Err(Failure::new(Code::NotReady, format!("service '{}' is not running", first.service())));
        };
        let created = self.engine.create_shell(&container.id, request).await;
        created.map_err(|error| Failure::new(Code::Internal, format!("cannot start the command: {error}")))
    }

    /// Restarts the containers of one service, as `compose restart` does.
    pub(crate) async fn restart_service(&self, service: &str) -> Result<(), Failure> {
        let containers = self.containers_of(Some(service)).await?;
        if containers.is_empty() {
            return Err(Failure::new(Code::NotReady, "the project has no containers yet"));
        }
        for container in containers {
            let restarted = self.restart_container(&container).await;
            restarted.map_err(|error| Failure::unknown(Code::Internal, format!("cannot restart it: {error}")))?;
        }
        Ok(())
    }

    /// Returns the containers of a service, or of the only one. It is empty only if the project has no containers.
    async fn containers_of(&self, service: Option<&str>) -> Result<Vec<container::Container>, Failure> {
        let listed = self.containers().await;
        let mut containers = listed.map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
        containers.retain(container::Container::is_replica);
        let services: BTreeSet<&str> = containers.iter().map(container::Container::service).collect();
        let choices = format!("choose one of {} with --service", Vec::from_iter(services.iter().copied()).join(", "));
        match service {
            Some(name) if !services.is_empty() && !services.contains(name) => {
                Err(Failure::new(Code::NotFound, format!("the task has no service '{name}'; {choices}")))
            }
            Some(name) => Ok(containers.into_iter().filter(|container| container.service() == name).collect()),
            None if services.len() > 1 => {
                Err(Failure::new(Code::Invalid, format!("the task has several services; {choices}")))
            }
            None => Ok(containers),
        }
    }

    /// Returns the pid of the first process of each running container. Blocks.
    pub(crate) fn init_pids(&self) -> io::Result<Vec<i32>> {
        let containers = query_blocking(async { Ok(self.containers().await?) }).map_err(io::Error::other)?;
        Ok(containers.iter().map(|container| container.state.pid).filter(|pid| *pid > 0).collect())
    }
}

#[cfg(test)]
mod tests;
