//! Runs a subprocess for a waiting caller. The subprocess and its process group never outlive the job.

use crate::tasks::Process;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Child;
use tokio_util::sync::CancellationToken;

/// After the process has exited, a pipe is abandoned once it has been idle for this long. Processes that have left the
/// process group may keep it open.
const PIPE_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// Kills the process group if the job is dropped before the process has exited.
struct KillOnDrop<'a> {
    process: Process,
    exited: &'a CancellationToken,
}

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        if !self.exited.is_cancelled() {
            self.process.kill_group();
        }
    }
}

/// Waits until the process has exited and `pipe_io` has finished. Cancels `exited` when the process exits. Returns the
/// exit code in shell convention. Dropping the future early kills the whole process group.
pub(super) async fn wait_for_exit<T>(
    child: Child,
    exited: &CancellationToken,
    pipe_io: impl Future<Output = T>,
) -> (Option<i32>, T) {
    let process = Process::from_child(&child);
    let handle = process.clone();
    let mut wait = std::pin::pin!(async move {
        let code = handle.wait_and_kill_group(Some(child)).await;
        exited.cancel();
        code
    });
    // The guard is declared after the child, so it is dropped first. Until the child is reaped, its process group id
    // cannot be reused.
    let _guard = KillOnDrop { process, exited };
    tokio::join!(wait.as_mut(), pipe_io)
}

/// The stdout or stderr pipe of a subprocess.
pub(super) struct Pipe<'a, R> {
    pub(super) reader: R,
    /// Cancelled when the subprocess has exited.
    pub(super) exited: &'a CancellationToken,
}

impl<R: AsyncRead + Unpin> Pipe<'_, R> {
    /// Appends the next bytes to `buffer`, up to a total length of `max_len`. Returns the number of bytes read, or 0 at
    /// the end of the output.
    pub(super) async fn read(&mut self, buffer: &mut Vec<u8>, max_len: usize) -> usize {
        let start = buffer.len();
        buffer.resize(max_len, 0);
        let drain_timeout = async {
            self.exited.cancelled().await;
            tokio::time::sleep(PIPE_DRAIN_TIMEOUT).await;
        };
        let count = tokio::select! {
            biased;
            read = self.reader.read(&mut buffer[start..]) => read.unwrap_or(0),
            () = drain_timeout => 0,
        };
        buffer.truncate(start + count);
        count
    }
}
