//! Moves everything that a project writes into the task's data directory.
//!
//! ```text
//! volumes/NAME                 a named volume
//! anonymous/SERVICE/TARGET     an anonymous volume, or a VOLUME of the image
//! binds/PATH                   a directory of the app that is bound writable
//! ```
//!
//! The engine follows links as root, and containers can create them, so no source may lead through one.

use super::model::Images;
use super::seeds::{Seeds, Writer};
use super::{escape, path, text};
use crate::tasks::guard::LaunchSpec;
use longshore_archive::compose::{entries, items};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// The subdirectory of the data directory that holds the writable copies of the app's directories.
pub(super) const BINDS_DIR: &str = "binds";

/// The directories that a project's model refers to.
pub(super) struct Mounts {
    app: PathBuf,
    data: PathBuf,
    /// The keys of the volumes that are redirected.
    volumes: Vec<String>,
    /// The sources in the data directory, relative to it.
    sources: Vec<PathBuf>,
    /// The app's directories that are bound writable, relative to the app.
    writable: BTreeMap<PathBuf, Writer>,
}

impl Mounts {
    /// Redirects the mounts of a model, and checks their sources. Writes nothing.
    pub(super) fn redirect(
        model: &mut Value,
        images: &Images,
        project: &str,
        launch: &LaunchSpec,
    ) -> Result<Self, String> {
        let data = launch.path_in("LONGSHORE_DATA").ok_or("the task has no data directory")?.to_owned();
        let mut mounts =
            Self { app: launch.dir.clone(), data, volumes: Vec::new(), sources: Vec::new(), writable: BTreeMap::new() };
        mounts.find_writable(model, images);
        let named: Vec<String> = entries(&model["volumes"]).map(|(key, _)| key.clone()).collect();
        for key in named {
            mounts.redirect_volume(&mut model["volumes"][&key], &key, project)?;
        }
        let declared: Vec<_> = images.keys().map(|name| undeclared_volumes(model, images, name)).collect();
        for (name, of_image) in images.keys().zip(declared) {
            let mut list = [items(&model["services"][name]["volumes"]), &of_image].concat();
            for (index, mount) in list.iter_mut().enumerate() {
                let redirected = match mount["type"].as_str() {
                    Some("bind") => mounts.redirect_bind(mount, &mut model["services"][name]),
                    Some("volume") if mount["source"].is_null() => {
                        mounts.name_volume(mount, (name, index), model, project)
                    }
                    _ => Ok(()),
                };
                redirected.map_err(|reason| format!("service '{name}': {reason}"))?;
            }
            model["services"][name]["volumes"] = list.into();
        }
        mounts.sources.iter().try_for_each(|source| reject_links(&mounts.data, source))?;
        mounts.seeds()?.check()?;
        Ok(mounts)
    }

    pub(super) fn volumes(&self) -> &[String] {
        &self.volumes
    }

    /// Seeds and creates the directories that do not exist yet. No container of the project may be running.
    pub(super) fn create(&self) -> Result<(), String> {
        self.seeds()?.plant()?;
        self.sources.iter().try_for_each(|source| create_dirs(&self.data, source, &Writer::ROOT))
    }

