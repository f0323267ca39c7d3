//! Reboots this machine. The cluster judges it afterwards.
//!
//! The cluster stores the baseline and sends it with every request. The kernel's boot id in it says whether the reboot
//! is still to come, so no file is needed, and a repeated request cannot reboot the machine again.

use super::info::is_reboot_required;
use crate::options::RestartCheck;
use crate::tasks::{Supervisor, inherited_env};
use longshore_archive::{LocalZone, window};
use longshore_upgrade::Upgrader;
use longshore_util::kernel::boot_id;
use longshore_wire::deployment::LOCAL_TIME_ZONE;
use longshore_wire::maintenance::{Baseline, Progress, Reboot, RebootCheck, RebootOptions};
use longshore_wire::task::{TaskState, TaskStatus};
use longshore_wire::{Code, Failure, Outcome, RequestId};
use std::process::Stdio;
use std::time::Duration;
use sysinfo::System;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// Unlike `reboot`, it does nothing on a machine or in a container that systemd has not booted.
const REBOOT_COMMAND: [&str; 2] = ["systemctl", "reboot"];
/// The command only asks for the reboot, so it normally returns at once.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// How long after the worker's start a reboot waits for tasks that have not started.
const MAX_STARTUP_WAIT: Duration = Duration::from_mins(5);
/// When the owner asks again while the machine is busy.
const BUSY_WAIT_MS: u64 = 5000;
const INHIBITOR_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves `longshore node reboot`.
pub(crate) struct RebootHandler {
    pub(super) tasks: Supervisor,
    /// A reboot needs the same permission as an upgrade.
    pub(super) upgrades: Upgrader,
    pub(super) check_restart: Option<RestartCheck>,
    pub(super) started_at: Instant,
    pub(super) state: Mutex<State>,
}

#[derive(Default)]
pub(super) struct State {
    /// The last request for which the command has run, with the reply to its repetitions.
    requested: Option<(RequestId, Progress)>,
}

impl RebootHandler {
    /// Says whether a reboot may begin. One that would be refused may, so that the refusal becomes its outcome.
    pub(crate) async fn check(&self, options: &RebootOptions) -> RebootCheck {
        if let Ok(Some(wait_ms)) = self.window_wait_ms(options) {
            return RebootCheck::Closed(wait_ms);
        }
        if options.if_required && !is_reboot_required() {
            return RebootCheck::NotRequired;
        }
        if self.is_starting_tasks() || is_shutdown_inhibited().await {
            return RebootCheck::Closed(BUSY_WAIT_MS);
        }
        RebootCheck::Open(Baseline {
            kernel_boot: boot_id().unwrap_or_default(),
            kernel: kernel(),
            healthy: Vec::new(),
        })
    }

    pub(crate) async fn reboot(&self, request: &Reboot) -> Progress {
        let mut state = self.state.lock().await;
        match boot_id() {
            Err(error) => return refusal(Code::Unsupported, format!("cannot read the kernel's boot id: {error}")),
            Ok(boot) if boot != request.baseline.kernel_boot => {
                let kernels = format!("kernel {:.64} before, {} now", request.baseline.kernel, kernel());
                return Progress::Done(format!("rebooted; {kernels}"));
            }
            Ok(_) => {}
        }
        if let Some((_, progress)) = state.requested.as_ref().filter(|(job, _)| *job == request.job) {
            return progress.clone();
        }
        match self.window_wait_ms(&request.options) {
            Ok(None) => {}
            Ok(Some(_)) => return refusal(Code::NotReady, "the window has closed".to_owned()),
            Err(reason) => return refusal(Code::Forbidden, reason),
        }
        if let Some(check) = &self.check_restart
            && let Err(reason) = check().await
        {
            return refusal(Code::Conflict, reason);
        }
        tracing::info!(target: "longshore::audit", who = request.caller, "audit: reboot");
        // Stored first, because this future is dropped if the session closes.
        state.requested = Some((request.job, still_up()));
        let progress = run_command().await;
        state.requested = Some((request.job, progress.clone()));
        progress
    }

