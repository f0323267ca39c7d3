//! Compares a hand-run project's containers and their neighbours with the new model. Each difference comes with what
//! would keep it, so a refusal and an import cannot disagree. Changes neither project.

use super::defaults::Defaults;
use super::mounts::{OldMount, find_added_mounts};
use super::networks::Networks;
use super::settings::{Change, Inspected, Settings};
use super::{declared, fields, files, spelling};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::cli::rendered_text;
use crate::tasks::runtimes::compose::container::Container;
use crate::tasks::runtimes::compose::difference::{Comparison, Difference, Kind, Remedy};
use crate::tasks::runtimes::compose::error::ProjectError;
use crate::tasks::runtimes::compose::hand_run::{Copies, HandRun};
use crate::tasks::runtimes::compose::images::has_same_content;
use crate::tasks::runtimes::compose::model::Model;
use crate::tasks::runtimes::engine::{Error, PROJECT_LABEL, elements};
use longshore_archive::Dotenv;
use longshore_wire::adoption::Edit;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

/// The last version of the engine's API that tells a chosen MAC address from an assigned one.
const LAST_API_WITH_MAC_ADDRESS: u32 = 51;
/// The profile of the services that a site does not run. Compose 2.26 cannot remove an entry of `depends_on`.
const UNUSED_PROFILE: &str = "not-at-this-site";

impl Project {
    /// Returns the differences that `adopt_accept` does not name.
    pub(super) async fn compare(
        &self,
        launch: &LaunchSpec,
        old: &HandRun,
        (new, copies): (&Adapted, &Copies),
    ) -> Result<Comparison, ProjectError> {
        let mut found = Comparison::default();
        let neighbours = self.find_neighbours(old, new, copies).await?;
        for difference in neighbours.into_iter().chain(files::find_other_disks(old, copies, &new.mounts.data)) {
            found.add_unimportable(difference);
        }
        let services = Services {
            project: self,
            launch,
            declared: old.read_files(self).await.and_then(|json| Model::parse(json).ok()),
            old,
            new,
            networks: Networks { old, new: &new.model, existing: self.engine.get("/networks").call().await? },
            project_dir: launch.dir.join(self.project_dir()),
        };
        let mut defaults = Defaults::new(&self.engine, launch, new);
        for container in old.containers.iter().filter(|container| container.is_replica()) {
            if new.model.services.contains_key(container.service()) {
                services.compare(container, &self.inspect((old, new), container, &mut defaults).await?, &mut found);
                self.compare_copied_files(launch, (container, new), &mut found).await?;
            } else if container.may_run() || !old.is_running() {
                let remedies = services.add(container, &self.inspect((old, new), container, &mut defaults).await?);
                found.add(Difference::new(Kind::Service, container.service(), ""), remedies);
            }
        }
        if old.is_running() {
            services.find_additions(&mut found);
        }
        found.remove_accepted(&self.adopt_accept);
        Ok(found)
    }

