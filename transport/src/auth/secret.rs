//! The secret of a credential: text that is zeroed on drop and never logged.

use crate::files::FileWatcher;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use zeroize::Zeroizing;

/// Minimum length of a secret. Length protects against guessing far more than the iteration count does.
const MIN_SECRET_BYTES: usize = 16;
/// Maximum length of a secret. Anything longer means that the wrong file was configured.
const MAX_SECRET_BYTES: usize = 4096;
/// Maximum number of bytes read from a secret file: enough for the longest secret in UTF-16, plus whitespace.
const MAX_FILE_BYTES: usize = 3 * MAX_SECRET_BYTES;

/// An error from loading or validating a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error("cannot read the secret file {path}: {source}")]
    Read { path: PathBuf, source: std::io::Error },
    /// The secret is too short or too long.
    #[error("the secret{} is {length} bytes long; it must be {MIN_SECRET_BYTES} to {MAX_SECRET_BYTES} bytes", in_file(.path))]
    Length {
        /// The secret file, if the secret was read from one.
        path: Option<PathBuf>,
        /// The length in bytes, excluding the line ending.
        length: usize,
    },
    #[error("the secret{} is not UTF-8 text; generate one with `longshore init`", in_file(.path))]
    NotText {
        /// The secret file, if the secret was read from one.
        path: Option<PathBuf>,
    },
}

/// Formats ` in PATH` for an error message, or an empty string if there is no file.
fn in_file(path: &Option<PathBuf>) -> String {
    path.as_ref().map_or_else(String::new, |path| format!(" in {}", path.display()))
}

/// A credential's secret.
#[derive(Clone)]
pub struct Secret {
    text: Zeroizing<String>,
    /// The file that the secret was read from, if any.
    pub(super) file: Option<Arc<SecretFile>>,
}

/// The file that a secret was loaded from, which is watched for rotation.
pub(super) struct SecretFile {
    pub(super) path: PathBuf,
    /// Detects changes made to the file since just before it was read.
    pub(super) watcher: FileWatcher,
}

impl Secret {
    /// Reads a secret from a file, ignoring a byte order mark and surrounding whitespace.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or does not contain 16 to 4,096 bytes of UTF-8 text.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        let path = path.as_ref();
        let watcher = FileWatcher::new([path.to_owned()]);
        let bytes = read_file(path).map_err(|source| SecretError::Read { path: path.to_owned(), source })?;
        let decoded = longshore_input::decode(&bytes).map_err(|_| SecretError::NotText { path: Some(path.to_owned()) });
        let text = validate(longshore_input::trim(&Zeroizing::new(decoded?)).as_bytes(), Some(path))?;
        Ok(Self { text, file: Some(Arc::new(SecretFile { path: path.to_owned(), watcher })) })
    }

    /// Creates a secret from `bytes` without trimming them.
    ///
    /// # Errors
    /// Fails unless `bytes` are 16 to 4,096 bytes of UTF-8 text.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SecretError> {
        Ok(Self { text: validate(bytes, None)?, file: None })
    }

    /// Generates a secret of 32 random bytes, encoded as 64 hexadecimal digits. Packing and secret scanners
    /// recognize it by its prefix.
    pub fn generate() -> Self {
        let digits = |number: u128| Zeroizing::new(format!("{number:032x}"));
        Self {
            text: Zeroizing::new(["lsn_", digits(rand::random()).as_str(), &digits(rand::random())].concat()),
            file: None,
        }
    }

    /// Returns the plaintext, for writing to a file. Never log it or pass it as a command-line argument.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

fn read_file(path: &Path) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let file = File::open(path)?;
    // Only a warning, because container platforms often mount secrets readable by every user in the container.
    if file.metadata()?.permissions().mode() & 0o077 != 0 {
        tracing::warn!(path = %path.display(), "the secret file is readable by other users; restrict it with `chmod 600`");
    }
    // Preallocated, because a reallocation would leave a copy of the secret in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_FILE_BYTES + 4));
    file.take(MAX_FILE_BYTES as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn validate(bytes: &[u8], path: Option<&Path>) -> Result<Zeroizing<String>, SecretError> {
    let path = path.map(Path::to_owned);
    if !(MIN_SECRET_BYTES..=MAX_SECRET_BYTES).contains(&bytes.len()) {
        return Err(SecretError::Length { path, length: bytes.len() });
    }
    let text = std::str::from_utf8(bytes).map_err(|_| SecretError::NotText { path })?;
    Ok(Zeroizing::new(text.to_owned()))
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_generated_secret_can_be_read_from_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("worker.secret");
        let secret = Secret::generate();
        assert_eq!(secret.text().len(), 68);
        std::fs::write(&path, format!("{}\r\n", secret.text())).unwrap();
        assert_eq!(Secret::from_file(&path).unwrap().text(), secret.text());
        assert_ne!(Secret::generate().text(), secret.text());
        assert!(!format!("{secret:?}").contains(secret.text()));
    }

    #[test]
    fn byte_order_mark_and_surrounding_whitespace_are_ignored() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let content = "\u{feff} a secret with spaces \t\r\n\r\n";
        for bytes in [content.as_bytes().to_vec(), content.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Secret::from_file(&file).unwrap().text(), "a secret with spaces");
        }
    }

    #[test]
    fn an_invalid_secret_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let error_for = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            Secret::from_file(&path).unwrap_err().to_string()
        };
        assert!(error_for(b"").contains("is 0 bytes long"));
        assert!(error_for(b"fifteen bytes..\n\n").contains("is 15 bytes long"));
        assert!(error_for(&[b'x'; 10_000]).contains("16 to 4096"));
        assert!(error_for(&[0xff; 32]).contains("not UTF-8"));
        assert!(Secret::from_file(dir.path().join("none")).unwrap_err().to_string().contains("none"));
    }
}
