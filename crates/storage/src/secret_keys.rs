//! The file with the keys that encrypt secrets. It is stored next to the log and the snapshots, but is part of neither.
//!
//! The file has one key per line, in the format that `secret key save` also writes. It holds several keys after a
//! rotation, or after a lost key has been restored. None is ever removed, because earlier snapshots need it.

use crate::durable;
use longshore_wire::{Digest, decode, encode};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::path::Path;
use std::{fmt, fs};

/// The file in the data directory that holds the keys that encrypt secrets, one per line.
const KEY_FILE: &str = "secret.key";
/// The file in which a restore leaves the wrapped keys of its snapshot, until the node has unwrapped them.
const WRAPPED_FILE: &str = "wrapped-keys";
/// Precedes each key that a control node's secret carries.
const CARRIED_SEPARATOR: &str = ".";
/// A secret has at most 4,096 bytes, so it carries only this many of the newest keys.
const MAX_CARRIED_KEYS: usize = 48;
/// The prefix of a key's text form, which lets secret scanners recognize a leaked key.
const KEY_PREFIX: &str = "lsk_";

/// A key that encrypts secrets. `Debug` prints only its id.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey(pub [u8; 32]);

impl SecretKey {
    /// Identifies the key in the replicated state. The id is a hash, so a corrupt key is never mistaken for the right
    /// one.
    pub fn id(&self) -> u64 {
        let hash = Sha256::new_with_prefix("longshore secret key\n").chain_update(self.0).finalize();
        hash.iter().take(8).fold(0, |id, byte| (id << 8) | u64::from(*byte))
    }

    /// Parses all keys in `text`, skipping lines that are not keys.
    pub fn parse_all(text: &str) -> Vec<Self> {
        let parse = |line: &str| line.trim().strip_prefix(KEY_PREFIX)?.parse::<Digest>().ok();
        text.lines().filter_map(parse).map(|digest| Self(digest.0)).collect()
    }

    /// Returns a control node's new secret: `random`, followed by `keys`, which are ordered oldest first. It thus opens
    /// the snapshots that were wrapped with the secret that it replaces.
    pub fn carry(random: &str, keys: &[Self]) -> String {
        let carried = keys.iter().rev().take(MAX_CARRIED_KEYS).map(|key| key.to_line().trim_end().to_owned());
        Vec::from_iter([random.to_owned()].into_iter().chain(carried)).join(CARRIED_SEPARATOR)
    }

    /// Returns the keys that [`Self::carry`] has put into a secret.
    pub fn carried_by(secret: &str) -> Vec<Self> {
        secret.split(CARRIED_SEPARATOR).flat_map(Self::parse_all).collect()
    }

    /// Formats the key as a line of the key file.
    pub fn to_line(&self) -> String {
        format!("{KEY_PREFIX}{}\n", Digest(self.0))
    }

    /// Reads the keys in a data directory. Blocks on file I/O.
    ///
    /// # Errors
    /// If the file exists but cannot be read.
    pub fn read_all(dir: &Path) -> io::Result<Vec<Self>> {
        Ok(Self::parse_all(&read_key_file(dir)?))
    }

    /// Adds this key to the key file and syncs it, preserving unparsable lines. Blocks on file I/O.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn store(&self, dir: &Path) -> io::Result<()> {
        let text = read_key_file(dir)?;
        durable::replace_file(dir, KEY_FILE, |file| write!(file, "{}{text}", self.to_line()))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({:016x})", self.id())
    }
}

/// Secret keys in a saved snapshot, encrypted with a key that is derived from the secret of one control node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKeys {
    /// The name of that control node.
    pub node: String,
    pub ids: Vec<u64>,
    /// The salt and the iteration count of PBKDF2.
    #[serde(with = "serde_bytes")]
    pub salt: Vec<u8>,
    pub iterations: u32,
    /// The keys in the format of the key file, encrypted.
    #[serde(with = "serde_bytes")]
    pub sealed: Vec<u8>,
}

impl WrappedKeys {
    /// Leaves the keys of a snapshot in a restored data directory. Only the node itself is sure to know its secret.
    pub(crate) fn stage(dir: &Path, all: &[Self]) -> io::Result<()> {
        durable::replace_file(dir, WRAPPED_FILE, |file| file.write_all(&encode(&all)))
    }

    /// Returns the keys that a restore has left in a data directory, or `None` if there are none.
    pub(crate) fn staged(dir: &Path) -> io::Result<Option<Vec<Self>>> {
        match fs::read(dir.join(WRAPPED_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => decode(&bytes?).map(Some).map_err(io::Error::other),
        }
    }

    /// After a restore, stores the keys that `unwrap` returns. The wrapped keys stay until all are unwrapped, so that a
    /// start with the right secret can finish. Blocks.
    ///
    /// # Errors
    /// On an I/O error.
    pub fn install(dir: &Path, unwrap: impl FnOnce(&[Self]) -> Vec<SecretKey>) -> io::Result<()> {
        let Some(staged) = Self::staged(dir)? else { return Ok(()) };
        let mut ids: BTreeSet<u64> = SecretKey::read_all(dir)?.iter().map(SecretKey::id).collect();
        for key in unwrap(&staged) {
            if ids.insert(key.id()) {
                key.store(dir)?;
            }
        }
        if staged.iter().flat_map(|wrapped| &wrapped.ids).all(|id| ids.contains(id)) {
            fs::remove_file(dir.join(WRAPPED_FILE))?;
        }
        Ok(())
    }
}

fn read_key_file(dir: &Path) -> io::Result<String> {
    match fs::read(dir.join(KEY_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        bytes => Ok(String::from_utf8_lossy(&bytes?).into_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storing_a_key_preserves_corrupt_lines() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(KEY_FILE), "lsk_12").unwrap();
        let keys = [SecretKey([2; 32]), SecretKey([1; 32])];
        for key in keys.iter().rev() {
            key.store(dir.path()).unwrap();
        }
        assert_eq!(SecretKey::read_all(dir.path()).unwrap(), keys);
        assert!(read_key_file(dir.path()).unwrap().ends_with("\nlsk_12"));
        assert_ne!(keys[0].id(), keys[1].id());
    }
}
