//! Moves everything that a project writes into the task's data directory, and what it reads to [`Content`].
//!
//! ```text
//! volumes/NAME                 a named volume
//! anonymous/SERVICE/TARGET     an anonymous volume, or a VOLUME of the image
//! binds/PATH                   a directory of the app that is bound writable
//! ```
//!
//! The engine follows links as root, and containers can create them, so no source may lead through one.

use super::content::{Content, Method};
use super::images::Images;
use super::model::{Model, Mount, Resource, Text};
use super::seeds::{Seeds, Writer};
use crate::tasks::engine::{WORKER_LABEL, short_hash, worker_id};
use crate::tasks::guard::LaunchSpec;
use longshore_archive::compose::{entries, items};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

/// The subdirectory of the data directory that holds the writable copies of the app's directories.
pub(super) const BINDS_DIR: &str = "binds";

/// The directories that a project's model refers to.
pub(super) struct Mounts {
    project: String,
    app: PathBuf,
    data: PathBuf,
    /// The directory of the rendered files, if the flow has any.
    rendered: Option<PathBuf>,
    /// The sources in the data directory, relative to it.
    sources: Vec<PathBuf>,
    /// The app's directories that are bound writable, relative to the app.
    writable: BTreeMap<PathBuf, Writer>,
    pub(super) content: Content,
}

