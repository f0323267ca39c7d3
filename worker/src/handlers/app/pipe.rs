//! Reads the output of a request process.

use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio_util::sync::CancellationToken;

/// After the process has exited, a pipe is abandoned once it has been idle for this long. A child such as
/// `>(gzip)` may still be writing to it, and one in the background may keep it open for ever.
const PIPE_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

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
