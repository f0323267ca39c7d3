//! Adapts a project's model to this worker.
//!
//! The result for a service depends only on what that service uses, never on the run or the version. So Compose's own
//! comparison replaces only the containers for which something has changed.

use super::content::Content;
use super::error::ProjectError;
use super::judge::Rules;
use super::model::{Model, Resource, Service};
use super::mounts::Mounts;
use super::neighbours::VOLUME_NAMES_LABEL;
use super::origin::Origin;
use super::{Project, app_socket, checks, images, networks, volumes};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::{EngineInfo, NO_SELINUX_LABEL, WORKER_LABEL, worker_id};
use crate::tasks::runtimes::plan::RunPlan;
use longshore_archive::Dotenv;
use longshore_archive::compose::items;
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;

/// The label with a hash of what a service uses, and Compose would not compare.
const INPUTS_LABEL: &str = "longshore.inputs";

/// A project as Compose will run it.
pub(super) struct Adapted {
    pub(super) model: Model,
    pub(super) rules: BTreeMap<String, Rules>,
    pub(super) mounts: Mounts,
    pub(super) images: images::Images,
    pub(super) pulls: images::Pulls,
    /// The value without which the project must not run.
    missing: Option<Missing>,
    /// Set if the project adopts another one, or has done so.
    pub(super) origin: Option<Origin>,
    /// How it differs from what its files say.
    pub(super) warnings: Vec<String>,
}

/// What a project needs from its site.
#[derive(Clone)]
enum Missing {
    SiteDir(String),
    /// Describes the variables that are not set.
    Variables(String),
}

impl From<Missing> for ProjectError {
    fn from(missing: Missing) -> Self {
        match missing {
            Missing::SiteDir(dir) => Self::NoSiteDir(dir),
            Missing::Variables(unset) => Self::Compose(unset),
        }
    }
}

impl Adapted {
    pub(super) fn check_complete(&self) -> Result<(), ProjectError> {
        match self.missing.clone() {
            Some(Missing::SiteDir(dir)) => Err(ProjectError::NotImported(dir)),
            missing => missing.map_or(Ok(()), |missing| Err(missing.into())),
        }
    }
}

impl Project {
    /// Interpolates the files, provides their images, and adapts the model. Writes nothing to the task's directory.
    pub(super) async fn load(&self, plan: &RunPlan, progress: &AtomicU64) -> Result<Adapted, ProjectError> {
        let adapted = self.load_leniently(plan, progress).await?;
        adapted.check_complete().map(|()| adapted)
    }

    /// Like [`Project::load`], but tolerates a missing site directory and unset variables if there is a project to adopt,
    /// which may have those values. Such a model can be compared, but must not run.
    pub(super) async fn load_leniently(&self, plan: &RunPlan, progress: &AtomicU64) -> Result<Adapted, ProjectError> {
        self.check_not_refused(&plan.launch)?;
        let has_adoptee = async || Ok::<_, ProjectError>(self.find_adoptee(&plan.launch).await?.is_some());
        let lacking = self.site_dir.as_ref().filter(|_| self.needs_site_dir && !self.has_site_files(&plan.launch));
        let site_dir = match lacking.cloned().map(Missing::SiteDir) {
            Some(missing) if !has_adoptee().await? => return Err(missing.into()),
            missing => missing,
        };
        let (model, unset) = self.interpolate(&plan.launch).await?;
        let Some(missing) = site_dir.or(unset.map(Missing::Variables)) else {
            return self.adapt(plan, model, progress).await;
        };
        if has_adoptee().await?
            && let Ok(adapted) = self.adapt(plan, model, progress).await
        {
            return Ok(Adapted { missing: Some(missing), ..adapted });
        }
        Err(missing.into())
    }

    /// Whether the archive has this worker's site directory. Blocks.
    pub(super) fn has_site_files(&self, launch: &LaunchSpec) -> bool {
        self.site_dir.as_ref().is_some_and(|site| launch.archive_dir().join(site).is_dir())
    }

    pub(super) async fn adapt(
        &self,
        plan: &RunPlan,
        mut model: Model,
        progress: &AtomicU64,
    ) -> Result<Adapted, ProjectError> {
        let launch = &plan.launch;
        let info = self.engine.info().await.map_err(ProjectError::UnsuitableEngine)?;
        info.check_project().map_err(ProjectError::UnsuitableEngine)?;
        self.check_not_exported(launch).await?;
        checks::check_services(&model, &plan.endpoints)?;
        let rules = model.services.keys().map(|name| (name.clone(), Rules::of(&model, name))).collect();
        let images::Provided { images, pulls, mut warnings } =
            images::provide(&mut model, self, plan, progress).await?;
        let origin = self.origin(launch, &model).await?;
        if let Some(origin) = &origin {
            self.keep_names(origin, &mut model).await?;
        }
        let containers = self.engine.list_projects().await?;
        let (project, launch) = (self.clone(), launch.clone());
        // Hashing the mounted content may take a while.
        let adapt = move || {
            let content =
                project.content().with_permissions(&launch, &project.permissions, project.site_dir.as_deref());
            let earlier_keys = volumes::earlier_keys(&model, &project.name, &containers);
            let mounts = Mounts::redirect(&mut model, &images, (&project.name, &earlier_keys), &launch, content)?;
            warnings.extend(project.shared_name_warnings(&mounts.volumes.names, &containers));
            warnings.extend(mounts.conflicts.iter().map(|conflicts| format!("{conflicts}, so the worker's stays")));
            project.finish(&mut model, &mounts, &launch, &info);
            Ok(Adapted { model, rules, mounts, images, pulls, origin, warnings, missing: None })
        };
        longshore_spawn::spawn_blocking(adapt)
            .await
            .map_err(|error| ProjectError::io("adapt the model", error.into()))?
    }

