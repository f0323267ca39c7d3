//! The errors of starting a process.

use longshore_wire::Digest;
use longshore_wire::Runtime;
use std::io;

/// Why a task or request handler cannot be started.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SpawnError {
    /// The requested runtime's name, and the list of the available runtimes.
    #[error("this worker has no runtime '{0}'; available runtimes: {1}")]
    UnknownRuntime(Runtime, String),
    /// The runtime's name, and what it lacks.
    #[error("the runtime '{0}' is not available on this machine yet: {1}")]
    RuntimeUnavailable(Runtime, String),
    #[error(
        "a Compose project cannot have a lease; stop the instance, and start it with `--on all` or `--when-lost wait`"
    )]
    LeasedProject,
    /// The executable's name, and the CPU architecture or operating system that it was built for.
    #[error("'{0}' is built for another CPU or system: {1}; this worker is Linux on {arch}", arch = std::env::consts::ARCH)]
    ForeignBinary(String, &'static str),
    #[error("'{0}' is a corrupt or truncated executable; build or copy it again, and deploy the app")]
    CorruptBinary(String),
    #[error("the flow's entry point '{0}' is not a file in the archive")]
    InvalidEntry(String),
    #[error("cannot run tasks as user '{0}'; the worker must run as root and list that user in worker.users")]
    UserNotAllowed(String),
    #[error("archive {0} is not on this worker")]
    ArchiveMissing(Digest),
    #[error("cannot start the process: {0}")]
    Io(#[from] io::Error),
    /// The secret with this name is not a registry login of the form `USER:PASSWORD`.
    #[error("the registry login is not of the form USER:PASSWORD; correct it with `longshore secret put {0}`")]
    InvalidLogin(String),
    /// A template could not be rendered. The message is complete.
    #[error("{0}")]
    Template(String),
    /// A port of a service is not available. The message is complete.
    #[error("{0}")]
    Service(String),
}

impl SpawnError {
    /// Whether another attempt would fail in the same way. Errors in the archive are permanent, since it never changes.
    pub(crate) const fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::UnknownRuntime(..)
                | Self::LeasedProject
                | Self::ForeignBinary(..)
                | Self::CorruptBinary(_)
                | Self::InvalidEntry(_)
                | Self::UserNotAllowed(_)
        )
    }
}
