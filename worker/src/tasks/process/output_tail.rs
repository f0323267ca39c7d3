//! What a health check's command leaves to report.

/// How much of the end of the output is retained.
const MAX_TAIL_BYTES: usize = 1024;
/// The exit code for a command that cannot be executed, as in a shell.
pub(crate) const EXIT_CANNOT_EXECUTE: i32 = 127;

/// The last bytes of a command's output.
#[derive(Default)]
pub(crate) struct OutputTail(Vec<u8>);

impl OutputTail {
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
        self.0.drain(..self.0.len().saturating_sub(MAX_TAIL_BYTES));
    }

    pub(crate) fn last_line(&self) -> String {
        String::from_utf8_lossy(&self.0).trim().lines().next_back().unwrap_or_default().to_owned()
    }
}
