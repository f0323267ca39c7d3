//! Checks an app's Compose projects, and packs their images. Only `build` and `pack_images` need a Docker engine.

mod binds;
mod data;
mod error;
mod files;
mod images;
mod site_files;
mod sites;

pub use error::ProjectError;

use super::Session;
use super::collect::Selection;
use super::images::Images;
use crate::app_toml::AppToml;
use crate::compose::{self, Compose, ComposeError, Config, entries, items};
use crate::dotenv::Dotenv;
use crate::site::SITE_FILE;
use crate::{ArchiveError, registry, watch};
use binds::Bind;
use longshore_wire::Runtime;
use longshore_wire::settings::TaskSettings;
use longshore_wire::version::DataMounts;
use serde_json::Value;
use sites::Needs;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// A service stops after those that depend on it, and each has 10 s by default.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// What packing has made of an app's Compose projects.
#[derive(Default)]
pub(super) struct Projects {
    pub(super) images: Images,
    /// By flow.
    pub(super) mounts: BTreeMap<String, DataMounts>,
    /// By flow, with those of its sites.
    binds: BTreeMap<String, BTreeSet<Bind>>,
    /// The packed paths that the projects and their sites refer to.
    pub(super) paths: BTreeSet<PathBuf>,
    pub(super) build_contexts: BTreeSet<PathBuf>,
    pub(super) warnings: Vec<String>,
}

/// Checks and builds the project of each Compose flow. A flow with `watch` also watches what its project refers to.
pub(super) fn add_projects(
    selection: &Selection,
    app_name: &str,
    app: &mut AppToml,
    session: &mut Session<'_>,
) -> Result<Projects, ArchiveError> {
    let mut projects = Projects::default();
    for (name, flow) in app.flows.iter_mut().filter(|(_, flow)| flow.runtime == Some(Runtime::Compose)) {
        let failed = |reason| ArchiveError::Compose { flow: name.clone(), reason };
        let site_failed = |message| failed(ProjectError::Site(message));
        let project = Project::load(selection, app_name, &flow.settings).map_err(failed)?;
        let mut paths = project.packed_paths().map_err(failed)?;
        let (pattern, selected) = (flow.settings.site_pattern(), app.pack_images.get(name));
        let dirs =
            pattern.iter().map(|it| project.site_dirs(it)).next().transpose().map_err(site_failed)?.unwrap_or_default();
        let mut warnings = Vec::new();
        // The sites may have what the app lacks.
        if dirs.is_empty() {
            project.check_env_files().map_err(failed)?;
            warnings.extend(project.check_variables().map_err(failed)?);
        }
        project.check_permissions(&dirs).map_err(failed)?;
        let needs = Needs { images: selected, paths: app.watch.contains_key(name) };
        let sites = project.check_sites(&dirs, needs).map_err(site_failed)?;
        paths.extend(sites.paths.iter().filter(|path| selection.root.join(path).exists()).cloned());
        warnings
            .extend(sites.warnings().chain(project.grace_period_warnings(&project)).chain(project.login_warnings()));
        projects.mounts.insert(name.clone(), project.data_mounts());
        projects.binds.insert(name.clone(), &project.binds() | &sites.binds);
        projects.paths.extend(paths.iter().chain(&sites.paths).map(PathBuf::from));
        projects.paths.extend(pattern.iter().map(|_| PathBuf::from(SITE_FILE)));
        projects.build_contexts.extend(project.build_contexts());
        let mut wanted = Vec::new();
        if let Some(selected) = selected {
            wanted = project.pull(selected, &sites, session, &mut warnings).map_err(failed)?;
            warnings.extend(project.unpacked_image_warnings(selected));
        }
        wanted.extend(project.build(&mut warnings).map_err(failed)?);
        projects.warnings.extend(warnings.iter().map(|warning| format!("flow '{name}': {warning}")));
        let default_timeout = project.default_stop_timeout().max(sites.stop_timeout);
        flow.settings.pulls = session.pulls(name, project.pullable_services(selected, &sites))?;
        for image in wanted {
            image.add_to(&mut projects.images, name, session).map_err(failed)?;
            super::size::check(&[], &projects.images)?;
            // The image of one site must not make the flow differ for the others.
            for service in image.services.into_iter().filter(|service| !service.contains('/')) {
                paths.push(compose::image_path(name, &service));
                flow.settings.packed_images.extend(Some(service).zip(image.reference.clone()));
            }
        }
        flow.settings.stop_timeout_ms.get_or_insert(u64::try_from(default_timeout.as_millis()).unwrap_or(u64::MAX));
        if let Some(watched) = app.watch.get_mut(name) {
            watched.append(&mut paths);
        }
    }
    Ok(projects)
}

