//! Why a configuration is refused: what is wrong, where, and what to write instead.

use std::io;
use std::path::PathBuf;

/// Why a configuration is refused.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file or directory cannot be read.
    #[error("{path}: cannot be read: {source}")]
    Read {
        /// Which one.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// Not TOML, an unknown key, or a value that its key cannot have.
    #[error("{path}:{line}: {message}")]
    File {
        /// The file.
        path: PathBuf,
        /// Counted from 1.
        line: usize,
        /// What is wrong.
        message: String,
    },
    /// An environment variable with a value that its key cannot have.
    #[error("environment variables (LONGSHORE_SECTION__KEY): {0}")]
    Environment(::config::ConfigError),
    /// A worker's `HTTPS_PROXY`.
    #[error("environment variable HTTPS_PROXY: {0}")]
    ProxyVariable(&'static str),
    /// A key without which the node cannot run.
    #[error("{path}: {key} is missing: {why}. For example:\n\n{example}\n")]
    Missing {
        /// The main file.
        path: PathBuf,
        /// The key, with its section.
        key: &'static str,
        /// What it is for.
        why: &'static str,
        /// Lines to add.
        example: &'static str,
    },
    /// A value that does not fit the others, or this node's role.
    #[error("{path}: {key}: {message}")]
    Conflict {
        /// The main file.
        path: PathBuf,
        /// The key, with its section.
        key: &'static str,
        /// What is wrong.
        message: String,
    },
}
