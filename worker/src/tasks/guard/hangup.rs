//! The hangup guard: a process that sends SIGHUP to an interactive command when its stdin closes.
//!
//! The worker holds the other end, so the signal is sent even if the worker is killed. Neither a closed pipe nor a
//! container engine would send it.

use super::{HANGUP_SUBCOMMAND, self_command};
use crate::tasks::process::Process;
use crate::tasks::runtimes::engine::ContainerExec;
use serde::{Deserialize, Serialize};
use std::io;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// How long the worker waits for the signal to be sent. The guard keeps waiting for a slow container engine.
const HANGUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The command to hang up on.
#[derive(Serialize, Deserialize)]
pub(crate) enum HangupTarget {
    Process(Process),
    Container(ContainerExec),
}

/// A handle to a hangup guard. Dropping it triggers the guard.
pub(crate) struct HangupGuard(Child);

impl HangupGuard {
    pub(crate) fn spawn(target: &HangupTarget) -> io::Result<Self> {
        let mut command = Command::from(self_command(HANGUP_SUBCOMMAND, serde_json::to_string(target)?));
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(Self)
    }

    /// Triggers the guard, and waits until it has sent the signal or found that the command has exited.
    pub(crate) async fn trigger(mut self) {
        drop(self.0.stdin.take());
        if !matches!(timeout(HANGUP_TIMEOUT, self.0.wait()).await, Ok(Ok(status)) if status.success()) {
            tracing::warn!("cannot confirm that an interactive command got SIGHUP; it may still be running");
        }
    }
}

/// The entry point of the hangup guard.
pub(super) fn run(target: &str) -> io::Result<()> {
    let target = serde_json::from_str(target)?;
    io::copy(&mut io::stdin(), &mut io::sink())?;
    match target {
        HangupTarget::Process(process) => process.hang_up(),
        HangupTarget::Container(exec) => exec.hang_up()?,
    }
    Ok(())
}
