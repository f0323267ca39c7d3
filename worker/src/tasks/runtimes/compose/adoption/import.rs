//! Describes the site directory with which the app would equal a hand-run project, for `app import`. Changes nothing.

use super::compare::Inspected;
use super::settings::Settings;
use super::{Adoption, files, keys, unrecorded};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::compose::Project;
use crate::tasks::runtimes::compose::adapt::Adapted;
use crate::tasks::runtimes::compose::container::{Container, MountPoint};
use crate::tasks::runtimes::compose::difference::{Difference, Kind, REPLICAS};
use crate::tasks::runtimes::compose::error::ProjectError;
use crate::tasks::runtimes::compose::hand_run::HandRun;
use crate::tasks::runtimes::compose::origin::NETWORK_KEY_LABEL;
use crate::tasks::runtimes::engine::PROJECT_LABEL;
use crate::tasks::runtimes::plan::RunPlan;
use longshore_archive::compose::{entries, items};
use longshore_archive::site::SITE_FILE;
use longshore_wire::adoption::{Edit, Import, MAX_IMPORT_BYTES, MountedFile};
use longshore_wire::settings::FilePermissions;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::atomic::AtomicU64;

/// The engine names an anonymous volume by a hash of this length.
const ANONYMOUS_NAME_BYTES: usize = 64;
/// The engine's own networks, which Compose selects by `network_mode`.
const NETWORK_MODES: [&str; 3] = ["bridge", "host", "none"];

impl Project {
    /// Compares the project that the task would adopt with the app. The site's own Compose file is left out, so that the
    /// result can take its place. An error has become a message without secrets.
    pub(crate) async fn import(&self, plan: &RunPlan) -> Result<Import, String> {
        let mut plain = self.clone();
        plain.files.pop_if(|file| file == SITE_FILE);
        let import = async {
            let is_adopting = Adoption::read(&self.dir).map_err(unrecorded)?.is_some();
            let Some(old) = self.find_adoptee(&plan.launch).await?.filter(|_| !is_adopting) else {
                return Ok(Import { has_adopted: is_adopting || self.has_adopted(), ..Import::default() });
            };
            let (new, activated) = plain.load_as_run(plan, &old).await?;
            let mut import = plain.describe_site(&plan.launch, &old, &new).await?;
            let path = |service: String| vec!["services".to_owned(), service, "profiles".to_owned()];
            import.edits.extend(activated.into_iter().map(|it| Edit {
                path: path(it),
                value: Value::Null,
                replaces: true,
            }));
            Ok::<_, ProjectError>(import)
        };
        Box::pin(import).await.map_err(|error| self.redact(&plan.launch, error.to_string()))
    }

    /// Loads the project with those services of inactive profiles that the old project runs, and names them.
    async fn load_as_run(&self, plan: &RunPlan, old: &HandRun) -> Result<(Adapted, Vec<String>), ProjectError> {
        let progress = AtomicU64::default();
        let active = self.load_leniently(plan, &progress).await?;
        let runs = old.containers.iter().filter(|it| it.is_replica() && (it.may_run() || !old.is_running()));
        let others = Vec::from_iter(runs.filter(|it| !active.model.services.contains_key(it.service())));
        if others.is_empty() {
            return Ok((active, Vec::new()));
        }
        let (mut model, _) = Self { has_all_profiles: true, ..self.clone() }.interpolate(&plan.launch).await?;
        let mut activated = Vec::new();
        model.services.retain(|name, service| {
            let Some(container) = others.iter().find(|it| it.service() == name) else {
                return active.model.services.contains_key(name);
            };
            // An app without site directories builds only the active services.
            if service.build.take().is_some() && self.image_file(&plan.launch, name).is_none() {
                (service.image.0, service.pull_policy) = (container.config.image.clone(), "never".to_owned());
            }
            activated.push(name.clone());
            true
        });
        Ok((self.adapt(plan, model, &progress).await?, activated))
    }

