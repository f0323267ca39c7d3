//! Moves everything that a project writes into the task's data directory, and what it reads to [`Content`].
//!
//! ```text
//! volumes/KEY                  a named volume
//! anonymous/SERVICE/TARGET     an anonymous volume, or a VOLUME of the image
//! binds/PATH                   a file or directory of the app that is bound writable
//! ```
//!
//! The engine follows links as root, and containers can create them, so no source may lead through one.

use super::content::{Content, Method, set_permissions};
use super::data_record::{DataRecord, data_dir};
use super::error::ProjectError;
use super::images::Images;
use super::model::{Model, Mount, Resource, Text};
use super::seeds::{BindFiles, Writer, is_vacant, name_paths};
use super::volumes::{VOLUMES_DIR, Volumes};
use crate::budget::list_dir;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::{WORKER_LABEL, short_hash, worker_id};
use longshore_archive::compose::{entries, is_system_path, items};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// The subdirectory of the data directory that holds the writable copies of the app's directories.
pub(super) const BINDS_DIR: &str = "binds";
pub(super) const ANONYMOUS_DIR: &str = "anonymous";

/// The directories that a project's model refers to.
pub(super) struct Mounts {
    project: String,
    app: PathBuf,
    pub(super) data: PathBuf,
    /// The directory of the rendered files, if the flow has any.
    rendered: Option<PathBuf>,
    /// The sources in the data directory, relative to it.
    sources: Vec<PathBuf>,
    pub(super) seeds: BindFiles,
    pub(super) volumes: Volumes,
    /// What the project writes outside the data directory.
    omitted: Vec<String>,
    /// Names the files that both the version and the site have changed.
    pub(super) conflicts: Option<String>,
    pub(super) content: Content,
}

