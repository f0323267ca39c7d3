//! Gives a project back to plain Compose. The task's data is only read.
//!
//! ```text
//! compose.yaml   the model, with every variable filled in
//! .env           the values of secrets and configs that come from a variable
//! data/          a copy of the task's data directory
//! files/         the mounted files of the app, and the rendered ones
//! ```
//!
//! Volumes become binds, because the engine still has an adopted project's volumes, with their data of that day.
//! `compose.yaml` gets its name last, so nothing can start on a partial copy.

use super::adapt::Adapted;
use super::adoption::{copy, has_no_data};
use super::container::Container;
use super::error::ProjectError;
use super::export_mark::{DATA_DIR, EXPORTED_LABEL, PARTIAL_MODEL_FILE};
use super::hand_run::Copies;
use super::model::{Model, Text};
use super::mounts::Mounts;
use super::{Adoption, Project, ProjectRecord};
use crate::clock::boot_ms;
use crate::data_dir::create_private_dir;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::plan::RunPlan;
use longshore_archive::Dotenv;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Code, Failure};
use serde::Serialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

const MODEL_FILE: &str = "compose.yaml";
const DOTENV_FILE: &str = ".env";
const FILES_DIR: &str = "files";
/// Notes the name from which a service's image can be updated. Compose ignores keys with this prefix.
const ORIGINAL_IMAGE_KEY: &str = "x-original-image";

/// The result of an export.
#[derive(Debug, Serialize)]
pub struct Exported {
    /// The project's name under plain Compose.
    pub project: String,
    /// What the task had, and plain Compose cannot give.
    pub missing: Vec<String>,
}

impl Project {
    /// Calls `end_run` once all checks have passed, and before anything stops.
    pub(crate) async fn export(
        &self,
        spec: &TaskSpec,
        plan: &RunPlan,
        target: &Path,
        end_run: &dyn Fn(),
    ) -> Result<Exported, Failure> {
        let fail = |error: ProjectError, advice: &str| {
            let reason = self.redact(&plan.launch, error.to_string());
            Failure::new(Code::Internal, format!("cannot export '{}': {reason}. {advice}", spec.instance))
        };
        let prepared = self.prepare_export(spec, plan, target).await;
        let (exported, model, data) = prepared.map_err(|error| fail(error, "Nothing was stopped"))?;
        end_run();
        let finish = async {
            let deadline = boot_ms() + self.stop_timeout_ms;
            self.stop_containers(&|| deadline, Some((plan, &model))).await?;
            self.take_down(&|| deadline).await?;
            if let Some(record) = ProjectRecord::read(&self.dir) {
                record.remove().await.map_err(|error| ProjectError::io("take the project down", error))?;
            }
            copy::copy(&data, target, &|_| {}).await?;
            self.mark_exported(&exported.project, target).await?;
            let renamed = fs::rename(target.join(PARTIAL_MODEL_FILE), target.join(MODEL_FILE));
            renamed.and_then(|()| File::open(target)?.sync_all()).map_err(unwritable)
        };
        finish
            .await
            .map_err(|error| fail(error, "The project may be down: repeat this command, or start the worker"))?;
        Ok(exported)
    }