impl Mounts {
    /// Redirects the mounts of a model, and checks their sources. Writes nothing. Blocks.
    pub(super) fn redirect(
        model: &mut Model,
        images: &Images,
        project: &str,
        launch: &LaunchSpec,
        content: Content,
    ) -> Result<Self, String> {
        let mut mounts = Self {
            project: project.to_owned(),
            app: launch.dir.clone(),
            data: launch.path_in("LONGSHORE_DATA").ok_or("the task has no data directory")?.to_owned(),
            rendered: launch.path_in("LONGSHORE_CONFIG").map(Path::to_owned),
            sources: Vec::new(),
            writable: BTreeMap::new(),
            content,
        };
        mounts.find_writable(model, images);
        for (key, volume) in &mut model.volumes {
            mounts.redirect_volume(volume, key)?;
        }
        let of_images: Vec<_> = model.services.keys().map(|name| undeclared_volumes(model, images, name)).collect();
        for ((name, service), of_image) in model.services.iter_mut().zip(of_images) {
            service.volumes.extend(of_image);
            let has_replicas = service.replicas() > 1;
            for mount in &mut service.volumes {
                match (mount.kind.as_str(), &mount.source) {
                    ("bind", _) => {
                        mounts.redirect_bind(mount).map_err(|reason| format!("service '{name}': {reason}"))?
                    }
                    ("volume", None) if has_replicas => {
                        let target = &mount.target.0;
                        return Err(format!(
                            "service '{name}': its replicas would share the volume at {target}; mount a named volume or a tmpfs there"
                        ));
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
        mounts.seeds()?.check()?;
        Ok(mounts)
    }

    /// Seeds and creates the sources that do not exist yet. Blocks.
    pub(super) fn create(&self) -> Result<(), String> {
        self.content.create().map_err(|error| format!("cannot copy the mounted files: {error}"))?;
        self.seeds()?.plant()?;
        self.sources.iter().try_for_each(|source| create_dirs(&self.data, source, &Writer::ROOT))
    }

    fn seeds(&self) -> Result<Seeds<'_>, String> {
        Seeds::read(&self.app, &self.data, &self.writable)
    }

    fn find_writable(&mut self, model: &Model, images: &Images) {
        for (name, service) in &model.services {
            let of_image = || images.get(name)?["Config"]["User"].as_str();
            let user = service.user.as_ref().map(|user| &*user.0).or_else(of_image).unwrap_or_default();
            for mount in service.volumes.iter().filter(|mount| !mount.read_only) {
                let source = match (mount.kind.as_str(), &mount.source) {
                    ("bind", Some(source)) => Some(source.as_path()),
                    ("volume", Some(key)) => model.volumes.get(&key.0).and_then(Resource::bound_device),
                    _ => None,
                };
                if let Some(source) = source.filter(|source| !source.is_file())
                    && let Ok(relative) = source.strip_prefix(&self.app)
                {
                    let writer = self.writable.entry(relative.to_owned()).or_insert(Writer::ROOT);
                    *writer = writer.and(Writer::parse(user));
                }
            }
        }
    }

    /// Redirects a named volume, unless it is external or has storage of its own.
    fn redirect_volume(&mut self, volume: &mut Resource, key: &str) -> Result<(), String> {
        let has_own_storage =
            volume.driver.as_ref().is_some_and(|driver| driver != "local") || !volume.driver_opts.is_empty();
        match volume.bound_device().filter(|device| device.starts_with(&self.app)) {
            Some(device) => {
                let device = self.locate(device)?;
                volume.driver_opts.insert("device".to_owned(), device.as_path().into());
            }
            None if has_own_storage || volume.external => return Ok(()),
            None => volume.driver_opts = self.bind_options(Path::new("volumes").join(key)),
        }
        self.claim(volume, key);
        Ok(())
    }

    /// Replaces an anonymous volume of a service by a named one. Returns that, with its key.
    fn name_volume(&mut self, mount: &mut Mount, service: &str) -> (String, Resource) {
        let target = mount.target.0.trim_end_matches('/').replace('%', "%25").replace('/', "%2F");
        let key = format!("{service}.anonymous.{}", short_hash(target.as_ref()));
        let mut volume = Resource::default();
        volume.driver_opts = self.bind_options(Path::new("anonymous").join(service).join(target));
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

    fn redirect_bind(&mut self, mount: &mut Mount) -> Result<(), String> {
        let Some(source) = &mut mount.source else { return Ok(()) };
        let located = self.locate(source.as_path())?;
        // Root in a container could otherwise change the cached archive.
        mount.read_only |= source.as_path().starts_with(&self.app) && self.content.holds(&located);
        *source = located.as_path().into();
        Ok(())
    }

    /// Returns the path to mount for a source of the model.
    fn locate(&mut self, source: &Path) -> Result<PathBuf, String> {
        if let Ok(relative) = source.strip_prefix(&self.app) {
            reject_links(&self.app, relative)?;
            // A reader of a writable directory must see what was written.
            if !source.exists() || self.writable.keys().any(|dir| relative.starts_with(dir)) {
                let copy = Path::new(BINDS_DIR).join(relative).components().collect::<PathBuf>();
                self.sources.push(copy.clone());
                return Ok(self.data.join(copy));
            }
        } else if let Ok(relative) = source.strip_prefix(&self.data) {
            self.sources.push(relative.to_owned());
        } else if self.app.parent().is_some_and(|archives| source.starts_with(archives)) {
            return Err("a mount's source is outside the app's directory; use a path without '..'".to_owned());
        }
        Ok(self.copy_of(source)?.unwrap_or_else(|| source.to_owned()))
    }

    /// Returns the path that is named after the content of `source`, if that is part of the app or rendered.
    fn copy_of(&mut self, source: &Path) -> Result<Option<PathBuf>, String> {
        let method = match &self.rendered {
            _ if !source.exists() => return Ok(None),
            _ if source.starts_with(&self.app) => Method::Link,
            Some(rendered) if source.starts_with(rendered) => Method::Copy,
            _ => return Ok(None),
        };
        let copy = source.canonicalize().and_then(|source| self.content.add(&source, method));
        copy.map(Some).map_err(|error| format!("cannot read {}: {error}", source.display()))
    }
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
pub(super) fn reject_links(root: &Path, relative: &Path) -> Result<(), String> {
    match relative.ancestors().find(|part| !part.as_os_str().is_empty() && root.join(part).is_symlink()) {
        Some(link) => {
            Err(format!("the mount source '{}' is a symbolic link; mount its target instead", link.display()))
        }
        None => Ok(()),
    }
}

/// Creates the missing parts of `relative` below `root` as directories.
pub(super) fn create_dirs(root: &Path, relative: &Path, writer: &Writer) -> Result<(), String> {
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
        create(&dir).map_err(|error| format!("cannot create {}: {error}", dir.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