impl Mounts {
    /// Whether the project keeps anything in the data directory.
    pub(super) const fn stores_data(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Redirects the mounts of a model, and checks their sources. Writes nothing. Blocks.
    pub(super) fn redirect(
        model: &mut Model,
        images: &Images,
        (project, earlier_keys): (&str, &BTreeMap<String, String>),
        launch: &LaunchSpec,
        content: Content,
    ) -> Result<Self, ProjectError> {
        let data = data_dir(launch);
        let record = DataRecord::read(data)?.unwrap_or_default();
        let mut mounts = Self {
            project: project.to_owned(),
            app: launch.dir.clone(),
            data: data.to_owned(),
            rendered: launch.path_in("LONGSHORE_CONFIG").map(Path::to_owned),
            sources: Vec::new(),
            seeds: BindFiles::read(&launch.dir, data, find_writable(model, images, &launch.dir))?,
            volumes: Volumes::assign(model, project, (data, &record), earlier_keys),
            omitted: Vec::new(),
            conflicts: None,
            content,
        };
        for (key, volume) in &mut model.volumes {
            mounts.redirect_volume(volume, key)?;
        }
        let of_images: Vec<_> = model.services.keys().map(|name| undeclared_volumes(model, images, name)).collect();
        for ((name, service), of_image) in model.services.iter_mut().zip(of_images) {
            service.volumes.extend(of_image);
            let has_replicas = service.replicas() > 1;
            for mount in &mut service.volumes {
                match (mount.kind.as_str(), &mount.source) {
                    ("bind", _) => mounts.redirect_bind(mount).map_err(|reason| reason.in_service(name))?,
                    ("volume", None) if has_replicas => {
                        let target = &mount.target.0;
                        return Err(ProjectError::SharedAnonymousVolume(target.clone()).in_service(name));
                    }
                    ("volume", None) => model.volumes.extend([mounts.name_volume(mount, name)]),
                    _ => {}
                }
            }
        }
        for file in model.secrets.values_mut().chain(model.configs.values_mut()).filter_map(|it| it.file.as_mut()) {
            if let Some(copy) = mounts.copy_of(file.as_path())? {
                *file = copy.as_path().into();
            }
        }
        mounts.sources.iter().try_for_each(|source| reject_links(&mounts.data, source))?;
        mounts.conflicts = mounts.seeds.describe_conflicts(&record)?;
        mounts.omitted = mounts.find_omitted(model, launch);
        Ok(mounts)
    }

    /// Brings the writable binds up to date, and creates the sources that do not exist yet. Blocks.
    pub(super) fn create(&self) -> Result<(), ProjectError> {
        self.content.create().map_err(|error| ProjectError::io("copy the mounted files", error))?;
        let mut record = DataRecord::read(&self.data)?.unwrap_or_default();
        self.seeds.apply(&mut record)?;
        self.apply_permissions()?;
        self.volumes.note(&mut record);
        record.omitted.clone_from(&self.omitted);
        record.store(&self.data)?;
        self.sources.iter().try_for_each(|source| create_dirs(&self.data, source, &Writer::ROOT))
    }

    /// Gives the site's copies in the writable binds their `permissions`.
    fn apply_permissions(&self) -> Result<(), ProjectError> {
        let app = self.app.canonicalize().unwrap_or_default();
        for (file, permissions) in self.content.permissions_in(&app) {
            let copy = Path::new(BINDS_DIR).join(file);
            if reject_links(&self.data, &copy).is_ok() && self.data.join(&copy).is_file() {
                set_permissions(&self.data.join(copy), permissions)
                    .map_err(|error| ProjectError::io(format!("set the permissions of '{}'", file.display()), error))?;
            }
        }
        Ok(())
    }

    /// Records the volumes' names for data of release 0.6.0. Its containers are gone when the next run starts, and with
    /// them the only sign of a changed key. Blocks.
    pub(super) fn record_names(&self) -> Result<(), ProjectError> {
        match DataRecord::read(&self.data)? {
            Some(mut record) if record.volumes.is_empty() && !self.volumes.may_be_renamed => {
                self.volumes.note(&mut record);
                record.store(&self.data)
            }
            _ => Ok(()),
        }
    }

    /// Returns the path relative to the app, if `path` is in the site's copy of a writable bind.
    pub(super) fn in_app<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.strip_prefix(self.data.join(BINDS_DIR)).ok()
    }

    /// Names the volumes and binds in the data directory that have files, but are not mounted. Blocks.
    pub(super) fn describe_left_behind(&self) -> Option<String> {
        let mut unchecked = Vec::from([VOLUMES_DIR, ANONYMOUS_DIR, BINDS_DIR].map(PathBuf::from));
        let mut left = BTreeSet::new();
        while let Some(dir) = unchecked.pop() {
            for path in list_dir(&self.data.join(dir)) {
                let relative = path.strip_prefix(&self.data).ok()?.to_owned();
                if self.sources.iter().any(|source| relative.starts_with(source)) {
                    continue;
                }
                if self.sources.iter().any(|source| source.starts_with(&relative)) {
                    unchecked.push(relative);
                } else if has_files(&path) {
                    left.insert(relative);
                }
            }
        }
        name_paths(left.iter().map(PathBuf::as_path))
            .map(|paths| format!("keeps {paths} in its data directory, which it no longer mounts"))
    }

    /// Returns a service's anonymous volume that has files, if the service would get a new one instead, as when its
    /// image has moved a `VOLUME`. Blocks.
    pub(super) fn find_replaced_volume(&self) -> Option<PathBuf> {
        let is_new = |source: &&PathBuf| source.starts_with(ANONYMOUS_DIR) && !self.data.join(source).exists();
        let mut earlier = self
            .sources
            .iter()
            .filter(is_new)
            .flat_map(|new| new.parent())
            .flat_map(|dir| list_dir(&self.data.join(dir)));
        let left = earlier.find(|path| !self.sources.iter().any(|source| path.ends_with(source)) && has_files(path))?;
        Some(left.strip_prefix(&self.data).ok()?.to_owned())
    }

