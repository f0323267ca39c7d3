//! Remembers that a project was exported, so that nothing starts on the data that the export has left behind.
//!
//! The mark is an empty volume. It lasts as long as the volumes from before an adoption do, also after Longshore is purged.

use super::Project;
use super::data_record::data_dir;
use super::error::ProjectError;
use crate::budget::list_dir;
use crate::clock::unix_ms;
use crate::tasks::process::blocking;
use crate::tasks::process::launch_spec::LaunchSpec;
use crate::tasks::runtimes::engine::{Error, PROJECT_LABEL};
use serde_json::json;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The label of the mark and of the exported containers, with the name of the task's project.
pub(super) const EXPORTED_LABEL: &str = "longshore.exported";
pub(super) const EXPORT_DIR_LABEL: &str = "longshore.export-dir";
/// When the copy was complete, in milliseconds since 1970.
const EXPORT_TIME_LABEL: &str = "longshore.export-time";
pub(super) const EXPORT_MARK_SUFFIX: &str = "_longshore-exported";
/// The part of an export that has the task's data.
pub(super) const DATA_DIR: &str = "data";
/// Marks a directory as an interrupted export, which may be overwritten.
pub(super) const PARTIAL_MODEL_FILE: &str = "unfinished-export.yaml";

impl Project {
    /// Notes that this project is now the plain project `name` in `dir`.
    pub(super) async fn mark_exported(&self, name: &str, dir: &Path) -> Result<(), Error> {
        self.unmark_exported(name).await?;
        let labels = json!({
            PROJECT_LABEL: name,
            EXPORTED_LABEL: self.name,
            EXPORT_DIR_LABEL: dir.to_string_lossy(),
            EXPORT_TIME_LABEL: unix_ms().to_string(),
        });
        let volume = json!({"Name": format!("{name}{EXPORT_MARK_SUFFIX}"), "Labels": labels});
        self.engine.post("/volumes/create").json(volume).call().await.map(drop)
    }

    pub(super) async fn unmark_exported(&self, name: &str) -> Result<(), Error> {
        self.engine.delete(&format!("/volumes/{name}{EXPORT_MARK_SUFFIX}")).await
    }

    /// Fails if an export of this project has containers, or its data has changed, unless the start would adopt it.
    pub(super) async fn check_not_exported(&self, launch: &LaunchSpec) -> Result<(), ProjectError> {
        if self.adoptee(data_dir(launch))?.is_some() {
            return Ok(());
        }
        let labels = [format!("{EXPORTED_LABEL}={}", self.name)];
        let containers = self.engine.list("/containers/json?all=true", &labels).await?;
        if let Some(name) = containers[0]["Labels"][PROJECT_LABEL].as_str() {
            return Err(ProjectError::Exported(name.to_owned()));
        }
        let marks = self.engine.list("/volumes", &labels).await?;
        let label = |name: &str| marks["Volumes"][0]["Labels"][name].as_str();
        let exported_ms = label(EXPORT_TIME_LABEL).and_then(|time| time.parse().ok());
        let Some((dir, exported_ms)) = label(EXPORT_DIR_LABEL).zip(exported_ms) else { return Ok(()) };
        let [data, partial] = [DATA_DIR, PARTIAL_MODEL_FILE].map(|name| Path::new(dir).join(name));
        match blocking(move || Ok(!partial.exists() && has_changed_since(&data, exported_ms))).await {
            Ok(false) => Ok(()),
            Ok(true) => Err(ProjectError::ExportIsNewer(dir.to_owned())),
            Err(error) => Err(ProjectError::io("read the export", error)),
        }
    }
}

fn has_changed_since(path: &Path, since_ms: i64) -> bool {
    let Ok(file) = path.symlink_metadata() else { return false };
    file.ctime() * 1000 + file.ctime_nsec() / 1_000_000 > since_ms
        || (file.is_dir() && list_dir(path).any(|entry| has_changed_since(&entry, since_ms)))
}
