//! Looks into the `.env` of a Compose project. Only Compose evaluates it, and takes its bytes in any encoding.

use std::fs;
use std::path::Path;

/// It may hold passwords, and so lacks `Debug`.
#[derive(Default)]
pub struct Dotenv(Vec<u8>);

impl Dotenv {
    /// Reads the file in this directory, if there is one. Blocks.
    pub fn read(dir: &Path) -> Option<Self> {
        fs::read(dir.join(".env")).ok().map(Self)
    }

    /// Iterates over its lines, without their line feeds.
    pub fn lines(&self) -> impl Iterator<Item = &[u8]> {
        // Compose skips this mark, and decodes nothing.
        let content = self.0.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.0);
        content.split_inclusive(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\n").unwrap_or(line))
    }

    /// Decodes it as UTF-8, or else as Latin-1, which has a character for each byte, so that no change goes unnoticed.
    pub fn text(&self) -> String {
        String::from_utf8(self.0.clone()).unwrap_or_else(|_| self.0.iter().copied().map(char::from).collect())
    }

    /// Whether a line sets this variable.
    pub fn defines(&self, variable: &str) -> bool {
        self.lines().map(String::from_utf8_lossy).any(|line| {
            let head = line.split(['=', ':']).next().unwrap_or_default();
            !head.contains('#') && head.split_whitespace().last() == Some(variable)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_sets_the_same_variables_in_utf_8_and_in_latin_1() {
        let dir = tempfile::tempdir().unwrap();
        let latin_1 = b"export CITY = M\xfcnchen\n# VAT=7\nCOMPOSE_FILE: a\n";
        for content in ["\u{feff}export CITY = München\n# VAT=7\nCOMPOSE_FILE: a\n".as_bytes(), latin_1] {
            fs::write(dir.path().join(".env"), content).unwrap();
            let dotenv = Dotenv::read(dir.path()).unwrap_or_default();
            assert_eq!(["CITY", "VAT", "COMPOSE_FILE"].map(|name| dotenv.defines(name)), [true, false, true]);
            assert!(dotenv.text().contains("München") && dotenv.lines().count() == 3);
        }
    }
}
