//! Messages between a worker and a control node after authentication. [`crate::class`] lists when each is sent.

use crate::Runtime;
use crate::delivery::EventLosses;
use crate::deployment::Deployment;
use crate::kv::{KvRequest, WriteId};
use crate::task::{DesiredNodeState, NodeState, TaskStatus};
use crate::topic::{TopicReply, TopicRequest};
use crate::{ClusterUri, Digest, Epoch, Generation, Labels, NodeId, RequestId, ShortId, Slot, TaskId};
use serde::{Deserialize, Serialize};

/// A worker's request to attach to its owner, the control node that manages the worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attach {
    /// The worker's display name.
    pub name: String,
    /// A random id generated at each process start. A new value increments the worker's generation.
    pub boot: RequestId,
    pub labels: Labels,
    /// The `arch` and `os` labels, which apply unless `labels` overrides them.
    #[serde(default, skip_serializing_if = "crate::data::is_default")]
    pub platform: Labels,
    /// The release of the worker's binary.
    pub release: String,
    /// The highest feature level that the worker's binary supports.
    #[serde(default = "crate::level::unreported")]
    pub level: u32,
    /// The names of the task runtimes that the worker can run.
    pub runtimes: Vec<Runtime>,
    /// The allowed runtimes that the machine lacks. One that is in `runtimes` too keeps its tasks without a lease.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_runtimes: Vec<Runtime>,
    /// The lowest owner epoch that the worker accepts: the highest it has obeyed, plus one while its owner is
    /// partitioned.
    pub epoch: Epoch,
    /// The addresses at which the worker can be dialed; empty if it has no listening port.
    pub published: Vec<ClusterUri>,
    /// Whether the cluster removes the worker automatically some time after it is lost.
    #[serde(default)]
    pub ephemeral: bool,
    /// The worker's current state and tasks.
    pub report: Report,
}

/// A control node's reply to a worker's [`Attach`] request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachReply {
    /// This control node owns the worker.
    Accepted(Accepted),
    /// Another control node owns the worker. The worker dials it, or opens a [tunnel](crate::class::TUNNEL) if it is
    /// unreachable.
    #[serde(rename = "elsewhere")]
    Redirect {
        /// The id of the control node that manages the worker.
        owner: NodeId,
        /// The name of the control node that manages the worker.
        name: String,
        /// The addresses at which the worker can dial that control node.
        addresses: Vec<ClusterUri>,
    },
    /// No control node can accept the worker now. The worker retries later.
    Wait { retry_after_ms: u64, reason: String },
}

/// The reply of the owning control node to a worker's successful attach request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Accepted {
    /// The fencing number under which this control node manages the worker. A worker that has seen a higher one closes
    /// the session.
    pub epoch: Epoch,
    /// The slot (shard of the worker id space) to which the worker's id hashes. Each slot has one owning control node.
    pub slot: Slot,
    /// The short numeric id that the cluster has assigned to the worker.
    pub short_id: ShortId,
    /// The worker's generation, which increases each time the worker's process starts.
    pub generation: Generation,
    /// The id of the control node that accepted the worker.
    pub owner: NodeId,
    /// The name of the control node that accepted the worker.
    pub owner_name: String,
    /// The highest feature level that the owner's binary supports.
    #[serde(default = "crate::level::unreported")]
    pub level: u32,
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
    /// The owner's clock in Unix milliseconds. A worker whose own clock is wrong opens maintenance windows by it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
    /// The worker's name in the cluster, if that is not the name in its attach request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The advertised addresses of the control nodes, if there are several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub controls: Vec<ClusterUri>,
}

/// A worker's full status: its state, tasks and archives.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    #[serde(deserialize_with = "NodeState::or_standby")]
    pub state: NodeState,
    pub tasks: Vec<TaskStatus>,
    /// The archives that the worker has stored.
    pub archives: Vec<Digest>,
}

/// The owning control node's reply to a worker's status [`Report`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportReply {
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
    /// The short ids of other workers with the same name. A long list is truncated.
    pub same_name: Vec<ShortId>,
    /// Set if the next report may be sent as [changes](crate::heartbeat::ReportChanges) relative to this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
}

/// A worker's request to be drained, because its machine is about to shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// The grace period for stopping the worker's tasks, in milliseconds; `None` for the default.
    pub grace_ms: Option<u64>,
}

