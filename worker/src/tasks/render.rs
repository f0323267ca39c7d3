//! Collects the inputs of a task's templates on this worker, and maintains the directory of rendered files.
//!
//! Rendered values may contain secrets, so they go only to the task's environment and to that directory. All functions
//! block.

use super::guard::RenderJob;
use super::spawn::SpawnError;
use super::{Context, docker};
use crate::reserve;
use crate::users::User;
use longshore_archive::template::{Dirs, Inputs, Node, Rendered};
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
pub(super) const FOLDER: &str = "config";
/// Only the file owner may read a rendered file, because libpq and ssh reject group-readable files.
const FILE_MODE: u32 = 0o400;

/// Renders a task's variables, files and executable name with the worker's current labels and the given secrets.
pub(super) fn render(
    spec: &TaskSpec,
    context: &Context,
    secrets: BTreeMap<String, String>,
) -> Result<Rendered, SpawnError> {
    let dir = context.archives.find(spec.digest).ok_or(SpawnError::Archive(spec.digest))?;
    let dirs = match spec.runtime.as_str() {
        "docker" => docker::dirs(),
        _ => Dirs {
            app: dir.clone(),
            config: folder(spec, context),
            data: context.folder.task_data(&spec.task, &spec.app),
        },
    };
    let node = Node {
        name: context.name.clone(),
        id: context.sockets.node().to_string(),
        short_id: context.fence.known().short_id.map_or(0, |id| id.0),
        arch: ARCH.to_owned(),
        os: OS.to_owned(),
    };
    let labels = Labels::platform().merged(&context.sockets.labels().merged(), &[]);
    let inputs = Inputs { node, labels, args: spec.args.clone(), secrets, dirs };
    RenderJob { dir, spec: spec.clone(), inputs }.run().map_err(SpawnError::Template)
}

/// Hashes the rendered values, so that they can be compared without being stored. Returns `None` for a task without
/// templates.
pub(super) fn fingerprint(rendered: &Rendered) -> Option<Digest> {
    if *rendered == Rendered::default() {
        return None;
    }
    Some(Digest(Sha256::digest(longshore_wire::encode(rendered)).into()))
}

pub(super) fn folder(spec: &TaskSpec, context: &Context) -> PathBuf {
    context.folder.task(&spec.task).join(FOLDER)
}

/// The Unix owner of the rendered files, if apps run as separate users. The directories remain owned by the worker, so
/// an app cannot redirect a write.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reader {
    pub(super) uid: u32,
    pub(super) group: User,
}

/// Makes the directory contain exactly these files. If it already does, nothing is written, so that a task can restart
/// on a full disk.
pub(super) fn write(folder: &Path, files: &BTreeMap<String, String>, reader: Option<Reader>) -> io::Result<()> {
    let is_current = |(name, content): (&String, &String)| holds(&folder.join(name), content, reader);
    if !files.is_empty() && count_files(folder) == files.len() && files.iter().all(is_current) {
        return Ok(());
    }
    remove(folder)?;
    files.iter().try_for_each(|(name, content)| {
        reserve::with_room(folder, || {
            let mut path = folder.to_owned();
            for part in name.split('/') {
                make_folder(&path, reader)?;
                path.push(part);
            }
            write_file(&path, content, reader)
        })
    })
}

pub(super) fn remove(folder: &Path) -> io::Result<()> {
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

fn make_folder(path: &Path, reader: Option<Reader>) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    let Some(Reader { group: User(group), .. }) = reader else { return Ok(()) };
    lchown(path, None, Some(group))?;
    fs::set_permissions(path, Permissions::from_mode(0o750))
}

fn write_file(path: &Path, content: &str, reader: Option<Reader>) -> io::Result<()> {
    // A failed attempt on a full disk may have left the file behind.
    let _ = fs::remove_file(path);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(FILE_MODE).open(path)?;
    file.write_all(content.as_bytes())?;
    reader.map_or(Ok(()), |reader| fchown(&file, Some(reader.uid), Some(reader.group.0)))
}

fn holds(path: &Path, content: &str, reader: Option<Reader>) -> bool {
    let fits = |file: fs::Metadata| {
        let is_owned = reader.is_none_or(|reader| (file.uid(), file.gid()) == (reader.uid, reader.group.0));
        file.is_file() && is_owned && file.mode() & 0o7777 == FILE_MODE && file.len() == content.len() as u64
    };
    path.symlink_metadata().is_ok_and(fits) && fs::read(path).is_ok_and(|found| found == content.as_bytes())
}

fn count_files(folder: &Path) -> usize {
    let count = |entry: fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => count_files(&entry.path()),
        _ => 1,
    };
    fs::read_dir(folder).into_iter().flatten().flatten().map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_rewritten_only_when_they_differ() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path().join(FOLDER);
        let files =
            |pairs: &[(&str, &str)]| pairs.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect();
        write(&folder, &files(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        let first = fs::File::open(folder.join("d/b")).unwrap();
        write(&folder, &files(&[("a", "1"), ("d/b", "2")]), None).unwrap();
        assert_eq!(first.metadata().unwrap().nlink(), 1);
        write(&folder, &files(&[("a", "1")]), None).unwrap();
        assert!(!folder.join("d").exists());
        write(&folder, &files(&[("a", "2")]), None).unwrap();
        assert_eq!(fs::read_to_string(folder.join("a")).unwrap(), "2");
        write(&folder, &files(&[]), None).unwrap();
        assert!(!folder.exists());
    }
}
