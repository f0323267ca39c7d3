//! Provides a project's images, and makes the model refer to them by id, which no prune can take from a container.

use super::Project;
use super::model::{Model, Service, Text};
use crate::tasks::engine::{Pull, PullPolicy, RegistryLogin, load_image};
use crate::tasks::guard::LaunchSpec;
use longshore_archive::compose::built_image_path;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;

/// The engine's description of each service's image.
pub(super) type Images = BTreeMap<String, Value>;

pub(super) async fn provide(
    model: &mut Model,
    project: &Project,
    launch: &LaunchSpec,
    progress: &AtomicU64,
) -> Result<Images, String> {
    let (engine, archive) = (&project.engine, &launch.dir);
    let login = launch.variables.0.get(RegistryLogin::ENV_VAR).and_then(|value| RegistryLogin::parse(value));
    let login_registry = if login.is_some() { login_registry(model)? } else { None };
    let builders = builders(model);
    let mut images = Images::new();
    for (name, service) in &mut model.services {
        let policy = match service.pull_policy.as_str() {
            "never" => PullPolicy::Never,
            "missing" | "if_not_present" => PullPolicy::Missing,
            "always" => PullPolicy::Always,
            _ => PullPolicy::Refresh,
        };
        let platform = service.platform.clone();
        let mut provided = Vec::new();
        for wanted in references(service) {
            let image = match builders.get(&image_key(name, wanted)) {
                Some(builder) => {
                    let file = built_image_path(&project.flow, builder);
                    if !archive.join(&file).is_file() {
                        return Err(format!(
                            "service '{builder}' was not built when the app was packed; check its `profiles`"
                        ));
                    }
                    async { engine.image(&load_image(engine, archive, &file, progress).await?).await }.await
                }
                None => {
                    let login = login.as_ref().filter(|_| registry_of(&wanted.0) == login_registry.as_deref());
                    let platform = platform.as_deref();
                    Pull { engine, archive, name: &wanted.0, policy, platform, login, progress }.pin().await
                }
            };
            let image =
                image.map_err(|error| format!("service '{name}': cannot get the image '{}': {error}", wanted.0))?;
            *wanted = Text(image["Id"].as_str().unwrap_or_default().to_owned());
            provided.push(image);
        }
        let image = provided.swap_remove(0);
        check_image(name, service, &image)?;
        service.pull_policy = "never".to_owned();
        images.insert(name.clone(), image);
    }
    Ok(images)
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

/// Returns the service whose `build` produces an image, by [`image_key`].
fn builders(model: &Model) -> BTreeMap<String, String> {
    let building = model.services.iter().filter(|(_, service)| service.build.is_some());
    building.map(|(name, service)| (image_key(name, &service.image), name.clone())).collect()
}

/// Returns the registry that gets the flow's login: the only one that the images name, or else `None` for Docker Hub.
fn login_registry(model: &Model) -> Result<Option<String>, String> {
    let builders = builders(model);
    let pulled = model.services.values().filter(|service| !builders.contains_key(&service.image.0));
    let mut registries: BTreeSet<&str> = pulled.filter_map(|service| registry_of(&service.image.0)).collect();
    if registries.len() > 1 {
        let names = Vec::from_iter(registries).join(", ");
        return Err(format!("`registry_login` is for one registry, but the images are from {names}"));
    }
    Ok(registries.pop_first().map(str::to_owned))
}

/// Returns the host in an image's name, or `None` for Docker Hub.
fn registry_of(image: &str) -> Option<&str> {
    let (first, _) = image.split_once('/')?;
    ((first.contains(['.', ':']) || first == "localhost") && first != "docker.io").then_some(first)
}

/// Checks that a service can run its image.
fn check_image(name: &str, service: &Service, image: &Value) -> Result<(), String> {
    let commands =
        [service.get("command"), service.get("entrypoint"), &image["Config"]["Cmd"], &image["Config"]["Entrypoint"]];
    if commands.iter().all(|command| command.is_null()) {
        return Err(format!("service '{name}' has no command, and neither has its image"));
    }
    // A laptop builds for its own CPU by default.
    let (own, other) = if cfg!(target_arch = "aarch64") { ("arm64", "amd64") } else { ("amd64", "arm64") };
    if image["Architecture"] == other && service.platform.is_none() {
        return Err(format!(
            "service '{name}': its image is for {other}, but this worker is {own}; set `platform: linux/{own}`"
        ));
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
            login_registry(&Model::parse(model).unwrap())
        };
        assert_eq!(registry(["postgres:16", "r.example:5000/web"]), Ok(Some("r.example:5000".to_owned())));
        assert_eq!(registry(["docker.io/library/postgres", "team/web"]), Ok(None));
        assert!(registry(["a.example/db", "b.example/web"]).unwrap_err().contains("a.example, b.example"));
    }
}