    /// Whether the machine has just booted. A baseline from that time would lack its tasks, and so expect nothing.
    fn is_starting_tasks(&self) -> bool {
        let is_starting = |status: &TaskStatus| {
            matches!(status.state, TaskState::Pending | TaskState::Fetching | TaskState::Starting)
                && !status.has_failing_verdict()
        };
        self.started_at.elapsed() < MAX_STARTUP_WAIT && self.tasks.statuses().borrow().iter().any(is_starting)
    }

    /// The time until the window opens; `None` if the reboot may begin now. The error says why it never may.
    fn window_wait_ms(&self, options: &RebootOptions) -> Result<Option<u64>, String> {
        if let Some(reason) = self.upgrades.disabled_reason() {
            return Err(format!("the machine cannot be rebooted remotely: {reason}"));
        }
        let Some(window) = &options.window else { return Ok(None) };
        let (now_ms, zone) = (self.tasks.cluster_clock().unix_ms(), LocalZone::system());
        if window.time_zone == LOCAL_TIME_ZONE && !zone.is_known() {
            return Err("the machine has no time zone; name the window's zone instead of `local`".to_owned());
        }
        let state = window::state(window, now_ms, &zone).map_err(|error| error.to_string())?;
        Ok((!state.is_open).then(|| state.next_open_ms.unwrap_or(u64::MAX).saturating_sub(now_ms)))
    }
}

/// Whether a program blocks shutdowns, as apt does while it installs a kernel. Before systemd 257, `systemctl` ignores
/// that for root, and its option to check also refuses while anyone is logged in, as on a kiosk.
async fn is_shutdown_inhibited() -> bool {
    let mut command = Command::new("busctl");
    command.args(["get-property", "org.freedesktop.login1", "/org/freedesktop/login1"]);
    command.args(["org.freedesktop.login1.Manager", "BlockInhibited"]);
    command.env_clear().envs(inherited_env()).stdin(Stdio::null()).kill_on_drop(true);
    let Ok(Ok(output)) = timeout(INHIBITOR_TIMEOUT, command.output()).await else { return false };
    // For example: s "shutdown:sleep"
    String::from_utf8_lossy(&output.stdout).split(['"', ':']).any(|lock| lock == "shutdown")
}

async fn run_command() -> Progress {
    let [program, argument] = REBOOT_COMMAND;
    let mut command = Command::new(program);
    command.arg(argument).env_clear().envs(inherited_env()).stdin(Stdio::null());
    // A soft reboot keeps the kernel and its boot id, so it would be repeated.
    command.env("SYSTEMCTL_SKIP_AUTO_SOFT_REBOOT", "1");
    match timeout(COMMAND_TIMEOUT, command.output()).await {
        Ok(Err(error)) => refusal(Code::Unsupported, format!("cannot run `{program} {argument}`: {error}")),
        // The shutdown may kill the command, so only its own exit code is a refusal.
        Ok(Ok(output)) if output.status.code().is_some_and(|code| code != 0) => {
            let stderr = String::from_utf8_lossy(&output.stderr);
            Progress::Failed(failed(format!("`{program} {argument}` has failed: {:.400}", stderr.trim())))
        }
        Ok(Ok(_)) | Err(_) => still_up(),
    }
}

fn kernel() -> String {
    System::kernel_version().unwrap_or_default()
}

fn still_up() -> Progress {
    Progress::Running(Failure::unknown(Code::Timeout, "the machine has accepted the reboot, but is still up"))
}

fn refusal(code: Code, reason: String) -> Progress {
    Progress::Failed(Failure::new(code, reason))
}

fn failed(reason: String) -> Failure {
    Failure { outcome: Outcome::Done, ..Failure::new(Code::Internal, reason) }
}
