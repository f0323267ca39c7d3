//! The file with the keys that seal secrets. It lies beside the log and the snapshots, and is part of neither.
//!
//! One key a line. `secret key save` writes the same format. There are several only after a key was lost and found again.

use crate::durable;
use longshore_wire::Digest;
use sha2::{Digest as _, Sha256};
use std::io::{self, Write as _};
use std::path::Path;
use std::{fmt, fs};

/// Its name in the data directory.
const FILE: &str = "secret.key";
/// What every key begins with, so that scanners find one that got lost.
const PREFIX: &str = "lsk_";

/// A key. `Debug` shows only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

impl SecretKey {
    /// What the state knows of it. It is a hash, so a damaged key is never taken for the right one.
    pub fn id(&self) -> u64 {
        let hash = Sha256::new_with_prefix("longshore secret key\n").chain_update(self.0).finalize();
        hash.iter().take(8).fold(0, |id, byte| (id << 8) | u64::from(*byte))
    }

    /// The keys in a text. Other lines are skipped.
    pub fn parse_all(text: &str) -> Vec<Self> {
        let parse = |line: &str| line.trim().strip_prefix(PREFIX)?.parse::<Digest>().ok();
        text.lines().filter_map(parse).map(|digest| Self(digest.0)).collect()
    }

    /// Its line in a file.
    pub fn line(&self) -> String {
        format!("{PREFIX}{}\n", Digest(self.0))
    }

    /// The keys in a data directory. Blocks.
    ///
    /// # Errors
    /// When the file is there and cannot be read.
    pub fn read_all(folder: &Path) -> io::Result<Vec<Self>> {
        Ok(Self::parse_all(&read(folder)?))
    }

    /// Adds this key to the file and syncs it. Lines that cannot be parsed stay. Blocks.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn store(&self, folder: &Path) -> io::Result<()> {
        let text = read(folder)?;
        durable::replace(folder, FILE, |file| write!(file, "{}{text}", self.line()))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({:016x})", self.id())
    }
}

fn read(folder: &Path) -> io::Result<String> {
    match fs::read(folder.join(FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_stored_beside_a_damaged_line() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join(FILE), "lsk_12").unwrap();
        let keys = [SecretKey([2; 32]), SecretKey([1; 32])];
        keys.iter().rev().for_each(|key| key.store(folder.path()).unwrap());
        assert_eq!(SecretKey::read_all(folder.path()).unwrap(), keys);
        assert!(read(folder.path()).unwrap().ends_with("\nlsk_12"));
        assert_ne!(keys[0].id(), keys[1].id());
    }
}
