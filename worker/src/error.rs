//! The worker's startup error.

use std::io;
use std::path::PathBuf;

/// An error that prevents a worker from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A file operation in the data directory failed.
    #[error("{path}: {source}")]
    DataDir { path: PathBuf, source: io::Error },
    /// Another process holds the lock on the data directory.
    #[error("{0}: another worker is using this data directory; stop it, or set a different node.data_dir")]
    InUse(PathBuf),
    /// A listener could not be bound.
    #[error(transparent)]
    Listen(#[from] longshore_transport::ListenError),
    /// The listener for the workers of the site could not be bound.
    #[error("worker.site_listen: {0}")]
    SiteListen(longshore_transport::ListenError),
}