/// A flow's project.
#[derive(Clone)]
struct Project<'a> {
    compose: Compose,
    selection: &'a Selection,
    /// The app's directory, or a site's view of it.
    root: PathBuf,
    /// The directory of that site.
    site: Option<&'a str>,
    /// The Compose files, unless Compose finds them itself.
    files: Vec<String>,
    name: String,
    settings: &'a TaskSettings,
    /// The directory of the first file, to which the model's paths are relative.
    dir: PathBuf,
    /// Not interpolated, because only a worker knows the values.
    model: Value,
}

impl<'a> Project<'a> {
    fn load(selection: &'a Selection, app: &str, settings: &'a TaskSettings) -> Result<Self, ProjectError> {
        // Compose would look in the parent directories.
        if settings.compose.is_empty() && !compose::has_default_file(&selection.root) {
            return Err(ProjectError::NoComposeFile);
        }
        let compose = Compose::find()?;
        let dir = compose::project_dir(&settings.compose).into();
        let (root, files, name) = (selection.root.clone(), settings.compose.clone(), app.replace('.', "-"));
        Self { compose, selection, root, site: None, files, name, settings, dir, model: Value::Null }.with_model()
    }

    /// Reads the model from the project's files.
    fn with_model(mut self) -> Result<Self, ProjectError> {
        self.check_yaml_limits()?;
        self.model = match self.config(&["--no-interpolate", "--no-path-resolution"]) {
            Ok(config) => config.model,
            Err(cause) if self.config(&[]).is_ok() => return Err(ProjectError::NeedsInterpolation(cause)),
            Err(cause) => return Err(cause.into()),
        };
        if entries(&self.model["services"]).next().is_none() {
            return Err(ProjectError::NoServices);
        }
        if let Some((name, _)) = entries(&self.model["services"]).find(|(_, it)| !it["provider"].is_null()) {
            return Err(ProjectError::Provider(name.clone()));
        }
        if let Some(attribute) = compose::attributes::find_unadapted(&self.model) {
            return Err(ProjectError::Unadapted(attribute));
        }
        Ok(self)
    }

    /// Whether a worker gets the file or directory that the project has at this archive path.
    fn is_packed(&self, path: &Path) -> bool {
        self.selection.includes(path) || self.site.is_some_and(|dir| self.selection.root.join(dir).join(path).exists())
    }

    /// Returns the flow's variables that are the same on every worker.
    fn literal_variables(&self) -> impl Iterator<Item = (OsString, OsString)> {
        let literal = self.settings.env.iter().filter(|(_, value)| !value.contains("{{") && !value.contains("{%"));
        literal.map(|(name, value)| (name.into(), value.into()))
    }

    fn config(&self, options: &[&str]) -> Result<Config, ComposeError> {
        Config::parse(self.config_command().args(options).output())
    }

    /// Returns the variables for a `compose config`, without this user's, which a worker will not have.
    fn fixed_variables(&self) -> Vec<(OsString, OsString)> {
        let basic = std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME");
        // Compose evaluates `.env` even if it interpolates nothing, and fails for a required variable without a value.
        let dotenv = Dotenv::read(&self.root.join(&self.dir)).unwrap_or_default().text();
        let is_required = |name: &&String| [":?", "?"].iter().any(|mark| dotenv.contains(&format!("${{{name}{mark}")));
        let samples = self.settings.env.keys().filter(is_required).map(|name| (name.into(), "1".into()));
        basic.chain(samples).chain(self.literal_variables()).collect()
    }

    fn config_command(&self) -> Command {
        let mut command = self.compose.project_command(&self.name, &self.root, &self.fixed_variables());
        command.args(Config::args(&self.files));
        command
    }

    /// Compose checks a model fully only when it interpolates, so do that unless a value depends on the worker.
    /// Returns a warning.
    fn check_variables(&self) -> Result<Option<String>, ProjectError> {
        let has_templates = self.literal_variables().count() < self.settings.env.len();
        if has_templates || self.reads_worker_file() || self.model.to_string().contains("LONGSHORE_") {
            return Ok(None);
        }
        Ok(interpolate(&|| Ok(self.config_command()))?.describe_unset())
    }

    fn reads_worker_file(&self) -> bool {
        self.env_files().any(|file| file.starts_with(['/', '~']) || file.contains("LONGSHORE_"))
    }

    fn env_files(&self) -> impl Iterator<Item = &str> {
        let files = entries(&self.model["services"]).flat_map(|(_, service)| items(&service["env_file"]));
        files.filter_map(|file| file["path"].as_str().or(file.as_str()))
    }

