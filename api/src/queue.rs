//! The queue: commands, files, settings, reboots and upgrades that wait for their workers, and the stored outcomes.

use crate::Consistency;
use crate::files::SendFile;
use crate::instances::{GateReason, Window};
use crate::requests::{Batch, Exec, ExecLine};
use std::collections::BTreeMap;

routes! {
    /// Queues a command, a file, settings, a reboot or an upgrade, which each selected worker gets at most once.
    ///
    /// A worker gets it when it is connected.
    ///
    /// A site token can queue only commands and files.
    ADD: POST "/v1/queue", Admin, ((), Json<NewQueueEntry>) -> Json<QueueEntry>, site();
    /// Lists the queue's entries, oldest first.
    LIST: GET "/v1/queue", Read, (QueueListQuery, ()) -> Json<Vec<QueueEntry>>, site();
    /// Describes an entry, and its outcome on each worker. Only admins see arguments and output.
    SHOW: GET "/v1/queue/{id}", Read, (QueueQuery, ()) -> Json<QueueDetails>, site();
    /// Cancels an entry on the workers where it has not started.
    CANCEL: POST "/v1/queue/{id}/cancel", Admin, (CancelQueueQuery, ()) -> Json<QueueEntry>, site();
}

requests! {
    /// A request to queue one of a command, a file, settings, a reboot and an upgrade.
    pub struct NewQueueEntry {
        /// The command and its workers.
        pub exec: Option<Exec>,
        /// The uploaded file and its workers. Its `timeout` is not used.
        pub file: Option<SendFile>,
        /// The change of settings and its workers.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub configure: Option<Configure>,
        /// The reboot and its workers.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub reboot: Option<Reboot>,
        /// The uploaded binary and its workers.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub upgrade: Option<Upgrade>,
        /// Makes the batches waves, and ends the entry when more than this many targets are `failed` or `unknown`. By
        /// default 0 for settings, reboots and upgrades, and otherwise unlimited.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub max_failures: Option<usize>,
        /// How long the entry waits for its workers, such as `12h`: 7 days by default, 365 at most.
        pub expires: Option<String>,
        /// Whether to check only the workers and the quota. The file need not be uploaded, and the response has no id.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub dry_run: bool,
    }

    /// A change of workers' settings. Each worker restarts with it, and undoes it unless its owner reaches it again.
    #[serde(default)]
    pub struct Configure {
        /// A selector for the workers; `""` for all.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names or ids of the workers, instead of a selector.
        pub nodes: Vec<String>,
        /// The number of workers in each wave, or a percentage; 10% by default.
        pub batch: Option<Batch>,
        /// The new values by `section.key`, as for `--set`. An empty one selects the default. `tls.ca_file` and
        /// `tls.pin_file` take an absolute path, or the certificates in PEM.
        pub set: BTreeMap<String, String>,
        /// The keys for which the worker's own files apply again.
        pub unset: Vec<String>,
    }

    /// A reboot of workers' machines, one of each site at a time.
    #[serde(default)]
    pub struct Reboot {
        /// A selector for the workers; `""` for all.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names or ids of the workers, instead of a selector.
        pub nodes: Vec<String>,
        /// The number of machines in each wave, or a percentage; 10% by default.
        pub batch: Option<Batch>,
        /// Whether to reboot only the machines that need it when their turn comes.
        pub if_required: bool,
        /// Whether to wait for no task. The machines of a site are still rebooted one at a time.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        pub force: bool,
        /// The window in which each reboot must begin.
        pub window: Option<Window>,
        /// How long a machine may take to return with healthy tasks, in milliseconds; 15 minutes by default.
        pub deadline_ms: Option<u64>,
    }

    /// An upgrade of workers. Each tries the binary, and returns to its old one if that fails.
    #[serde(default)]
    pub struct Upgrade {
        /// A selector for the workers; `""` for all.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The names or ids of the workers, instead of a selector.
        pub nodes: Vec<String>,
        /// The number of workers in each wave, or a percentage; 10% by default.
        pub batch: Option<Batch>,
        /// The SHA-256 of the binary, as `PUT /v1/files` has returned it.
        pub sha256: String,
        /// Its size in bytes.
        pub size: u64,
        /// The control node that has the upload; by default the one that receives this request.
        pub holder: Option<String>,
    }

    /// Selects the entries to list.
    pub struct QueueListQuery {
        /// Only the entries for workers that match this selector. Their counts and states cover only those workers.
        #[serde(rename = "where")]
        pub selector: Option<String>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// Selects a page of an entry's targets.
    pub struct QueueQuery {
        /// Only the targets in this state.
        pub state: Option<QueueTargetState>,
        /// Only the targets that have ended since the response with this `index`; 0 for all that have ended.
        pub ended_after: Option<u64>,
        /// The `next` of the previous page.
        pub after: Option<String>,
        /// The maximum number of targets, from 1 to the default of 500.
        pub limit: Option<usize>,
        /// The consistency level of the read.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub consistency: Consistency,
    }

    /// The options of a cancellation.
    pub struct CancelQueueQuery {
        /// Whether to stop it also where it has started. Its outcome there is then unknown.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub force: bool,
    }
}

enums! {
    /// What an entry of the queue does.
    pub enum QueueKind {
        /// It runs a command.
        Exec,
        /// It writes a file.
        File,
        /// It changes settings.
        Configure,
        /// It reboots the machine.
        Reboot,
        /// It replaces the worker's binary.
        Upgrade,
    }

    /// The state of an entry of the queue.
    pub enum QueueState {
        /// Some targets have not ended.
        Pending,
        /// It has succeeded on every worker.
        Done,
        /// All targets have ended, and not all are known to have succeeded.
        Failed,
        /// It expired before all targets had started.
        Expired,
        /// It was cancelled, or its token was revoked.
        Cancelled,
    }

    /// The state of an entry on one worker.
    pub enum QueueTargetState {
        /// It waits for the worker to connect, for an earlier entry, or for a place in the batch.
        Waiting,
        /// It was sent to the worker, which has not reported an outcome.
        Started,
        /// It has succeeded. For a command, that is exit code 0.
        Done,
        /// The command exited with another code, the settings or the binary were undone, or tasks did not survive the reboot.
        Failed,
        /// It has had no effect, and never will.
        NotDone,
        /// It may have had an effect, and is not sent again.
        Unknown,
    }
}

responses! {
    /// An entry of the queue.
    pub struct QueueEntry {
        /// The entry's id, a ULID.
        pub id: String,
        /// What it does.
        pub kind: QueueKind,
        /// The executable, the file's name, `node configure`, `node reboot` or `node upgrade`.
        pub name: String,
        /// The command with its arguments. Only admins see them, and a list has only their first 256 bytes.
        pub command: Option<Vec<String>>,
        /// The file's destination; empty for the worker's first allowed directory.
        pub to: Option<String>,
        /// The size of the file or of the command's input, in bytes.
        pub size: Option<u64>,
        /// The name of the caller that queued it.
        pub who: String,
        /// The state of the whole entry.
        pub state: QueueState,
        /// The maximum number of workers that run it at a time.
        pub batch: Option<usize>,
        /// The number of failures that it tolerates, if that is limited.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub max_failures: Option<usize>,
        /// When it was queued, in Unix milliseconds.
        pub created_ms: u64,
        /// When it stops waiting for workers, in Unix milliseconds.
        pub expires_ms: u64,
        /// When its last target ended, in Unix milliseconds.
        pub finished_ms: Option<u64>,
        /// The number of targets.
        pub workers: usize,
        /// The number of targets in each state.
        pub counts: QueueCounts,
    }

    /// The number of an entry's targets in each state.
    pub struct QueueCounts {
        /// Targets that have not started.
        pub waiting: usize,
        /// Targets that have started and have no outcome yet.
        pub started: usize,
        /// Targets that have succeeded.
        pub done: usize,
        /// Targets that have run and failed.
        pub failed: usize,
        /// Targets that have ended without any effect.
        pub not_done: usize,
        /// Targets that may have had an effect.
        pub unknown: usize,
    }

    /// An entry with a page of its targets.
    pub struct QueueDetails {
        /// The entry, whose counts cover all pages.
        #[serde(flatten)]
        pub entry: QueueEntry,
        /// The targets, ordered by node id.
        pub targets: Vec<QueueTarget>,
        /// The `after` parameter for the next page, if there is one.
        pub next: Option<String>,
        /// The log index that this response reflects.
        pub index: u64,
    }

    /// An entry's progress or outcome on one worker.
    pub struct QueueTarget {
        /// The worker and its outcome. For admins, also the last 4 KiB of a command's output.
        #[serde(flatten)]
        pub line: ExecLine,
        /// The state on this worker.
        pub state: QueueTargetState,
        /// What an unfinished target is waiting for, or the summary of a successful reboot, upgrade or change of settings.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub note: Option<String>,
        /// Set while a reboot waits because its machine may not be interrupted.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub waits_for: Option<GateReason>,
        /// When the target ended, or else when it started, in Unix milliseconds.
        pub since_ms: Option<u64>,
        /// The path at which the file was written.
        #[serde(skip_serializing_if = "Option::is_none")]
        pub path: Option<String>,
        /// Whether earlier output is missing.
        #[serde(default, skip_serializing_if = "crate::is_default")]
        pub truncated: bool,
    }
}