    fn find_omitted(&self, model: &Model, launch: &LaunchSpec) -> Vec<String> {
        let socket = launch.path_in("LONGSHORE_SOCKET");
        let is_elsewhere = |path: &Path| {
            let is_own = path.starts_with(&self.data)
                || self.content.holds(path)
                || socket.is_some_and(|it| it.starts_with(path));
            !is_own && !is_system_path(path)
        };
        let writable = model.mounts().map(|(_, mount)| mount).filter(|mount| !mount.read_only);
        let omitted = writable.filter_map(|mount| match model.path_of(mount) {
            Some(path) => is_elsewhere(path).then(|| path.display().to_string()),
            None => model.volume_of(mount).map(|volume| format!("volume {}", volume.name.0)),
        });
        Vec::from_iter(BTreeSet::from_iter(omitted))
    }

    /// Redirects a named volume, unless it is external or has storage of its own.
    fn redirect_volume(&mut self, volume: &mut Resource, key: &str) -> Result<(), ProjectError> {
        match volume.bound_device().filter(|device| device.starts_with(&self.app)) {
            Some(device) => {
                let device = self.locate(device)?;
                volume.driver_opts.insert("device".to_owned(), device.as_path().into());
            }
            None => match self.volumes.dirs.get(key) {
                Some(dir) => volume.driver_opts = self.bind_options(Path::new(VOLUMES_DIR).join(dir)),
                None => return Ok(()),
            },
        }
        self.claim(volume, key);
        Ok(())
    }

    /// Replaces an anonymous volume of a service by a named one. Returns that, with its key.
    fn name_volume(&mut self, mount: &mut Mount, service: &str) -> (String, Resource) {
        let target = mount.target.0.trim_end_matches('/').replace('%', "%25").replace('/', "%2F");
        let key = format!("{service}.anonymous.{}", short_hash(target.as_ref()));
        let mut volume = Resource::default();
        volume.driver_opts = self.bind_options(Path::new(ANONYMOUS_DIR).join(service).join(target));
        self.claim(&mut volume, &key);
        mount.source = Some(Text(key.clone()));
        (key, volume)
    }

    /// Marks a volume as one that is removed with the containers.
    fn claim(&self, volume: &mut Resource, key: &str) {
        // A volume of another name might exist already, and then Compose would ignore the options.
        volume.name = Text(format!("{}_{key}", self.project));
        volume.labels.insert(WORKER_LABEL.to_owned(), worker_id(&self.app));
    }

    /// Returns the options of a volume whose storage is this subdirectory of the data directory.
    fn bind_options(&mut self, relative: PathBuf) -> BTreeMap<String, Text> {
        let device = self.data.join(&relative).display().to_string();
        self.sources.push(relative);
        [("type", "none"), ("o", "bind"), ("device", &device)].map(|(key, it)| (key.into(), Text(it.into()))).into()
    }

    fn redirect_bind(&mut self, mount: &mut Mount) -> Result<(), ProjectError> {
        let Some(source) = &mut mount.source else { return Ok(()) };
        *source = self.locate(source.as_path())?.as_path().into();
        Ok(())
    }

    /// Returns the path to mount for a source of the model.
    fn locate(&mut self, source: &Path) -> Result<PathBuf, ProjectError> {
        if let Ok(relative) = source.strip_prefix(&self.app) {
            reject_links(&self.app, relative)?;
            // A reader of a writable directory must see what was written.
            if is_vacant(source) || self.seeds.binds.keys().any(|dir| relative.starts_with(dir)) {
                let copy = Path::new(BINDS_DIR).join(relative).components().collect::<PathBuf>();
                self.sources.push(copy.clone());
                return Ok(self.data.join(copy));
            }
        } else if let Ok(relative) = source.strip_prefix(&self.data) {
            self.sources.push(relative.to_owned());
        } else if self.app.parent().is_some_and(|archives| source.starts_with(archives)) {
            return Err(ProjectError::SourceOutsideApp);
        }
        Ok(self.copy_of(source)?.unwrap_or_else(|| source.to_owned()))
    }

