//! Checks the project that each site directory makes of the app.

use super::binds::Bind;
use super::{Project, interpolate};
use crate::app_toml::PackImages;
use crate::compose::{self, entries};
use crate::pack::collect::MAX_DEPTH;
use crate::site::{ProjectEnv, SITE_ENV, SITE_FILE};
use longshore_wire::site_dir::SiteDir;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

/// Each site costs two or three runs of Compose, of about 0.1 s each. More sites than this are checked in groups.
const MAX_SINGLE_SITES: usize = 100;
const SITES_PER_GROUP: usize = 25;
/// A Compose file without any of these words leaves the images as they are.
const IMAGE_KEYS: [&str; 6] = ["image", "profiles", "platform", "pull_policy", "extends", "include"];
/// The variables that a worker gives every task, and that a Compose file may use.
const WORKER_PREFIX: &str = "LONGSHORE_";

/// What the site directories add to their flow.
#[derive(Default)]
pub(super) struct Sites {
    /// The archive paths that their projects refer to.
    pub(super) paths: BTreeSet<String>,
    pub(super) binds: BTreeSet<Bind>,
    /// The longest default `stop.timeout` of their projects.
    pub(super) stop_timeout: Duration,
    /// The names of their services.
    pub(super) services: BTreeSet<String>,
    /// What to pull for `pack_images`, by `DIR/SERVICE`.
    pub(super) images: Map<String, Value>,
    /// The directories of which each warning is true.
    warnings: BTreeMap<String, Vec<String>>,
}

/// What the rest of packing needs to know of the sites.
#[derive(Clone, Copy)]
pub(super) struct Needs<'a> {
    pub(super) images: Option<&'a PackImages>,
    /// Whether the flow has `watch`, so that no path may be missed.
    pub(super) paths: bool,
}

impl Sites {
    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.warnings.iter().map(|(warning, dirs)| match &dirs[..] {
            [] => warning.clone(),
            [dir] => format!("{dir}: {warning}"),
            [dir, more @ ..] => format!("{dir} and {} more: {warning}", more.len()),
        })
    }

    fn merge(&mut self, other: Self) {
        self.paths.extend(other.paths);
        self.binds.extend(other.binds);
        self.stop_timeout = self.stop_timeout.max(other.stop_timeout);
        self.services.extend(other.services);
        self.images.extend(other.images);
        other.warnings.into_iter().for_each(|(text, dirs)| self.warnings.entry(text).or_default().extend(dirs));
    }
}

