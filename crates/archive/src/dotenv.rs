//! Looks into the `.env` of a Compose project. Only Compose evaluates it.

use std::fs;
use std::path::Path;

/// It may hold passwords, and so lacks `Debug`.
#[derive(Default)]
pub struct Dotenv(Vec<u8>);

impl Dotenv {
    /// Reads the file in this directory, if there is one. Blocks.
    pub fn read(dir: &Path) -> Option<Self> {
        fs::read_to_string(dir.join(".env")).ok().map(|text| Self(text.into_bytes()))
    }

    /// Whether a line sets this variable.
    pub fn defines(&self, variable: &str) -> bool {
        let text = String::from_utf8_lossy(longshore_input::strip_bom(&self.0));
        let heads = text.lines().filter_map(|line| line.split(['=', ':']).next());
        heads.filter(|head| !head.contains('#')).any(|head| head.split_whitespace().last() == Some(variable))
    }
}