    pub(super) fn content(&self) -> Content {
        Content::new(&self.dir, &self.salt)
    }

    /// Adds the labels, and the defaults that differ from the engine's.
    fn finish(&self, model: &mut Model, mounts: &Mounts, launch: &LaunchSpec, info: &EngineInfo) {
        let worker = worker_id(&launch.dir);
        networks::add_labels(model, &self.name, &worker);
        let seeds = Vec::from_iter(model.services.values().map(|service| seed_inputs(model, service, mounts)));
        for (service, seeds) in model.services.values_mut().zip(seeds) {
            service.labels.insert(WORKER_LABEL.to_owned(), worker.clone());
            let names = service.volumes.iter().filter_map(|mount| mounts.volumes.names.get(&mount.source.as_ref()?.0));
            let names = Vec::from_iter(names.map(String::as_str)).join(",");
            if !names.is_empty() {
                service.labels.insert(VOLUME_NAMES_LABEL.to_owned(), names);
            }
            let files = [("secrets", &model.secrets), ("configs", &model.configs)];
            let mut inputs: Vec<String> =
                files.iter().flat_map(|kind| self.file_inputs(service, kind, launch)).collect();
            inputs.extend(seeds.into_iter().chain(app_socket::redirect_mounts(service, launch)));
            if !inputs.is_empty() {
                service.labels.insert(INPUTS_LABEL.to_owned(), self.content().hash_text(&format!("{inputs:?}")));
            }
            // The engine's default log is unbounded. Podman lacks the driver `local`.
            service.logging.get_or_insert_with(|| {
                if info.has_local_log {
                    json!({"driver": "local", "options": {"max-size": "2m", "max-file": "2"}})
                } else {
                    json!({"driver": "json-file", "options": {"max-size": "4m"}})
                }
            });
            if info.has_selinux && !service.security_opt.iter().any(|option| option.starts_with("label")) {
                service.security_opt.push(NO_SELINUX_LABEL.to_owned());
            }
        }
    }

    /// Describes the content of each of a service's `secrets` or `configs`. The path of a `file` is named after it.
    fn file_inputs(
        &self,
        service: &Service,
        (key, definitions): &(&str, &BTreeMap<String, Resource>),
        launch: &LaunchSpec,
    ) -> Vec<String> {
        let used = items(service.get(key)).iter().filter_map(|item| definitions.get(item["source"].as_str()?));
        let describe = |definition: &Resource| {
            let value = definition.environment.as_ref().map(|name| {
                let dotenv = || Dotenv::read(&launch.dir.join(self.project_dir()));
                launch.variables.0.get(name).cloned().or_else(|| Some(dotenv_input(&dotenv()?.text(), name)))
            });
            json!([definition, value]).to_string()
        };
        used.map(describe).collect()
    }
}

/// Describes the version's files in a service's writable binds, whose paths stay the same.
fn seed_inputs(model: &Model, service: &Service, mounts: &Mounts) -> Vec<String> {
    let binds = service.volumes.iter().filter_map(|mount| mounts.in_app(model.path_of(mount)?));
    let files = binds.flat_map(|bind| mounts.seeds.files_in(bind));
    files.map(|(_, file)| format!("{} {} {}", file.path, file.sha256, file.executable)).collect()
}

/// Returns the part of a `.env` file on which a variable's value depends. A quoted value may have more lines.
fn dotenv_input(dotenv: &str, name: &str) -> String {
    let lines = Vec::from_iter(dotenv.lines().filter(|line| line.contains(name)));
    let is_open = |line: &&str| ['"', '\''].iter().any(|quote| line.matches(*quote).count() % 2 == 1);
    let is_whole = !lines.iter().any(|line| line.contains(['$', '\\']) || is_open(line));
    if is_whole { lines.join("\n") } else { dotenv.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variables_own_line_counts_unless_it_may_depend_on_others() {
        assert_eq!(dotenv_input("TAG=1\nKEY='a b'\n", "KEY"), "KEY='a b'");
        for dotenv in ["TAG=1\nKEY=${TAG}\n", "KEY='a\nb'\n"] {
            assert_eq!(dotenv_input(dotenv, "KEY"), dotenv);
        }
    }
}
