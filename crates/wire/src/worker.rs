//! What a worker and a control node send each other, once both are authenticated. [`crate::class`] says when.

use crate::kv::{KvRequest, WriteId};
use crate::task::{NodeState, TaskSpec, TaskStatus, WantedState};
use crate::topic::{TopicReply, TopicRequest};
use crate::{ClusterUri, Digest, Epoch, Generation, Labels, NodeId, RequestId, ShortId, Slot, TaskId};
use serde::{Deserialize, Serialize};

/// A worker asks for an owner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attach {
    /// Its name, for people.
    pub name: String,
    /// Random per process start: a change raises the generation.
    pub boot: RequestId,
    /// Its labels.
    pub labels: Labels,
    /// The labels `arch` and `os`, which count where it has none of that name.
    #[serde(default, skip_serializing_if = "crate::data::is_default")]
    pub platform: Labels,
    /// Release of its program.
    pub release: String,
    /// The highest feature level that its binary knows.
    #[serde(default = "crate::level::unreported")]
    pub level: u32,
    /// Runtimes that it offers.
    pub runtimes: Vec<String>,
    /// The lowest epoch of an owner that it accepts: the highest one that it has obeyed, or one more while its owner is cut off.
    pub epoch: Epoch,
    /// Addresses where it can be dialled; empty for a worker without listening port.
    pub published: Vec<ClusterUri>,
    /// Whether the cluster forgets the worker some time after it was lost.
    #[serde(default)]
    pub ephemeral: bool,
    /// What runs there now.
    pub report: Report,
}

/// The answer to [`Attach`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachReply {
    /// This control node owns the worker.
    Accepted(Accepted),
    /// Another control node owns the worker: dial it, or, if it cannot be reached, open a [tunnel](crate::class::TUNNEL) to it.
    Elsewhere {
        /// The owner.
        owner: NodeId,
        /// Its name.
        name: String,
        /// Where it can be dialled.
        addresses: Vec<ClusterUri>,
    },
    /// No control node can accept the worker now; come back.
    Wait {
        /// After this many milliseconds.
        retry_after_ms: u64,
        /// Why.
        reason: String,
    },
}

/// What an accepted worker learns.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Accepted {
    /// The owner's epoch; a worker that has seen a higher one drops the session.
    pub epoch: Epoch,
    /// The slot to which the worker's id hashes.
    pub slot: Slot,
    /// Its short id.
    pub short_id: ShortId,
    /// Its generation.
    pub generation: Generation,
    /// The owner.
    pub owner: NodeId,
    /// The owner's name.
    pub owner_name: String,
    /// The highest feature level that the owner's binary knows.
    #[serde(default = "crate::level::unreported")]
    pub level: u32,
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
}

/// What runs at a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Its state.
    #[serde(deserialize_with = "NodeState::or_standby")]
    pub state: NodeState,
    /// All its tasks.
    pub tasks: Vec<TaskStatus>,
    /// The archives that it holds.
    pub archives: Vec<Digest>,
}

/// The answer to a [`Report`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportReply {
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
    /// Other workers with the name of this one, by their short ids; some of them, if there are many.
    pub same_name: Vec<ShortId>,
    /// Set if the next report may be [changes](crate::heartbeat::ReportChanges) of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub number: Option<u64>,
}

/// A worker asks to be drained, since its machine is about to go away.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Drain {
    /// How long its tasks may take to end, in milliseconds; `None` for the usual time.
    pub grace_ms: Option<u64>,
}

/// The answer to a worker that asks which exclusive tasks it may run: [`crate::class::LEASE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// These tasks, each with the revision of its assignment. They may run for [`LEASE_TERM_MS`], counted from when the question
    /// was sent. The owner has read the state after the question had arrived.
    pub tasks: Vec<(TaskId, u64)>,
    /// A committed log index, for [`WriteId::since`] of the next write.
    pub index: u64,
}

/// An exclusive task without a newer lease gets SIGTERM after this time, in milliseconds. [`crate::lease`] has shorter ones.
pub const LEASE_TERM_MS: u64 = 30_000;
/// And SIGKILL after this time.
pub const LEASE_KILL_MS: u64 = 40_000;
/// The leader waits for this time before it gives the exclusive tasks of a silent worker to others: longer than [`LEASE_KILL_MS`],
/// since clocks run at slightly different speeds.
pub const LEASE_WAIT_MS: u64 = 50_000;

/// Under which assignment an exclusive task writes. The write is refused once the assignment has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// Revision of the assignment.
    pub revision: u64,
    /// A partition that the task must hold too, and the log index at which it got it.
    pub partition: Option<(u32, u64)>,
}

/// A KV operation of a task. Keys are relative to the app's own prefix; the owner adds it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskKv {
    /// Who asks.
    pub task: TaskId,
    /// Under which assignment an exclusive task writes.
    #[serde(default)]
    pub fence: Option<Fence>,
    /// Names a write; a read needs none.
    pub write: Option<WriteId>,
    /// What.
    pub request: KvRequest,
}

/// A task's use of a topic that its flow declares.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TaskTopic {
    /// Who asks.
    pub task: TaskId,
    /// Under which assignment an exclusive task writes.
    pub fence: Option<Fence>,
    /// Names a write; a read needs none.
    pub write: Option<WriteId>,
    /// What.
    pub request: TopicRequest,
}

/// The answer to a [`TaskTopic`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TopicAnswer {
    /// A log index for the next write.
    pub index: u64,
    /// The result.
    pub reply: TopicReply,
}

/// An order of the owner. Refused as [`crate::Code::StaleEpoch`] when the worker has obeyed a newer owner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnerOrder {
    /// The owner's epoch.
    pub epoch: Epoch,
    /// What to do.
    pub order: Order,
    /// With [`Order::Start`]: the task's [`SecretValue`](crate::secret::SecretValue)s as a list, sealed with the session key.
    #[serde(default, with = "serde_bytes", skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<u8>,
}

/// What an owner can order.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Run this task; a repeat is no error. With the same revision it changes what may change while the task runs: whether it is
    /// paused, and its partitions.
    Start(Box<TaskSpec>),
    /// End this task and forget it; a repeat is no error.
    Stop {
        /// Which.
        task: TaskId,
        /// How long it may take to end before it is killed, in milliseconds; `None` for the usual time.
        #[serde(default)]
        grace_ms: Option<u64>,
    },
    /// What the worker shall do from now on. It tells its tasks, and reports the state that follows.
    SetState {
        /// What.
        wanted: WantedState,
    },
    /// These archives are no longer needed.
    DropArchives {
        /// Which.
        digests: Vec<Digest>,
    },
}

/// Another control node owns the worker from now on. The worker keeps this session until it has attached to the new owner.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Moved {
    /// The new owner.
    pub owner: NodeId,
    /// Its name.
    pub name: String,
    /// Where it can be dialled.
    pub addresses: Vec<ClusterUri>,
}

/// Opens the stream of an archive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveHead {
    /// The owner's epoch.
    pub epoch: Epoch,
    /// SHA-256 of the archive: its name.
    pub digest: Digest,
    /// Bytes.
    pub size: u64,
}

/// Opens a stream that is joined with a TCP connection to a port of the worker's machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forward {
    /// Who connects, for the logs. The control node fills it in.
    pub caller: String,
    /// The port.
    pub port: u16,
    /// The worker does not connect. It finishes the stream if it allows the port, and otherwise resets it.
    pub only_check: bool,
}