    /// Warns of a login that could be meant for several registries, or is for none that the project uses.
    fn login_warnings(&self) -> Vec<String> {
        let pulled = entries(&self.model["services"]).filter(|(_, service)| service["build"].is_null());
        let images = Vec::from_iter(pulled.filter_map(|(_, service)| service["image"].as_str()));
        let is_known =
            |image: &&str| !image.starts_with('$') && !image.split_once('/').is_some_and(|it| it.0.contains('$'));
        let hosts: BTreeSet<String> = images.iter().copied().filter(is_known).map(registry::host_of).collect();
        let mut warnings = Vec::new();
        if let Some(secret) = self.settings.registry_login.as_ref().filter(|_| hosts.len() > 1) {
            let hosts = Vec::from_iter(hosts.iter().map(String::as_str)).join(" or ");
            warnings.push(format!(
                "`registry_login` could be for {hosts}; name its registry, as in registry_login = {{ \"HOST\" = \"{secret}\" }}"
            ));
        }
        if images.iter().all(is_known) {
            let unused = self.settings.registry_logins.keys().filter(|host| !hosts.contains(*host));
            warnings.extend(unused.map(|host| format!("`registry_login` names {host}, but no image is from there")));
        }
        warnings
    }

    /// Returns the archive paths of the files and directories that the project refers to. Fails if a worker would lack
    /// one.
    fn packed_paths(&self) -> Result<Vec<String>, ProjectError> {
        let mut sources = Vec::new();
        // A user may keep this file from the workers, and set its variables from secrets.
        if self.is_packed(&self.dir.join(".env")) {
            sources.push(".env");
        }
        sources.extend(self.mounted_sources().chain(self.env_files()));

        let mut paths = self.files.clone();
        if paths.is_empty() {
            paths.extend(compose::default_files());
        }
        for source in sources.into_iter().filter(|source| !source.starts_with(['/', '~']) && !source.contains('$')) {
            paths.push(self.archive_path(source)?);
        }
        paths.retain(|path| self.root.join(path).exists());
        if let Some(pattern) = self.settings.site_pattern()
            && let Some(path) = paths.iter().find(|path| {
                pattern.dir_of(path).is_some_and(|dir| Some(dir) != self.site && self.root.join(dir).is_dir())
            })
        {
            return Err(ProjectError::PathOfOneSite(path.clone()));
        }
        // A writable bind that is left out starts empty, as if it did not exist here.
        paths.retain(|path| self.is_packed(path.as_ref()) || !self.starts_empty(path));
        match paths.iter().find(|path| !self.is_packed(path.as_ref())) {
            Some(path) => Err(ProjectError::PathNotPacked(path.clone())),
            None => Ok(paths),
        }
    }

    /// Converts a relative path of the model to an archive path.
    fn archive_path(&self, source: &str) -> Result<String, ProjectError> {
        let mut dir = self.dir.clone();
        let mut rest = source.trim_start_matches("./");
        while let Some(tail) = rest.strip_prefix("../").or((rest == "..").then_some(""))
            && dir.pop()
        {
            rest = tail;
        }
        watch::parse_path(&format!("./{}/{rest}", dir.display()))
            .map_err(|_| ProjectError::PathOutside(source.to_owned()))
    }

    fn grace_periods(&self) -> impl Iterator<Item = (&String, Duration)> {
        entries(&self.model["services"]).filter_map(|(name, service)| {
            Some((name, longshore_input::parse_duration(service["stop_grace_period"].as_str()?).ok()?))
        })
    }

    /// Returns a `stop.timeout` that cuts no service's `stop_grace_period` short.
    fn default_stop_timeout(&self) -> Duration {
        let longest = self.grace_periods().map(|(_, grace)| grace).filter(|grace| *grace > DEFAULT_STOP_TIMEOUT).max();
        DEFAULT_STOP_TIMEOUT.saturating_add(longest.unwrap_or_default())
    }

    /// Warns of the grace periods that the flow's own `stop.timeout` cuts short.
    fn grace_period_warnings(&self, app: &Self) -> impl Iterator<Item = String> {
        let timeout = self.settings.stop_timeout_ms.map_or(Duration::MAX, Duration::from_millis);
        let of_app = Vec::from_iter(self.site.iter().flat_map(|_| app.grace_periods()).map(|(_, grace)| grace));
        self.grace_periods().filter(move |(_, grace)| *grace > timeout && !of_app.contains(grace)).map(move |(name, grace)| {
            let [grace, timeout] = [grace, timeout].map(longshore_input::format_duration);
            format!(
                "service '{name}' has a stop_grace_period of {grace}, but is killed after {timeout}; raise `stop.timeout` in app.toml"
            )
        })
    }
}

/// Runs a `compose config` that interpolates, and again if it reports unset variables, to see which of them matter.
fn interpolate(command: &dyn Fn() -> Result<Command, ProjectError>) -> Result<Config, ProjectError> {
    let mut config = Config::parse(command()?.output())?;
    if !config.unset.is_empty() {
        config.forget_unused(&Config::parse(command()?.envs(config.placeholders()).output()));
    }
    Ok(config)
}
