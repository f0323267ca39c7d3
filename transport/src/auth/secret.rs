//! The secret of a credential: text that is wiped from memory when dropped, and never logged.

use crate::files::Files;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use zeroize::Zeroizing;

/// Shortest secret, in bytes. Its length protects it from guessing far more than the rounds do.
const MIN_BYTES: usize = 16;
/// Longest secret, in bytes. Anything longer is the wrong file.
const MAX_BYTES: usize = 4096;
/// Bytes read of a file: room for the longest secret in UTF-16, with whitespace around it.
const MAX_FILE: usize = 3 * MAX_BYTES;

/// Why a secret cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    /// The file cannot be read.
    #[error("cannot read the secret file {path}: {source}")]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// It is too short or too long.
    #[error("the secret{} is {length} bytes long; it must be {MIN_BYTES} to {MAX_BYTES}", in_file(.path))]
    Length {
        /// The file, if it came from one.
        path: Option<PathBuf>,
        /// Its length in bytes, without the line end.
        length: usize,
    },
    /// It is not text.
    #[error("the secret{} is not UTF-8 text; make one with `longshore init`", in_file(.path))]
    NotText {
        /// The file, if it came from one.
        path: Option<PathBuf>,
    },
}

fn in_file(path: &Option<PathBuf>) -> String {
    path.as_ref().map_or_else(String::new, |path| format!(" in {}", path.display()))
}

/// A credential's secret.
#[derive(Clone)]
pub struct Secret {
    text: Zeroizing<String>,
    /// The file that it was read from.
    pub(super) file: Option<Arc<SecretFile>>,
}

pub(super) struct SecretFile {
    pub(super) path: PathBuf,
    /// How it looked before it was read.
    pub(super) seen: Files,
}

impl Secret {
    /// Reads a secret from a file. A byte order mark and whitespace around it are ignored.
    ///
    /// # Errors
    /// When the file cannot be read, or does not contain 16 to 4,096 bytes of UTF-8 text.
    pub fn from_file(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        let path = path.as_ref();
        let seen = Files::new([path.to_owned()]);
        let bytes = read(path).map_err(|source| SecretError::Read { path: path.to_owned(), source })?;
        let saved = longshore_input::decode(&bytes).map(Zeroizing::new);
        let text =
            check(saved.as_ref().map_or(&bytes[..], |saved| longshore_input::trim(saved).as_bytes()), Some(path))?;
        Ok(Self { text, file: Some(Arc::new(SecretFile { path: path.to_owned(), seen })) })
    }

    /// Takes a secret as it is.
    ///
    /// # Errors
    /// When it is not 16 to 4,096 bytes of UTF-8 text.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SecretError> {
        Ok(Self { text: check(bytes, None)?, file: None })
    }

    /// Makes a new secret: 32 random bytes, written as 64 hexadecimal digits.
    pub fn generate() -> Self {
        let digits = |number: u128| Zeroizing::new(format!("{number:032x}"));
        Self { text: Zeroizing::new([digits(rand::random()).as_str(), &digits(rand::random())].concat()), file: None }
    }

    /// The secret itself, to write it into a file. Never log it or pass it as an argument.
    pub fn text(&self) -> &str {
        &self.text
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

fn read(path: &Path) -> std::io::Result<Zeroizing<Vec<u8>>> {
    let file = File::open(path)?;
    // A warning, not an error: container platforms often mount secrets that every user in the container can read.
    if file.metadata()?.permissions().mode() & 0o077 != 0 {
        tracing::warn!(path = %path.display(), "other users can read the secret file; run `chmod 600` on it");
    }
    // Never grows: that would leave a copy of the secret in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(MAX_FILE + 4));
    file.take(MAX_FILE as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn check(bytes: &[u8], path: Option<&Path>) -> Result<Zeroizing<String>, SecretError> {
    let path = path.map(Path::to_owned);
    if !(MIN_BYTES..=MAX_BYTES).contains(&bytes.len()) {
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
        assert_eq!(secret.text().len(), 64);
        std::fs::write(&path, format!("{}\r\n", secret.text())).unwrap();
        assert_eq!(Secret::from_file(&path).unwrap().text(), secret.text());
        assert_ne!(Secret::generate().text(), secret.text());
        assert!(!format!("{secret:?}").contains(secret.text()));
    }

    #[test]
    fn what_editors_add_is_not_part_of_the_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let saved = "\u{feff} a secret with spaces \t\r\n\r\n";
        for bytes in [saved.as_bytes().to_vec(), saved.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, bytes).unwrap();
            assert_eq!(Secret::from_file(&file).unwrap().text(), "a secret with spaces");
        }
    }

    #[test]
    fn an_unusable_secret_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let refusal = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            Secret::from_file(&path).unwrap_err().to_string()
        };
        assert!(refusal(b"").contains("is 0 bytes long"));
        assert!(refusal(b"fifteen bytes..\n\n").contains("is 15 bytes long"));
        assert!(refusal(&[b'x'; 10_000]).contains("16 to 4096"));
        assert!(refusal(&[0xff; 32]).contains("not UTF-8"));
        assert!(Secret::from_file(dir.path().join("none")).unwrap_err().to_string().contains("none"));
    }
}
