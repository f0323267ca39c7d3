//! Finds other projects on the machine that use the same volumes.

use super::Project;
use super::container::{MountPoint, Policy, SERVICE_LABEL};
use super::error::ProjectError;
use super::model::{Labels, Model, Mount};
use crate::tasks::runtimes::engine::{Engine, Error, PROJECT_LABEL, WORKER_LABEL};
use longshore_archive::compose::is_system_path;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The label of a container with the `name`s of its volumes, separated by commas. The volumes themselves have others.
pub(super) const VOLUME_NAMES_LABEL: &str = "longshore.volumes";

/// A container in the engine's list.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(super) struct Listed {
    id: String,
    names: Vec<String>,
    labels: Labels,
    pub(super) mounts: Vec<MountPoint>,
}

impl Listed {
    pub(super) fn project(&self) -> Option<&str> {
        self.labels.get(PROJECT_LABEL).map(String::as_str)
    }

    pub(super) fn service(&self) -> &str {
        self.labels.get(SERVICE_LABEL).map_or("", String::as_str)
    }

    pub(super) fn is_hand_run(&self) -> bool {
        !self.labels.contains_key(WORKER_LABEL)
    }

    fn name(&self) -> &str {
        self.names.first().map_or("", |name| name.trim_start_matches('/'))
    }

    /// Names the storage of `mount` if this container writes it too. Two tasks may share a directory on purpose.
    fn shared_with(&self, model: &Model, mount: &Mount) -> Option<String> {
        let mut written = self.mounts.iter().filter(|it| it.is_writable);
        let volume = model.volume_of(mount).map(|volume| &volume.name.0);
        if let Some(name) = volume.filter(|name| written.clone().any(|it| it.name == **name)) {
            return Some(format!("volume {name}"));
        }
        let dir = model.path_of(mount).filter(|path| self.is_hand_run() && path.is_dir() && !is_system_path(path))?;
        written.any(|it| it.source == dir).then(|| dir.display().to_string())
    }
}

impl Engine {
    /// Lists the containers of all Compose projects.
    pub(super) async fn list_projects(&self) -> Result<Vec<Listed>, Error> {
        let filters = serde_json::json!({"label": [PROJECT_LABEL]}).to_string();
        let listed: Option<_> = self.get("/containers/json?all=true").query("filters", &filters).call_as().await?;
        Ok(listed.unwrap_or_default())
    }
}

impl Project {
    /// Fails if a service would write the storage of another project's service of the same name, as a second database
    /// would. `adopted` is the project that will have stopped by then.
    pub(super) async fn check_writers(&self, model: &Model, adopted: Option<&str>) -> Result<(), ProjectError> {
        let mut others = self.engine.list_projects().await?;
        others.retain(|other| other.project() != Some(&self.name) && other.project() != adopted);
        for (service, mount) in model.mounts().filter(|(_, mount)| !mount.read_only) {
            for other in others.iter().filter(|other| other.service() == service) {
                let Some(storage) = other.shared_with(model, mount) else { continue };
                let Some(container) = self.engine.inspect(&other.id).await? else { continue };
                if container.may_run() || container.host_config.restart_policy.name == Policy::Always {
                    let advice = match other.project().filter(|_| other.is_hand_run()) {
                        Some(project) => {
                            format!("remove it, set adopt = \"{project}\", or if both may, rename the service")
                        }
                        None => "if both may, rename one of the services".to_owned(),
                    };
                    return Err(ProjectError::SecondWriter { container: other.name().to_owned(), storage, advice }
                        .in_service(service));
                }
            }
        }
        Ok(())
    }

    /// Warns of each of these volume names that another project has too. By hand, the two would share its data.
    pub(super) fn shared_name_warnings(&self, names: &BTreeMap<String, String>, containers: &[Listed]) -> Vec<String> {
        let has_name = |other: &Listed, name: &str| {
            let mut labelled = other.labels.get(VOLUME_NAMES_LABEL).into_iter().flat_map(|names| names.split(','));
            labelled.any(|it| it == name) || other.mounts.iter().any(|mount| mount.name == name)
        };
        let others =
            containers.iter().filter(|it| it.project() != Some(&self.name) && it.project() != self.adopt.as_deref());
        let warn = |name: &String| {
            let project = others.clone().find(|other| has_name(other, name))?.project()?;
            Some(format!(
                "project '{project}' has a volume named {name} too, but the two share no data unless it is `external`"
            ))
        };
        names.values().filter_map(warn).collect()
    }
}
