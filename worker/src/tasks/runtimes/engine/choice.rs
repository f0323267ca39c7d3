//! What one version has made of an image's name. The files are in the worker's `images` directory, and are named
//! `ARCHIVE-KEY.EXTENSION`. All functions block.

use crate::budget::list_dir;
use crate::data_dir::{create_private_dir, replace_file};
use longshore_wire::Digest;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

const CHOICE_EXTENSION: &str = "id";
const NO_SPACE_EXTENSION: &str = "full";

/// The image that a name stands for in one version.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Choice {
    pub(super) id: String,
    /// See [`Provided::differs`](super::pull::Provided::differs).
    #[serde(rename = "is_fallback")]
    pub(super) differs: bool,
}

impl Choice {
    pub(super) fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    pub(super) fn write(&self, path: &Path) -> io::Result<()> {
        create_private_dir(path.parent().unwrap_or(path))?;
        replace_file(path, &serde_json::to_vec(self)?)
    }

    /// Returns the latest choice that any version has made for the same name as `path`.
    pub(super) fn latest_like(archives: &Path, path: &Path) -> Option<Self> {
        let key_of = |path: &Path| split(path).map(|(_, key)| key.to_owned());
        let others = list(archives, CHOICE_EXTENSION).filter(|other| key_of(other) == key_of(path));
        let latest = others.max_by_key(|other| other.metadata().and_then(|file| file.modified()).ok())?;
        Self::read(&latest)
    }
}

pub(super) fn records_dir(archives: &Path) -> PathBuf {
    archives.with_file_name("images")
}

/// Returns the path without an extension for the name that an archive has given to an image.
pub(super) fn record_path(archives: &Path, pin: &str) -> PathBuf {
    records_dir(archives).join(pin.rsplit(':').next().unwrap_or(pin))
}

pub(super) fn choice_path(archives: &Path, pin: &str) -> PathBuf {
    record_path(archives, pin).with_extension(CHOICE_EXTENSION)
}

/// Returns the path of the marker for an image that has not fitted on the disk.
pub(super) fn no_space_path(archives: &Path, pin: &str) -> PathBuf {
    record_path(archives, pin).with_extension(NO_SPACE_EXTENSION)
}

/// Gives the archive `to` the choices of `from`.
pub(super) fn share(archives: &Path, from: &str, to: &str) -> io::Result<()> {
    for path in list(archives, CHOICE_EXTENSION) {
        if let Some((_, key)) = split(&path).filter(|(digest, _)| *digest == from) {
            replace_file(&path.with_file_name(format!("{to}-{key}")), &fs::read(&path)?)?;
        }
    }
    Ok(())
}

/// Returns the ids of the images that these archives have chosen.
pub(super) fn needed_ids(archives: &Path, needed: &BTreeSet<Digest>) -> BTreeSet<String> {
    let is_needed =
        |path: &PathBuf| split(path).is_some_and(|(digest, _)| needed.iter().any(|it| it.to_string() == digest));
    list(archives, CHOICE_EXTENSION).filter(is_needed).filter_map(|path| Some(Choice::read(&path)?.id)).collect()
}

/// Removes the files of the archives that are not to be kept.
pub(super) fn remove_orphans(archives: &Path, keeps: impl Fn(&str) -> bool) -> io::Result<()> {
    let mut paths = list(archives, CHOICE_EXTENSION).chain(list(archives, NO_SPACE_EXTENSION));
    paths.try_for_each(|path| match split(&path) {
        Some((digest, _)) if !keeps(digest) => crate::reserve::remove_file(&path),
        _ => Ok(()),
    })
}

pub(super) fn list(archives: &Path, extension: &'static str) -> impl Iterator<Item = PathBuf> {
    let files = Vec::from_iter(list_dir(&records_dir(archives)));
    files.into_iter().filter(move |file| file.extension().is_some_and(|it| it == extension))
}

/// Splits a file's name into the archive's digest and the rest.
pub(super) fn split(path: &Path) -> Option<(&str, &str)> {
    path.file_name()?.to_str()?.split_once('-')
}
