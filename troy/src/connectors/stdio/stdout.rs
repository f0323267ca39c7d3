//! Standard output for one connector. Tokio's `Stdout` needs an extra round trip to another thread for each flush.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, ready};
use tokio::fs::File;
use tokio::io::AsyncWrite;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;

/// A nearly full pipe accepts partial writes. This lock keeps other connectors from writing between the parts.
static STDOUT_LOCK: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(1)));

pub(super) struct Stdout {
    file: File,
    lock: PollSemaphore,
    /// The permit of the standard output lock, held from a write until its flush.
    permit: Option<OwnedSemaphorePermit>,
}

impl Stdout {
    pub(super) fn new() -> io::Result<Self> {
        let file = File::from_std(io::stdout().as_fd().try_clone_to_owned()?.into());
        Ok(Self { file, lock: PollSemaphore::new(STDOUT_LOCK.clone()), permit: None })
    }
}

impl AsFd for Stdout {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl AsyncWrite for Stdout {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.permit.is_none() {
            self.permit = ready!(self.lock.poll_acquire(context));
        }
        Pin::new(&mut self.file).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.file).poll_flush(context));
        self.permit = None;
        Poll::Ready(flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_flush(context)
    }
}
