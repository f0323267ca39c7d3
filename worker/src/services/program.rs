//! Runs a subprocess for a waiting caller. The subprocess and its process group never outlive the job.

use crate::tasks::Process;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Child;
use tokio_util::sync::CancellationToken;

/// After the process has exited, a pipe is abandoned once it has been idle for this long. Processes that have left the
/// process group may keep it open.
const REST: Duration = Duration::from_millis(500);

/// Kills the process group if the job is dropped before the process has exited.
struct KillOnDrop<'a> {
    process: Process,
    ended: &'a CancellationToken,
}

impl Drop for KillOnDrop<'_> {
    fn drop(&mut self) {
        if !self.ended.is_cancelled() {
            self.process.kill_group();
        }
    }
}

/// Waits until the process has exited and `pipe_io` has finished. Cancels `exited` when the process exits. Returns the
/// exit code in shell convention. Dropping the future early kills the whole process group.
pub(super) async fn run<T>(
    child: Child,
    ended: &CancellationToken,
    talking: impl Future<Output = T>,
) -> (Option<i32>, T) {
    let process = Process::of(&child);
    let own = process.clone();
    let mut waiting = std::pin::pin!(async move {
        let code = own.ended(Some(child)).await;
        ended.cancel();
        code
    });
    // The guard is declared after the child, so it is dropped first. Until the child is reaped, its process group id
    // cannot be reused.
    let _guard = KillOnDrop { process, ended };
    tokio::join!(waiting.as_mut(), talking)
}

/// The stdout or stderr pipe of a subprocess.
pub(super) struct Pipe<'a, R> {
    pub(super) reader: R,
    pub(super) ended: &'a CancellationToken,
}

impl<R: AsyncRead + Unpin> Pipe<'_, R> {
    /// Appends the next bytes to `buffer`, up to a total length of `max_len`. Returns the number of bytes read, or 0 at
    /// the end of the output.
    pub(super) async fn read(&mut self, buffer: &mut Vec<u8>, most: usize) -> usize {
        let start = buffer.len();
        buffer.resize(most, 0);
        let quiet = async {
            self.ended.cancelled().await;
            tokio::time::sleep(REST).await;
        };
        let count = tokio::select! {
            biased;
            read = self.reader.read(&mut buffer[start..]) => read.unwrap_or(0),
            () = quiet => 0,
        };
        buffer.truncate(start + count);
        count
    }
}
