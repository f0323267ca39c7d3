//! Configuration errors. Each says what is wrong, where, and what to write instead.

use std::io;
use std::path::PathBuf;

/// An error loading the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A configuration file or directory cannot be read.
    #[error("cannot read {path}: {source}")]
    Read { path: PathBuf, source: io::Error },
    /// A file has invalid TOML, an unknown key or an invalid value.
    #[error("{path}:{line}: {message}")]
    File {
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        message: String,
    },
    /// An environment variable has an invalid value.
    #[error("environment variables (LONGSHORE_SECTION__KEY): {0}")]
    Environment(::config::ConfigError),
    /// A worker's `HTTPS_PROXY` environment variable is invalid. Holds the error message.
    #[error("environment variable HTTPS_PROXY: {0}")]
    ProxyVariable(&'static str),
    /// A required key is missing.
    #[error("{path}: {key} is missing: {reason}. For example:\n\n{example}\n")]
    Missing {
        /// The main configuration file.
        path: PathBuf,
        /// The key, with its section.
        key: &'static str,
        /// Why the key is required.
        reason: &'static str,
        /// Example lines that the user can add.
        example: &'static str,
    },
    /// A value is out of range, or conflicts with another value or with the node's role.
    #[error("{path}: {key}: {message}")]
    Conflict {
        /// The main configuration file.
        path: PathBuf,
        /// The key, with its section.
        key: &'static str,
        message: String,
    },
}
