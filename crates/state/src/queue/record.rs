//! The records of the queue. The log and snapshots store these types.

use super::Clearance;
use crate::secrets::Sealed;
use imbl::OrdMap;
use longshore_wire::data::is_default;
use longshore_wire::file::FileWrite;
use longshore_wire::maintenance::{Baseline, RebootOptions};
use longshore_wire::{Code, Digest, Failure, NodeId, Outcome, RequestId, shorten};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Index, IndexMut};
use std::sync::Arc;

/// How much of a command's output is stored for each worker, both streams together.
const MAX_OUTPUT_BYTES: usize = 4096;

/// What a caller has queued.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Request {
    pub id: RequestId,
    /// The caller's name.
    pub who: String,
    /// The digest of the caller's token; `None` on the Unix socket.
    pub token: Option<Digest>,
    /// The selector of a site token. A worker must still match it when its turn comes.
    pub site: Option<String>,
    pub action: Action,
    /// The file to write, the binary, or the command's standard input.
    pub blob: Option<Blob>,
    /// The maximum number of started targets.
    pub batch: Option<usize>,
    /// How many targets may fail or end as unknown before the entry is halted. With a limit, batches are waves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_failures: Option<usize>,
    /// The settings that hold a password, until the entry has finished: an encoded map like that in the action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Sealed>,
    /// How long the request waits for its workers.
    pub ttl_ms: u64,
}

/// What each worker does.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    Exec {
        command: Vec<String>,
        timeout_ms: u64,
    },
    File {
        /// Without `content`, which names the control node that sends the request.
        write: FileWrite,
        /// Bytes per second for each worker.
        rate: Option<u64>,
    },
    Configure {
        /// Has a placeholder for each value in [`Request::sealed`].
        set: BTreeMap<String, String>,
        unset: Vec<String>,
    },
    Reboot {
        options: RebootOptions,
        /// How long the machine may take to return with healthy tasks.
        deadline_ms: u64,
        /// Whether the reboot waits for no task.
        #[serde(default, skip_serializing_if = "is_default")]
        force: bool,
    },
    /// Replaces the worker's binary by [`Request::blob`].
    Upgrade,
}

impl Action {
    /// The executable or the file's name. Unlike the arguments, every reader may see it.
    pub fn name(&self) -> &str {
        match self {
            Self::Exec { command, .. } => command.first().map_or("", String::as_str),
            Self::File { write, .. } => &write.name,
            Self::Configure { .. } => "node configure",
            Self::Reboot { .. } => "node reboot",
            Self::Upgrade => "node upgrade",
        }
    }

    /// The keys of the settings that change. Unlike the values, every reader may see them.
    pub fn keys(&self) -> Vec<&str> {
        let Self::Configure { set, unset } = self else { return Vec::new() };
        set.keys().chain(unset).map(String::as_str).collect()
    }

    /// Whether the action restarts the worker, which no job survives.
    pub const fn is_maintenance(&self) -> bool {
        matches!(self, Self::Configure { .. } | Self::Reboot { .. } | Self::Upgrade)
    }
}

/// A file that the control nodes replicate outside the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    pub digest: Digest,
    pub size: u64,
}

/// A queued request with its targets. Snapshots store each target in a record of its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Entry {
    /// Orders the entries.
    pub seq: u64,
    pub request: Arc<Request>,
    pub created_ms: u64,
    /// When the last target ended.
    pub finished_ms: Option<u64>,
    /// Why no further target may start.
    pub closed: Option<End>,
    /// Whether the owners must stop the jobs that have started.
    pub must_stop: bool,
    /// How many targets the current wave has started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(super) wave_size: usize,
    /// What the request counts towards the quota.
    pub(super) request_bytes: u64,
    #[serde(skip)]
    pub counts: Counts,
    #[serde(skip)]
    pub(super) targets: OrdMap<NodeId, Arc<Target>>,
    #[serde(skip)]
    pub(super) target_bytes: u64,
}

impl Entry {
    pub fn expires_ms(&self) -> u64 {
        self.created_ms.saturating_add(self.request.ttl_ms)
    }

    pub fn target(&self, worker: NodeId) -> Option<&Target> {
        self.targets.get(&worker).map(Arc::as_ref)
    }