impl Project<'_> {
    /// Lists the site directories that are packed.
    pub(super) fn site_dirs(&self, pattern: &SiteDir) -> Result<Vec<String>, String> {
        let parent = pattern.parent();
        if self.root.join(parent).exists() && !self.selection.includes(parent.as_ref()) {
            return Err(format!("the site directories in '{parent}' are not packed; add it to `include`"));
        }
        let mut dirs = vec![parent.to_owned()];
        for _ in 1..pattern.depth() {
            let children =
                |dir: &String| Vec::from_iter(list(&self.root.join(dir)).map(|it| format!("{dir}/{}", it.display())));
            dirs = dirs.iter().flat_map(children).collect();
        }
        dirs.retain(|dir| pattern.dir_of(dir).is_some() && self.root.join(dir).is_dir());
        match dirs.iter().find(|dir| !self.selection.includes(dir.as_ref())) {
            Some(dir) => Err(format!("the site directory '{dir}' is not packed; add '{parent}' to `include`")),
            None => Ok(dirs),
        }
    }

    pub(super) fn check_sites(&self, dirs: &[String], needs: Needs<'_>) -> Result<Sites, String> {
        let mut sites = Sites::default();
        let mut single = Vec::from_iter(dirs.iter().map(String::as_str));
        dirs.iter().try_for_each(|dir| self.check_site_files(dir))?;
        if dirs.len() > MAX_SINGLE_SITES && !needs.paths {
            let mut grouped: Vec<&str>;
            (single, grouped) = single.iter().partition(|dir| needs.images.is_some() && self.may_change_images(dir));
            grouped.retain(|dir| self.root.join(dir).join(SITE_FILE).is_file());
            // One site's file may also fail only because of another's.
            let groups = Vec::from_iter(grouped.chunks(SITES_PER_GROUP));
            for checked in in_parallel(&groups, |group| Ok(self.check_group(group).map_err(|_| *group)))? {
                checked.map_or_else(|group| single.extend(group), |group| sites.merge(group));
            }
            let note = format!(
                "with more than {MAX_SINGLE_SITES} site directories, packing checks their {SITE_FILE} in groups, and only each site's worker checks its other files and its variables"
            );
            sites.warnings.insert(note, Vec::new());
        }
        let check =
            |dir: &&str| self.check_site(dir, needs.images, None).map_err(|error| self.locate(dir, needs, &error));
        in_parallel(&single, check)?.into_iter().for_each(|site| sites.merge(site));
        Ok(sites)
    }

    /// Whether a site may need other images than the app.
    fn may_change_images(&self, dir: &str) -> bool {
        let dir = self.root.join(dir);
        let own = fs::read(dir.join(SITE_FILE)).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let replaces = |file: &String| dir.join(file).exists();
        let reads_variables = |(_, service): (_, &Value)| {
            IMAGE_KEYS.iter().any(|key| service[key].to_string().contains('$')) || !service["profiles"].is_null()
        };
        let has_variables = dir.join(&self.dir).join(".env").exists() || dir.join(SITE_ENV).exists();
        own.is_ok_and(|text| IMAGE_KEYS.iter().any(|key| text.contains(key)))
            || self.files.iter().cloned().chain(compose::default_files()).any(|file| replaces(&file))
            || (has_variables && entries(&self.model["services"]).any(reads_variables))
    }

    /// Checks the Compose files of several sites, merged into one project.
    fn check_group(&self, dirs: &[&str]) -> Result<Sites, String> {
        let mut files = compose::explicit_files(&self.root, &self.settings.compose);
        files.extend(dirs.iter().map(|dir| format!("{dir}/{SITE_FILE}")));
        let merged = Self { files, ..self.clone() }.with_model()?;
        merged.check_builds(self).and_then(|()| merged.check_samples())?;
        Ok(Sites { binds: merged.binds(), stop_timeout: merged.default_stop_timeout(), ..Sites::default() })
    }

    /// Checks one site in a temporary view of the app. `text` replaces its Compose file.
    fn check_site(&self, dir: &str, images: Option<&PackImages>, text: Option<&str>) -> Result<Sites, String> {
        let unwritable = |error: io::Error| format!("cannot write a temporary file: {error}");
        let temp = tempfile::tempdir().map_err(unwritable)?;
        let root = temp.path().canonicalize().map_err(unwritable)?.join("app");
        link_view(&self.root, &self.root.join(dir), &root, 0).map_err(unwritable)?;
        if let Some(text) = text {
            replace_file(&root, SITE_FILE.as_ref(), text.as_bytes()).map_err(unwritable)?;
        }
        if let Some(dotenv) = ProjectEnv::of_site(&self.root, dir, self.settings).map_err(unwritable)? {
            replace_file(&root, &dotenv.path, &dotenv.content.0).map_err(unwritable)?;
        }
        let check = || -> Result<Sites, String> {
            let files = compose::files_of_site(&root, &self.settings.compose);
            let site = Project { root: root.clone(), site: Some(dir), files, ..self.clone() }.with_model()?;
            site.check_builds(self)?;
            site.check_env_files()?;
            site.check_nothing_is_ignored(dir)?;
            site.check_spelling(self, dir)?;
            let paths = site.packed_paths()?.into_iter().collect();
            let warnings = site.check_samples()?.into_iter().chain(site.grace_period_warnings(self));
            let pulled = images.map(|selected| site.services_to_pull(selected)).transpose()?.unwrap_or_default();
            Ok(Sites {
                paths,
                binds: site.binds(),
                stop_timeout: site.default_stop_timeout(),
                services: entries(&site.model["services"]).map(|(name, _)| name.clone()).collect(),
                images: entries(&pulled).map(|(name, it)| (format!("{dir}/{name}"), it.clone())).collect(),
                warnings: warnings.map(|warning| (warning, vec![dir.to_owned()])).collect(),
            })
        };
        check().map_err(|error| error.replace(&root.display().to_string(), "."))
    }

    /// Prefixes a site's error with its file and line. Compose names no line for most errors, so this searches for the
    /// shortest prefix of the site's file that has the same error.
    fn locate(&self, dir: &str, needs: Needs<'_>, error: &str) -> String {
        let text = match longshore_input::read_text(self.root.join(dir).join(SITE_FILE)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return format!("{dir}/{SITE_FILE}: {error}"),
            text => text.unwrap_or_default(),
        };
        let mut ends = vec![0];
        ends.extend(text.split_inclusive('\n').scan(0, |end, line| Some(*end + line.len()).inspect(|new| *end = *new)));
        let fails = |end: usize| self.check_site(dir, needs.images, Some(&text[..end])).is_err_and(|it| it == error);
        let error = error.replace(&format!("./{SITE_FILE}"), "it");
        if text.is_empty() || fails(0) {
            return format!("{dir}: {error}");
        }
        let line = ends.partition_point(|end| !fails(*end)).min(ends.len() - 1);
        format!("{dir}/{SITE_FILE}:{line}: {error}")
    }

    /// Images are built once, for all sites.
    fn check_builds(&self, app: &Project<'_>) -> Result<(), String> {
        let mut services = entries(&self.model["services"]);
        match services.find(|(name, service)| service["build"] != app.model["services"][name]["build"]) {
            Some((name, _)) => Err(format!(
                "service '{name}' has a `build` of its own, which a site cannot have; build it in the app's Compose file, under a profile that the site turns on"
            )),
            None => Ok(()),
        }
    }

    /// Has Compose check the interpolated project, with samples for the values that only a worker knows. An error counts
    /// only if it is the same for a number and for a path. Returns a warning.
    fn check_samples(&self) -> Result<Option<String>, String> {
        if self.reads_worker_file() {
            return Ok(None);
        }
        let model = self.model.to_string();
        let of_worker = model.match_indices(WORKER_PREFIX).filter_map(|(start, _)| {
            model[start..].split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_').next()
        });
        let literal = BTreeMap::from_iter(self.literal_variables());
        let templates =
            self.settings.env.keys().map(String::as_str).filter(|it| !literal.contains_key(&OsString::from(it)));
        let unknown = Vec::from_iter(templates.chain(of_worker));
        let check = |sample: &str| {
            interpolate(&|| {
                let mut command = self.config_command();
                command.envs(unknown.iter().map(|name| (name, sample)));
                Ok(command)
            })
            .map_err(String::from)
        };
        match check("1").or_else(|first| check("/a").map_err(|second| (first == second).then_some(first))) {
            Ok(config) => Ok(config.describe_unset()),
            Err(error) => error.map_or(Ok(None), Err),
        }
    }
}

