//! Takes over a hand-run project with its data (docs/internals/decisions/0049-adoption.md).
//!
//! ```text
//! check ─▶ copying ─▶ trial ─▶ adopted: the old containers are removed
//!             └─────────┴────▶ undoing ─▶ undone: they run again, and the worker sets the copy aside
//! ```
//!
//! Each run continues at the recorded stage. The old containers lose their restart policy before they stop, so Docker
//! never starts them beside the new ones. The old volumes and directories are only read.

mod compare;
mod copied;
pub(super) mod copy;
mod declared;
mod defaults;
mod fields;
mod files;
mod import;
mod keys;
mod leftovers;
mod mount_options;
mod mounts;
mod networks;
mod record;
mod refusals;
mod settings;
mod spelling;
mod undo;
mod variables;

pub(crate) use record::Adoption;

use super::adapt::Adapted;
use super::container::{Container, Policy, RestartPolicy};
use super::data_record::{DataRecord, data_dir};
use super::error::ProjectError;
use super::hand_run::{Copies, HandRun, RENAMED_SUFFIX, mark_adopted, was_adopted};
use super::model::Model;
use super::origin::Origin;
use super::report::{AdoptionReport, AdoptionStep};
use super::seeds::name_paths;
use super::{Predecessor, Project, logs};
use crate::budget::list_dir;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::{Engine, Error};
use crate::tasks::runtimes::plan::RunPlan;
use longshore_wire::data::DataNote;
use record::{Original, Stage};
use serde_json::json;
use std::io;
use std::path::{Path, PathBuf};

/// Tells the launcher how far an adoption has got.
pub(super) type Reporter<'a> = &'a dyn Fn(AdoptionReport);

/// What an adoption is going to do.
pub(super) struct Plan {
    copies: Copies,
    /// Of the copies, in bytes.
    size: u64,
    /// Lists what `app.toml` changes, if anything.
    changes: Option<String>,
    leftovers: Vec<String>,
}

impl Plan {
    /// Returns the task's note while the adoption is prepared, if there is anything to say.
    pub(super) fn describe(&self, project: &str) -> Option<DataNote> {
        let changes = self.changes.as_ref().map(|changes| format!(", and change {changes}"));
        let details = changes.into_iter().chain(self.leftovers.iter().map(|clause| format!("; {clause}")));
        let details: String = details.collect();
        let note = DataNote::new(format!("will adopt project '{project}'{details}"));
        (!details.is_empty()).then_some(DataNote { has_leftovers: !self.leftovers.is_empty(), ..note })
    }
}

/// Whether a data directory is missing or empty. A new file system counts as empty. Blocks.
pub(super) fn has_no_data(data: &Path) -> bool {
    list_dir(data).all(|path| path.ends_with("lost+found"))
}

impl Project {
    /// Returns the name of the project that is being adopted, or that a start on `data` would adopt. Blocks.
    pub(super) fn adoptee(&self, data: &Path) -> Result<Option<String>, ProjectError> {
        Ok(match Adoption::read(&self.dir).map_err(unrecorded)? {
            Some(adoption) => Some(adoption.project),
            None => self.adopt.clone().filter(|_| has_no_data(data)),
        })
    }

    /// Returns the project that a start would adopt, or is adopting.
    pub(super) async fn find_adoptee(&self, launch: &LaunchSpec) -> Result<Option<HandRun>, ProjectError> {
        let Some(name) = self.adoptee(data_dir(launch))? else { return Ok(None) };
        Ok(self.find_hand_run(&name).await?)
    }

    /// Whether a start would stop a running project before its wave has come.
    pub(super) async fn must_await_wave(&self, launch: &LaunchSpec) -> bool {
        self.holds_adoption
            && Adoption::read(&self.dir).is_ok_and(|begun| begun.is_none())
            && matches!(self.find_adoptee(launch).await, Ok(Some(old)) if old.is_running())
    }

    /// Returns the names that the model keeps from an adopted project. One that release 0.7.0 has adopted keeps none.
    pub(super) async fn origin(&self, launch: &LaunchSpec, model: &Model) -> Result<Option<Origin>, ProjectError> {
        if let Some(record) = DataRecord::read(data_dir(launch))? {
            // A copy of the data elsewhere must not join the networks of a live project with the same services.
            let is_adopting = Adoption::read(&self.dir).map_err(unrecorded)?.is_some();
            let is_own =
                |it: &Origin| it.successor == self.name && (is_adopting || was_adopted(self.tasks_dir(), &it.project));
            return Ok(record.origin.filter(is_own));
        }
        let Some(old) = self.find_adoptee(launch).await? else { return Ok(None) };
        Ok(Some(self.find_origin(&old, model).await?))
    }

