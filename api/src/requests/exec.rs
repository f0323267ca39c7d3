//! Running a command on workers.

use super::{Batch, NodeResult, Timeout};
use crate::files::UploadedFile;
use base64::prelude::{BASE64_STANDARD, Engine as _};

requests! {
    /// A request to run a command on workers.
    pub struct Exec {
        /// Selects the workers; empty for all. Mutually exclusive with `nodes`.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names, ids or short ids of the target workers.
        #[serde(default)]
        pub nodes: Vec<String>,
        /// How many workers to process concurrently.
        pub batch: Option<Batch>,
        /// How long the command may run on each worker.
        #[serde(alias = "timeout_ms")]
        pub timeout: Option<Timeout>,
        /// The executable and its arguments. They are not interpreted by a shell.
        pub command: Vec<String>,
        /// The command's standard input, in base64.
        pub stdin_base64: Option<String>,
        /// An uploaded file to use as standard input, for data that is too large for the request.
        pub stdin_file: Option<UploadedFile>,
    }
}

responses! {
    /// Output from the command on one worker, or its exit status.
    pub struct ExecLine {
        /// The node and its outcome.
        #[serde(flatten)]
        pub result: NodeResult,
        /// The exit code from 0 to 255, or 128 plus the signal number.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub exit_code: Option<i32>,
        /// Standard output, with invalid UTF-8 replaced.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stdout: Option<String>,
        /// The exact bytes of `stdout` in base64, if they are not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stdout_base64: Option<String>,
        /// Standard error, with invalid UTF-8 replaced.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stderr: Option<String>,
        /// The exact bytes of `stderr` in base64, if they are not valid UTF-8.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub stderr_base64: Option<String>,
    }
}

impl ExecLine {
    /// Returns the exact bytes of standard output in this line.
    pub fn stdout_bytes(&self) -> Vec<u8> {
        decode(self.stdout.as_deref(), self.stdout_base64.as_deref())
    }

    /// Returns the exact bytes of standard error in this line.
    pub fn stderr_bytes(&self) -> Vec<u8> {
        decode(self.stderr.as_deref(), self.stderr_base64.as_deref())
    }

    /// Sets `stdout` and `stdout_base64`.
    pub fn set_stdout(&mut self, bytes: &[u8]) {
        (self.stdout, self.stdout_base64) = encode(bytes);
    }

    /// Sets `stderr` and `stderr_base64`.
    pub fn set_stderr(&mut self, bytes: &[u8]) {
        (self.stderr, self.stderr_base64) = encode(bytes);
    }
}

/// Returns the output as lossy text, and also as base64 if it is not valid UTF-8.
fn encode(bytes: &[u8]) -> (Option<String>, Option<String>) {
    let exact = str::from_utf8(bytes).is_err().then(|| BASE64_STANDARD.encode(bytes));
    (Some(String::from_utf8_lossy(bytes).into_owned()), exact)
}

/// Returns the output's bytes from the base64 form `exact` if present, and otherwise from `text`.
fn decode(text: Option<&str>, exact: Option<&str>) -> Vec<u8> {
    exact.and_then(|exact| BASE64_STANDARD.decode(exact).ok()).unwrap_or_else(|| text.unwrap_or_default().into())
}
