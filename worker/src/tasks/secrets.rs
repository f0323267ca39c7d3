//! The worker's copy of a task's secrets, which lets the task start while the worker is disconnected.
//!
//! The copy is one file in the task's directory, readable only by the worker's user. It contains only the versions that
//! the current or the next run uses. All functions block.

use crate::data_folder::{make_private, replace};
use longshore_wire::secret::SecretValue;
use longshore_wire::task::TaskSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

const FILE: &str = "secrets.json";

/// A set of secrets, each identified by its name and version.
pub(super) type Versions = BTreeSet<(String, u64)>;

/// Returns the secret versions that these specifications refer to.
pub(super) fn versions<'a>(specs: impl IntoIterator<Item = &'a TaskSpec>) -> Versions {
    specs.into_iter().flat_map(|spec| spec.secrets.clone()).collect()
}

/// Reads the values of a specification's secrets, by name.
///
/// # Errors
/// [`io::ErrorKind::NotFound`] if a secret is missing from the file.
pub(super) fn values(folder: &Path, spec: &TaskSpec) -> io::Result<BTreeMap<String, String>> {
    let stored = if spec.secrets.is_empty() { Vec::new() } else { read(folder)? };
    let find = |(name, version): (&String, &u64)| {
        let found = stored.iter().find(|each| each.name == *name && each.version == *version);
        Ok((name.clone(), found.ok_or_else(|| missing(name))?.value.clone()))
    };
    spec.secrets.iter().map(find).collect()
}

/// Stores the requested versions, and retains those that are `in_use`. All other versions are dropped.
///
/// # Errors
/// [`io::ErrorKind::NotFound`] if a requested version is neither in `new` nor stored. Nothing is written in that case.
pub(super) fn add(folder: &Path, new: Vec<SecretValue>, ordered: &Versions, in_use: &Versions) -> io::Result<()> {
    let before = read(folder)?;
    let mut all: BTreeMap<_, _> = before.iter().cloned().chain(new).map(|each| (key(&each), each)).collect();
    if let Some((name, _)) = ordered.iter().find(|key| !all.contains_key(key)) {
        return Err(missing(name));
    }
    all.retain(|key, _| ordered.contains(key) || in_use.contains(key));
    write(folder, &before, &Vec::from_iter(all.into_values()))
}

/// Removes all versions except the given ones.
pub(super) fn retain(folder: &Path, needed: &Versions) -> io::Result<()> {
    let before = read(folder)?;
    write(folder, &before, &Vec::from_iter(before.iter().filter(|each| needed.contains(&key(each))).cloned()))
}

/// Removes the secrets file and the files rendered from it. The task must not be running.
pub(super) fn forget(folder: &Path) -> io::Result<()> {
    if folder.join(FILE).exists() {
        super::render::remove(&folder.join(super::render::FOLDER))?;
    }
    write(folder, &[], &[])
}

fn write(folder: &Path, before: &[SecretValue], values: &[SecretValue]) -> io::Result<()> {
    let path = folder.join(FILE);
    if values.is_empty() {
        // An interrupted write may have left the `.new` file behind.
        return [&path, &path.with_extension("new")].into_iter().try_for_each(|path| {
            match crate::reserve::remove(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            }
        });
    }
    if values != before {
        make_private(folder)?;
        replace(&path, &serde_json::to_vec(values)?)?;
    }
    Ok(())
}

fn key(secret: &SecretValue) -> (String, u64) {
    (secret.name.clone(), secret.version)
}

fn missing(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("the secret '{name}' is not on this worker"))
}

/// Reads the file. A corrupt file counts as empty: the owner resends the values, and a parse error might quote one.
fn read(folder: &Path) -> io::Result<Vec<SecretValue>> {
    match fs::read(folder.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        bytes => Ok(serde_json::from_slice(&bytes?).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn only_needed_versions_stay_on_disk() {
        let dir = tempfile::tempdir().unwrap();
        let value = |version| SecretValue { name: "db".into(), version, value: format!("value-{version}") };
        let needed = |versions: &[u64]| versions.iter().map(|version| ("db".to_owned(), *version)).collect();
        let file = dir.path().join(FILE);
        fs::write(&file, "corrupt").unwrap();
        add(dir.path(), vec![value(1), value(9)], &needed(&[1]), &needed(&[])).unwrap();
        let lacking = add(dir.path(), Vec::new(), &needed(&[2]), &needed(&[1]));
        assert_eq!(lacking.unwrap_err().kind(), io::ErrorKind::NotFound);
        add(dir.path(), vec![value(2)], &needed(&[2]), &needed(&[1])).unwrap();
        assert_eq!(read(dir.path()).unwrap(), [value(1), value(2)]);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        retain(dir.path(), &needed(&[2])).unwrap();
        assert_eq!(read(dir.path()).unwrap(), [value(2)]);
        forget(dir.path()).unwrap();
        assert!(!file.exists());
    }
}