    fn seeds(&self) -> Result<Seeds<'_>, String> {
        Seeds::read(&self.app, &self.data, &self.writable)
    }

    fn find_writable(&mut self, model: &Value, images: &Images) {
        for (name, (_, image)) in images {
            let service = &model["services"][name];
            let user = text(&service["user"]).or_else(|| text(&image["Config"]["User"])).unwrap_or_default();
            for mount in items(&service["volumes"]).iter().filter(|mount| mount["read_only"] != true) {
                let source = match mount["type"].as_str() {
                    Some("bind") => path(&mount["source"]),
                    Some("volume") => mount["source"].as_str().and_then(|key| bound_device(&model["volumes"][key])),
                    _ => None,
                };
                if let Some(source) = source.filter(|source| !source.is_file())
                    && let Ok(relative) = source.strip_prefix(&self.app)
                {
                    let writer = self.writable.entry(relative.to_owned()).or_insert(Writer::ROOT);
                    *writer = writer.and(Writer::parse(&user));
                }
            }
        }
    }

    /// Redirects a named volume, unless it is external or has storage of its own.
    fn redirect_volume(&mut self, volume: &mut Value, key: &str, project: &str) -> Result<(), String> {
        let has_own_storage =
            volume["driver"].as_str().is_some_and(|driver| driver != "local") || !volume["driver_opts"].is_null();
        match bound_device(volume).filter(|device| device.starts_with(&self.app)) {
            Some(device) => volume["driver_opts"]["device"] = escape(&self.locate(&device)?),
            None if has_own_storage || volume["external"] == true => return Ok(()),
            None => volume["driver_opts"] = self.bind_options(Path::new("volumes").join(key)),
        }
        // A volume of another name might exist already, and then Compose would ignore the options.
        volume["name"] = json!(format!("{project}_{key}"));
        self.volumes.push(key.to_owned());
        Ok(())
    }

    /// Replaces the anonymous volume at `index` of a service's mounts by a named one.
    fn name_volume(
        &mut self,
        mount: &mut Value,
        (name, index): (&str, usize),
        model: &mut Value,
        project: &str,
    ) -> Result<(), String> {
        let target = text(&mount["target"]).unwrap_or_default();
        let service = &model["services"][name];
        if service["scale"].as_u64().or(service["deploy"]["replicas"].as_u64()) > Some(1) {
            return Err(format!(
                "its replicas would share the volume at {target}; mount a named volume or a tmpfs there"
            ));
        }
        let dir = Path::new("anonymous")
            .join(name)
            .join(target.trim_end_matches('/').replace('%', "%25").replace('/', "%2F"));
        let key = format!("{name}.anonymous.{index}");
        model["volumes"][&key] = json!({"name": format!("{project}_{key}"), "driver_opts": self.bind_options(dir)});
        mount["source"] = json!(key);
        self.volumes.push(key);
        Ok(())
    }

    /// Returns the options of a volume whose storage is this subdirectory of the data directory.
    fn bind_options(&mut self, relative: PathBuf) -> Value {
        let options = json!({"type": "none", "o": "bind", "device": escape(&self.data.join(&relative))});
        self.sources.push(relative);
        options
    }

    fn redirect_bind(&mut self, mount: &mut Value, service: &mut Value) -> Result<(), String> {
        let source = self.locate(&path(&mount["source"]).unwrap_or_default())?;
        if source.starts_with(&self.app) {
            // Root in a container could otherwise change the cached archive.
            mount["read_only"] = json!(true);
        }
        if source == self.app {
            // Unlike its content, the app's directory is readable only for the app's group.
            let group = self.app.metadata().map_err(|error| format!("cannot read the app: {error}"))?.gid();
            service["group_add"] = [items(&service["group_add"]), &[json!(group.to_string())]].concat().into();
        }
        mount["source"] = escape(&source);
        Ok(())
    }

    /// Returns the path to mount for a source of the model.
    fn locate(&mut self, source: &Path) -> Result<PathBuf, String> {
        if let Ok(relative) = source.strip_prefix(&self.app) {
            reject_links(&self.app, relative)?;
            // A reader of a writable directory must see what was written.
            if source.exists() && !self.writable.keys().any(|dir| relative.starts_with(dir)) {
                return Ok(source.to_owned());
            }
            let copy = Path::new(BINDS_DIR).join(relative).components().collect::<PathBuf>();
            self.sources.push(copy.clone());
            return Ok(self.data.join(copy));
        }
        if let Ok(relative) = source.strip_prefix(&self.data) {
            self.sources.push(relative.to_owned());
        } else if self.app.parent().is_some_and(|archives| source.starts_with(archives)) {
            return Err("a mount's source is outside the app's directory; use a path without '..'".to_owned());
        }
        Ok(source.to_owned())
    }
}

/// Returns the directory that a volume binds, if that is how it is defined.
fn bound_device(volume: &Value) -> Option<PathBuf> {
    let is_bind = volume["driver_opts"]["o"].as_str()?.split(',').any(|option| option == "bind");
    if is_bind { path(&volume["driver_opts"]["device"]) } else { None }
}

/// Returns an anonymous volume for each `VOLUME` of a service's image at which nothing is mounted.
fn undeclared_volumes(model: &Value, images: &Images, name: &str) -> Vec<Value> {
    let of_image = |name: &str| {
        let declared = images.get(name).into_iter().flat_map(|(_, image)| entries(&image["Config"]["Volumes"]));
        declared.map(|(target, _)| PathBuf::from(target)).collect::<Vec<_>>()
    };
    let of_service =
        |name: &str| items(&model["services"][name]["volumes"]).iter().filter_map(|mount| path(&mount["target"]));
    // An item of `tmpfs` or `volumes_from` may have options after a colon.
    let heads =
        |key: &str| items(&model["services"][name][key]).iter().filter_map(|item| item.as_str()?.split(':').next());
    let mut covered: Vec<PathBuf> = of_service(name).chain(heads("tmpfs").map(PathBuf::from)).collect();
    for other in heads("volumes_from") {
        covered.extend(of_service(other).chain(of_image(other)));
    }
    let uncovered = of_image(name).into_iter().filter(|target| !covered.contains(target));
    uncovered.map(|target| json!({"type": "volume", "target": escape(&target)})).collect()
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
