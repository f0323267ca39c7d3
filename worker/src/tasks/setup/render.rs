//! Collects the inputs of a task's templates on this worker, and maintains the directory of rendered files.
//!
//! Rendered values may contain secrets, so they go only to the task's environment and to that directory. All functions
//! block.

use super::Context;
use super::spawn::service_addresses;
use crate::reserve;
use crate::tasks::archives::site_view;
use crate::tasks::guard::RenderJob;
use crate::tasks::runtimes::docker;
use crate::tasks::runtimes::error::SpawnError;
use crate::users::AppUser;
use longshore_archive::site::{ProjectEnv, link_view};
use longshore_archive::template::{Dirs, Inputs, Node, Rendered};
use longshore_wire::Runtime;
use longshore_wire::task::TaskSpec;
use longshore_wire::{Digest, Labels};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::env::consts::{ARCH, OS};
use std::fs::{self, DirBuilder, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown, lchown,
};
use std::path::{Path, PathBuf};

/// The name of the directory of rendered files inside the task's directory.
pub(crate) const DIR_NAME: &str = "config";
/// The subdirectory that holds the rendered files of a Compose project.
const PROJECT_SUBDIR: &str = "files";
/// Only the file owner may read a rendered file, because libpq and ssh reject group-readable files.
const FILE_MODE: u32 = 0o400;

/// Renders a task's variables, files and executable name with its labels and the given secrets.
pub(crate) fn render(
    spec: &TaskSpec,
    context: &Context,
    secrets: BTreeMap<String, String>,
) -> Result<Rendered, SpawnError> {
    let labels = spec.labels.clone().unwrap_or_else(|| context.sockets.labels().merged());
    let labels = Labels::platform().merged(&labels, &[]);
    let mut dir = context.archives.find(spec.digest).ok_or(SpawnError::ArchiveMissing(spec.digest))?;
    let mut site_dir = None;
    if let Some(pattern) = spec.settings.site_pattern() {
        let resolved = pattern.resolve(&context.name.to_string(), |name| labels.get(name).flatten());
        let resolved = site_dir.insert(resolved.map_err(|error| SpawnError::Template(error.to_string()))?);
        let view = site_view(&dir, spec, resolved);
        reserve::retry_on_full_disk(&dir, || {
            link_view(&dir, (&pattern, resolved), ProjectEnv::of_site(&dir, resolved, &spec.settings)?, &view)
        })?;
        dir = view;
    }
    let dirs = match spec.runtime {
        Runtime::Docker => docker::dirs(),
        _ => Dirs {
            app: dir.clone(),
            config: files_dir(spec, context),
            data: context.data_dir.task_data_dir(&spec.task, &spec.app),
        },
    };
    let node = Node {
        name: context.name.to_string(),
        id: context.sockets.node().to_string(),
        short_id: context.fence.state().short_id.map_or(0, |id| id.0),
        arch: ARCH.to_owned(),
        os: OS.to_owned(),
    };
    let services = service_addresses(spec, context)?;
    let inputs = Inputs { node, labels, args: spec.args.clone(), secrets, services, dirs };
    let rendered = RenderJob { dir, spec: spec.clone(), inputs }.run().map_err(SpawnError::Template)?;
    Ok(Rendered { site_dir, ..rendered })
}

/// Hashes the rendered values, so that they can be compared without being stored. Returns `None` for a task without
/// templates.
pub(crate) fn fingerprint(rendered: &Rendered) -> Option<Digest> {
    if *rendered == Rendered::default() {
        return None;
    }
    // A warning must not restart a task that an older worker has started.
    let values = Rendered { warning: None, ..rendered.clone() };
    Some(Digest(Sha256::digest(longshore_wire::encode(&values)).into()))
}

pub(crate) fn config_dir(spec: &TaskSpec, context: &Context) -> PathBuf {
    context.data_dir.task_dir(&spec.task).join(DIR_NAME)
}

/// Returns the directory in which a task finds its rendered files.
pub(crate) fn files_dir(spec: &TaskSpec, context: &Context) -> PathBuf {
    let dir = config_dir(spec, context);
    if spec.runtime == Runtime::Compose { dir.join(PROJECT_SUBDIR) } else { dir }
}