/// The reply to [`crate::class::LEASE`]: the exclusive tasks that the worker may run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// Each leased task with its assignment revision. The tasks may run for [`LEASE_TERM_MS`], counted from when the
    /// request was sent. The owner reads the state only after it has received the request.
    pub tasks: Vec<(TaskId, u64)>,
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
}

/// An exclusive task whose lease is not renewed gets SIGTERM after this time. See [`crate::lease`] for shorter leases.
pub const LEASE_TERM_MS: u64 = 30_000;
/// An exclusive task whose lease is not renewed gets SIGKILL after this time.
pub const LEASE_KILL_MS: u64 = 40_000;
/// How long the leader waits before it reassigns the exclusive tasks of an unresponsive worker. It exceeds
/// [`LEASE_KILL_MS`] to allow for clock drift.
pub const LEASE_WAIT_MS: u64 = 50_000;

/// The assignment under which an exclusive task writes. The write is rejected once that assignment has been revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Revision of the assignment.
    pub revision: u64,
    /// A partition that the task must also hold, with the log index at which it was assigned.
    pub partition: Option<(u32, u64)>,
}

/// A KV operation of a task. Keys are relative to the app's prefix, which the owner adds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskKv {
    pub task: TaskId,
    /// The assignment under which the task writes, so that a revoked task's write is rejected. Set if the task is
    /// exclusive (must not run on two workers at once).
    #[serde(default)]
    pub fence: Option<Fence>,
    /// The idempotency key of a write; `None` for a read.
    pub write: Option<WriteId>,
    /// The key-value operation to perform.
    pub request: KvRequest,
}

/// A task's operation on a topic that its flow declares.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskTopic {
    pub task: TaskId,
    /// The assignment under which the task writes, so that a revoked task's write is rejected. Set if the task is
    /// exclusive (must not run on two workers at once).
    pub fence: Option<Fence>,
    /// The idempotency key of a write; `None` for a read.
    pub write: Option<WriteId>,
    /// The topic operation to perform.
    pub request: TopicRequest,
}

/// The response to a [`TaskTopic`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TopicResponse {
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
    pub reply: TopicReply,
}

/// A command to a worker from the control node that manages it, with that node's epoch (fencing number). Rejected with
/// `Code::StaleEpoch` if the worker has obeyed a higher epoch.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnerCommand {
    /// The epoch of the sending control node, which lets the worker reject commands from a former owner.
    pub epoch: Epoch,
    #[serde(rename = "order")]
    pub command: WorkerCommand,
    /// With a deploy command: the task's [`SecretValue`](crate::secret::SecretValue)s as a list, sealed with
    /// the session key.
    #[serde(default, with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<u8>,
}

/// A command to a worker from its owner, the control node that manages the worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerCommand {
    /// Prepares a specification while the task keeps running, and then switches to it; idempotent.
    Deploy(Box<Deployment>),
    /// Stops a task and removes it from the worker; idempotent.
    Stop {
        task: TaskId,
        /// The grace period before the task is killed, in milliseconds; `None` for the default.
        #[serde(default)]
        grace_ms: Option<u64>,
        /// The task's losses that the cluster has committed. While its own counts differ, the worker keeps reporting
        /// the task, even after it has exited.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        recorded_losses: Option<EventLosses>,
    },
    /// Sets the worker's desired state. The worker notifies its tasks, and reports the resulting state.
    SetState {
        #[serde(rename = "wanted")]
        desired: DesiredNodeState,
    },
    /// Deletes archives that are no longer needed.
    DropArchives { digests: Vec<Digest> },
}

/// Notifies a worker of its new owner. The worker keeps this session open until it has attached to the new owner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Moved {
    /// The id of the control node that now owns the worker.
    pub owner: NodeId,
    /// The name of the control node that now owns the worker.
    pub name: String,
    /// The addresses at which the worker can dial its new owner.
    pub addresses: Vec<ClusterUri>,
}

/// Identifies an archive that the owner instructs a worker to download.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveHead {
    /// The epoch of the sending control node, which lets the worker reject archives from a former owner.
    pub epoch: Epoch,
    /// SHA-256 of the archive.
    pub digest: Digest,
    /// Size in bytes.
    pub size: u64,
}

/// Opens a stream that is forwarded to a TCP port on the worker's machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// The caller's identity, for logging. The control node sets it.
    pub caller: String,
    /// The TCP port on the worker's machine.
    pub port: u16,
    /// If set, the worker does not connect. It finishes the stream if the port is allowed, and resets it otherwise.
    pub only_check: bool,
}
