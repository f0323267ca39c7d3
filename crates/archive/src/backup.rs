//! A directory of archives that are named by their digests: `FILE.archives` beside a saved snapshot, or a control node's store.

use crate::digest::Hashing;
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::Digest;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// The archive that is being written.
const PARTIAL: &str = "partial";

/// A directory of archives. An archive gets its name only after it is verified and synced.
#[derive(Debug, Clone)]
pub struct ArchiveDir(pub PathBuf);

impl ArchiveDir {
    /// The directory that belongs to a saved snapshot.
    pub fn beside(snapshot: &Path) -> Self {
        let mut name = snapshot.as_os_str().to_owned();
        name.push(".archives");
        Self(name.into())
    }

    /// Where an archive is.
    pub fn path(&self, digest: Digest) -> PathBuf {
        self.0.join(digest.to_string())
    }

    /// Whether an archive is there and intact. Reads all of it.
    pub fn has(&self, digest: Digest) -> bool {
        check(&self.path(digest), digest).is_ok()
    }

    /// Opens the file that [`ArchiveDir::commit`] turns into an archive.
    ///
    /// # Errors
    /// When it cannot be created.
    pub fn begin(&self) -> io::Result<File> {
        self.create()?;
        atomic_file::create(&self.0.join(PARTIAL), PRIVATE_MODE)
    }

    /// Verifies what was written, and gives it its name.
    ///
    /// # Errors
    /// When it has another digest, or the disk fails.
    pub fn commit(&self, file: &File, digest: Digest) -> io::Result<()> {
        file.sync_all()?;
        check(&self.0.join(PARTIAL), digest)?;
        atomic_file::rename(&self.0.join(PARTIAL), &self.path(digest))
    }

    /// Copies an archive here.
    ///
    /// # Errors
    /// When the source is missing or damaged, or the disk fails.
    pub fn copy(&self, source: &Path, digest: Digest) -> io::Result<()> {
        let (mut source, mut file) = (File::open(source)?, self.begin()?);
        let copied = io::copy(&mut source, &mut file).and_then(|_| self.commit(&file, digest));
        copied.inspect_err(|_| drop(fs::remove_file(self.0.join(PARTIAL))))
    }

    /// Shares an intact archive with another directory by a hard link.
    ///
    /// # Errors
    /// When it is missing or damaged there, or the file system has no hard links.
    pub fn link(&self, other: &Self, digest: Digest) -> io::Result<()> {
        check(&other.path(digest), digest)?;
        self.create()?;
        fs::hard_link(other.path(digest), self.path(digest))?;
        atomic_file::sync(&self.0)
    }

    /// Removes all other archives, and the directory if it is empty then. Files with other names stay.
    ///
    /// # Errors
    /// When one cannot be removed.
    pub fn retain(&self, needed: &[Digest]) -> io::Result<()> {
        if !self.0.is_dir() {
            return Ok(());
        }
        for entry in fs::read_dir(&self.0)? {
            let name = entry?.file_name();
            if name == PARTIAL || name.to_string_lossy().parse().is_ok_and(|digest| !needed.contains(&digest)) {
                fs::remove_file(self.0.join(name))?;
            }
        }
        // Fails unless it is empty.
        let _ = fs::remove_dir(&self.0);
        Ok(())
    }

    fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }
}

fn check(path: &Path, digest: Digest) -> io::Result<()> {
    let mut reader = Hashing::new(File::open(path)?);
    io::copy(&mut reader, &mut io::sink())?;
    if reader.finish().0 != digest {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is damaged: its SHA-256 is wrong"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use sha2::{Digest as _, Sha256};

    #[test]
    fn only_intact_archives_are_taken_and_only_archives_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let (source, digest) = (dir.path().join("source"), Digest(Sha256::digest("app").into()));
        let [first, second] = ["1.snap", "2.snap"].map(|name| ArchiveDir::beside(&dir.path().join(name)));
        fs::write(&source, "apq").unwrap();
        assert!(first.copy(&source, digest).is_err() && fs::read_dir(&first.0).unwrap().count() == 0);
        fs::write(&source, "app").unwrap();
        first.copy(&source, digest).unwrap();
        second.link(&first, digest).unwrap();
        first.retain(&[]).unwrap();
        second.retain(&[digest]).unwrap();
        assert!(!first.0.exists() && second.has(digest));
        fs::write(second.path(digest), "apq").unwrap();
        assert!(first.link(&second, digest).is_err());
        fs::write(second.0.join("notes"), "").unwrap();
        second.retain(&[]).unwrap();
        assert!(second.0.join("notes").exists() && !second.path(digest).exists());
    }
}
