//! A content-addressed directory of archives: `FILE.archives` next to a saved snapshot, or a control node's store.

use crate::digest::Hashing;
use longshore_util::atomic_file::{self, PRIVATE_MODE};
use longshore_wire::Digest;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

/// File name of the archive that is being written.
const PARTIAL_FILE_NAME: &str = "partial";

/// A directory of archives. An archive is renamed to its digest only after it has been verified and synced.
#[derive(Debug, Clone)]
pub struct ArchiveDir(pub PathBuf);

impl ArchiveDir {
    /// Returns the archive directory of a saved snapshot.
    pub fn for_snapshot(snapshot: &Path) -> Self {
        let mut name = snapshot.as_os_str().to_owned();
        name.push(".archives");
        Self(name.into())
    }

    /// Returns the path at which the archive with this digest is stored.
    pub fn path(&self, digest: Digest) -> PathBuf {
        self.0.join(digest.to_string())
    }

    /// Whether the archive exists and is intact. Reads the whole file.
    pub fn has(&self, digest: Digest) -> bool {
        verify_digest(&self.path(digest), digest).is_ok()
    }

    /// Creates the temporary file that [`ArchiveDir::commit`] turns into an archive.
    ///
    /// # Errors
    /// Fails if the directory or the file cannot be created.
    pub fn create_partial(&self) -> io::Result<File> {
        self.create()?;
        // A leftover may be a hard link, whose content must stay.
        let _ = fs::remove_file(self.0.join(PARTIAL_FILE_NAME));
        atomic_file::create(&self.0.join(PARTIAL_FILE_NAME), PRIVATE_MODE)
    }

    /// Verifies the temporary file and renames it to its digest.
    ///
    /// # Errors
    /// Fails on a digest mismatch or an I/O error.
    pub fn commit(&self, file: &File, digest: Digest) -> io::Result<()> {
        file.sync_all()?;
        verify_digest(&self.0.join(PARTIAL_FILE_NAME), digest)?;
        atomic_file::rename(&self.0.join(PARTIAL_FILE_NAME), &self.path(digest))
    }

    /// Copies an archive into this directory.
    ///
    /// # Errors
    /// Fails if the source is missing or corrupt, or on an I/O error.
    pub fn copy(&self, source: &Path, digest: Digest) -> io::Result<()> {
        let mut source = File::open(source)?;
        let mut file = self.create_partial()?;
        let copied = io::copy(&mut source, &mut file).and_then(|_| self.commit(&file, digest));
        copied.inspect_err(|_| drop(fs::remove_file(self.0.join(PARTIAL_FILE_NAME))))
    }

    /// Hard-links an archive of `other` into this directory, if it is intact.
    ///
    /// # Errors
    /// Fails if the archive is missing or corrupt, or the file system does not support hard links.
    pub fn link(&self, other: &Self, digest: Digest) -> io::Result<()> {
        self.create()?;
        // The link comes first, so that an archive on another file system is not read in vain.
        let partial = self.0.join(PARTIAL_FILE_NAME);
        fs::hard_link(other.path(digest), &partial)?;
        verify_digest(&partial, digest).inspect_err(|_| drop(fs::remove_file(&partial)))?;
        fs::rename(partial, self.path(digest))?;
        atomic_file::sync(&self.0)
    }

    /// Removes every archive that is not in `needed`, and then the directory if it is empty. Unrelated files are left
    /// alone.
    ///
    /// # Errors
    /// Fails if an archive cannot be removed.
    pub fn retain(&self, needed: &[Digest]) -> io::Result<()> {
        if !self.0.is_dir() {
            return Ok(());
        }
        for entry in fs::read_dir(&self.0)? {
            let name = entry?.file_name();
            if name == PARTIAL_FILE_NAME || name.to_string_lossy().parse().is_ok_and(|digest| !needed.contains(&digest))
            {
                fs::remove_file(self.0.join(name))?;
            }
        }
        // `remove_dir` fails if the directory is not empty, which is expected.
        let _ = fs::remove_dir(&self.0);
        Ok(())
    }

    /// Creates the directory, accessible only to the current user, if it does not exist.
    fn create(&self) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)
    }
}

fn verify_digest(path: &Path, digest: Digest) -> io::Result<()> {
    let mut reader = Hashing::new(File::open(path)?);
    io::copy(&mut reader, &mut io::sink())?;
    if reader.finish().0 != digest {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the archive is corrupt: SHA-256 mismatch"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use sha2::{Digest as _, Sha256};

    #[test]
    fn rejects_corrupt_archives_and_removes_only_archives() {
        let dir = tempfile::tempdir().unwrap();
        let source = dir.path().join("source");
        let digest = Digest(Sha256::digest("app").into());
        let [first, second] = ["1.snap", "2.snap"].map(|name| ArchiveDir::for_snapshot(&dir.path().join(name)));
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
