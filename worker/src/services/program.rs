//! A program that runs for somebody who waits: with its whole process group, and never longer than the job.

use crate::tasks::Process;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Child;
use tokio_util::sync::CancellationToken;

/// Once a program has ended, its output is read for this long after the last bytes. Processes that have left its group may keep the
/// pipe open.
const REST: Duration = Duration::from_millis(500);

/// Kills the group when the job is dropped.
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

/// Waits until a program has ended and `talking`, which uses its pipes, has finished. Cancels `ended` when the program has. Returns
/// the exit code, as shells give it. Dropped before, it kills the whole group.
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
    // Declared after the child, so dropped before it: while nobody has read its exit code, no other group gets its number.
    let _guard = KillOnDrop { process, ended };
    tokio::join!(waiting.as_mut(), talking)
}

/// One output of a program.
pub(super) struct Pipe<'a, R> {
    pub(super) reader: R,
    pub(super) ended: &'a CancellationToken,
}

impl<R: AsyncRead + Unpin> Pipe<'_, R> {
    /// Appends the next bytes, until there are `most`. Returns how many have come; 0 at the end.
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
