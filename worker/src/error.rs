//! Why a worker cannot start.

use std::io;
use std::path::PathBuf;

/// Why a worker cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error("{path}: {source}")]
    Folder {
        /// What was touched.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Another process uses the data directory.
    #[error("{0}: another worker is using this data directory; stop it, or set another node.data_dir")]
    InUse(PathBuf),
    /// A listener cannot be opened.
    #[error(transparent)]
    Listen(#[from] longshore_transport::ListenError),
}
