//! Builds a project's images, and pulls those that `pack_images` names.

use super::sites::Sites;
use super::{Project, ProjectError, interpolate};
use crate::app_toml::PackImages;
use crate::compose::{self, Config, entries, items};
use crate::pack::checkout::describe_context;
use crate::pack::docker::{DockerError, Image, PullPolicy};
use crate::pack::images::Images;
use crate::pack::{Destination, Session};
use crate::parts::StoredImage;
use crate::registry::with_tag;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io::{self, Seek as _, Write as _};
use std::process::Command;

/// Stands for a value that only a worker knows. The names of a task's own variables start like this too.
const OF_WORKER: &str = "LONGSHORE_";

/// The image of one or more services, in this machine's engine.
pub(super) struct Wanted {
    image: Image,
    pub(super) services: Vec<String>,
    /// Set for an image of `pack_images`.
    pub(super) reference: Option<String>,
    /// Set if it was not pulled, because the cluster has what its registry offers.
    stored: Option<StoredImage>,
}

impl Wanted {
    /// Decides which image the name stands for. `kept` is its reference in the version before. Returns a warning.
    fn resolve(
        &mut self,
        policy: PullPolicy,
        kept: Option<&str>,
        stored: &[StoredImage],
    ) -> Result<Option<String>, DockerError> {
        let image = &self.image;
        // An image that was built by hand is meant for the next version.
        let is_rebuilt = |kept: &str| {
            (!kept.contains('@') || image.reference().is_ok_and(|local| local != kept)) && image.is_local_build()
        };
        if let Some(kept) = kept.filter(|kept| policy == PullPolicy::Missing && !is_rebuilt(kept)) {
            self.reference = Some(kept.to_owned());
            self.stored = image.find_stored(stored, |reference| reference == kept).cloned();
            if self.stored.is_some() {
                return Ok(None);
            }
            if image.reference().ok().as_deref() != Some(kept)
                && let Some(exact) = image.at(kept)
            {
                self.image = exact;
            }
            return self.image.pull(policy);
        }
        if let Some((reference, stored)) = image.find_at_registry(policy, stored) {
            (self.reference, self.stored) = (Some(reference), Some(stored.clone()));
            return Ok(None);
        }
        let warning = image.pull(policy)?;
        self.reference = Some(image.reference()?);
        Ok(warning)
    }

    /// Saves the image for its first service, and links the others to it.
    pub(super) fn add_to(
        &self,
        images: &mut Images,
        flow: &str,
        session: &mut Session<'_>,
    ) -> Result<(), ProjectError> {
        let path = compose::image_path(flow, &self.services[0]);
        if let Some(stored) = self.stored.as_ref().or_else(|| self.image.find_local_copy(session.stored_images())) {
            images.add_stored(&path, stored);
        } else {
            let added =
                self.image.save(session.on_progress).and_then(|it| Ok(images.add(&path, it, session.on_progress)?));
            added.map_err(|error| ProjectError::Image(self.image.name.clone(), error))?;
        }
        for service in &self.services[1..] {
            images.link(&compose::image_path(flow, service), &path);
        }
        if let Some(reference) = self.reference.as_ref().filter(|_| self.services[0].contains('/')) {
            images.link(&format!("{path}{}{reference}", compose::REFERENCE_INFIX), &path);
        }
        Ok(())
    }
}

