//! The worker's copy of a task's secrets, which lets the task start while the worker is disconnected.
//!
//! The copy is one file in the task's directory, readable only by the worker's user. It contains only the versions that
//! a later run may use, and for a task without a deployment those of its current run. All functions block.

use crate::data_dir::{create_private_dir, replace_file};
use longshore_wire::deployment::NO_SECRET_VALUE;
use longshore_wire::secret::SecretValue;
use longshore_wire::task::TaskSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

const FILE_NAME: &str = "secrets.json";

/// A set of secrets, each identified by its name and version.
pub(crate) type Versions = BTreeSet<(String, u64)>;

/// Returns the secret versions that these specifications refer to.
pub(crate) fn versions<'a>(specs: impl IntoIterator<Item = &'a TaskSpec>) -> Versions {
    specs.into_iter().flat_map(|spec| spec.secrets.clone()).filter(|(_, version)| *version != NO_SECRET_VALUE).collect()
}

/// Reads the values of a specification's secrets, by name.
///
/// # Errors
/// [`io::ErrorKind::NotFound`] if a secret is missing from the file.
pub(crate) fn values(dir: &Path, spec: &TaskSpec) -> io::Result<BTreeMap<String, String>> {
    let stored = if spec.secrets.is_empty() { Vec::new() } else { read(dir)? };
    let find = |(name, version): (&String, &u64)| {
        let found = stored.iter().find(|secret| secret.name == *name && secret.version == *version);
        Ok((name.clone(), found.ok_or_else(|| not_found(name))?.value.clone()))
    };
    spec.secrets.iter().map(find).collect()
}

/// Whether the file is missing, corrupt or lacks one of the specification's secrets.
pub(crate) fn is_incomplete(dir: &Path, spec: &TaskSpec) -> bool {
    values(dir, spec).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Stores the requested versions, and retains those that are `in_use`. All other versions are dropped. Returns the
/// versions that are then stored.
///
/// # Errors
/// [`io::ErrorKind::NotFound`] if a requested version is neither in `new` nor stored. Nothing is written in that case.
pub(crate) fn add(dir: &Path, new: Vec<SecretValue>, requested: &Versions, in_use: &Versions) -> io::Result<Versions> {
    let stored = read(dir)?;
    let mut all: BTreeMap<_, _> = stored.iter().cloned().chain(new).map(|secret| (key(&secret), secret)).collect();
    if let Some((name, _)) = requested.iter().find(|key| !all.contains_key(key)) {
        return Err(not_found(name));
    }
    all.retain(|key, _| requested.contains(key) || in_use.contains(key));
    write(dir, &stored, &Vec::from_iter(all.values().cloned()))?;
    Ok(all.into_keys().collect())
}

/// Removes all versions except the given ones.
pub(crate) fn retain(dir: &Path, needed: &Versions) -> io::Result<()> {
    let stored = read(dir)?;
    write(dir, &stored, &Vec::from_iter(stored.iter().filter(|secret| needed.contains(&key(secret))).cloned()))
}

/// Removes the secrets file and the files rendered from it. The task must not be running.
pub(crate) fn remove_all(dir: &Path) -> io::Result<()> {
    if dir.join(FILE_NAME).exists() {
        super::render::remove(&dir.join(super::render::DIR_NAME))?;
    }
    write(dir, &[], &[])
}

/// Writes `values` to the secrets file if they differ from `stored`. Removes the file if `values` is empty.
fn write(dir: &Path, stored: &[SecretValue], values: &[SecretValue]) -> io::Result<()> {
    let path = dir.join(FILE_NAME);
    if values.is_empty() {
        // An interrupted write may have left the `.new` file behind.
        return [&path, &path.with_extension("new")].into_iter().try_for_each(
            |path| match crate::reserve::remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                removed => removed,
            },
        );
    }
    if values != stored {
        create_private_dir(dir)?;
        replace_file(&path, &serde_json::to_vec(values)?)?;
    }
    Ok(())
}

/// Returns the name and version that identify a secret.
fn key(secret: &SecretValue) -> (String, u64) {
    (secret.name.clone(), secret.version)
}

fn not_found(name: &str) -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, format!("the secret '{name}' is not on this worker"))
}

/// Reads the file. A corrupt file counts as empty: the owner resends the values, and a parse error might quote one.
fn read(dir: &Path) -> io::Result<Vec<SecretValue>> {
    match fs::read(dir.join(FILE_NAME)) {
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
        let file = dir.path().join(FILE_NAME);
        fs::write(&file, "corrupt").unwrap();
        add(dir.path(), vec![value(1), value(9)], &needed(&[1]), &needed(&[])).unwrap();
        let incomplete = add(dir.path(), Vec::new(), &needed(&[2]), &needed(&[1]));
        assert_eq!(incomplete.unwrap_err().kind(), io::ErrorKind::NotFound);
        add(dir.path(), vec![value(2)], &needed(&[2]), &needed(&[1])).unwrap();
        assert_eq!(read(dir.path()).unwrap(), [value(1), value(2)]);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        retain(dir.path(), &needed(&[2])).unwrap();
        assert_eq!(read(dir.path()).unwrap(), [value(2)]);
        remove_all(dir.path()).unwrap();
        assert!(!file.exists());
    }
}