    /// Returns the value that the flow's `env` gives a variable.
    pub(super) fn flow_value<'a>(&self, launch: &'a LaunchSpec, variable: &str) -> Option<&'a String> {
        launch.variables.0.get(variable).filter(|_| !self.recovered.contains(variable))
    }

    async fn inspect(
        &self,
        (old, new): (&HandRun, &Adapted),
        container: &Container,
        defaults: &mut Defaults<'_>,
    ) -> Result<Inspected, Error> {
        let (path, container_service) = (format!("/containers/{}/json", container.id), container.service());
        let mut container = self.engine.get(&path).call().await?;
        if !spelling::is_on_podman(&container) {
            let version = self.engine.get("/version").call().await?;
            let minor = version["ApiVersion"].as_str().and_then(|it| it.strip_prefix("1.")?.parse().ok());
            let minor = minor.unwrap_or(u32::MAX).min(LAST_API_WITH_MAC_ADDRESS);
            let mut earlier = self.engine.get(&format!("/v1.{minor}{path}")).call().await?;
            container["Config"]["MacAddress"] = earlier["Config"]["MacAddress"].take();
        }
        // Compose may name the service whose namespace a container shares, and the engine names its container.
        let service = new.model.services.get(container_service).map(|service| json!(service)).unwrap_or_default();
        for (name, key) in [("IpcMode", "ipc"), ("NetworkMode", "network_mode"), ("PidMode", "pid")] {
            let mode = &mut container["HostConfig"][name];
            if let Some(host) = old.containers.iter().find(|host| *mode == format!("container:{}", host.id))
                && !service[key].as_str().is_some_and(|mode| mode.starts_with("container:"))
            {
                *mode = json!(format!("service:{}", host.service()));
            }
        }
        let defaults = defaults.of(&container).await?;
        let mut image = match self.engine.image(container["Image"].as_str().unwrap_or_default()).await {
            Err(error) if error.is_not_found() => return Ok(Inspected { container, image: Value::Null, defaults }),
            image => image?,
        };
        image["Config"] = self.engine.image_config(&image).await?;
        Ok(Inspected { container, image, defaults })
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

/// The services of both projects. Its methods block.
struct Services<'a> {
    project: &'a Project,
    launch: &'a LaunchSpec,
    /// The old project as its files have it, if they are still on the machine.
    declared: Option<Model>,
    old: &'a HandRun,
    new: &'a Adapted,
    networks: Networks<'a>,
    /// The directory to which the paths of the app's project are relative.
    project_dir: PathBuf,
}

