//! A project that someone has started with plain Compose, and where its data belongs in a task's project. Nothing here
//! changes it.

use super::Project;
use super::adapt::Adapted;
use super::container::{Container, MountPoint};
use super::error::ProjectError;
use super::export_mark::{EXPORT_DIR_LABEL, EXPORT_MARK_SUFFIX};
use super::model::{Labels, Mount};
use crate::budget::list_dir;
use crate::data_dir::{create_private_dir, replace_file};
use crate::tasks::runtimes::engine::{Engine, Error, PROJECT_LABEL, WORKER_LABEL};
use longshore_archive::compose::is_system_path;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

const VOLUME_KEY_LABEL: &str = "com.docker.compose.volume";
const WORKING_DIR_LABEL: &str = "com.docker.compose.project.working_dir";
/// These two list paths, separated by commas.
const FILES_LABEL: &str = "com.docker.compose.project.config_files";
const DOTENVS_LABEL: &str = "com.docker.compose.project.environment_file";

/// Follows the name of an old container while a new one has that.
pub(super) const RENAMED_SUFFIX: &str = "-before-longshore";

/// The source of each copy, by its path in the data directory.
pub(super) type Copies = BTreeMap<PathBuf, PathBuf>;

pub(super) struct HandRun {
    pub(super) name: String,
    pub(super) containers: Vec<Container>,
    /// All that the engine has, because the project may use any.
    volumes: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct VolumeList {
    volumes: Vec<Volume>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Volume {
    name: String,
    driver: String,
    mountpoint: PathBuf,
    labels: Labels,
    options: BTreeMap<String, String>,
}

impl Volume {
    fn hand_run_project(&self) -> Option<&str> {
        if self.labels.contains_key(WORKER_LABEL) { None } else { self.labels.get(PROJECT_LABEL).map(String::as_str) }
    }

    /// Returns the directory with its files, unless they are there only while it is mounted, as with NFS.
    fn dir(&self) -> Option<&Path> {
        let is_bind = self.options.get("o").is_some_and(|options| options.split(',').any(|it| it == "bind"));
        match self.options.get("device") {
            _ if self.driver != "local" => None,
            None => Some(&self.mountpoint),
            Some(device) => is_bind.then_some(device.as_ref()),
        }
    }
}

impl Engine {
    /// Returns the names of the hand-run projects that have a container or a volume. The volumes that an adoption has left
    /// are out of date, and do not count.
    pub(crate) async fn hand_run_projects(&self, tasks_dir: &Path) -> Result<BTreeSet<String>, Error> {
        let containers = self.list_projects().await?;
        let VolumeList { volumes } = self.get("/volumes").call_as().await?;
        let with_volumes = volumes.iter().filter_map(|volume| {
            let is_export_mark = volume.labels.contains_key(EXPORT_DIR_LABEL);
            volume.hand_run_project().filter(|name| is_export_mark || !was_adopted(tasks_dir, name))
        });
        let names = containers.iter().filter_map(|it| it.project()).chain(with_volumes);
        let is_task = |name: &&str| containers.iter().any(|it| it.project() == Some(name) && !it.is_hand_run());
        Ok(names.filter(|name| !is_task(name)).map(str::to_owned).collect())
    }
}

/// The directory, beside that of the tasks, with an empty file for each project that this worker has adopted.
fn adopted_dir(tasks_dir: &Path) -> PathBuf {
    tasks_dir.with_file_name("adopted")
}

pub(super) fn was_adopted(tasks_dir: &Path, project: &str) -> bool {
    adopted_dir(tasks_dir).join(project).exists()
}

pub(super) fn mark_adopted(tasks_dir: &Path, project: &str) -> io::Result<()> {
    create_private_dir(&adopted_dir(tasks_dir))?;
    replace_file(&adopted_dir(tasks_dir).join(project), b"")
}

impl Project {
    pub(super) fn tasks_dir(&self) -> &Path {
        self.dir.parent().unwrap_or(&self.dir)
    }

    /// Whether this worker has adopted the project that `adopt` names. Blocks.
    pub(crate) fn has_adopted(&self) -> bool {
        self.adopt.as_ref().is_some_and(|name| was_adopted(self.tasks_dir(), name))
    }

    /// Returns a value through which the containers of another project are listed and stopped.
    pub(super) fn other(&self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self.clone() }
    }

    pub(super) async fn find_hand_run(&self, name: &str) -> Result<Option<HandRun>, Error> {
        if !self.engine.hand_run_projects(self.tasks_dir()).await?.contains(name) {
            return Ok(None);
        }
        let VolumeList { volumes } = self.engine.get("/volumes").call_as().await?;
        Ok(Some(HandRun { name: name.to_owned(), containers: self.other(name).containers().await?, volumes }))
    }
}

impl HandRun {
    /// Decides what to copy, so that each service finds at each path what it has there now. `project_dir` is that of the
    /// new project, relative to its app. Blocks.
    pub(super) fn data_to_copy(&self, new: &Adapted, project_dir: &Path) -> Result<Copies, ProjectError> {
        if self.containers.is_empty()
            && let Some(dir) = self.own_volumes().find_map(|volume| volume.labels.get(EXPORT_DIR_LABEL))
        {
            return Err(ProjectError::ExportIsDown {
                dir: dir.clone(),
                mark: format!("{}{EXPORT_MARK_SUFFIX}", self.name),
            });
        }
        // As when the worker runs in a container.
        if let Some(dir) = self.own_volumes().filter_map(Volume::dir).find(|dir| !dir.exists()) {
            return Err(ProjectError::InvisibleData(dir.to_owned()));
        }
        let mut copies = Copies::new();
        let in_data = new.model.mounts().filter_map(|(service, mount)| {
            Some((service, mount, new.model.path_of(mount).filter(|path| path.starts_with(&new.mounts.data))?))
        });
        for (service, mount, path) in in_data.clone() {
            if let Some(old) = self.mount_at(service, mount) {
                let uncopyable = || ProjectError::VolumeWithDriver(old.name.clone());
                copies.entry(path.to_owned()).or_insert(self.dir_of(old).ok_or_else(uncopyable)?.to_owned());
            }
        }
        for (_, mount, path) in in_data {
            if !copies.contains_key(path) {
                copies.extend(
                    self.find_by_name(new, (mount, path), project_dir)?.map(|source| (path.to_owned(), source)),
                );
            }
        }
        copies.retain(|_, source| source.is_dir() || source.is_file());
        // Copying a directory also copies what is mounted from inside it.
        let all = copies.clone();
        let is_inside = |path: &Path, source: &Path| {
            all.iter()
                .any(|(dir, from)| dir != path && path.strip_prefix(dir).is_ok_and(|rest| from.join(rest) == source))
        };
        copies.retain(|path, source| !is_inside(path, source));
        Ok(copies)
    }

