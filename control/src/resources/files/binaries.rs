//! Keeps the most recent binaries of each architecture, as bases for the differences of `node upgrade`.
//!
//! ```text
//! binaries/<ELF machine number>-<sha256>
//! ```
//!
//! Nothing is synced or verified here: a damaged base only makes a worker download the whole binary. All I/O blocks.

use crate::resources::upload::TempFile;
use longshore_archive::Hashing;
use longshore_delta::Sketch;
use longshore_storage::DiskSpace;
use longshore_wire::Digest;
use std::cmp::Reverse;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

/// Two releases of `longshore`, and two of `longshore-flow`.
const MAX_BINARIES_PER_ARCH: usize = 4;
/// A worker can have any cached file kept, whatever architecture its header names.
const MAX_BINARIES: usize = 4 * MAX_BINARIES_PER_ARCH;
/// A binary is kept only if the disk has room for this many, because a base is never worth a full disk.
const MIN_FREE_SIZES: u64 = 4;

#[derive(Debug)]
pub(super) struct Binaries {
    dir: PathBuf,
    disk: DiskSpace,
    write_lock: Mutex<()>,
}

impl Binaries {
    pub(super) fn new(data_dir: &Path, disk: DiskSpace) -> Self {
        Self { dir: data_dir.join("binaries"), disk, write_lock: Mutex::default() }
    }

    pub(super) fn find(&self, digest: Digest) -> Option<PathBuf> {
        let suffix = format!("-{digest}");
        self.paths_where(|name| name.ends_with(&suffix)).pop()
    }

    /// Keeps a copy of an ELF file, unless there is one, and removes the oldest of its architecture. `digest` is
    /// computed if it is not given.
    pub(super) fn keep(&self, source: &Path, digest: Option<Digest>) -> io::Result<()> {
        let _guard = self.write_lock.lock().unwrap_or_else(PoisonError::into_inner);
        let mut file = File::open(source)?;
        let mut header = [0; 20];
        file.read_at(&mut header, 0)?;
        let [0x7f, b'E', b'L', b'F', .., low, high] = header else { return Ok(()) };
        if !self.disk.fits(file.metadata()?.len().saturating_mul(MIN_FREE_SIZES)) {
            return Ok(());
        }
        let digest = digest.map_or_else(|| hash(source), Ok)?;
        let prefix = format!("{}-", u16::from_le_bytes([low, high]));
        let path = self.dir.join(format!("{prefix}{digest}"));
        if path.exists() {
            return Ok(());
        }
        fs::create_dir_all(&self.dir)?;
        let incoming = TempFile::new(self.dir.join("incoming"));
        io::copy(&mut file, &mut File::create(incoming.path())?)?;
        fs::rename(incoming.path(), &path)?;
        for (prefix, limit) in [(prefix.as_str(), MAX_BINARIES_PER_ARCH), ("", MAX_BINARIES)] {
            let mut others = self.paths_where(|name| name.starts_with(prefix));
            others.retain(|other| *other != path);
            others.sort_by_cached_key(|other| Reverse(modified(other)));
            others.iter().skip(limit - 1).try_for_each(fs::remove_file)?;
        }
        Ok(())
    }

    fn paths_where(&self, matches_name: impl Fn(&str) -> bool) -> Vec<PathBuf> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let matching = entries.filter(|entry| entry.file_name().to_str().is_some_and(&matches_name));
        matching.map(|entry| entry.path()).collect()
    }
}

pub(super) fn sketch(path: &Path) -> io::Result<Sketch> {
    let file = File::open(path)?;
    Sketch::build(&file, usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?)
}

fn hash(path: &Path) -> io::Result<Digest> {
    let mut hasher = Hashing::new(io::sink());
    io::copy(&mut File::open(path)?, &mut hasher)?;
    Ok(hasher.finish().0)
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio_util::sync::CancellationToken;

    #[test]
    fn oldest_binary_of_the_same_architecture_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let binaries = Binaries::new(dir.path(), DiskSpace::new(dir.path(), 0, CancellationToken::new()));
        let source = dir.path().join("source");
        for (number, machine) in [(0, 183), (1, 62), (2, 62), (3, 62), (4, 62), (5, 62)] {
            fs::write(&source, [&b"\x7fELF"[..], &[0; 14], &[machine, 0]].concat()).unwrap();
            binaries.keep(&source, Some(Digest([number; 32]))).unwrap();
            let kept = File::open(binaries.find(Digest([number; 32])).unwrap()).unwrap();
            kept.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(number.into())).unwrap();
        }
        fs::write(&source, "#!/bin/sh").unwrap();
        binaries.keep(&source, Some(Digest([6; 32]))).unwrap();
        let kept: Vec<u8> = (0..7).filter(|number| binaries.find(Digest([*number; 32])).is_some()).collect();
        assert_eq!(kept, [0, 2, 3, 4, 5]);
    }
}