impl Services<'_> {
    /// Compares a container with its service in the app.
    fn compare(&self, container: &Container, inspected: &Inspected, found: &mut Comparison) {
        let name = container.service();
        let (service, image) = (&self.new.model.services[name], &self.new.images[name]);
        self.compare_mounts(container, found);
        self.compare_settings(container, inspected, found);
        for difference in find_added_mounts(container, self.new, self.launch) {
            found.add_unimportable(difference);
        }
        // Later versions must still reach a site, so it keeps no image.
        if inspected.container["Image"] != image["Id"] && !has_same_content(&inspected.image, image) {
            found.add_unimportable(Difference::new(Kind::Setting, "image", name));
        }
        if self.old.is_running() && self.old.count_replicas(name) != service.replicas() {
            found.add(Difference::new(Kind::Setting, "replicas", name), [self.replicas_edit(name)]);
        }
    }

    fn compare_mounts(&self, container: &Container, found: &mut Comparison) {
        let (old, new, project_dir) = (self.old, self.new, self.project_dir.as_path());
        for mount in &container.mounts {
            OldMount { old, new, project_dir, service: container.service(), mount }.compare(found);
        }
    }

    fn compare_settings(&self, container: &Container, old: &Inspected, found: &mut Comparison) {
        let name = container.service();
        let mut service = self.new.model.services.get(name).map(spelling::service).unwrap_or_default();
        self.read_seccomp_profile(&mut service);
        let service = &service;
        for difference in declared::compare(name, &old.container, self.declared.as_ref(), &self.new.model) {
            found.add_unimportable(difference);
        }
        // Podman has many fields of its own, which it fills with defaults.
        if !spelling::is_on_podman(&old.container) {
            for field in fields::find_unknown(&old.container, &old.defaults["Bare"]) {
                found.add_unimportable(Difference::new(Kind::Setting, field, name));
            }
        }
        let image = self.new.images.get(name).unwrap_or(&Value::Null);
        let network_edits = &self.networks.keep(name, &old.container);
        for network in self.networks.find_left(container) {
            found.add(Difference::new(Kind::Network, network, name), network_edits.clone());
        }
        let (rendered, dotenv) = (rendered_text(self.launch), Dotenv::read(&self.project_dir).unwrap_or_default());
        for Change { difference, edits } in (Settings { name, old, service, image, network_edits }).compare() {
            let (is_variable, variable) = (difference.kind == Kind::Variable, difference.name.as_str());
            if is_variable && self.is_intended(variable, &service["environment"][variable], &rendered) {
                found.intended.insert(difference);
            } else if is_variable && edits.iter().any(|edit| edit.value.is_null()) && dotenv.defines(variable) {
                // A variable without a value would get that of `.env`.
                let entry = format!("{name}:{variable}");
                found.add(difference, [Remedy::Accept(entry)]);
            } else {
                found.add(difference, edits);
            }
        }
    }

    /// Replaces the path of a seccomp profile by its content, as Compose does.
    fn read_seccomp_profile(&self, service: &mut Value) {
        for option in service.get_mut("security_opt").and_then(Value::as_array_mut).into_iter().flatten() {
            let path = option.as_str().and_then(|it| it.strip_prefix("seccomp")?.get(1..));
            if let Some(profile) = path.and_then(|path| std::fs::read_to_string(self.project_dir.join(path)).ok()) {
                *option = json!(format!("seccomp={profile}"));
            }
        }
    }

    /// Whether a variable has this value from `app.toml`: by its `env`, or by a file that it renders.
    fn is_intended(&self, variable: &str, value: &Value, rendered: &str) -> bool {
        let Some(value) = value.as_str() else { return false };
        let mut lines = rendered.lines().filter_map(|line| line.split_once('='));
        self.project.flow_value(self.launch, variable).is_some_and(|it| it == value)
            || lines.any(|(key, text)| key.trim() == variable && text.contains(value))
    }

    fn replicas_edit(&self, name: &str) -> Edit {
        let has_scale = self.new.model.services.get(name).is_some_and(|service| !service.get("scale").is_null());
        let path: &[&str] =
            if has_scale { &["services", name, "scale"] } else { &["services", name, "deploy", "replicas"] };
        Edit::merge(path, json!(self.old.count_replicas(name)))
    }

    /// Returns what gives the app a service that only the old project has: its differences from no service, and what no
    /// comparison covers.
    fn add(&self, container: &Container, inspected: &Inspected) -> Vec<Remedy> {
        let name = container.service();
        let mut own = Comparison::default();
        self.compare_mounts(container, &mut own);
        own.remove_accepted(&self.project.adopt_accept);
        self.compare_settings(container, inspected, &mut own);
        let key = |key, value| Edit::merge(&["services", name, key], value);
        let mut edits = vec![key("image", json!(container.config.image))];
        if !["-", "_"].iter().any(|it| container.name().starts_with(&format!("{}{it}{name}{it}", self.old.name))) {
            edits.push(key("container_name", json!(container.name())));
        }
        let condition = |service| {
            let condition = if container.awaits_health_of(service) { "service_healthy" } else { "service_started" };
            (service, json!({"condition": condition}))
        };
        let services = self.old.containers.iter().map(Container::service);
        let dependencies = BTreeMap::from_iter(services.filter(|it| container.depends_on(it)).map(condition));
        if !dependencies.is_empty() {
            edits.push(key("depends_on", json!(dependencies)));
        }
        if self.old.count_replicas(name) > 1 {
            edits.push(self.replicas_edit(name));
        }
        own.into_remedies().chain(edits.into_iter().map(Remedy::from)).collect()
    }

    /// Finds the services that only the app has. The shop may have turned them off.
    fn find_additions(&self, found: &mut Comparison) {
        let model = &self.new.model;
        let has_container = |service: &str| self.old.containers.iter().any(|it| it.service() == service);
        for (name, service) in &model.services {
            // The container of a job that others wait for may just have been pruned.
            if has_container(name) || service.replicas() == 0 || model.is_awaited(name) {
                continue;
            }
            let difference = Difference::new(Kind::Service, name, "");
            // So may that of any other job, which must still run with later versions.
            if !self.new.rules[name].is_lasting() {
                found.add_unimportable(difference);
                continue;
            }
            let mut edits = vec![Edit::replace(&["services", name, "profiles"], json!([UNUSED_PROFILE]))];
            for (dependent, service) in model.services.iter().filter(|(dependent, _)| has_container(dependent)) {
                if let Some(dependency) = service.depends_on.get(name) {
                    let optional = json!({"condition": dependency.condition, "required": false});
                    edits.push(Edit::merge(&["services", dependent, "depends_on", name], optional));
                }
            }
            found.add(difference, edits);
        }
    }
}