    /// Whether the project has data that the new one does not mount where it is. Blocks.
    pub(super) fn has_unused_data(&self, new: &Adapted) -> bool {
        self.check_nothing_is_left(new, &Copies::new()).is_err()
    }

    fn mount_at(&self, service: &str, new: &Mount) -> Option<&MountPoint> {
        let replicas = self.containers.iter().filter(|it| it.is_replica() && it.service() == service);
        replicas
            .flat_map(|it| &it.mounts)
            .find(|old| old.destination == new.target.as_path() && !old.source.as_os_str().is_empty())
    }

    fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    pub(super) fn count_replicas(&self, service: &str) -> u64 {
        self.containers.iter().filter(|it| it.is_replica() && it.service() == service).count() as u64
    }

    /// Whether a volume is stored elsewhere than the engine would store it.
    pub(super) fn has_options(&self, name: &str) -> bool {
        self.volume(name).is_some_and(|volume| volume.driver != "local" || !volume.options.is_empty())
    }

    pub(super) fn is_running(&self) -> bool {
        self.containers.iter().any(Container::may_run)
    }

    /// Returns where the files of a mount are, unless its volume has a driver.
    pub(super) fn dir_of<'a>(&'a self, mount: &'a MountPoint) -> Option<&'a Path> {
        self.volume(&mount.name).map_or(Some(&mount.source), Volume::dir)
    }

    pub(super) fn is_engine_volume(&self, dir: &Path) -> bool {
        self.volumes.iter().any(|volume| volume.mountpoint == dir)
    }

    /// Writes a path as the project's file would, so that one `adopt_accept` fits all machines.
    pub(super) fn name_path(&self, path: &Path) -> String {
        match self.working_dir().and_then(|dir| path.strip_prefix(dir).ok()) {
            Some(relative) => format!("./{}", relative.display()),
            None => path.display().to_string(),
        }
    }

    /// Names the source of a copy as a backup job would know it.
    pub(super) fn name_source(&self, dir: &Path) -> String {
        let volume = self.volumes.iter().find(|volume| volume.mountpoint == dir);
        volume.map_or_else(|| dir.display().to_string(), |volume| format!("volume {:.40}", volume.name))
    }

    /// Returns the key of a volume in the project's file, if the project has created it.
    pub(super) fn volume_key(&self, name: &str) -> Option<&str> {
        self.own_volumes().find(|volume| volume.name == name)?.labels.get(VOLUME_KEY_LABEL).map(String::as_str)
    }

