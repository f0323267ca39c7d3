//! Provides a project's images, and makes the model refer to them by their ids, whatever has become of their tags.

use super::Project;
use super::error::ProjectError;
use super::model::{Model, Service, Text};
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::{Pull, PullPolicy, RegistryLogin, load_image};
use crate::tasks::runtimes::plan::RunPlan;
use longshore_archive::compose::{entries, follows_tag, image_path};
use longshore_archive::registry::{self, DOCKER_HUB};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;

/// What an image gives its containers, besides files and labels. Engines describe it with further keys of their own.
const IMAGE_CONFIG_KEYS: [&str; 9] =
    ["Cmd", "Entrypoint", "Env", "ExposedPorts", "Healthcheck", "StopSignal", "User", "Volumes", "WorkingDir"];

/// The engine's description of each service's image.
pub(super) type Images = BTreeMap<String, Value>;

/// The images that are not in the archive, by name, each with the login for its registry.
pub(super) type Pulls = BTreeMap<String, Option<RegistryLogin>>;

pub(super) struct Provided {
    pub(super) images: Images,
    pub(super) pulls: Pulls,
    pub(super) warnings: Vec<String>,
}

impl Project {
    /// Returns the archive path of a service's image, if the archive has one for this site or for all. Blocks.
    pub(super) fn image_file(&self, launch: &LaunchSpec, service: &str) -> Option<String> {
        let of_site = self.site_dir.iter().map(|dir| format!("{dir}/{service}"));
        let mut paths = of_site.chain([service.to_owned()]).map(|name| image_path(&self.flow, &name));
        paths.find(|path| launch.archive_dir().join(path).is_file())
    }
}

pub(super) async fn provide(
    model: &mut Model,
    project: &Project,
    plan: &RunPlan,
    progress: &AtomicU64,
) -> Result<Provided, ProjectError> {
    let launch = &plan.launch;
    let (engine, archive) = (&project.engine, &launch.archive_dir());
    let has_file = |service: &str| project.image_file(launch, service).is_some();
    let carriers = carriers(model, has_file);
    let only_login = RegistryLogin::find(&launch.variables.0, None)
        .map(|login| assign_login(login, model, &carriers))
        .transpose()?;
    let pins = plan.image_pins.as_ref();
    let requests = requests(model, &pins.map(|pins| pins.pulls.clone()).unwrap_or_default());
    let (mut images, mut pulls, mut warnings) = (Images::new(), Pulls::new(), BTreeSet::new());
    // An inactive service must not need the registry.
    for (name, service) in model.services.iter_mut().filter(|(name, it)| !it.is_inactive || has_file(name)) {
        let platform = service.platform.clone();
        let readable = if service.image.0.is_empty() { format!("{name}:built") } else { service.image.0.clone() };
        let is_local = service.pull_policy == "never";
        let mut provided = Vec::new();
        for wanted in references(service) {
            let is_own = provided.is_empty();
            let carrier = if is_own && has_file(name) { Some(name) } else { carriers.get(&image_key(name, wanted)) };
            let image = match carrier {
                Some(carrier) => {
                    let file =
                        project.image_file(launch, carrier).ok_or_else(|| ProjectError::NotBuilt(carrier.clone()))?;
                    async { engine.image(&load_image(engine, archive, &file, progress).await?).await }.await
                }
                None => {
                    let host = registry::host_of(&wanted.0);
                    let own = RegistryLogin::find(&launch.variables.0, Some(&host));
                    let login = own.as_ref().or(only_login.as_ref().filter(|it| it.0 == host).map(|it| &it.1));
                    let platform = platform.as_deref();
                    pulls.insert(wanted.0.clone(), login.cloned());
                    let (name, (pull, policy)) = (&wanted.0, requests[&registry::with_tag(&wanted.0)]);
                    let policy = if is_local { PullPolicy::Never } else { policy };
                    let pinned =
                        Pull { engine, archive, name, policy, platform, login, pins, pull, progress }.pin().await;
                    warnings.extend(pinned.as_ref().ok().and_then(|pinned| pinned.describe_difference(name)));
                    pinned.map(|it| it.image)
                }
            };
            let shown = if is_own { &readable } else { &wanted.0 };
            let image =
                image.map_err(|error| ProjectError::Image { name: shown.clone(), source: error }.in_service(name))?;
            *wanted = Text(image["Id"].as_str().unwrap_or_default().to_owned());
            provided.push(image);
        }
        let mut image = provided.swap_remove(0);
        let config = engine.image_config(&image).await;
        image["Config"] =
            config.map_err(|error| ProjectError::Image { name: readable.clone(), source: error }.in_service(name))?;
        check_image(name, service, &image)?;
        service.image = Text(engine.add_display_name(&image, &readable).await?);
        service.pull_policy = "never".to_owned();
        images.insert(name.clone(), image);
    }
    Ok(Provided { images, pulls, warnings: Vec::from_iter(warnings) })
}