    /// Names the project that this one has adopted, or may adopt. Blocks.
    pub(super) fn original(&self, launch: &LaunchSpec) -> Option<String> {
        let origin = DataRecord::find(data_dir(launch)).and_then(|record| record.origin);
        origin.map(|origin| origin.project).or_else(|| self.adopt.clone())
    }

    /// Checks everything that can be known while the old project runs.
    pub(super) async fn check_adoption(
        &self,
        launch: &LaunchSpec,
        old: &HandRun,
        new: &Adapted,
    ) -> Result<Plan, ProjectError> {
        let check = async {
            if self.is_temporary {
                return Err(ProjectError::TemporaryWorker);
            }
            if !rustix::process::geteuid().is_root() {
                return Err(ProjectError::NeedsRoot("keep the owners of the files"));
            }
            let copies = old.data_to_copy(new, self.project_dir())?;
            let changes = match Adoption::read(&self.dir).map_err(unrecorded)? {
                // The old project no longer runs as it did.
                Some(begun) => begun.changes,
                None => {
                    let verdict = self.compare(launch, old, (new, &copies)).await?.judge();
                    self.record_refusal(launch, verdict.is_err())?;
                    verdict.map_err(ProjectError::Refused)?
                }
            };
            old.check_nothing_is_left(new, &copies)?;
            self.check_subnets_beside(&new.model, &old.name).await?;
            let size = copy::check_room(&copies, &new.mounts.data).await?;
            let leftovers = self.describe_leftovers(launch, old, (new, &copies)).await;
            Ok(Plan { copies, size, changes, leftovers })
        };
        check.await.map_err(|reason| match reason {
            ProjectError::Refused(_) => reason,
            _ => ProjectError::Adoption { project: old.name.clone(), source: Box::new(reason) },
        })
    }

    /// Begins or continues an adoption, up to its trial. Returns false if there is none.
    pub(super) async fn adopt(
        &self,
        plan: &RunPlan,
        new: &Adapted,
        report: Reporter<'_>,
    ) -> Result<bool, ProjectError> {
        let data = &new.mounts.data;
        let Some(project) = self.adoptee(data)? else { return Ok(false) };
        let report = |step| report(AdoptionReport { project: project.clone(), step });
        let earlier = Adoption::read(&self.dir).map_err(unrecorded)?;
        match earlier.clone().map(|adoption| (adoption.stage, adoption)) {
            Some((Stage::Undoing | Stage::Undone, _)) => return Err(ProjectError::UndoInterrupted),
            Some((Stage::Adopted, _)) => return self.complete_adoption().await.map(|()| true),
            Some((Stage::Trial, mut adoption)) => {
                self.retire(&mut adoption, &new.model).await?;
                report(AdoptionStep::Trial);
                return Ok(true);
            }
            Some((Stage::Copying, _)) => {
                clear(data).map_err(|error| ProjectError::io("remove a partial copy", error))?
            }
            None => {}
        }
        let Some(old) = self.find_hand_run(&project).await? else {
            return earlier.map_or(Ok(false), |_| Err(ProjectError::OriginalRemoved(project.clone())));
        };
        if self.must_await_wave(&plan.launch).await {
            return Err(ProjectError::OriginalStarted(project.clone()));
        }
        report(AdoptionStep::Checking);
        let Plan { copies, size, changes, leftovers } = self.check_adoption(&plan.launch, &old, new).await?;
        self.check_start(plan, new, Predecessor::Project).await?;
        let first = || Adoption {
            project: project.clone(),
            stage: Stage::Copying,
            data: data.clone(),
            containers: Default::default(),
            has_run: false,
            changes,
            leftovers,
            problem: None,
        };
        let mut adoption = earlier.unwrap_or_else(first);
        adoption.changes.iter().for_each(|changes| logs::note(&format!("the adoption changes {changes}")));
        report(AdoptionStep::Stopping);
        let starts = self.retire(&mut adoption, &new.model).await?;
        for (path, source) in &copies {
            logs::note(&format!("copying {} to {}", source.display(), path.display()));
        }
        copy::copy(&copies, data, &|bytes| report(AdoptionStep::Copying { bytes: bytes.min(size), size })).await?;
        if start_times(&self.other(&project).containers().await?).iter().any(|start| !starts.contains(start)) {
            return Err(ProjectError::OriginalStarted(project.clone()));
        }
        accept_binds(new, &copies)?;
        adoption.has_run = true;
        adoption.enter(Stage::Trial, &self.dir).map_err(unrecorded)?;
        report(AdoptionStep::Trial);
        Ok(true)
    }

