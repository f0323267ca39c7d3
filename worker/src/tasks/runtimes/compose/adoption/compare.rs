//! Compares a hand-run project's containers and their neighbours with the new model. Changes nothing.

use super::files;
use super::settings::Settings;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::cli::rendered_text;
use crate::tasks::runtimes::compose::container::Container;
use crate::tasks::runtimes::compose::difference::{Comparison, Difference, IMAGE, Kind, REPLICAS};
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use crate::tasks::runtimes::compose::images::has_same_content;
use crate::tasks::runtimes::engine::{Error, PROJECT_LABEL, elements};
use longshore_archive::compose::entries;
use serde_json::Value;
use std::collections::BTreeSet;

/// The engine's whole description of an old container. It holds secrets, and so lacks `Debug`.
pub(super) struct Inspected {
    pub(super) container: Value,
    /// Null if the engine has forgotten the image, as the containerd store does when its tag moves.
    pub(super) image: Value,
}

impl Project {
    pub(super) async fn compare(
        &self,
        launch: &LaunchSpec,
        old: &HandRun,
        (new, copies): (&Adapted, &Copies),
    ) -> Result<Comparison, Error> {
        let mut differences = BTreeSet::from_iter(self.find_neighbours(old, new, copies).await?);
        let mut intended = BTreeSet::new();
        differences.extend(files::find_other_disks(old, copies, &new.mounts.data));
        for container in old.containers.iter().filter(|container| container.is_replica()) {
            if let Some(service) = new.model.services.get(container.service()) {
                let of_mounts =
                    container.mounts.iter().map(|it| files::compare_mount(old, container.service(), it, new));
                for found in of_mounts.chain([self.compare_service(launch, container, new).await?]) {
                    differences.extend(found.differences);
                    intended.extend(found.intended);
                }
                differences.extend(files::find_added_mounts(container, new, launch));
                if old.is_running() && old.count_replicas(container.service()) != service.replicas() {
                    differences.insert(Difference::new(Kind::Setting, REPLICAS, container.service()));
                }
            } else if container.may_run() || !old.is_running() {
                differences.insert(Difference::new(Kind::Service, container.service(), ""));
            }
        }
        // The shop may have turned these off. The container of a job that others wait for may just have been pruned.
        let lasting = new.model.services.iter().filter(|(name, it)| it.replicas() > 0 && !new.model.is_awaited(name));
        let added =
            lasting.filter(|(name, _)| old.is_running() && old.containers.iter().all(|it| it.service() != *name));
        differences.extend(added.map(|(name, _)| Difference::new(Kind::Service, name, "")));
        Ok(Comparison { differences, intended })
    }

    pub(super) async fn inspect(&self, old: &Container) -> Result<Inspected, Error> {
        let container = self.engine.get(&format!("/containers/{}/json", old.id)).call().await?;
        let mut image = match self.engine.image(container["Image"].as_str().unwrap_or_default()).await {
            Err(error) if error.is_not_found() => return Ok(Inspected { container, image: Value::Null }),
            image => image?,
        };
        image["Config"] = self.engine.image_config(&image).await?;
        Ok(Inspected { container, image })
    }

    async fn compare_service(&self, launch: &LaunchSpec, old: &Container, new: &Adapted) -> Result<Comparison, Error> {
        let name = old.service();
        let (service, new_image) = (&new.model.services[name], &new.images[name]);
        let Inspected { container, image } = self.inspect(old).await?;
        let settings = Settings::of_service(service, &new_image["Config"]);
        let mut found = Settings::of_container(&container, &image["Config"]).differences(&settings, name);
        found.retain(|it| !(image.is_null() && settings.is_of_image(it)));
        let rendered = rendered_text(launch);
        let is_deliberate = |name: &str| {
            let Some(value) = settings.variable(name) else { return false };
            let mut lines = rendered.lines().filter_map(|line| line.split_once('='));
            launch.variables.0.get(name) == Some(value)
                || lines.any(|(key, text)| key.trim() == name && text.contains(value))
        };
        let (intended, mut differences): (BTreeSet<_>, BTreeSet<_>) =
            found.into_iter().partition(|it| it.kind == Kind::Variable && is_deliberate(&it.name));
        if container["Image"] != new_image["Id"] && !has_same_content(&image, new_image) {
            differences.insert(Difference::new(Kind::Setting, IMAGE, name));
        }
        let joined = entries(service.get("networks")).filter_map(|(key, _)| new.model.networks.get(key));
        let joined = Vec::from_iter(joined.map(|network| &network.name.0).chain(&service.network_mode));
        let left = old.network_settings.networks.keys().filter(|network| !joined.contains(network));
        differences.extend(left.map(|network| Difference::new(Kind::Network, network, name)));
        Ok(Comparison { differences, intended })
    }

    /// Finds the other containers that would stay behind on the project's data, networks or namespaces.
    async fn find_neighbours(&self, old: &HandRun, new: &Adapted, copies: &Copies) -> Result<Vec<Difference>, Error> {
        let mut left_networks =
            BTreeSet::from_iter(old.containers.iter().flat_map(|it| it.network_settings.networks.keys()));
        let modes = new.model.services.values().filter_map(|service| service.network_mode.as_ref());
        for kept in new.model.networks.values().map(|network| &network.name.0).chain(modes) {
            left_networks.remove(kept);
        }
        let mut differences = Vec::new();
        for listed in elements(&self.engine.get("/containers/json?all=true").call().await?) {
            let Some(other) = self.engine.inspect(listed["Id"].as_str().unwrap_or_default()).await? else { continue };
            // A stopped service may be a job that cron starts. Any other stopped container is a leftover.
            let project = other.label(PROJECT_LABEL);
            if project == Some(&old.name) || project == Some(&self.name) || !(other.may_run() || other.is_replica()) {
                continue;
            }
            let networks = other.network_settings.networks.keys().filter(|name| left_networks.contains(name));
            let mut uses = Vec::from_iter(networks.map(|name| format!("network {name}")));
            for mount in other.mounts.iter().filter(|mount| files::is_left_behind(old, mount, copies, &new.mounts.data))
            {
                uses.push(mount.describe());
            }
            let host = other.host_config.network_mode.strip_prefix("container:");
            let hosts = old.containers.iter().filter(|it| host == Some(&it.id) || host == Some(it.name()));
            uses.extend(hosts.map(|it| format!("the network of {}", it.name())));
            differences.extend(uses.iter().map(|used| Difference::new(Kind::Neighbour, other.name(), used)));
        }
        Ok(differences)
    }
}