    /// Writes everything but the data. Also returns the running project's model, and the copy that remains to be made.
    async fn prepare_export(
        &self,
        spec: &TaskSpec,
        plan: &RunPlan,
        target: &Path,
    ) -> Result<(Exported, Model, Copies), ProjectError> {
        let launch = &plan.launch;
        if !matches!(Adoption::read(&self.dir), Ok(None)) {
            return Err(ProjectError::ExportDuringAdoption);
        }
        if !has_no_data(target) && !target.join(PARTIAL_MODEL_FILE).exists() {
            return Err(ProjectError::ExportOverFiles(target.to_owned()));
        }
        let active = self.load(plan, &AtomicU64::default()).await?;
        let name = active.origin.as_ref().map_or_else(|| spec.instance.replace('.', "-"), |it| it.project.clone());
        let mut missing = missing_features(spec, &active.model);
        let complete = self.load_all_profiles(plan, &active.model, &mut missing).await;
        let Adapted { model: exported, mounts, images, .. } = complete.as_ref().unwrap_or(&active);
        let plain = Self { has_all_profiles: complete.is_some(), ..self.other(&name) };
        if plain.containers().await?.iter().any(Container::may_run) {
            return Err(ProjectError::ExportBesideProject(name));
        }
        let mut model = Model::parse(serde_json::to_value(exported).map_err(ProjectError::Model)?)?;
        model.set_name(&name);
        model.networks = plain.interpolate(launch).await?.0.networks;
        let mut relocation = Relocation { launch, mounts, target, files: Copies::new() };
        relocation.apply(&mut model, exported);
        missing.extend(self.remove_worker_mounts(&mut model, launch));

        mounts.content.create().map_err(|error| ProjectError::io("copy the mounted files", error))?;
        for partial in [DATA_DIR, FILES_DIR] {
            longshore_archive::remove(&target.join(partial)).map_err(unwritable)?;
        }
        let (files, data) = (relocation.files, Copies::from([(target.join(DATA_DIR), mounts.data.clone())]));
        copy::check_room(&files.clone().into_iter().chain(data.clone()).collect(), target).await?;
        for (service_name, service) in &mut model.services {
            let original = &exported.services[service_name];
            if original.is_inactive {
                service.set("profiles", json!(original.profiles));
                // It may never have run, so that its data does not exist yet.
                let is_data = |source: &Text| source.as_path().starts_with(Path::new(".").join(DATA_DIR));
                let in_data = service.volumes.iter_mut().filter(|mount| mount.source.as_ref().is_some_and(is_data));
                in_data.for_each(|mount| mount.bind["create_host_path"] = json!(true));
            }
            if images.contains_key(service_name) {
                // A worker removes its own tags.
                let tag = format!("{name}-{}:exported", service_name.to_lowercase());
                self.engine.tag(&service.image.0, &tag).await?;
                service.image = Text(tag);
                if !original.named_image.is_empty() {
                    service.set(ORIGINAL_IMAGE_KEY, json!(original.named_image));
                }
            } else if service.pull_policy.is_empty() {
                service.pull_policy = "missing".to_owned();
            }
            service.labels.retain(|label, _| !label.starts_with("longshore."));
            service.labels.insert(EXPORTED_LABEL.to_owned(), self.name.clone());
        }
        write_model(target, &model, &self.dotenv(&model, launch)).map_err(unwritable)?;
        copy::copy(&files, target, &|_| {}).await?;
        Ok((Exported { project: name, missing }, active.model, data))
    }

    /// Loads the project with the services of its inactive profiles, if it has any. Notes those that cannot be exported.
    async fn load_all_profiles(&self, plan: &RunPlan, active: &Model, missing: &mut Vec<String>) -> Option<Adapted> {
        let project = Self { has_all_profiles: true, ..self.clone() };
        let load = async {
            let (mut model, unset) = project.interpolate(&plan.launch).await?;
            let mut notes = Vec::from_iter(unset.map(|unset| format!("values for its inactive profiles: {unset}")));
            model.services.retain(|name, service| {
                service.is_inactive = !active.services.contains_key(name);
                let lacks_image =
                    service.is_inactive && service.build.is_some() && self.image_file(&plan.launch, name).is_none();
                notes.extend(
                    lacks_image.then(|| format!("the service '{name}' of an inactive profile, which was never built")),
                );
                !lacks_image
            });
            missing.extend(notes);
            if model.services.len() == active.services.len() {
                return Ok(None);
            }
            project.adapt(plan, model, &AtomicU64::default()).await.map(Some)
        };
        load.await.unwrap_or_else(|error: ProjectError| {
            missing.push(format!(
                "the services of its inactive profiles: {}",
                self.redact(&plan.launch, error.to_string())
            ));
            None
        })
    }

    /// Removes the mounts that still lead to the worker, such as the app socket, and describes them.
    fn remove_worker_mounts(&self, model: &mut Model, launch: &LaunchSpec) -> Vec<String> {
        let dirs = [self.tasks_dir().parent(), launch.path_in("LONGSHORE_SOCKET").and_then(Path::parent)];
        let is_workers = |source: &Text| dirs.iter().flatten().any(|dir| source.as_path().starts_with(dir));
        let mut removed = Vec::new();
        for (name, service) in &mut model.services {
            let mounts = service.volumes.extract_if(.., |mount| mount.source.as_ref().is_some_and(is_workers));
            removed.extend(mounts.map(|mount| format!("what the worker mounts at {} in '{name}'", mount.target.0)));
        }
        removed
    }

