//! Decides how long the worker remembers which images a version has had. A rollback needs that, and may come long after
//! the version's archive and images were removed. All functions block.

use super::choice::{records_dir, split};
use crate::budget::list_dir;
use crate::data_dir::replace_file;
use crate::reserve::remove_file;
use crate::tasks::archives::app_name;
use longshore_wire::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

/// How many past versions of each app are remembered: about three times as many as the cluster retains.
const REMEMBERED_VERSIONS: usize = 32;
/// The name, after its archive's digest, of a version's marker. It has the app's name, and the time of the last use.
const MARKER_FILE: &str = "used.app";
/// The time of a marker is kept this coarse, to spare the disk.
const MARKER_RESOLUTION: Duration = Duration::from_hours(1);

/// Records that a version is in use.
pub(super) fn mark_used(archives: &Path, digest: &str) {
    let marker = marker_path(archives, digest);
    let age = marker.metadata().and_then(|file| file.modified()).ok().and_then(|time| time.elapsed().ok());
    if age.is_none_or(|age| age > MARKER_RESOLUTION)
        && let Some(app) = app_name(&archives.join(digest))
    {
        // On a full disk, the next sweep tries again.
        let _ = replace_file(&marker, app.as_bytes());
    }
}

/// Whether the files about an archive's images are still wanted.
pub(super) fn is_remembered(archives: &Path, digest: &str) -> bool {
    archives.join(digest).exists() || marker_path(archives, digest).exists()
}

/// Lets the files of a version go with its archive, because the cluster no longer has it.
pub(crate) fn forget_version(archives: &Path, digest: Digest) {
    let _ = remove_file(&marker_path(archives, &digest.to_string()));
}

/// Forgets all but each app's most recently used versions.
pub(super) fn update_markers(archives: &Path, needed: &BTreeSet<Digest>) -> io::Result<()> {
    let files = BTreeSet::from_iter(list_dir(&records_dir(archives)));
    let digests = BTreeSet::<Digest>::from_iter(files.iter().filter_map(|path| split(path)?.0.parse().ok()));
    let mut retired = BTreeMap::<_, Vec<_>>::new();
    for digest in digests {
        let marker = marker_path(archives, &digest.to_string());
        if files.contains(&marker) && !needed.contains(&digest) {
            retired.entry(fs::read(&marker)?).or_default().push((marker.metadata()?.modified()?, marker));
        } else {
            mark_used(archives, &digest.to_string());
        }
    }
    for mut versions in retired.into_values() {
        versions.sort();
        versions.iter().rev().skip(REMEMBERED_VERSIONS).try_for_each(|(_, marker)| remove_file(marker))?;
    }
    Ok(())
}

fn marker_path(archives: &Path, digest: &str) -> PathBuf {
    records_dir(archives).join(format!("{digest}-{MARKER_FILE}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::app::MANIFEST_NAME;
    use std::time::SystemTime;

    #[test]
    fn each_app_keeps_its_most_recently_used_versions() {
        let dir = tempfile::tempdir().unwrap();
        let archives = dir.path().join("cache");
        let file = |number: u8, name: &str| records_dir(&archives).join(format!("{}-{name}", Digest([number; 32])));
        let run_and_retire = |number: u8, app: &str, time: u64| {
            let archive = archives.join(Digest([number; 32]).to_string());
            fs::create_dir_all(&archive).and_then(|()| fs::create_dir_all(records_dir(&archives))).unwrap();
            fs::write(archive.join(MANIFEST_NAME), format!(r#"{{"name": "{app}"}}"#)).unwrap();
            fs::write(file(number, "web.id"), "").unwrap();
            update_markers(&archives, &[Digest([number; 32])].into()).unwrap();
            update_markers(&archives, &BTreeSet::new()).unwrap();
            let marker = fs::File::open(file(number, MARKER_FILE)).unwrap();
            marker.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time)).unwrap();
            fs::remove_dir_all(archive).unwrap();
        };
        run_and_retire(0, "quiet", 0);
        for number in 1..=32 {
            run_and_retire(number, "busy", number.into());
        }
        run_and_retire(1, "busy", 33);
        run_and_retire(33, "busy", 34);
        update_markers(&archives, &BTreeSet::new()).unwrap();
        forget_version(&archives, Digest([9; 32]));
        let is_forgotten = |number: &u8| !is_remembered(&archives, &Digest([*number; 32]).to_string());
        assert_eq!(Vec::from_iter((0..=33).filter(is_forgotten)), [2, 9]);
    }
}
