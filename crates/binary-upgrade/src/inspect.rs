//! Runs a received binary to query its version, before the node stops for an upgrade.

use serde::Deserialize;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// How long the binary may take to print its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of bytes read from each of the binary's stdout and stderr.
const MAX_OUTPUT_BYTES: u64 = 4096;
/// Delay before retrying after `ETXTBSY`. A concurrently forked child briefly inherits the descriptor through which the
/// binary was written.
const BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);
/// How many times to try to start the binary while the attempt fails with `ETXTBSY`.
const MAX_SPAWN_ATTEMPTS: u32 = 100;

/// The output of `longshore version -o json`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct VersionInfo {
    /// The binary's release version, such as `0.2.0`.
    pub release: String,
    /// The highest feature level that the binary supports.
    pub feature_level: u32,
}

/// Runs the binary and parses its version.
///
/// # Errors
/// The reason why the file is not a Longshore binary that runs on this machine.
pub(crate) async fn inspect(binary: &Path) -> Result<VersionInfo, String> {
    let result = timeout(VERSION_TIMEOUT, run(binary, &["version", "-o", "json"])).await;
    let (status, stdout, stderr) = match result {
        Ok(Ok(output)) => output,
        Ok(Err(error)) => return Err(format!("failed to execute the binary ({error}){}", exec_error_hint(&error))),
        Err(_) => return Err(format!("`longshore version` did not exit within {} s", VERSION_TIMEOUT.as_secs())),
    };
    match serde_json::from_slice(&stdout) {
        Ok(version) if status.success() => Ok(version),
        _ => {
            let output = String::from_utf8_lossy(if stderr.is_empty() { &stdout } else { &stderr });
            Err(format!("`longshore version` did not print a valid version ({status}): {}", output.trim()))
        }
    }
}

/// Returns the release if the binary is the Troy runtime and runs on this machine.
pub(crate) async fn troy_release(binary: &Path) -> Option<String> {
    let (status, stdout, _) = timeout(VERSION_TIMEOUT, run(binary, &["--version"])).await.ok()?.ok()?;
    let (name, release) = str::from_utf8(&stdout).ok()?.trim().split_once(' ')?;
    if status.success() && name == crate::troy::BINARY_NAME { Some(release.to_owned()) } else { None }
}

/// Runs the binary and returns its exit status, stdout and stderr.
async fn run(binary: &Path, args: &[&str]) -> io::Result<(ExitStatus, Vec<u8>, Vec<u8>)> {
    let mut command = Command::new(binary);
    command.args(args).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut attempts = 0;
    let mut child = loop {
        attempts += 1;
        match command.spawn() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy && attempts < MAX_SPAWN_ATTEMPTS => {
                sleep(BUSY_RETRY_DELAY).await
            }
            result => break result?,
        }
    };
    let (stdout, stderr) = tokio::join!(read_limited(child.stdout.take()), read_limited(child.stderr.take()));
    Ok((child.wait().await?, stdout, stderr))
}

/// Reads up to [`MAX_OUTPUT_BYTES`] bytes and closes the pipe, which terminates a process that keeps writing.
async fn read_limited(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // After a read error, the bytes read so far are still useful.
        let _ = pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await;
    }
    bytes
}

/// Returns the likely cause of a failure to execute the binary, to append to the error message. May be empty.
fn exec_error_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "; node.data_dir may be on a file system that is mounted noexec",
        io::ErrorKind::NotFound => "; the C library that it was built for is missing on this machine",
        _ => "",
    }
}