    /// Returns the lines that define the variables from which secrets and configs take their content.
    fn dotenv(&self, model: &Model, launch: &LaunchSpec) -> Vec<u8> {
        let names = model.secrets.values().chain(model.configs.values()).filter_map(|it| it.environment.as_ref());
        let names = BTreeSet::from_iter(names);
        if names.is_empty() {
            return Vec::new();
        }
        let of_app = Dotenv::read(&launch.dir.join(self.project_dir())).unwrap_or_default();
        // Compose's own variables would select other files, or another name.
        let of_app = of_app.lines().filter(|line| !line.starts_with(b"COMPOSE_")).map(|line| [line, b"\n"].concat());
        let rendered = launch.variables.0.iter().filter(|(name, _)| names.contains(name)).map(|(name, value)| {
            format!("{name}=\"{}\"\n", value.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "$$"))
        });
        of_app.chain(rendered.map(String::into_bytes)).flatten().collect()
    }
}

/// Makes a model refer to the export's directory in place of the task's.
struct Relocation<'a> {
    launch: &'a LaunchSpec,
    mounts: &'a Mounts,
    target: &'a Path,
    /// What must be copied besides the data.
    files: Copies,
}

impl Relocation<'_> {
    fn apply(&mut self, model: &mut Model, running: &Model) {
        for mount in model.services.values_mut().flat_map(|service| &mut service.volumes) {
            if let Some(dir) = running.path_of(mount).and_then(|source| self.locate(source)) {
                mount.bind_to(&dir);
            }
        }
        model.volumes.retain(|_, volume| volume.bound_device().and_then(|device| self.locate(device)).is_none());
        for file in model.secrets.values_mut().chain(model.configs.values_mut()).filter_map(|it| it.file.as_mut()) {
            if let Some(path) = self.locate(file.as_path()) {
                *file = path.as_path().into();
            }
        }
    }

    /// Returns where the export has a source, unless that is outside the task's directory.
    fn locate(&mut self, source: &Path) -> Option<PathBuf> {
        if let Ok(relative) = source.strip_prefix(&self.mounts.data) {
            return Some(Path::new(".").join(DATA_DIR).join(relative));
        }
        let (original, _) = self.mounts.content.source_of(source)?;
        let below = |dir: Option<&Path>, name: &str| Some(Path::new(name).join(original.strip_prefix(dir?).ok()?));
        let name =
            below(Some(&self.launch.dir), "app").or_else(|| below(self.launch.path_in("LONGSHORE_CONFIG"), "rendered"));
        let path = Path::new(FILES_DIR).join(name.as_deref().or(source.file_name().map(Path::new))?);
        self.files.insert(self.target.join(&path), source.to_owned());
        Some(Path::new(".").join(path))
    }
}

fn missing_features(spec: &TaskSpec, model: &Model) -> Vec<String> {
    let settings = &spec.settings;
    let uses = settings.uses.keys().map(|name| format!("`uses.{name}`: its address leads nowhere"));
    let serves = settings.serves.keys().map(|name| format!("`serves.{name}`: other tasks no longer find it"));
    let schedule = settings.schedule.iter().map(|it| format!("`schedule`: nothing starts it at `{}`", it.cron));
    let health = settings.health.iter().map(|_| "`health`: only the services' own checks run".to_owned());
    let not_restarted = model.services.iter().filter(|(name, service)| {
        !matches!(service.restart.as_deref(), Some("always" | "unless-stopped")) && !model.is_awaited(name)
    });
    let boot = not_restarted.map(|(name, _)| format!("a start of '{name}' at boot, unless you add `restart: always`"));
    uses.chain(serves).chain(schedule).chain(health).chain(boot).collect()
}

/// Only the directory keeps other users from the mounted files, because containers may run as any user.
fn write_model(target: &Path, model: &Model, dotenv: &[u8]) -> io::Result<()> {
    let create = |name| File::options().write(true).create(true).truncate(true).mode(0o600).open(target.join(name));
    create_private_dir(target)?;
    fs::set_permissions(target, Permissions::from_mode(0o700))?;
    // JSON is also YAML.
    writeln!(create(PARTIAL_MODEL_FILE)?, "{}", serde_json::to_string_pretty(model)?)?;
    if dotenv.is_empty() { Ok(()) } else { create(DOTENV_FILE)?.write_all(dotenv) }
}

fn unwritable(error: io::Error) -> ProjectError {
    ProjectError::io("write the directory", error)
}