/// Returns the number of the latest `apply --pull`, and the policy, of each tag. As in Compose, the services that use a
/// tag share its image, so a pull for one is a pull for all.
fn requests(model: &mut Model, pulls: &longshore_wire::image::Pulls) -> BTreeMap<String, (u32, PullPolicy)> {
    let mut requests = BTreeMap::new();
    for (name, service) in &mut model.services {
        let is_always = follows_tag(&service.pull_policy);
        for image in references(service) {
            let (pull, policy) = requests.entry(registry::with_tag(&image.0)).or_insert((0, PullPolicy::Missing));
            *pull = pulls.get(name).copied().unwrap_or(0).max(*pull);
            if is_always {
                *policy = PullPolicy::Always;
            }
        }
    }
    requests
}

/// Whether two images are the same. Their ids do not tell: in the containerd image store, a pulled image has another id than
/// the same image from an archive, and Compose labels what it builds with the project's name.
pub(super) fn has_same_content(one: &Value, other: &Value) -> bool {
    let settings = |image: &Value| {
        let labels = entries(&image["Config"]["Labels"]).filter(|(name, _)| !name.starts_with("com.docker.compose."));
        let others = entries(&image["Config"]).filter(|(key, _)| IMAGE_CONFIG_KEYS.contains(&key.as_str()));
        let set = labels.chain(others).filter(|(_, value)| !value.is_null() && *value != "");
        BTreeMap::from_iter(set.map(|(key, value)| (key.clone(), value.clone())))
    };
    one["RootFS"]["Layers"].is_array() && one["RootFS"] == other["RootFS"] && settings(one) == settings(other)
}

/// Returns the name of a service's own image, and then those of its hooks and mounts.
fn references(service: &mut Service) -> Vec<&mut Text> {
    let of_hooks = service.pre_start.iter_mut().filter_map(|hook| hook.image.as_mut());
    let of_mounts = service.volumes.iter_mut().filter(|mount| mount.kind == "image");
    std::iter::once(&mut service.image).chain(of_hooks).chain(of_mounts.filter_map(|it| it.source.as_mut())).collect()
}

/// Identifies an image that a service refers to. One that it builds may have no name.
fn image_key(service: &str, image: &Text) -> String {
    if image.0.is_empty() { format!("the image of {service}") } else { image.0.clone() }
}

/// Returns the service under whose name the archive has an image, by [`image_key`].
fn carriers(model: &Model, has_file: impl Fn(&str) -> bool) -> BTreeMap<String, String> {
    let carrying = model.services.iter().filter(|(name, service)| service.build.is_some() || has_file(name));
    carrying.map(|(name, service)| (image_key(name, &service.image), name.clone())).collect()
}

/// Finds the registry for a login that names none: the only one that the images name, or else Docker Hub.
fn assign_login(
    mut login: RegistryLogin,
    model: &Model,
    carriers: &BTreeMap<String, String>,
) -> Result<(String, RegistryLogin), ProjectError> {
    let pulled = model.services.values().filter(|it| it.build.is_none() && !carriers.contains_key(&it.image.0));
    let mut hosts: BTreeSet<String> = pulled.map(|service| registry::host_of(&service.image.0)).collect();
    login.may_be_for_other = hosts.remove(DOCKER_HUB) && !hosts.is_empty();
    if hosts.len() > 1 {
        return Err(ProjectError::AmbiguousLogin(Vec::from_iter(hosts)));
    }
    Ok((hosts.pop_first().unwrap_or_else(|| DOCKER_HUB.to_owned()), login))
}

/// Checks that a service can run its image.
fn check_image(name: &str, service: &Service, image: &Value) -> Result<(), ProjectError> {
    let commands =
        [service.get("command"), service.get("entrypoint"), &image["Config"]["Cmd"], &image["Config"]["Entrypoint"]];
    if commands.iter().all(|command| command.is_null()) {
        return Err(ProjectError::NoCommand(name.to_owned()));
    }
    // A laptop builds for its own CPU by default.
    let (own, other) = if cfg!(target_arch = "aarch64") { ("arm64", "amd64") } else { ("amd64", "arm64") };
    if image["Architecture"] == other && service.platform.is_none() {
        return Err(ProjectError::Platform { own, other }.in_service(name));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_login_goes_to_one_registry_only() {
        let registry = |images: [&str; 2]| {
            let model = json!({"services": {"a": {"image": images[0]}, "b": {"image": images[1]}}});
            let assigned =
                assign_login(RegistryLogin::parse("a:b").unwrap(), &Model::parse(model).unwrap(), &BTreeMap::new());
            assigned.map(|(host, login)| (host, login.may_be_for_other)).map_err(|error| error.to_string())
        };
        assert_eq!(registry(["postgres:16", "r.example:5000/web"]), Ok(("r.example:5000".to_owned(), true)));
        assert_eq!(registry(["docker.io/library/postgres", "team/web"]), Ok(("docker.io".to_owned(), false)));
        assert!(registry(["a.example/db", "b.example/web"]).unwrap_err().contains("a.example, b.example"));
    }
}