impl Project<'_> {
    /// Builds the services that have `build`. Those with the same definition share an image, although Compose gives
    /// each a label of its own.
    pub(super) fn build(&self, warnings: &mut Vec<String>) -> Result<Vec<Wanted>, ProjectError> {
        let Some(model) = self.partial_model(|_, service| !service["build"].is_null()) else { return Ok(Vec::new()) };
        // A build by hand has this user's variables too.
        let variables = Vec::from_iter(std::env::vars_os().chain(self.literal_variables()));
        let config = self.interpolate_model(&model, &variables)?;
        config.check_set().map_err(ProjectError::BuildVariables)?;
        let mut wanted = BTreeMap::new();
        for (name, service) in entries(&config.model["services"]) {
            let image = service["image"].as_str().map_or_else(|| format!("{}-{name}", self.name), str::to_owned);
            let image = Image { name: with_tag(&image), platform: service["platform"].as_str().map(str::to_owned) };
            let entry = wanted.entry((service["build"].to_string(), image.platform.clone()));
            entry
                .or_insert(Wanted { image, services: Vec::new(), reference: None, stored: None })
                .services
                .push(name.clone());
        }
        let contexts = entries(&config.model["services"]).filter_map(|(_, it)| it["build"]["context"].as_str());
        let contexts = BTreeSet::from_iter(contexts.map(|context| self.root.join(&self.dir).join(context)));
        warnings.extend(contexts.iter().filter_map(|context| describe_context(context)));
        if !wanted.is_empty() {
            // Two equal builds at once fill the classic builder's cache twice, and the next build may get either image.
            let mut command = self.command_on(&model, &variables)?;
            command.args(["build", "--"]).args(wanted.values().map(|it| &it.services[0]));
            // stdout is reserved for the caller's output.
            let built = command.stdout(io::stderr()).stderr(io::stderr()).output();
            compose::check(built).map_err(ProjectError::Build)?;
        }
        Ok(wanted.into_values().collect())
    }

    /// Pulls the images of the selected services, for the app and for the sites in which they differ.
    pub(super) fn pull(
        &self,
        selected: &PackImages,
        sites: &Sites,
        session: &Session<'_>,
        warnings: &mut Vec<String>,
    ) -> Result<Vec<Wanted>, ProjectError> {
        let all = &self.model["services"];
        if let PackImages::Services(names) = selected
            && let Some(name) = names.iter().find(|it| all[it].is_null() && !sites.services.contains(*it))
        {
            let known = entries(all).map(|(name, _)| name.clone()).collect();
            return Err(ProjectError::UnknownService { name: name.clone(), known });
        }
        let services = self.services_to_pull(selected)?;
        let of_sites = sites.images.iter().filter(|(key, it)| services[key.rsplit('/').next().unwrap_or(key)] != **it);
        let mut shared = Vec::<(Image, Vec<String>, PullPolicy)>::new();
        for (name, service) in entries(&services).chain(of_sites) {
            let platform = match service["platform"].as_str() {
                Some(platform) => Some(platform.to_owned()),
                None => default_platform(name, session.destination()?)?,
            };
            let image = Image { name: with_tag(service["image"].as_str().unwrap_or_default()), platform };
            let policy = match service["pull_policy"].as_str().unwrap_or_default() {
                "never" => PullPolicy::Never,
                policy if compose::follows_tag(policy) => PullPolicy::Always,
                _ if session.pull.includes(name.rsplit('/').next().unwrap_or(name)) => PullPolicy::Requested,
                _ => PullPolicy::Missing,
            };
            match shared.iter_mut().find(|(other, ..)| *other == image) {
                Some((_, services, strongest)) => {
                    services.push(name.clone());
                    *strongest = policy.max(*strongest);
                }
                None => shared.push((image, vec![name.clone()], policy)),
            }
        }
        let mut wanted = Vec::new();
        for (image, services, policy) in shared {
            let (name, kept) = (image.name.clone(), session.kept_reference(&image)?);
            let mut one = Wanted { image, services, reference: None, stored: None };
            let warning = one.resolve(policy, kept, session.stored_images());
            warnings.extend(warning.map_err(|error| ProjectError::Image(name, error))?);
            wanted.push(one);
        }
        Ok(wanted)
    }

    /// Returns each service that `apply --pull` can name, and whether workers pull its image.
    pub(super) fn pullable_services(&self, selected: Option<&PackImages>, sites: &Sites) -> BTreeMap<String, bool> {
        let all = &self.model["services"];
        let names = entries(all).map(|(name, _)| name).chain(&sites.services);
        let is_pulled = |name: &String| all[name]["build"].is_null() && !selected.is_some_and(|it| it.contains(name));
        names.map(|name| (name.clone(), is_pulled(name))).collect()
    }

    /// Returns the selected services that nobody builds, with the names that a worker would give their images.
    pub(super) fn services_to_pull(&self, selected: &PackImages) -> Result<Value, ProjectError> {
        let all = &self.model["services"];
        let is_built = |image: &Value| entries(all).any(|(_, it)| !it["build"].is_null() && it["image"] == *image);
        let Some(model) = self.partial_model(|name, it| selected.contains(name) && !is_built(&it["image"])) else {
            return Ok(Value::Null);
        };
        let templates = self.settings.env.keys().map(|name| (name.into(), OF_WORKER.into()));
        let variables = Vec::from_iter(templates.chain(self.fixed_variables()));
        let mut config = self.interpolate_model(&model, &variables)?;
        for (name, service) in entries(&config.model["services"]).chain(entries(&model["services"])) {
            if service.to_string().contains(OF_WORKER) {
                return Err(ProjectError::ImageOfWorker(name.clone()));
            }
        }
        config.check_set()?;
        Ok(config.model["services"].take())
    }

    /// Warns of the images of hooks and mounts that are no service's own, and so have no file in the archive.
    pub(super) fn unpacked_image_warnings(&self, selected: &PackImages) -> Vec<String> {
        let services =
            || entries(&self.model["services"]).filter(|(name, _)| selected.contains(name)).map(|(_, it)| it);
        let of_hooks = services().flat_map(|it| items(&it["pre_start"])).map(|hook| &hook["image"]);
        let mounts = services().flat_map(|it| items(&it["volumes"])).filter(|mount| mount["type"] == "image");
        let others = of_hooks.chain(mounts.map(|mount| &mount["source"])).filter_map(Value::as_str);
        let unpacked = others.filter(|image| services().all(|service| service["image"] != *image));
        unpacked
            .map(|image| format!("workers pull '{image}', because only the images of services are packed"))
            .collect()
    }

    /// Returns what the model says about the images of some services, if there are any. The rest may require variables
    /// that only workers have.
    fn partial_model(&self, is_wanted: impl Fn(&str, &Value) -> bool) -> Option<Value> {
        // If a worker chooses the profiles, it may need any service.
        let ignores_profiles = self.settings.env.contains_key("COMPOSE_PROFILES");
        let mut model = json!({});
        for (name, service) in entries(&self.model["services"]).filter(|(name, service)| is_wanted(name, service)) {
            for key in ["build", "image", "platform", "profiles", "pull_policy"] {
                let is_built = !service["build"].is_null();
                // Images are built once, and a site may turn a profile on.
                let is_for_all = ignores_profiles || (is_built && self.settings.site_dir.is_some());
                let is_ignored = (key == "profiles" && is_for_all) || (key == "pull_policy" && is_built);
                if !service[key].is_null() && !is_ignored {
                    model["services"][name][key] = service[key].clone();
                }
            }
            for secret in items(&service["build"]["secrets"]) {
                let secret = secret["source"].as_str().or(secret.as_str()).unwrap_or_default();
                model["secrets"][secret] = self.model["secrets"][secret].clone();
            }
        }
        model["services"].is_object().then_some(model)
    }

    fn interpolate_model(&self, model: &Value, variables: &[(OsString, OsString)]) -> Result<Config, ProjectError> {
        interpolate(&|| {
            let mut command = self.command_on(model, variables)?;
            command.args(Config::args(&[]));
            Ok(command)
        })
    }

    /// Builds a command that reads `model` from stdin.
    fn command_on(&self, model: &Value, variables: &[(OsString, OsString)]) -> Result<Command, ProjectError> {
        let write = || {
            let mut file = tempfile::tempfile()?;
            file.write_all(model.to_string().as_bytes())?;
            file.rewind().map(|()| file)
        };
        let input = write().map_err(ProjectError::Temporary)?;
        let mut command = self.compose.project_command(&self.name, &self.root.join(&self.dir), variables);
        command.args(["--project-directory=.", "--file=-"]).stdin(input);
        Ok(command)
    }
}

/// Returns the platform for a service that names none. `None` leaves the choice to Docker.
fn default_platform(service: &str, destination: &Destination) -> Result<Option<String>, ProjectError> {
    match &Vec::from_iter(destination.architectures.iter().map(|it| format!("linux/{it}")))[..] {
        [] => Ok(std::env::var("DOCKER_DEFAULT_PLATFORM").ok().filter(|platform| !platform.is_empty())),
        [only] => Ok(Some(only.clone())),
        several => Err(ProjectError::SeveralPlatforms { service: service.to_owned(), platforms: several.to_vec() }),
    }
}