    /// Stops the old containers for good, and frees the names that the model needs. Returns when each had started.
    async fn retire(&self, adoption: &mut Adoption, model: &Model) -> Result<Vec<String>, ProjectError> {
        let old = self.other(&adoption.project);
        let containers = old.containers().await?;
        for container in &containers {
            let policy = container.host_config.restart_policy;
            let service = model.services.get(container.service());
            let depends_on = service.iter().flat_map(|service| service.depends_on.keys().cloned()).collect();
            let original =
                Original { name: container.name().to_owned(), policy, was_running: container.may_run(), depends_on };
            adoption.containers.entry(container.id.clone()).or_insert(original);
        }
        adoption.enter(adoption.stage, &self.dir).map_err(unrecorded)?;
        for container in containers.iter().filter(|it| it.host_config.restart_policy.name != Policy::No) {
            self.engine.set_restart_policy(&container.id, RestartPolicy::default()).await?;
        }
        // Without a deadline, each container gets its whole grace period.
        old.stop_in_order(&|| u64::MAX, &|container, service| adoption.depends(container, service), None).await?;
        for container in &containers {
            if model.services.values().any(|service| service.container_name.as_deref() == Some(container.name())) {
                self.engine.rename(&container.id, &format!("{}{RENAMED_SUFFIX}", container.name())).await?;
            }
        }
        Ok(start_times(&old.containers().await?))
    }

    /// Returns the task's note on an adoption that is about to be completed. Blocks.
    pub(super) fn describe_adoption(&self) -> Option<DataNote> {
        let Adoption { project, changes, leftovers, .. } = Adoption::read(&self.dir).ok()??;
        let changes = changes.map(|changes| format!(", and changed {changes}"));
        let clauses: String = leftovers.iter().map(|clause| format!("; {clause}")).collect();
        let note = DataNote::new(format!("has adopted project '{project}'{}{clauses}", changes.unwrap_or_default()));
        Some(DataNote { is_of_adoption: true, has_leftovers: !leftovers.is_empty(), ..note })
    }

    /// Ends a trial that the new project has passed. Only a failure to record that is an error.
    pub(crate) async fn complete_adoption(&self) -> Result<(), ProjectError> {
        let Some(mut adoption) = Adoption::read(&self.dir).map_err(unrecorded)? else { return Ok(()) };
        adoption.enter(Stage::Adopted, &self.dir).map_err(unrecorded)?;
        let remove = async {
            mark_adopted(self.tasks_dir(), &adoption.project)?;
            self.unmark_exported(&adoption.project).await?;
            // Something else may have started or replaced them during the trial.
            let old = self.other(&adoption.project);
            old.stop_containers(&|| u64::MAX, None).await?;
            for container in old.containers().await? {
                self.engine.delete(&format!("/containers/{}", container.id)).await?;
            }
            Ok::<_, Error>(Adoption::forget(&self.dir)?)
        };
        match remove.await {
            Ok(()) => logs::note(&format!("removed the containers of '{}'; its volumes remain", adoption.project)),
            // They stay stopped, and the next run tries again.
            Err(error) => logs::note(&format!("cannot remove the containers of '{}' yet: {error}", adoption.project)),
        }
        Ok(())
    }
}

impl Engine {
    async fn set_restart_policy(&self, id: &str, policy: RestartPolicy) -> Result<(), Error> {
        self.post(&format!("/containers/{id}/update")).json(json!({"RestartPolicy": policy})).call().await.map(drop)
    }
}

fn start_times(containers: &[Container]) -> Vec<String> {
    containers.iter().map(|container| format!("{} {}", container.id, container.state.started_at)).collect()
}

/// Records the copied binds as the site's own, so that this version adds nothing to them.
fn accept_binds(new: &Adapted, copies: &Copies) -> Result<(), ProjectError> {
    let mut record = DataRecord { origin: new.origin.clone(), ..DataRecord::default() };
    let binds = copies.keys().filter_map(|path| new.mounts.in_app(path));
    let differing: Vec<PathBuf> = binds.flat_map(|bind| new.mounts.seeds.accept(&mut record, bind)).collect();
    if let Some(paths) = name_paths(differing.iter().map(PathBuf::as_path)) {
        logs::note(&format!("the adopted project keeps its own {paths}, although the app has another"));
    }
    record.store(&new.mounts.data)
}

/// Removes a partial copy. Blocks.
fn clear(data: &Path) -> io::Result<()> {
    list_dir(data).filter(|path| !path.ends_with("lost+found")).try_for_each(|path| longshore_archive::remove(&path))
}

fn unrecorded(error: io::Error) -> ProjectError {
    ProjectError::io("keep the record of the adoption", error)
}
