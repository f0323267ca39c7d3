//! Moves the data that release 0.7.0 has left in the engine into the task's data directory.
//!
//! That release missed the `VOLUME`s of an image that the engine describes as empty, so the engine gave the container
//! anonymous volumes of its own. The next container gets directories instead, which must not start empty.

use super::Project;
use super::adapt::Adapted;
use super::adoption::copy;
use super::container::{Container, MountPoint};
use super::error::ProjectError;
use super::hand_run::Copies;
use super::mounts::{ANONYMOUS_DIR, create_dirs};
use super::seeds::Writer;
use std::path::Path;
use std::{fs, io};

/// Where a copy is made, so that an interrupted one is not taken for the data.
const PARTIAL_DIR: &str = "anonymous.partial";
/// The engine names an anonymous volume with this many hexadecimal digits.
const ANONYMOUS_NAME_LEN: usize = 64;

impl Project {
    /// Stops each container that has such a volume, and copies that.
    ///
    /// While a container mounts the volume, it has the current data. The copy therefore replaces an earlier one.
    pub(super) async fn migrate_engine_volumes(&self, new: &Adapted) -> Result<(), ProjectError> {
        let (data, containers) = (&new.mounts.data, self.containers().await?);
        let mut volumes = Vec::new();
        for container in containers.iter().filter(|container| container.is_replica()) {
            let mounts = container.mounts.iter();
            volumes.extend(mounts.filter_map(|mount| Some((container, mount, successor(new, container, mount)?))));
        }
        if volumes.is_empty() {
            return Ok(());
        }
        let all = volumes.iter().map(|(_, mount, target)| (target.to_path_buf(), mount.source.clone()));
        copy::check_room(&all.collect(), data).await?;
        for (container, mount, target) in volumes {
            let partial = data.join(PARTIAL_DIR);
            let failed = |error: io::Error| {
                ProjectError::io(format!("move volume {} to {}", mount.name, target.display()), error)
            };
            if partial.exists() {
                fs::remove_dir_all(&partial).map_err(failed)?;
            }
            self.engine.stop_for("stop", &container.id, container.grace()).await?;
            copy::copy(&Copies::from([(partial.clone(), mount.source.clone())]), data, &|_| ()).await?;
            create_dirs(data, target.strip_prefix(data).unwrap_or(target), &Writer::ROOT)?;
            set_aside(target, &mount.name)
                .and_then(|()| fs::rename(&partial, target))
                .and_then(|()| Ok(rustix::fs::syncfs(fs::File::open(data)?)?))
                .map_err(failed)?;
        }
        Ok(())
    }
}

/// Returns the directory that replaces a container's anonymous volume.
fn successor<'a>(new: &'a Adapted, container: &Container, old: &MountPoint) -> Option<&'a Path> {
    if old.name.len() != ANONYMOUS_NAME_LEN || !old.name.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return None;
    }
    let mounts = &new.model.services.get(container.service())?.volumes;
    let path = new.model.path_of(mounts.iter().find(|mount| mount.target.as_path() == old.destination)?)?;
    path.starts_with(new.mounts.data.join(ANONYMOUS_DIR)).then_some(path)
}

/// Keeps what a directory had before the engine's volume took its place. A later attempt finds only its own copy there.
fn set_aside(dir: &Path, volume: &str) -> io::Result<()> {
    let aside = dir.with_file_name(format!("before-{volume}"));
    if aside.exists() { fs::remove_dir_all(dir) } else { fs::rename(dir, aside) }
}