    /// Iterates over the targets in the order of their ids, optionally from after a worker.
    pub fn targets(&self, after: Option<NodeId>) -> impl Iterator<Item = (NodeId, &Target)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.targets.range((start, Bound::Unbounded)).map(|(worker, target)| (*worker, target.as_ref()))
    }

    /// How many more targets may start now.
    pub fn free_slots(&self) -> usize {
        self.request.batch.unwrap_or(usize::MAX).saturating_sub(self.counts[TargetState::Started].max(self.wave_size))
    }

    pub fn is_reboot(&self) -> bool {
        matches!(self.request.action, Action::Reboot { .. })
    }

    pub fn is_upgrade(&self) -> bool {
        self.request.action == Action::Upgrade
    }

    /// Whether more targets have failed than the request tolerates. One that had no effect has done no harm.
    pub(super) fn must_halt(&self) -> bool {
        let failures = self.counts[TargetState::Failed] + self.counts[TargetState::Unknown];
        self.request.max_failures.is_some_and(|max| failures > max) && self.counts.unfinished() > 0
    }

    /// Whether a started job is to be stopped. A trial or a reboot cannot be, so it is followed to its end.
    pub fn must_stop_job(&self, attempt: &Attempt) -> bool {
        self.must_stop && (attempt.needs_release || !self.request.action.is_maintenance())
    }

    pub(super) fn needed_blob(&self) -> Option<Blob> {
        if self.finished_ms.is_none() { self.request.blob } else { None }
    }
}

/// An entry's record for one worker.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Target {
    pub phase: Phase,
    #[serde(default, skip_serializing_if = "is_default")]
    pub output: OutputTail,
    /// The machine before its reboot or its change of settings, while that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<Arc<Machine>>,
    /// The permission for its reboot, while that is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clearance: Option<Arc<Clearance>>,
    /// The worker's last name, once it has been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Box<str>>,
}

impl Target {
    pub const fn end(&self) -> Option<&End> {
        match &self.phase {
            Phase::Ended { end, .. } => Some(end),
            Phase::Waiting | Phase::Started(_) => None,
        }
    }

    pub const fn state(&self) -> TargetState {
        match &self.phase {
            Phase::Waiting => TargetState::Waiting,
            Phase::Started(_) => TargetState::Started,
            Phase::Ended { end, .. } => end.state(),
        }
    }
}

/// A machine just before its reboot, or its change of settings. That needs only `health`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub baseline: Baseline,
    /// The control nodes that run under the same kernel.
    pub controls: Vec<NodeId>,
    /// What the machine is compared with afterwards. Unset below feature level 12, where its worker judges a reboot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<MachineHealth>,
}

/// What has worked on a machine, and what has not.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineHealth {
    /// The instances whose tasks were up, and had no critical problem.
    pub working: BTreeSet<String>,
    /// Names each critical problem.
    pub problems: BTreeSet<String>,
}

/// How far a target has come.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    #[default]
    Waiting,
    Started(Attempt),
    Ended {
        end: End,
        time_ms: u64,
        /// The log index, with which a client requests only the outcomes that are new.
        index: u64,
    },
}

/// A job that may have reached its worker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub job: RequestId,
    /// The boot id of the only worker process to which the job may be sent.
    pub boot: RequestId,
    pub time_ms: u64,
    /// The first part of the response that the stored output does not include.
    pub next_part: u32,
    /// Whether the job is a download that has no effect until it is released.
    #[serde(rename = "is_held", default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_release: bool,
}

/// How a target has ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum End {
    Exited(i32),
    /// The file was written to this path.
    Written(String),
    /// The summary of a change of settings, a reboot or an upgrade.
    Succeeded(String),
    Failed(Failure),
    /// Too many other targets have failed.
    Halted,
    Expired,
    Cancelled,
    TokenRevoked,
    LeftSite,
    Removed,
    RemovedAfterStart,
    Restored,
}

impl End {
    pub const fn state(&self) -> TargetState {
        match self {
            Self::Exited(0) | Self::Written(_) | Self::Succeeded(_) => TargetState::Done,
            Self::Exited(_) => TargetState::Failed,
            Self::Failed(failure) => match failure.outcome {
                Outcome::Done => TargetState::Failed,
                Outcome::NotDone => TargetState::NotDone,
                Outcome::Unknown => TargetState::Unknown,
            },
            Self::Halted | Self::Expired | Self::Cancelled | Self::TokenRevoked | Self::LeftSite | Self::Removed => {
                TargetState::NotDone
            }
            Self::RemovedAfterStart | Self::Restored => TargetState::Unknown,
        }
    }