    fn own_volumes(&self) -> impl Iterator<Item = &Volume> {
        self.volumes.iter().filter(|volume| volume.hand_run_project() == Some(&self.name))
    }

    pub(super) fn working_dir(&self) -> Option<&Path> {
        self.containers.iter().find_map(|container| container.label(WORKING_DIR_LABEL)).map(Path::new)
    }

    /// Returns the files with which the project was started, as far as they still exist.
    pub(super) fn dotenvs(&self) -> Vec<PathBuf> {
        let Some(dir) = self.working_dir() else { return Vec::new() };
        let named = self.containers.iter().map(|it| it.listed_in(DOTENVS_LABEL)).find(|named| !named.is_empty());
        named.unwrap_or_else(|| vec![".env"]).iter().map(|file| dir.join(file)).filter(|it| it.is_file()).collect()
    }

    /// Returns the project's model as its files have it today, if they are still on the machine.
    pub(super) async fn read_files(&self, project: &Project) -> Option<Value> {
        let newest = self.containers.iter().filter(|it| it.is_replica()).max_by_key(|it| &it.created)?;
        let (files, dotenvs) = (newest.listed_in(FILES_LABEL), newest.listed_in(DOTENVS_LABEL));
        let dir =
            self.working_dir().filter(|dir| !files.is_empty() && files.iter().all(|it| dir.join(it).is_file()))?;
        project.other(&self.name).read_foreign(dir, &files, &dotenvs).await
    }

    /// Finds the data that plain Compose would give to a mount which no container has: by key, name or relative path.
    fn find_by_name(
        &self,
        new: &Adapted,
        (mount, path): (&Mount, &Path),
        project_dir: &Path,
    ) -> Result<Option<PathBuf>, ProjectError> {
        if let Some(relative) = new.mounts.in_app(path) {
            let Some(dir) = self.working_dir() else {
                return Err(ProjectError::UnknownDirectory(relative.to_owned()));
            };
            return Ok(relative.strip_prefix(project_dir).ok().map(|rest| dir.join(rest)));
        }
        let Some(key) = mount.source.as_ref().map(|key| &key.0) else { return Ok(None) };
        let by_name = new.mounts.volumes.names.get(key).and_then(|name| self.volume(name));
        let by_key = || self.own_volumes().find(|volume| volume.labels.get(VOLUME_KEY_LABEL) == Some(key));
        Ok(by_name.or_else(by_key).and_then(Volume::dir).map(Path::to_owned))
    }

    /// Fails if the project has written a volume, or a path in its directory, that is neither copied nor mounted as it is.
    pub(super) fn check_nothing_is_left(&self, new: &Adapted, copies: &Copies) -> Result<(), ProjectError> {
        let is_lost = |volume: &str, dir: &Path| {
            let mut sources = new
                .model
                .mounts()
                .filter_map(|(_, mount)| new.model.path_of(mount))
                .chain(copies.values().map(PathBuf::as_path));
            let is_mounted =
                new.model.mounts().any(|(_, mount)| new.model.volume_of(mount).is_some_and(|it| it.name.0 == volume));
            let has_data = dir.is_file() || list_dir(dir).next().is_some();
            has_data && !is_mounted && !sources.any(|source| dir.starts_with(source))
        };
        let left = |what: String| Err(ProjectError::DataLeftBehind(what));
        for container in self.containers.iter().filter(|container| container.is_replica()) {
            let service = container.service();
            for old in container.mounts.iter().filter(|old| old.is_writable) {
                let Some(dir) = self.dir_of(old) else { continue };
                // The app now brings that configuration.
                let is_replaced = new.model.mounts().any(|(name, mount)| {
                    name == service
                        && mount.target.as_path() == old.destination
                        && new.model.path_of(mount).is_some_and(|it| new.mounts.content.holds(it))
                });
                let is_orphaned = !new.model.services.contains_key(service) && dir.is_dir() && !is_system_path(dir);
                let is_in_project = self.working_dir().is_some_and(|it| dir.starts_with(it));
                let is_own = !old.name.is_empty() || is_orphaned || (is_in_project && !is_replaced);
                if is_own && is_lost(&old.name, dir) {
                    let source = old.describe();
                    return left(format!("{source}, which service '{service}' has at {}", old.destination.display()));
                }
            }
        }
        // While it has containers, a volume that none of them mounts is one that the project has dropped.
        let mut unmounted = self.own_volumes().filter(|_| self.containers.is_empty());
        unmounted
            .find(|it| it.dir().is_some_and(|dir| is_lost(&it.name, dir)))
            .map_or(Ok(()), |it| left(format!("volume {}", it.name)))
    }
}
