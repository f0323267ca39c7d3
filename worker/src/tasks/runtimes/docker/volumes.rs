//! Keeps each `VOLUME` of a container's image in the task's data directory, as `anonymous/ESCAPED-PATH`.
//!
//! The app can write to that directory, so everything in it is done as the app's user. The engine follows symbolic links
//! as root, so a volume that is one is refused.

use super::Container;
use crate::budget::list_dir;
use crate::tasks::runtimes::engine::Error;
use crate::users::UnixIdentity;
use serde_json::{Value, json};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const VOLUMES_DIR: &str = "anonymous";
/// Where a volume is filled. No volume has this name, because theirs start with an escaped slash.
const PARTIAL_DIR: &str = "partial";

/// The volumes of one run.
pub(super) struct Volumes {
    data: PathBuf,
    /// Their paths in the container.
    targets: Vec<String>,
}

impl Volumes {
    /// Finds the volumes of an image at which `config` mounts nothing.
    pub(super) fn new(data: &Path, image_config: &Value, config: &Value) -> Self {
        let mounts = crate::tasks::runtimes::engine::elements(&config["HostConfig"]["Mounts"]);
        let declared = longshore_archive::compose::entries(&image_config["Volumes"]);
        let targets = declared.map(|(path, _)| format!("/{}", path.trim_matches('/')));
        let targets = targets.filter(|target| mounts.iter().all(|mount| mount["Target"] != **target));
        Self { data: data.to_owned(), targets: targets.collect() }
    }

    /// Creates the missing volumes with the image's files, as the engine would, and adds the mounts to `config`.
    pub(super) async fn provide(&self, container: &Container, config: &mut Value) -> Result<(), Error> {
        self.as_user(&container.user, |data| self.check_none_replaced(data))?;
        let mut mounts = Vec::new();
        for target in &self.targets {
            let path = relative_path(target);
            if !self.as_user(&container.user, |data| data.join(&path).try_exists())? {
                let files = container.copy_from_image(config, target).await?;
                self.as_user(&container.user, |data| fill(&data.join(&path), files))?;
            }
            mounts.push(json!({"Type": "bind", "Source": self.data.join(path), "Target": target}));
        }
        if let Some(all) = config["HostConfig"]["Mounts"].as_array_mut() {
            all.append(&mut mounts);
        }
        Ok(())
    }

    /// An image that has moved a volume would start empty beside its data.
    fn check_none_replaced(&self, data: &Path) -> io::Result<()> {
        let wanted = Vec::from_iter(self.targets.iter().map(|target| data.join(relative_path(target))));
        let is_left =
            |path: &PathBuf| !path.ends_with(PARTIAL_DIR) && !wanted.contains(path) && list_dir(path).next().is_some();
        match list_dir(&data.join(VOLUMES_DIR)).find(is_left) {
            Some(left) if wanted.iter().any(|path| !path.exists()) => Err(io::Error::other(format!(
                "the image has a new volume instead of {VOLUMES_DIR}/{} in the task's data; move that, or give the data up with `longshore data remove`",
                left.file_name().unwrap_or_default().display()
            ))),
            _ => Ok(()),
        }
    }

    /// Fails unless each volume is a real directory. The result changes whenever a volume is replaced.
    pub(super) fn check(&self) -> io::Result<Option<(u64, i64, i64)>> {
        if self.targets.is_empty() {
            return Ok(None);
        }
        let inspect = |path: &Path| match self.data.join(path).symlink_metadata()? {
            found if found.is_dir() => Ok(found),
            _ => Err(io::Error::other(format!("{} in the task's data is not a directory", path.display()))),
        };
        let parent = inspect(Path::new(VOLUMES_DIR))?;
        self.targets.iter().try_for_each(|target| inspect(&relative_path(target)).map(drop))?;
        Ok(Some((parent.ino(), parent.ctime(), parent.ctime_nsec())))
    }

    /// Calls `work` with a path of the data directory that the user can reach, in a thread that has only its rights.
    fn as_user<T: Send>(&self, user: &UnixIdentity, work: impl FnOnce(&Path) -> io::Result<T> + Send) -> io::Result<T> {
        let data = File::open(&self.data)?;
        let run = || {
            if rustix::process::geteuid().is_root() {
                user.switch_to()?;
            }
            work(Path::new(&format!("/proc/self/fd/{}", data.as_raw_fd())))
        };
        std::thread::scope(|scope| scope.spawn(run).join()).map_err(|_| io::Error::other("a thread has panicked"))?
    }
}

impl Container {
    /// Returns a tar of a directory of the image. It is read from a container that never starts.
    async fn copy_from_image(&self, config: &Value, path: &str) -> Result<File, Error> {
        self.engine.post("/containers/create").query("name", &self.name).json(config.clone()).call().await?;
        let response =
            self.engine.get(&format!("/containers/{}/archive", self.name)).query("path", path).send().await?;
        let mut file = tokio::fs::File::from_std(tempfile::tempfile()?);
        tokio::io::copy_buf(&mut response.reader(), &mut file).await?;
        self.engine.delete(&format!("/containers/{}?v=true", self.name)).await?;
        Ok(file.into_std().await)
    }
}

fn relative_path(target: &str) -> PathBuf {
    Path::new(VOLUMES_DIR).join(target.replace('%', "%25").replace('/', "%2F"))
}

/// Unpacks a tar of one directory as `volume`, which gets that name only once it is complete.
fn fill(volume: &Path, mut tar: File) -> io::Result<()> {
    let partial = volume.with_file_name(PARTIAL_DIR);
    match fs::remove_dir_all(&partial) {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
        _ => fs::create_dir_all(&partial)?,
    }
    let place = |path: &Path| partial.join(PathBuf::from_iter(path.components().skip(1)));
    tar.rewind()?;
    // The first entry is the directory itself. `unpack_in` would need a path that the user can resolve.
    for entry in tar::Archive::new(tar).entries()?.skip(1) {
        let mut entry = entry?;
        let (path, kind) = (place(&entry.path()?), entry.header().entry_type());
        match entry.link_name()? {
            Some(original) if kind.is_hard_link() => fs::hard_link(place(&original), path)?,
            _ if kind.is_dir() => fs::create_dir(path)?,
            _ if kind.is_file() || kind.is_symlink() => drop(entry.unpack(path)?),
            _ => {}
        }
    }
    rustix::fs::syncfs(File::open(&partial)?)?;
    fs::rename(partial, volume)
}
