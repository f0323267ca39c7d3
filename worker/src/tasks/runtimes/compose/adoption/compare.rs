//! Compares a hand-run project's containers and their neighbours with the new model. Changes nothing.

use super::files;
use super::settings::Settings;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::cli::rendered_text;
use crate::tasks::runtimes::compose::container::Container;
use crate::tasks::runtimes::compose::difference::{Comparison, Difference, Kind};
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use crate::tasks::runtimes::engine::{Error, PROJECT_LABEL, elements};
use longshore_archive::compose::{entries, items};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Lists the files of a project, separated by commas. Compose 1 leaves them relative.
const FILES_LABEL: &str = "com.docker.compose.project.config_files";
/// The same for those of `--env-file`.
const ENV_FILES_LABEL: &str = "com.docker.compose.project.environment_file";

impl Project {
    pub(super) async fn compare(
        &self,
        launch: &LaunchSpec,
        old: &HandRun,
        (new, copies): (&Adapted, &Copies),
    ) -> Result<Comparison, Error> {
        let new_dir = launch.dir.join(self.project_dir());
        let mut differences = BTreeSet::from_iter(self.find_neighbours(old, new, copies).await?);
        differences.extend(files::find_other_disks(old, copies, &new.mounts.data));
        for container in old.containers.iter().filter(|container| container.is_replica()) {
            if new.model.services.contains_key(container.service()) {
                differences.extend(self.compare_service(launch, container, new).await?);
                differences.extend(files::compare_mounts(old, container, new));
            } else if container.may_run() || !old.is_running() {
                differences.insert(Difference::new(Kind::Service, container.service(), ""));
            }
        }
        // An override may have turned these off. The container of a job may just have been pruned.
        let lasting = new
            .model
            .services
            .iter()
            .filter(|(_, it)| it.replicas() > 0 && it.restart.as_ref().is_some_and(|it| it != "no"));
        let added =
            lasting.filter(|(name, _)| old.is_running() && old.containers.iter().all(|it| it.service() != *name));
        differences.extend(added.map(|(name, _)| Difference::new(Kind::Service, name, "")));
        let mut own_files = self.find_own_files(launch, old, &new_dir).await;
        let has_other_variables = differences.iter().any(|it| it.kind == Kind::Variable);
        if own_files.is_empty() && has_other_variables && has_same_inputs(launch, old, &new_dir) {
            own_files.insert("variables, from the shell that has started the project".to_owned());
        }
        Ok(Comparison { differences, own_files })
    }

    async fn compare_service(
        &self,
        launch: &LaunchSpec,
        old: &Container,
        new: &Adapted,
    ) -> Result<Vec<Difference>, Error> {
        let name = old.service();
        let (service, new_image) = (&new.model.services[name], &new.images[name]);
        let inspected = self.engine.get(&format!("/containers/{}/json", old.id)).call().await?;
        let old_image = match self.engine.image(inspected["Image"].as_str().unwrap_or_default()).await {
            // The containerd store forgets an image whose tag has moved.
            Err(error) if error.is_not_found() => Value::Null,
            image => self.engine.image_config(&image?).await?,
        };
        let settings = Settings::of_service(service, &new_image["Config"]);
        let mut differences = Settings::of_container(&inspected, &old_image).differences(&settings, name);
        differences.retain(|it| !(old_image.is_null() && settings.is_of_image(it)));
        let rendered = rendered_text(launch);
        let is_deliberate = |name: &str| {
            let Some(value) = settings.variable(name) else { return false };
            let mut lines = rendered.lines().filter_map(|line| line.split_once('='));
            launch.variables.0.get(name) == Some(value)
                || lines.any(|(key, text)| key.trim() == name && text.contains(value))
        };
        differences.retain(|it| it.kind != Kind::Variable || !is_deliberate(&it.name));

        let is_same_image =
            inspected["Image"] == new_image["Id"] || inspected["Config"]["Image"] == new.rules[name].image;
        if !is_same_image && service.build.is_none() {
            differences.push(Difference::new(Kind::Setting, "image", name));
        }
        let joined = entries(service.get("networks")).filter_map(|(key, _)| new.model.networks.get(key));
        let joined = Vec::from_iter(joined.map(|network| &network.name.0).chain(&service.network_mode));
        let left = old.network_settings.networks.keys().filter(|network| !joined.contains(network));
        differences.extend(left.map(|network| Difference::new(Kind::Network, network, name)));
        Ok(differences)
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

    /// Names the files, besides its first Compose file, from which the old project has settings that the app lacks.
    async fn find_own_files(&self, launch: &LaunchSpec, old: &HandRun, new_dir: &Path) -> BTreeSet<String> {
        let Some(dir) = old.working_dir() else { return BTreeSet::new() };
        let compose_files = labelled_files(old, FILES_LABEL);
        let mut files = labelled_files(old, ENV_FILES_LABEL);
        files.push(dir.join(".env"));
        let mut unknown = None;
        if let Some(model) = self.read_uninterpolated(launch, dir, &compose_files).await {
            let env_files = entries(&model["services"]).flat_map(|(_, service)| items(&service["env_file"]));
            files.extend(env_files.filter_map(|file| file["path"].as_str().or(file.as_str())).map(|it| dir.join(it)));
        } else {
            let may_have_one = |file: &&PathBuf| fs::read_to_string(file).is_ok_and(|text| text.contains("env_file"));
            unknown = compose_files.iter().find(may_have_one).map(|_| "`env_file`".to_owned());
        }
        files.retain(|file| file.exists() || file.to_string_lossy().contains('$'));
        files.extend(compose_files.into_iter().skip(1));
        let is_own = |file: &&PathBuf| !file.strip_prefix(dir).is_ok_and(|it| files::is_equal(file, &new_dir.join(it)));
        files.iter().filter(is_own).map(|file| old.name_path(file)).chain(unknown).collect()
    }
}

fn labelled_files(old: &HandRun, label: &str) -> Vec<PathBuf> {
    let lists = old.containers.iter().filter_map(|container| container.label(label));
    let longest = lists.max_by_key(|list| list.len()).unwrap_or_default();
    longest.split(',').filter(|file| !file.is_empty()).filter_map(|file| Some(old.working_dir()?.join(file))).collect()
}

/// Whether the app has the old project's Compose file and `.env`, and sets none of that file's variables. Blocks.
fn has_same_inputs(launch: &LaunchSpec, old: &HandRun, new_dir: &Path) -> bool {
    let Some(file) = labelled_files(old, FILES_LABEL).into_iter().next() else { return false };
    let is_same = |old: &Path| fs::read(old).ok() == old.file_name().and_then(|it| fs::read(new_dir.join(it)).ok());
    is_same(&file)
        && is_same(&file.with_file_name(".env"))
        && fs::read_to_string(file).is_ok_and(|text| !launch.variables.0.keys().any(|name| text.contains(name)))
}
