//! Brings a project's containers up to date with its model. A start, a change, a rollback and a boot all do this.

use super::adapt::Adapted;
use super::error::ProjectError;
use super::judge::{Scope, UpError};
use super::model::Model;
use super::{Predecessor, Project, checks, logs};
use crate::clock::boot_ms;
use crate::tasks::runtimes::engine::{Error, PROJECT_LABEL, elements};
use crate::tasks::runtimes::plan::RunPlan;
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::AtomicU64;

/// The options of a volume that say where its data is.
const STORAGE_OPTIONS: [&str; 3] = ["type", "o", "device"];

impl From<ProjectError> for UpError {
    fn from(error: ProjectError) -> Self {
        Self { message: error.to_string(), is_up_to_date: false, obstacles: BTreeMap::new() }
    }
}

impl Project {
    /// Runs `compose up`. That replaces the containers whose definition has changed, and starts all that do not run.
    pub(super) async fn up(&self, plan: &RunPlan, adapted: &Adapted, scope: Scope) -> Result<(), UpError> {
        let model = &adapted.model;
        let arguments = match &scope {
            Scope::WithDependencies(services) => services.iter().map(String::as_str).collect(),
            Scope::Only(services) if services.is_empty() => return Ok(()),
            Scope::Only(services) => ["--no-deps"].into_iter().chain(services.iter().map(String::as_str)).collect(),
            Scope::All | Scope::Anew => {
                self.migrate_engine_volumes(adapted).await?;
                self.clear_outdated(plan, model, &scope).await?;
                vec!["--remove-orphans"]
            }
        };
        adapted.mounts.create()?;
        self.provide_networks(plan, model, &arguments).await?;
        let started = self.call(plan, model, &[&["up", "--detach"], &arguments[..]].concat()).await;
        self.tidy(adapted).await;
        let Err(error) = started else { return Ok(()) };
        let is_up_to_date = self.call(plan, model, &[&["up", "--no-start"], &arguments[..]].concat()).await.is_ok();
        let obstacles = checks::find_obstacles(model, self, Predecessor::Project, None).await.unwrap_or_default();
        let obstacles = obstacles.into_iter().map(|(service, obstacle)| (service, obstacle.to_string())).collect();
        Err(UpError { message: error.to_string(), is_up_to_date, obstacles })
    }

    /// Creates a service's missing containers, and replaces those that were in their namespaces.
    pub(super) async fn create_again(&self, plan: &RunPlan, adapted: &Adapted, name: &str) -> Result<(), ProjectError> {
        let create = async |model: &Model| {
            let followers = model.services.iter().filter(|(_, service)| service.shares_namespace_of(name));
            let arguments = Vec::from_iter(["--no-deps", name].into_iter().chain(followers.map(|(it, _)| it.as_str())));
            self.provide_networks(plan, model, &arguments).await?;
            self.call(plan, model, &[&["up", "--detach"], &arguments[..]].concat()).await
        };
        if create(&adapted.model).await.is_ok() {
            return Ok(());
        }
        // The image may have been pruned with the container.
        create(&self.load(plan, &AtomicU64::default()).await?.model).await
    }

    /// Removes what Compose would stumble over or ignore.
    async fn clear_outdated(&self, plan: &RunPlan, model: &Model, scope: &Scope) -> Result<(), ProjectError> {
        self.engine.remove_project(&self.name).await;
        let outdated = self.outdated_resources(model).await?;
        for container in self.containers().await? {
            let mut others = model.services.iter().filter(|(name, _)| *name != container.service());
            if container.is_hook() || others.any(|(_, other)| other.container_name.as_deref() == Some(container.name()))
            {
                self.engine.stop_for("stop", &container.id, container.grace()).await?;
                self.engine.delete(&format!("/containers/{}?force=true", container.id)).await?;
            }
        }
        if matches!(scope, Scope::Anew) || !outdated.is_empty() {
            let deadline = boot_ms() + self.stop_timeout_ms;
            self.stop_containers(&|| deadline, Some((plan, model))).await?;
            self.take_down(&|| deadline).await?;
        }
        for path in outdated {
            self.engine.delete(&path).await?;
        }
        Ok(())
    }

    /// Returns the paths of the volumes and networks that must be created anew. Fails if the engine would keep one.
    pub(super) async fn outdated_resources(&self, model: &Model) -> Result<Vec<String>, ProjectError> {
        let mut paths = Vec::new();
        for (kind, names) in
            [("volume", self.outdated_volumes(model).await?), ("network", self.outdated_networks(model).await?)]
        {
            for name in names {
                let request = self.engine.get("/containers/json?all=true");
                let users = request.query("filters", &json!({kind: [name]}).to_string()).call().await?;
                if let Some(other) = elements(&users).iter().find(|user| user["Labels"][PROJECT_LABEL] != self.name) {
                    let other = checks::container_name(other);
                    return Err(ProjectError::OutdatedInUse { kind, name, user: other.to_owned() });
                }
                paths.push(format!("/{kind}s/{name}"));
            }
        }
        Ok(paths)
    }

    /// Returns the names of the project's volumes that mount other storage than the model says. Removing such a volume
    /// deletes no data.
    async fn outdated_volumes(&self, model: &Model) -> Result<Vec<String>, Error> {
        let listed = self.engine.list("/volumes", &[self.label()]).await?;
        let mut outdated = Vec::new();
        for volume in elements(&listed["Volumes"]) {
            let options = &volume["Options"];
            if let Some(wanted) = model.volumes.values().find(|it| !it.external && volume["Name"] == it.name.0)
                && volume["Driver"] == "local"
                && options["device"].is_string()
                && STORAGE_OPTIONS
                    .iter()
                    .any(|key| options[key].as_str() != wanted.driver_opts.get(*key).map(|it| &*it.0))
            {
                outdated.push(wanted.name.0.clone());
            }
        }
        Ok(outdated)
    }

    /// Renames the containers whose replacement Compose has not finished, and removes the content that none mounts.
    async fn tidy(&self, adapted: &Adapted) {
        let Ok(containers) = self.containers().await else { return };
        for container in &containers {
            let fixed = adapted.model.services.get(container.service()).and_then(|it| it.container_name.as_deref());
            if let Some(name) = fixed.filter(|name| container.is_replica() && *name != container.name()) {
                // The engine refuses while the replaced container has that name.
                let _ = self.engine.rename(&container.id, name).await;
            }
        }
        let mounted: Vec<&Path> = containers.iter().flat_map(|it| &it.mounts).map(|mount| &*mount.source).collect();
        if let Err(error) = adapted.mounts.content.remove_unused(&mounted) {
            logs::note(&format!("cannot remove the files of an earlier version: {error}"));
        }
    }
}