/// Creates a tree of symbolic links that shows the files of `site` in place of those of `app`.
fn link_view(app: &Path, site: &Path, view: &Path, depth: usize) -> io::Result<()> {
    fs::create_dir(view)?;
    for name in BTreeSet::from_iter(list(app).chain(list(site))) {
        let [of_app, of_site, target] = [app, site, view].map(|dir| dir.join(&name));
        if of_site.is_dir() && of_app.is_dir() && !of_app.is_symlink() && depth < MAX_DEPTH {
            link_view(&of_app, &of_site, &target, depth + 1)?;
        } else {
            symlink(if of_site.exists() { of_site } else { of_app }, target)?;
        }
    }
    Ok(())
}

/// Writes a file of a view. Its directories stop being links first, so that nothing is written to the app.
fn replace_file(view: &Path, path: &Path, content: &[u8]) -> io::Result<()> {
    let mut target = view.to_owned();
    for name in path {
        if let Ok(dir) = fs::read_link(&target) {
            fs::remove_file(&target)?;
            fs::create_dir(&target)?;
            list(&dir).try_for_each(|name| symlink(dir.join(&name), target.join(name)))?;
        }
        target.push(name);
    }
    crate::remove(&target)?;
    fs::write(target, content)
}

/// Returns the names in a directory, sorted.
fn list(dir: &Path) -> impl Iterator<Item = OsString> + use<> {
    let names = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.file_name());
    BTreeSet::from_iter(names.filter(|name| !crate::is_metadata(name))).into_iter()
}

/// Maps items on all cores. Returns the first error in their order.
fn in_parallel<T: Sync, R: Send>(items: &[T], map: impl Fn(&T) -> Result<R, String> + Sync) -> Result<Vec<R>, String> {
    let share = items.len().div_ceil(thread::available_parallelism().map_or(1, usize::from)).max(1);
    thread::scope(|scope| {
        let map = &map;
        let threads =
            items.chunks(share).map(|items| scope.spawn(move || items.iter().map(map).collect::<Result<Vec<_>, _>>()));
        let mut results = Vec::new();
        for thread in Vec::from_iter(threads) {
            results.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })
}