    async fn describe_site(&self, launch: &LaunchSpec, old: &HandRun, new: &Adapted) -> Result<Import, ProjectError> {
        let copies = old.find_copies(new, self.project_dir())?;
        let mut differences = self.compare(launch, old, (new, &copies)).await?.differences;
        differences.retain(|it| !it.is_accepted(&self.adopt_accept));
        let mut site = Site { project: self, launch, old, new, edits: BTreeMap::new(), import: Import::default() };
        site.import.project = Some(old.name.clone());
        site.import.left.extend(differences.iter().filter(|it| !it.is_importable()).map(Difference::accept_entry));
        let mut services = BTreeMap::new();
        for container in old.containers.iter().filter(|container| container.is_replica()) {
            services.entry(container.service()).or_insert(container);
        }
        for difference in differences.iter().filter(|it| it.kind == Kind::Service) {
            match new.rules.get(&difference.name) {
                Some(rules) if rules.is_lasting() => site.remove_service(&difference.name),
                // A job whose container was pruned must still run with later versions.
                Some(_) => drop(site.import.left.insert(difference.accept_entry())),
                None => {}
            }
        }
        for (name, container) in services {
            let inspected = self.inspect(container).await?;
            let mut own =
                Vec::from_iter(differences.iter().filter(|it| it.context == name && it.is_importable()).cloned());
            if differences.contains(&Difference::new(Kind::Service, name, "")) {
                site.add_service(container, &inspected.container);
                own = Settings::of_container(&inspected.container, &inspected.image["Config"])
                    .differences(&Settings::default(), name);
                own.push(Difference::new(Kind::Network, "", name));
                own.extend((old.count_replicas(name) > 1).then(|| Difference::new(Kind::Setting, REPLICAS, name)));
                site.import.left.extend(own.extract_if(.., |it| !it.is_importable()).map(|it| it.accept_entry()));
            } else if !new.model.services.contains_key(name) {
                continue;
            }
            site.keep_settings(name, &inspected, &own).await?;
            container.mounts.iter().try_for_each(|mount| site.keep_mount(name, mount))?;
        }
        Ok(Import { edits: site.edits.into_values().collect(), ..site.import })
    }
}

/// The description of a site directory, while it is put together.
struct Site<'a> {
    project: &'a Project,
    launch: &'a LaunchSpec,
    old: &'a HandRun,
    new: &'a Adapted,
    edits: BTreeMap<Vec<String>, Edit>,
    import: Import,
}

