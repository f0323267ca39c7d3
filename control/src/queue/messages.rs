//! Converts a queued request to a job, and the worker's response to an outcome.

use longshore_state::queue::{Action, End, OutputTail, Request};
use longshore_wire::file::{FileContent, FileProgress, FileWrite};
use longshore_wire::job::{ExecInput, ExecOutput, ExecRequest, JobRequest, handler};
use longshore_wire::upgrade::{UpgradeState, UpgradeStep};
use longshore_wire::{NodeId, decode_all, encode};
use std::time::Duration;

pub(super) const PART_BYTES: u32 = 32 * 1024;
/// How long a job continues while its worker is disconnected. Workers allow no more.
pub(super) const DISCONNECT_GRACE_MS: u64 = 300_000;
/// Only a last resort: the worker itself ends a download that makes no progress.
const TRANSFER_TIMEOUT_MS: u64 = 30 * 24 * 3600 * 1000;

/// Builds the job. The worker downloads the file, if there is one, from its owner `holder`.
pub(super) fn job_request(request: &Request, holder: NodeId) -> JobRequest {
    let (handler, body) = match &request.action {
        Action::Exec { command, .. } => {
            let input = request.blob.map(|blob| ExecInput::File {
                content: FileContent { digest: blob.digest, holder, rate: None },
                size: blob.size,
            });
            let handler = if input.is_some() { handler::EXEC_WITH_INPUT } else { handler::EXEC };
            (handler, encode(&ExecRequest { command: command.clone(), input, tail_only: true }))
        }
        Action::File { write, rate } => {
            let content = request.blob.map(|blob| FileContent { digest: blob.digest, holder, rate: *rate });
            (handler::FILE_HELD, encode(&FileWrite { content, ..write.clone() }))
        }
        Action::Upgrade => {
            let blob = request.blob.expect("an upgrade is queued with its binary");
            let content = FileContent { digest: blob.digest, holder, rate: None };
            (handler::UPGRADE, encode(&UpgradeStep::Send { content, size: blob.size }))
        }
        Action::Configure { .. } | Action::Reboot { .. } => unreachable!("this action is not sent as a job"),
    };
    job(request, handler, body)
}

/// Builds the job that restarts a worker with the binary of an upgrade, or says how that has gone.
pub(super) fn trial_request(request: &Request) -> Option<JobRequest> {
    Some(job(request, handler::UPGRADE, encode(&UpgradeStep::Start(request.blob?.digest))))
}

fn job(request: &Request, handler: &str, body: Vec<u8>) -> JobRequest {
    JobRequest {
        id: None,
        service: handler.to_owned(),
        body,
        caller: request.who.clone(),
        timeout_ms: timeout_ms(&request.action),
        disconnect_grace_ms: DISCONNECT_GRACE_MS,
        max_part_bytes: PART_BYTES,
    }
}

/// How long an owner waits for a job's outcome. The worker enforces the timeout, but may be disconnected just then.
pub(super) const fn outcome_timeout(action: &Action) -> Duration {
    Duration::from_millis(timeout_ms(action).saturating_add(DISCONNECT_GRACE_MS))
}

const fn timeout_ms(action: &Action) -> u64 {
    match action {
        Action::Exec { timeout_ms, .. } => *timeout_ms,
        _ => TRANSFER_TIMEOUT_MS,
    }
}

/// Appends the output in a part of the response. Returns the outcome, if the part has it. That of an
/// upgrade's download is the binary's release.
pub(super) fn read_part(action: &Action, part: &[u8], output: &mut OutputTail) -> Option<End> {
    if let Action::File { .. } = action {
        return match decode_all(part).ok()?.pop()? {
            FileProgress::Received(_) | FileProgress::Verified => None,
            FileProgress::Written(path) => Some(End::Written(path)),
        };
    }
    if *action == Action::Upgrade {
        return match decode_all(part).ok()?.pop()? {
            UpgradeState::Received(_) | UpgradeState::RolledBack(_) => None,
            UpgradeState::Ready(release) | UpgradeState::Trying(release) | UpgradeState::Running(release) => {
                Some(End::Succeeded(release))
            }
        };
    }
    let mut end = None;
    for item in decode_all(part).ok()? {
        match item {
            ExecOutput::Stdout(bytes) => output.stdout.extend(bytes),
            ExecOutput::Stderr(bytes) => output.stderr.extend(bytes),
            ExecOutput::Exit(code) => end = Some(End::Exited(code)),
        }
        output.trim();
    }
    end
}

/// Whether this part of a queued file's response says that the worker waits for the release.
pub(super) fn awaits_release(part: &[u8]) -> bool {
    decode_all::<FileProgress>(part).is_ok_and(|reports| reports.contains(&FileProgress::Verified))
}
