//! What is recorded with a version of an app, outside its archive, so that an unchanged app stays unchanged.

use crate::data::is_default;
use crate::image::ImagePin;
use crate::labels::LabelUse;
use crate::site_dir::SiteDigests;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

pub const MAX_NOTE_CHARS: usize = 200;
/// The limit of [`VersionDetails::mounts`], as JSON.
pub const MAX_MOUNTS_BYTES: usize = 8192;
/// The limits of [`VersionDetails::origins`].
pub const MAX_ORIGINS: usize = 16;
const MAX_ORIGIN_BYTES: usize = 64;
/// A commit is displayed with this many digits, as git does.
const SHORT_COMMIT_DIGITS: usize = 7;

/// Where a Compose project keeps data, such as `./uploads` or `volume pg`. The value is a volume's own `name`.
pub type DataMounts = BTreeMap<String, Option<String>>;

/// The SHA-256 of the file of each image in an archive, by service.
pub type ImageDigests = BTreeMap<String, String>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VersionDetails {
    /// The git commit from which the app was packed.
    #[serde(skip_serializing_if = "is_default")]
    pub commit: Option<String>,
    /// Whether the app's directory differed from that commit.
    #[serde(skip_serializing_if = "is_default")]
    pub dirty: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub note: Option<String>,
    /// Hashes of the directory and the repository from which it was packed. Only the command line compares them.
    #[serde(skip_serializing_if = "is_default")]
    pub origins: BTreeSet<String>,
    /// By Compose flow. It is empty if the version was deployed as an archive.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: BTreeMap<String, DataMounts>,
    /// By Compose flow. The replicated manifest has no files from which to tell.
    #[serde(skip_serializing_if = "is_default")]
    pub images: BTreeMap<String, ImageDigests>,
    /// By flow with `site_dir`.
    #[serde(skip_serializing_if = "is_default")]
    pub sites: BTreeMap<String, SiteDigests>,
    /// By flow with `files`: the labels that those templates read.
    #[serde(skip_serializing_if = "is_default")]
    pub file_labels: BTreeMap<String, LabelUse>,
    /// The images that workers pull, by `REPOSITORY:TAG`. They are added as workers resolve the tags.
    #[serde(skip_serializing_if = "is_default")]
    pub pins: BTreeMap<String, ImagePin>,
}

impl VersionDetails {
    /// # Errors
    /// Returns a message for users if a field is malformed or too long.
    pub fn check(&self) -> Result<(), String> {
        let is_hash = |commit: &String| commit.len() <= 64 && commit.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !self.commit.iter().all(is_hash) {
            return Err("a commit has up to 64 hexadecimal digits".to_owned());
        }
        if self.origins.len() > MAX_ORIGINS || self.origins.iter().any(|origin| origin.len() > MAX_ORIGIN_BYTES) {
            return Err(format!("a version has up to {MAX_ORIGINS} origins of up to {MAX_ORIGIN_BYTES} bytes"));
        }
        let is_short_line = |note: &String| note.chars().count() <= MAX_NOTE_CHARS && !note.contains(char::is_control);
        if !self.note.iter().all(is_short_line) {
            return Err(format!("a note is one line of up to {MAX_NOTE_CHARS} characters"));
        }
        Ok(())
    }
}

/// Formats where a version came from, as in `3f2a9c1-dirty: new prices`.
pub fn describe_source(commit: Option<&str>, dirty: bool, note: Option<&str>) -> Option<String> {
    let suffix = if dirty { "-dirty" } else { "" };
    let commit = commit.map(|commit| format!("{commit:.SHORT_COMMIT_DIGITS$}{suffix}"));
    match (commit, note) {
        (Some(commit), Some(note)) => Some(format!("{commit}: {note}")),
        (commit, note) => commit.or_else(|| note.map(str::to_owned)),
    }
}

/// Warns of the data that an instance mounts `before` a change of version, but not `after` it.
pub fn left_behind_warning(instance: &str, before: &DataMounts, after: &DataMounts) -> Option<String> {
    let is_kept = |source: &str, name: &Option<String>| {
        let has_name = name.is_some() && after.values().any(|other| other == name);
        has_name || after.keys().any(|other| Path::new(source).starts_with(other))
    };
    let left = before.iter().filter(|(source, name)| !is_kept(source, name));
    let left = Vec::from_iter(left.map(|(source, _)| source.as_str())).join(", ");
    (!left.is_empty()).then(|| format!("this version of '{instance}' leaves data behind: it no longer mounts {left}"))
}

/// Names the images or the site directories whose digest differs between two archives, or that only one of them has.
pub fn changed_keys<T: PartialEq>(
    before: Option<&BTreeMap<String, T>>,
    after: Option<&BTreeMap<String, T>>,
) -> Vec<String> {
    let keys = BTreeSet::from_iter(before.into_iter().chain(after).flat_map(BTreeMap::keys));
    let differs = |key: &&String| before.and_then(|it| it.get(*key)) != after.and_then(|it| it.get(*key));
    keys.into_iter().filter(differs).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_left_behind_unless_its_source_a_parent_or_its_name_is_still_mounted() {
        let mounts = |pairs: &[(&str, Option<&str>)]| {
            DataMounts::from_iter(pairs.iter().map(|(source, name)| (source.to_string(), name.map(str::to_owned))))
        };
        let before = mounts(&[("volume a", Some("x")), ("volume b", None), ("./data/x", None), ("./logs", None)]);
        let after = mounts(&[("volume c", Some("x")), ("volume bb", None), ("./data", None)]);
        assert!(left_behind_warning("shop", &before, &after).unwrap().ends_with("mounts ./logs, volume b"));
        assert_eq!(left_behind_warning("shop", &before, &before), None);
    }

    #[test]
    fn a_note_is_one_short_line() {
        let check = |note: String| VersionDetails { note: Some(note), ..VersionDetails::default() }.check().is_ok();
        assert_eq!(
            ["é".repeat(200), "é".repeat(201), "a\nb".into(), "\x1b[2J".into()].map(check),
            [true, false, false, false]
        );
    }
}