impl Site<'_> {
    fn edit(&mut self, path: &[&str], value: Value, replaces: bool) {
        let path = Vec::from_iter(path.iter().map(|key| (*key).to_owned()));
        self.edits.insert(path.clone(), Edit { path, value, replaces });
    }

    /// Returns a service of the app, or null.
    fn service(&self, name: &str) -> Value {
        serde_json::to_value(self.new.model.services.get(name)).expect("a model has only strings as keys")
    }

    fn remove_service(&mut self, name: &str) {
        self.edit(&["services", name], Value::Null, true);
        let has_container = |service: &str| self.old.containers.iter().any(|it| it.service() == service);
        let dependents = self.new.model.services.iter().filter(|(_, it)| it.depends_on.contains_key(name));
        for dependent in Vec::from_iter(dependents.map(|(it, _)| it.as_str()).filter(|it| has_container(it))) {
            self.edit(&["services", dependent, "depends_on", name], Value::Null, true);
        }
    }

    /// Adds what no comparison covers to a service that only the old project has.
    fn add_service(&mut self, container: &Container, inspected: &Value) {
        let (name, host) = (container.service(), &inspected["HostConfig"]);
        let is_default_name =
            ["-", "_"].iter().any(|it| container.name().starts_with(&format!("{}{it}{name}{it}", self.old.name)));
        let is_kept = |service: &&str| container.depends_on(service);
        let condition = |service| {
            let condition = if container.awaits_health_of(service) { "service_healthy" } else { "service_started" };
            (service, json!({"condition": condition}))
        };
        let dependencies =
            BTreeMap::from_iter(self.old.containers.iter().map(Container::service).filter(is_kept).map(condition));
        let limit = |it: &Value| (keys::text(&it["Name"]), json!({"soft": it["Soft"], "hard": it["Hard"]}));
        let ulimits =
            BTreeMap::from_iter(items(&host["Ulimits"]).iter().filter(|_| !keys::is_on_podman(inspected)).map(limit));
        for (key, value) in [
            ("ulimits", json!((!ulimits.is_empty()).then_some(ulimits))),
            ("image", inspected["Config"]["Image"].clone()),
            ("init", json!((host["Init"] == true).then_some(true))),
            ("container_name", json!((!is_default_name).then(|| container.name()))),
            ("depends_on", json!((!dependencies.is_empty()).then_some(dependencies))),
        ] {
            if !value.is_null() {
                self.edit(&["services", name, key], value, false);
            }
        }
    }

    /// Gives a service the old container's value of each setting that differs.
    async fn keep_settings(
        &mut self,
        name: &str,
        old: &Inspected,
        differences: &[Difference],
    ) -> Result<(), ProjectError> {
        let (service, container) = (self.service(name), &old.container);
        let mut old_values = BTreeMap::from_iter(keys::settings(container));
        old_values.insert(REPLICAS, json!(self.old.count_replicas(name)));
        let mut keeps_networks = false;
        for Difference { kind, name: key, .. } in differences {
            match (kind, key.as_str()) {
                (Kind::Variable, _) => {
                    let value = keys::variables(&container["Config"]).find(|(it, _)| it == key).map(|(_, it)| it);
                    // A variable without a value is unset, unless `.env` has one.
                    if value.is_none() && self.is_in_dotenv(key) {
                        self.import.left.insert(format!("{name}:{key}"));
                    } else {
                        self.edit(&["services", name, "environment", key], json!(value), false);
                    }
                }
                (Kind::Label, _) => {
                    self.edit(&["services", name, "labels", key], container["Config"]["Labels"][key].clone(), false);
                }
                (Kind::Port, _) => self.keep_list(name, "ports", keys::ports(container), &keys::ports_of(&service)),
                (Kind::Device, _) => {
                    self.keep_list(name, "devices", keys::devices(container), &keys::devices_of(&service))
                }
                (Kind::Network, _) | (Kind::Setting, "aliases" | "ipv4_address" | "network_mode") => {
                    keeps_networks = true
                }
                (Kind::Setting, _) => {
                    let value = old_values.get(key.as_str()).cloned().unwrap_or_default();
                    let path = keys::path_in(&service, key);
                    if key == "healthcheck" && service[key].is_null() {
                        keys::health_timing(container)
                            .for_each(|(it, value)| self.edit(&["services", name, key, it], value, false));
                    }
                    let is_merged = (value.is_array() || value.is_object()) && !keys::is_command(key);
                    let replaces = value.is_null() || (is_merged && !service[key].is_null());
                    self.edit(&[&["services", name], &path[..]].concat(), value, replaces);
                }
                _ => {}
            }
        }
        if keeps_networks { self.keep_networks(name, container).await } else { Ok(()) }
    }

    fn is_in_dotenv(&self, variable: &str) -> bool {
        let dotenv = fs::read_to_string(self.launch.dir.join(self.project.project_dir()).join(".env"));
        let names =
            |line: &str| line.split(['=', ':']).next().and_then(|it| it.split_whitespace().last()) == Some(variable);
        dotenv.is_ok_and(|text| {
            text.trim_start_matches('\u{feff}').lines().any(|line| !line.starts_with('#') && names(line))
        })
    }

    /// Adds to the app's list if that is enough, so that the site also gets what later versions add.
    fn keep_list(&mut self, service: &str, key: &str, mut old: Vec<String>, new: &[String]) {
        let replaces = new.iter().any(|item| !old.contains(item));
        old.retain(|item| replaces || !new.contains(item));
        self.edit(&["services", service, key], json!(old), replaces);
    }

    /// Lists all networks of a container, because naming any takes a service off the default network.
    async fn keep_networks(&mut self, service: &str, container: &Value) -> Result<(), ProjectError> {
        let mode = container["HostConfig"]["NetworkMode"].as_str().unwrap_or_default();
        let host = self.old.containers.iter().find(|it| mode.strip_prefix("container:") == Some(&it.id));
        if host.is_some() || NETWORK_MODES.contains(&mode) {
            let mode = host.map_or_else(|| mode.to_owned(), |host| format!("service:{}", host.service()));
            self.edit(&["services", service, "network_mode"], json!(mode), false);
            self.edit(&["services", service, "networks"], Value::Null, true);
            return Ok(());
        }
        if !self.service(service)["network_mode"].is_null() {
            self.edit(&["services", service, "network_mode"], Value::Null, true);
        }
        for (name, endpoint) in entries(&container["NetworkSettings"]["Networks"]) {
            let network = self.project.engine.get(&format!("/networks/{name}")).call().await?;
            let own_key = network["Labels"][NETWORK_KEY_LABEL]
                .as_str()
                .filter(|_| network["Labels"][PROJECT_LABEL] == self.old.name);
            let in_app = self.new.model.networks.iter().find(|(_, it)| it.name.0 == *name).map(|(key, _)| key.as_str());
            let (key, attachment) = (in_app.or(own_key).unwrap_or(name), keys::attachment(container, endpoint));
            if own_key.is_none() || network["Driver"] != "bridge" {
                if in_app.is_none() {
                    self.edit(&["networks", key], json!({"name": name, "external": true}), false);
                }
            } else {
                let mut definition = json!({});
                if network["Internal"] == true {
                    definition["internal"] = json!(true);
                }
                if !attachment["ipv4_address"].is_null() {
                    let subnets = items(&network["IPAM"]["Config"]).iter().map(|it| json!({"subnet": it["Subnet"]}));
                    definition["ipam"] = json!({"config": Value::from_iter(subnets)});
                }
                let has_subnets = self.new.model.networks.get(key).is_some_and(|it| it.subnets().next().is_some());
                let is_missing = !self.new.model.networks.contains_key(key) && key != "default";
                if (!definition["ipam"].is_null() && !has_subnets)
                    || (is_missing && !self.edits.contains_key(&["networks".to_owned(), key.to_owned()][..]))
                {
                    self.edit(&["networks", key], definition, false);
                }
            }
            self.edit(&["services", service, "networks", key], attachment, false);
        }
        Ok(())
    }

    /// Gives a service an old mount, or the files in it that differ. Blocks.
    fn keep_mount(&mut self, service: &str, mount: &MountPoint) -> Result<(), ProjectError> {
        let differences = files::compare_mount(self.old, service, mount, self.new).differences;
        for difference in differences.iter().filter(|it| !it.is_accepted(&self.project.adopt_accept)) {
            let source = self.new.model.source_at(service, &mount.destination);
            let in_app = source.and_then(|it| self.new.mounts.content.source_of(it)).map(|(path, _)| path.as_path());
            match (difference.kind, in_app) {
                (Kind::Mount, _) => self.add_mount(service, mount)?,
                (Kind::File | Kind::Permissions, Some(in_app)) => {
                    let named = self.old.working_dir().unwrap_or(Path::new("/")).join(&difference.name);
                    let unequal =
                        files::find_unequal(&mount.source, in_app).into_iter().filter(|it| it.starts_with(&named));
                    let paths =
                        if difference.kind == Kind::File { unequal.collect() } else { vec![mount.source.clone()] };
                    paths.iter().try_for_each(|path| self.add_files(service, mount, path, in_app))?;
                }
                _ => drop(self.import.left.insert(difference.accept_entry())),
            }
        }
        Ok(())
    }

    fn add_mount(&mut self, service: &str, mount: &MountPoint) -> Result<(), ProjectError> {
        let source = self.old.name_path(&mount.source);
        let mut item = json!({"type": "bind", "source": source, "target": mount.destination});
        if !mount.name.is_empty() {
            let key = self.old.volume_key(&mount.name);
            let is_anonymous = key.is_none() && mount.name.len() == ANONYMOUS_NAME_BYTES;
            item = json!({"type": "volume", "target": mount.destination});
            if !is_anonymous {
                item["source"] = json!(key.unwrap_or(&mount.name));
            }
            if !is_anonymous && !self.new.model.volumes.contains_key(key.unwrap_or(&mount.name)) {
                // Its options may hold a password, so it stays as it is.
                let is_plain = key.is_some() && !self.old.has_options(&mount.name);
                let definition = if is_plain { json!({}) } else { json!({"external": true, "name": mount.name}) };
                self.edit(&["volumes", key.unwrap_or(&mount.name)], definition, false);
            }
        } else if let Some(relative) = source.strip_prefix("./") {
            // What a service may write is data, which the adoption copies.
            let mut all = self.old.containers.iter().flat_map(|container| &container.mounts);
            if !all.any(|other| other.is_writable && mount.source.starts_with(&other.source)) {
                let in_app = self.launch.dir.join(self.project.project_dir()).join(relative);
                for path in files::find_unequal(&mount.source, &in_app) {
                    self.add_files(service, mount, &path, &in_app)?;
                }
            }
        }
        if !mount.is_writable {
            item["read_only"] = json!(true);
        }
        let path = ["services", service, "volumes"];
        let earlier = self.edits.get(&path.map(str::to_owned)[..]).map(|edit| items(&edit.value).to_vec());
        self.edit(&path, earlier.into_iter().flatten().chain([item]).collect(), false);
        Ok(())
    }

    /// Adds the file at `path`, or all files below it. `in_app` is what the app has in place of the whole mount.
    fn add_files(&mut self, service: &str, mount: &MountPoint, path: &Path, in_app: &Path) -> Result<(), ProjectError> {
        let name = self.old.name_path(path);
        let unreadable = |error| ProjectError::io(format!("read {name}"), error);
        // A link may lead to any file of the machine, whereas the container resolves it among its own.
        let metadata =
            if path == mount.source { path.metadata() } else { path.symlink_metadata() }.map_err(unreadable)?;
        let children =
            Vec::from_iter(crate::budget::list_dir(path).filter(|it| metadata.is_dir() && !it.ends_with(".git")));
        if !children.is_empty() {
            return children.iter().try_for_each(|child| self.add_files(service, mount, child, in_app));
        }
        let below =
            path.strip_prefix(&mount.source).unwrap_or(path).join(if metadata.is_dir() { ".gitkeep" } else { "" });
        let join = |dir: &Path| dir.components().chain(below.components()).collect::<std::path::PathBuf>();
        let (of_app, target) = (join(in_app), join(&mount.destination));
        let relative = of_app.strip_prefix(&self.launch.dir).ok().and_then(Path::to_str);
        let (Some(relative), true) = (relative, metadata.is_file() || metadata.is_dir()) else {
            self.import.left.insert(name);
            return Ok(());
        };
        let is_equal = metadata.is_file() && files::find_unequal(path, &of_app).is_empty();
        let used: usize = self.import.files.iter().flat_map(|file| &file.content).map(|it| it.len()).sum();
        if !is_equal && metadata.is_file() && metadata.len() > (MAX_IMPORT_BYTES - used) as u64 {
            return Err(ProjectError::TooLargeToImport(name));
        }
        let content = if metadata.is_dir() || is_equal { Vec::new() } else { fs::read(path).map_err(unreadable)? };
        let permissions = FilePermissions {
            mode: Some(metadata.mode() & 0o777),
            uid: Some(metadata.uid()),
            gid: Some(metadata.gid()),
        };
        let file = MountedFile {
            service: service.to_owned(),
            target: target.display().to_string(),
            path: relative.to_owned(),
            content: (!is_equal).then(|| content.into()),
            executable: metadata.is_file() && metadata.mode() & 0o100 != 0,
            private: files::is_private(&metadata).then_some(permissions),
            name,
        };
        if !self.import.files.contains(&file) {
            self.import.files.push(file);
        }
        Ok(())
    }
}
