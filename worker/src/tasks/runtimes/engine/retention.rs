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
use std::{fs, io};

/// How many past versions of each app are remembered: about three times as many as the cluster retains.
const REMEMBERED_VERSIONS: usize = 32;
/// The name, after its archive's digest, of the file that is written when a version goes out of use. It has the app's name.
const RETIRED_FILE: &str = "retired.app";

/// Removes the files of all but each app's most recently used versions, once their archives are gone.
pub(super) fn forget_old_versions(archives: &Path, needed: &BTreeSet<Digest>) -> io::Result<()> {
    let mut files = BTreeMap::<Digest, Vec<PathBuf>>::new();
    for path in list_dir(&records_dir(archives)) {
        if let Some(digest) = split(&path).and_then(|(digest, _)| digest.parse().ok()) {
            files.entry(digest).or_default().push(path);
        }
    }
    let mut retired = BTreeMap::<_, Vec<_>>::new();
    for (digest, files) in files {
        let archive = archives.join(digest.to_string());
        let marker = records_dir(archives).join(format!("{digest}-{RETIRED_FILE}"));
        match (needed.contains(&digest), files.contains(&marker)) {
            (true, true) => remove_file(&marker)?,
            (true, false) => {}
            // On a full disk, the next sweep tries again.
            (false, false) => drop(replace_file(&marker, app_name(&archive).unwrap_or_default().as_bytes())),
            (false, true) => {
                let retired_at = marker.metadata()?.modified()?;
                retired.entry(fs::read(&marker)?).or_default().push((retired_at, archive, files));
            }
        }
    }
    for mut versions in retired.into_values() {
        versions.sort();
        let forgotten = versions.iter().rev().skip(REMEMBERED_VERSIONS).filter(|(_, archive, _)| !archive.exists());
        forgotten.flat_map(|(.., files)| files).try_for_each(|file| remove_file(file))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::app::MANIFEST_NAME;
    use std::time::{Duration, SystemTime};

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
            forget_old_versions(&archives, &[Digest([number; 32])].into()).unwrap();
            forget_old_versions(&archives, &BTreeSet::new()).unwrap();
            let marker = fs::File::open(file(number, RETIRED_FILE)).unwrap();
            marker.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time)).unwrap();
            fs::remove_dir_all(archive).unwrap();
        };
        run_and_retire(0, "quiet", 0);
        for number in 1..=32 {
            run_and_retire(number, "busy", number.into());
        }
        run_and_retire(1, "busy", 33);
        run_and_retire(33, "busy", 34);
        forget_old_versions(&archives, &BTreeSet::new()).unwrap();
        assert_eq!(Vec::from_iter((0..=33).filter(|number| !file(*number, "web.id").exists())), [2]);
    }
}