    /// Returns the path that is named after the content of `source`, if that is part of the app or rendered.
    fn copy_of(&mut self, source: &Path) -> Result<Option<PathBuf>, ProjectError> {
        let method = match &self.rendered {
            _ if !source.exists() => return Ok(None),
            _ if source.starts_with(&self.app) => Method::Link,
            Some(rendered) if source.starts_with(rendered) => Method::Copy,
            _ => return Ok(None),
        };
        let copy = source.canonicalize().and_then(|source| self.content.add(&source, method));
        copy.map(Some).map_err(|error| ProjectError::io(format!("read {}", source.display()), error))
    }
}

/// Whether a path is anything but a tree of empty directories.
fn has_files(path: &Path) -> bool {
    path.is_symlink() || !path.is_dir() || list_dir(path).any(|child| has_files(&child))
}

/// Returns the app's files and directories that are bound writable, relative to the app.
fn find_writable(model: &Model, images: &Images, app: &Path) -> BTreeMap<PathBuf, Writer> {
    let mut writable = BTreeMap::new();
    for (name, mount) in model.mounts().filter(|(_, mount)| !mount.read_only) {
        if let Some(relative) = model.path_of(mount).and_then(|source| source.strip_prefix(app).ok()) {
            let of_image = || images.get(name)?["Config"]["User"].as_str();
            let user = model.services[name].user.as_ref().map(|user| &*user.0).or_else(of_image).unwrap_or_default();
            let writer = writable.entry(relative.to_owned()).or_insert(Writer::ROOT);
            *writer = writer.and(Writer::parse(user));
        }
    }
    writable
}

/// Returns an anonymous volume for each `VOLUME` of a service's image at which nothing is mounted.
fn undeclared_volumes(model: &Model, images: &Images, name: &str) -> Vec<Mount> {
    let of_image = |name: &str| {
        let declared = images.get(name).into_iter().flat_map(|image| entries(&image["Config"]["Volumes"]));
        declared.map(|(target, _)| Path::new(target)).collect::<Vec<_>>()
    };
    let of_service =
        |name: &str| model.services.get(name).into_iter().flat_map(|it| &it.volumes).map(|it| it.target.as_path());
    // An item of `tmpfs` or `volumes_from` may have options after a colon.
    let heads = |key: &str| items(model.services[name].get(key)).iter().filter_map(|it| it.as_str()?.split(':').next());
    let mut covered: Vec<&Path> = of_service(name).chain(heads("tmpfs").map(Path::new)).collect();
    for other in heads("volumes_from") {
        covered.extend(of_service(other).chain(of_image(other)));
    }
    of_image(name).into_iter().filter(|target| !covered.contains(target)).map(Mount::anonymous_volume).collect()
}

/// Fails if a part of `relative` below `root` is a symbolic link.
pub(super) fn reject_links(root: &Path, relative: &Path) -> Result<(), ProjectError> {
    match relative.ancestors().find(|part| !part.as_os_str().is_empty() && root.join(part).is_symlink()) {
        Some(link) => Err(ProjectError::SourceIsLink(link.to_owned())),
        None => Ok(()),
    }
}

/// Creates the missing parts of `relative` below `root` as directories.
pub(super) fn create_dirs(root: &Path, relative: &Path, writer: &Writer) -> Result<(), ProjectError> {
    reject_links(root, relative)?;
    let mut dir = root.to_owned();
    let create = |dir: &Path| -> io::Result<()> {
        match fs::create_dir(dir) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created
                .and_then(|()| fs::set_permissions(dir, Permissions::from_mode(0o755)))
                .and_then(|()| writer.grant(dir)),
        }
    };
    for part in relative {
        dir.push(part);
        create(&dir).map_err(|error| ProjectError::io(format!("create {}", dir.display()), error))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