    /// Truncates the text that the worker has supplied.
    pub fn shorten(&mut self, max_bytes: usize) {
        if let Self::Written(text) | Self::Succeeded(text) | Self::Failed(Failure { message: text, .. }) = self {
            *text = shorten(std::mem::take(text), max_bytes);
        }
    }

    /// The error to report, unless the command has exited or the action has succeeded.
    pub fn failure(&self) -> Option<Failure> {
        Some(match self {
            Self::Exited(_) | Self::Written(_) | Self::Succeeded(_) => return None,
            Self::Halted => {
                Failure::new(Code::Conflict, "not started, because it has failed on too many other workers")
            }
            Self::Failed(failure) => failure.clone(),
            Self::Expired => Failure::new(Code::Timeout, "expired before it started"),
            Self::Cancelled => Failure::new(Code::Conflict, "cancelled before it started"),
            Self::TokenRevoked => {
                Failure::new(Code::Unauthenticated, "cancelled: the token that queued it was revoked")
            }
            Self::LeftSite => Failure::new(Code::Forbidden, "the token that queued it no longer covers this worker"),
            Self::Removed => Failure::new(Code::NotFound, "the worker was removed or replaced"),
            Self::RemovedAfterStart => {
                Failure::unknown(Code::NotFound, "the worker was removed or replaced before it reported an outcome")
            }
            Self::Restored => Failure::unknown(
                Code::Forgotten,
                "the cluster was restored or recovered, and cannot tell whether this ran; it will not be sent again",
            ),
        })
    }
}

/// The category in which a target is counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TargetState {
    Waiting,
    Started,
    Done,
    /// It ran, and did not succeed.
    Failed,
    NotDone,
    Unknown,
}

impl TargetState {
    pub const ALL: [Self; 6] = [Self::Waiting, Self::Started, Self::Done, Self::Failed, Self::NotDone, Self::Unknown];
}

impl std::fmt::Display for TargetState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// The number of targets in each state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts([usize; TargetState::ALL.len()]);

impl Counts {
    pub fn total(&self) -> usize {
        self.0.iter().sum()
    }

    pub fn unfinished(&self) -> usize {
        self[TargetState::Waiting] + self[TargetState::Started]
    }
}

impl Index<TargetState> for Counts {
    type Output = usize;

    fn index(&self, state: TargetState) -> &usize {
        &self.0[state as usize]
    }
}

impl IndexMut<TargetState> for Counts {
    fn index_mut(&mut self, state: TargetState) -> &mut usize {
        &mut self.0[state as usize]
    }
}

/// The end of a command's output.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutputTail {
    #[serde(with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    pub stdout: Vec<u8>,
    #[serde(with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    pub stderr: Vec<u8>,
    /// Whether earlier output is missing.
    #[serde(skip_serializing_if = "is_default")]
    pub truncated: bool,
}

impl OutputTail {
    /// No output, although there was some.
    pub const DROPPED: Self = Self { stdout: Vec::new(), stderr: Vec::new(), truncated: true };

    /// Drops the oldest output beyond the limit. Each stream may keep half, so that a verbose command does not
    /// displace its own error message.
    pub fn trim(&mut self) {
        if self.bytes() > MAX_OUTPUT_BYTES {
            self.truncated = true;
            keep_last(&mut self.stdout, MAX_OUTPUT_BYTES - self.stderr.len().min(MAX_OUTPUT_BYTES / 2));
            keep_last(&mut self.stderr, MAX_OUTPUT_BYTES - self.stdout.len());
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.stdout.len() + self.stderr.len()
    }
}

/// Keeps at most the last `max` bytes, without splitting a UTF-8 character.
fn keep_last(bytes: &mut Vec<u8>, max: usize) {
    if bytes.len() > max {
        let start = bytes.len() - max;
        let continuation_bytes = bytes[start..].iter().take(3).take_while(|byte| **byte & 0xc0 == 0x80).count();
        bytes.drain(..start + continuation_bytes);
    }
}