/// Like [`write()`], for containers that may run as any user. Only `dir` itself keeps the files from other users.
pub(crate) fn write_for_project(dir: &Path, files: &BTreeMap<String, String>) -> io::Result<()> {
    let files = files.iter().map(|(name, content)| (format!("{PROJECT_SUBDIR}/{name}"), content.clone())).collect();
    write(dir, &files, None)?;
    for name in files.keys() {
        fs::set_permissions(dir.join(name), Permissions::from_mode(0o444))?;
        for parent in Path::new(name).ancestors().skip(1).filter(|parent| !parent.as_os_str().is_empty()) {
            fs::set_permissions(dir.join(parent), Permissions::from_mode(0o755))?;
        }
    }
    Ok(())
}

/// The Unix owner of the rendered files, if apps run as separate users. The directories remain owned by the worker, so
/// an app cannot redirect a write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FileOwner {
    /// The uid of the user that owns the rendered files.
    pub(crate) uid: u32,
    /// The app's Unix group, which is the group of the rendered files.
    pub(crate) group: AppUser,
}

/// Makes the directory contain exactly these files. If it already does, nothing is written, so that a task can restart
/// on a full disk.
pub(crate) fn write(dir: &Path, files: &BTreeMap<String, String>, file_owner: Option<FileOwner>) -> io::Result<()> {
    let is_current = |(name, content): (&String, &String)| is_up_to_date(&dir.join(name), content, file_owner);
    if !files.is_empty() && count_files(dir) == files.len() && files.iter().all(is_current) {
        return Ok(());
    }
    remove(dir)?;
    files.iter().try_for_each(|(name, content)| {
        reserve::retry_on_full_disk(dir, || {
            let mut path = dir.to_owned();
            for part in name.split('/') {
                create_dir(&path, file_owner)?;
                path.push(part);
            }
            write_file(&path, content, file_owner)
        })
    })
}

pub(crate) fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn create_dir(path: &Path, file_owner: Option<FileOwner>) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let Some(FileOwner { group: AppUser(group), .. }) = file_owner else { return Ok(()) };
    lchown(path, None, Some(group))?;
    fs::set_permissions(path, Permissions::from_mode(0o750))
}

fn write_file(path: &Path, content: &str, file_owner: Option<FileOwner>) -> io::Result<()> {
    // A failed attempt on a full disk may have left the file behind.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(path)?;
    file.write_all(content.as_bytes())?;
    file_owner.map_or(Ok(()), |file_owner| fchown(&file, Some(file_owner.uid), Some(file_owner.group.0)))
}

/// Whether a rendered file already has this content, and the expected file owner and mode.
fn is_up_to_date(path: &Path, content: &str, file_owner: Option<FileOwner>) -> bool {
    let metadata_matches = |file: fs::Metadata| {
        let is_owned =
            file_owner.is_none_or(|file_owner| (file.uid(), file.gid()) == (file_owner.uid, file_owner.group.0));
        file.is_file() && is_owned && file.mode() & 0o7777 == FILE_MODE && file.len() == content.len() as u64
    };
    path.symlink_metadata().is_ok_and(metadata_matches)
        && fs::read(path).is_ok_and(|existing| existing == content.as_bytes())
}

fn count_files(dir: &Path) -> usize {
    let count = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count_files(&entry.path()),
        _ => 1,
    };
    fs::read_dir(dir).into_iter().flatten().flatten().map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_rewritten_only_when_they_differ() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join(DIR_NAME);
        let files =
            |pairs: &[(&str, &str)]| pairs.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect();
        write(&dir, &files(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        let first = fs::File::open(dir.join("d/b")).unwrap();
        write(&dir, &files(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(first.metadata().unwrap().nlink(), 1);
        write(&dir, &files(&[("a", "1")]), None).unwrap();
        assert!(!dir.join("d").exists());
        write(&dir, &files(&[("a", "2")]), None).unwrap();
        assert_eq!(fs::read_to_string(dir.join("a")).unwrap(), "2");
        write(&dir, &files(&[]), None).unwrap();
        assert!(!dir.exists());
    }
}
