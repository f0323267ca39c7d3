//! Asks a program what it is, before anything is stopped for it.

use serde::Deserialize;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::process::Command;
use tokio::time::{sleep, timeout};

/// Time to answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// Most bytes that are read of an answer.
const MAX_ANSWER: u64 = 4096;
/// A process that is being started at the same moment holds a copy of the file that was just written. It is gone soon.
const BUSY: Duration = Duration::from_millis(20);
/// How often that is tried again.
const ATTEMPTS: u32 = 100;

/// What a program says of itself: `longshore version -o json`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct About {
    /// Its release.
    pub release: String,
    /// The highest feature level that it knows.
    pub feature_level: u32,
}

/// Runs the program once.
///
/// # Errors
/// Why it is not Longshore for this machine.
pub(crate) async fn inspect(program: &Path) -> Result<About, String> {
    let asked = timeout(PATIENCE, ask(program, &["version", "-o", "json"])).await;
    let (status, out, err) = match asked {
        Ok(Ok(answer)) => answer,
        Ok(Err(error)) => return Err(format!("it cannot be started ({error}){}", explain(&error))),
        Err(_) => return Err(format!("`longshore version` has not ended within {} s", PATIENCE.as_secs())),
    };
    match serde_json::from_slice(&out) {
        Ok(about) if status.success() => Ok(about),
        _ => {
            let said = String::from_utf8_lossy(if err.is_empty() { &out } else { &err }).trim().to_owned();
            Err(format!("`longshore version` has ended with {status}: {said}"))
        }
    }
}

/// Its release, if the program is the Troy runtime and runs here.
pub(crate) async fn troy_release(program: &Path) -> Option<String> {
    let (status, out, _) = timeout(PATIENCE, ask(program, &["--version"])).await.ok()?.ok()?;
    let (name, release) = str::from_utf8(&out).ok()?.trim().split_once(' ')?;
    (status.success() && name == crate::troy::BINARY).then(|| release.to_owned())
}

async fn ask(program: &Path, args: &[&str]) -> io::Result<(ExitStatus, Vec<u8>, Vec<u8>)> {
    let mut command = Command::new(program);
    command.args(args).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut attempts = 0;
    let mut child = loop {
        attempts += 1;
        match command.spawn() {
            Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy && attempts < ATTEMPTS => sleep(BUSY).await,
            started => break started?,
        }
    };
    let (out, err) = tokio::join!(read(child.stdout.take()), read(child.stderr.take()));
    Ok((child.wait().await?, out, err))
}

/// The first bytes. Then the pipe is closed, which ends a program that goes on writing.
async fn read(pipe: Option<impl AsyncRead + Unpin>) -> Vec<u8> {
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        // What was read until an error counts.
        let _ = pipe.take(MAX_ANSWER).read_to_end(&mut bytes).await;
    }
    bytes
}

fn explain(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::PermissionDenied => "; the disk of node.data_dir may not hold programs (mount option noexec)",
        io::ErrorKind::NotFound => "; the C library that it was built for is not on this machine",
        _ => "",
    }
}
