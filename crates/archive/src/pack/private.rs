//! Recognizes the files that are not meant for workers, by their content, their name and their mode.

use crate::credential::{self, contains_credential};
use std::fs::{File, Metadata};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// How much of each file is searched.
const MAX_SEARCHED_BYTES: u64 = 256 << 10;
/// The prefix of each of Longshore's own credentials, and what it is. A run of random characters follows.
const OWN_PREFIXES: [(&str, &str); 5] = [
    ("lst_", "a token"),
    ("lsj_", "a join token"),
    ("lsd_", "a dashboard session"),
    ("lsk_", "the key of the secrets"),
    ("lsn_", "a node's secret"),
];
/// No credential is longer, so the search after a prefix ends there.
const MAX_TOKEN_BYTES: usize = 512;
const OWN_MAGICS: [(&[u8], &str); 2] = [(b"LSHSNAP\n", "a snapshot"), (b"lshr-log", "a control node's log")];
/// 256 bits, in base64 and in hexadecimal.
const BASE64_CHARS: usize = 43;
const HEX_CHARS: usize = 64;
/// Published packages have `.env` files and keys for their own tests.
const DEPENDENCY_DIRS: [&str; 3] = ["node_modules", "site-packages", "vendor"];
const BUILD_OUTPUT_DIRS: [&str; 14] = [
    ".next",
    ".nuxt",
    ".output",
    ".svelte-kit",
    "_build",
    "_site",
    "bin",
    "build",
    "dist",
    "html",
    "out",
    "public",
    "static",
    "target",
];
const SETTINGS_EXTENSIONS: [&str; 11] =
    ["", "cfg", "cnf", "conf", "ini", "json", "properties", "toml", "txt", "yaml", "yml"];
const SECRET_WORDS: [&str; 6] = ["credentials", "kubeconfig", "password", "passwords", "secret", "secrets"];
/// An ignored file with such a word in its name is one machine's own, as `compose.override.yaml` is.
const LOCAL_WORDS: [&str; 4] = ["local", "override", "sqlite", "sqlite3"];

/// The start of a file, and what else tells whether it is private.
pub(super) struct Sample<'a> {
    pub(super) path: &'a Path,
    pub(super) metadata: Metadata,
    pub(super) head: Vec<u8>,
    /// Empty for a binary file.
    pub(super) text: String,
}

impl<'a> Sample<'a> {
    /// Leaves `file` at the end of the head. `path` is relative to the app or the build context.
    pub(super) fn read(path: &'a Path, file: &File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let mut head = Vec::with_capacity(usize::try_from(metadata.len().min(MAX_SEARCHED_BYTES)).unwrap_or(0));
        file.take(MAX_SEARCHED_BYTES).read_to_end(&mut head)?;
        Ok(Self { path, metadata, text: credential::readable_text(&head), head })
    }

    /// Says which of Longshore's own credentials the file holds.
    pub(super) fn own_credential(&self) -> Option<&'static str> {
        let is_base64 = |letter: char| letter.is_ascii_alphanumeric() || matches!(letter, '-' | '_');
        // Identifiers such as `lst_of_names` do not mix the cases, and have no such length.
        let is_random = |run: &str| {
            let has = |class: fn(&u8) -> bool| run.as_bytes().iter().any(class);
            is_hex_secret(run)
                || (run.len() >= BASE64_CHARS && has(u8::is_ascii_uppercase) && has(u8::is_ascii_lowercase))
        };
        let has = |prefix: &str| {
            self.text.match_indices(prefix).any(|(start, _)| {
                // A join token has several fields.
                let rest = &self.text[start + prefix.len()..self.text.floor_char_boundary(start + MAX_TOKEN_BYTES)];
                let mut words = rest.split(|it| !is_base64(it) && !":+.".contains(it));
                let mut runs = words.next().unwrap_or_default().split([':', '+', '.']);
                let is_word_start = !self.text[..start].ends_with(is_base64);
                is_word_start && if prefix == "lsj_" { runs.any(is_random) } else { runs.take(1).any(is_random) }
            })
        };
        let magic = OWN_MAGICS.iter().find(|(magic, _)| self.head.starts_with(magic)).map(|(_, kind)| *kind);
        // `contains` is several times as fast as `match_indices`.
        magic.or_else(|| OWN_PREFIXES.iter().find(|(it, _)| self.text.contains(it) && has(it)).map(|(_, kind)| *kind))
    }

    /// Whether the file may be a node's secret without a prefix. A checksum has the same form, but is not hidden.
    pub(super) fn may_be_node_secret(&self) -> bool {
        is_hex_secret(self.text.trim()) && (self.is_owner_only() || self.has_word(&["secret"]))
    }

    pub(super) fn is_owner_only(&self) -> bool {
        self.metadata.mode() & 0o177 == 0
    }

    /// Whether a key is the file's content, and not a string in a program.
    pub(super) fn is_private_key(&self) -> bool {
        (self.is_settings() || self.has_word(&["pem"]) || self.text.starts_with("-----BEGIN"))
            && (self.text.contains("PRIVATE KEY-----") || self.text.contains("PRIVATE KEY BLOCK-----"))
    }

    /// Whether the file is a key, or is named like a file of credentials.
    pub(super) fn is_secret(&self) -> bool {
        let path = self.path.to_string_lossy().to_lowercase();
        // A build names its files after pages, such as `forgot-password`.
        let has_secret_word = if self.is_in_build_output() {
            path.split(['/', '.']).any(|name| SECRET_WORDS.contains(&name))
        } else {
            words(&path).any(|word| SECRET_WORDS.contains(&word))
        };
        credential::is_credential_file(self.path) || (self.is_settings() && has_secret_word) || self.is_private_key()
    }

    /// Whether the file is named like one machine's own settings, or like one person's login.
    pub(super) fn is_local(&self) -> bool {
        self.has_word(&LOCAL_WORDS) || (self.is_settings() && self.has_word(&["login", "token"]))
    }

    pub(super) fn has_password(&self) -> bool {
        (self.is_settings() || self.has_word(&["config", "settings"])) && contains_credential(&self.text)
    }

    pub(super) fn is_in_build_output(&self) -> bool {
        self.path.ancestors().skip(1).any(is_build_output)
    }

    fn is_settings(&self) -> bool {
        SETTINGS_EXTENSIONS.iter().any(|extension| self.path.extension().unwrap_or_default() == *extension)
    }

    fn has_word(&self, wanted: &[&str]) -> bool {
        words(&self.path.file_name().unwrap_or_default().to_string_lossy()).any(|word| wanted.contains(&word))
    }
}

pub(super) fn is_dependency(path: &Path) -> bool {
    path.iter().any(|name| DEPENDENCY_DIRS.iter().any(|dir| name == *dir))
}

pub(super) fn is_build_output(dir: &Path) -> bool {
    BUILD_OUTPUT_DIRS.iter().any(|name| dir.ends_with(name))
}

fn is_hex_secret(text: &str) -> bool {
    text.len() == HEX_CHARS && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn words(name: &str) -> impl Iterator<Item = &str> {
    name.split(|letter: char| !letter.is_ascii_alphanumeric())
}
