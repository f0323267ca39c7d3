//! What a project's data directory says about itself. It is in that directory, and so in every `data save`.

use super::error::ProjectError;
use super::origin::Origin;
use crate::tasks::process::launch_spec::LaunchSpec;
use longshore_util::atomic_file;
use longshore_wire::Digest;
use longshore_wire::data::is_default;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "longshore-compose.json";
/// Where a file in the data directory is written before it gets its name.
const TEMP_NAME: &str = "longshore-compose.tmp";

/// Release 0.6.0 has only the first two fields. All functions block.
#[derive(Default, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DataRecord {
    /// The writable binds that have been seeded, relative to the app.
    pub(super) dirs: BTreeSet<PathBuf>,
    /// The files in them, as the last version had them.
    pub(super) files: BTreeMap<PathBuf, Digest>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) executables: BTreeSet<PathBuf>,
    /// Those of the files that an adopted project has brought with other content. No version deletes them.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) adopted: BTreeSet<PathBuf>,
    /// The directory in `volumes` for each volume's own name, and for `/KEY`.
    #[serde(skip_serializing_if = "is_default")]
    pub(super) volumes: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(super) origin: Option<Origin>,
    /// What the project writes outside the data directory.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) omitted: Vec<String>,
}

impl DataRecord {
    /// Returns the record if a project has run on the directory. Only the worker's own file counts, not an app's.
    pub(crate) fn find(data: &Path) -> Option<Self> {
        let file = data.join(FILE_NAME).symlink_metadata().ok()?;
        let is_own = file.is_file() && file.uid() == rustix::process::geteuid().as_raw();
        is_own.then(|| Self::read(data).ok().flatten().unwrap_or_default())
    }

    pub(super) fn read(data: &Path) -> Result<Option<Self>, ProjectError> {
        let path = data.join(FILE_NAME);
        let read = || -> io::Result<Option<Self>> {
            match path.symlink_metadata() {
                Ok(metadata) if metadata.is_file() => Ok(Some(serde_json::from_slice(&fs::read(&path)?)?)),
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            }
        };
        read().map_err(|error| ProjectError::io(format!("read {}", path.display()), error))
    }

    /// Writes the record, unless it is stored already, so that a project starts on a full disk.
    pub(super) fn store(&self, data: &Path) -> Result<(), ProjectError> {
        if Self::read(data)?.as_ref() == Some(self) {
            return Ok(());
        }
        let write = || atomic_file::replace(&data.join(FILE_NAME), &temp_file(data), 0o644, &serde_json::to_vec(self)?);
        write().map_err(|error: io::Error| ProjectError::io(format!("write to {}", data.display()), error))
    }
}

/// Returns the path for a temporary file, and removes what an interrupted attempt has left there.
pub(super) fn temp_file(data: &Path) -> PathBuf {
    let path = data.join(TEMP_NAME);
    let _ = fs::remove_file(&path);
    path
}

pub(super) fn data_dir(launch: &LaunchSpec) -> &Path {
    launch.path_in("LONGSHORE_DATA").expect("every task has a data directory")
}
