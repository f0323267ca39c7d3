//! The Raft commands of build 650837d. Fields that pass through unchanged are typed as [`Value`].

use longshore_state::{Distribution, Holder};
use longshore_wire::credential::Verifier;
use longshore_wire::kv::{Condition, Txn};
use longshore_wire::task::TaskStatus;
use longshore_wire::{Digest, Epoch, NodeId, RequestId, TaskId};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The named fields of a command or record.
pub(crate) type Fields = Map<String, Value>;

/// A Raft command as a log entry of build 650837d stores it, with its request id and the proposer's time.
#[derive(Deserialize)]
pub(crate) struct Proposal {
    pub(crate) request_id: RequestId,
    /// The proposer's clock in Unix milliseconds.
    pub(crate) now_ms: u64,
    pub(crate) command: Command,
}

/// A Raft command of build 650837d. Some variants are re-encoded as current commands, so their serialized names must
/// match.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Command {
    InitCluster {
        cluster_id: Value,
        name: String,
        verifiers: Vec<Verifier>,
    },
    RegisterControl(Fields),
    RegisterWorker(Fields),
    /// Records a worker's connection state.
    SetConnected(Fields),
    /// Records whether a control node is connected to the leader.
    SetAlive(Value),
    /// Sets the control nodes among which the workers are distributed.
    SetRing(Value),
    /// Sets the desired number of Raft voters.
    SetVoters(Value),
    RemoveNode {
        node: NodeId,
    },
    /// Writes or deletes one key of the key-value store.
    Kv(KvWrite),
    Txn(Txn),
    GrantLease(Value),
    /// Renews a key-value lease. Now called `RenewLease`.
    KeepLease(Value),
    RevokeLease(Value),
    /// Sets the size limit of the key-value store.
    SetQuota(Value),
    /// Limits the rate of key writes. Now called `set_write_limit`.
    SetBrake(Value),
    /// Wraps a command that a client retried, and that must not run if its first attempt may have been applied.
    Again(Box<Command>),
    InstallApp {
        manifest: Value,
        digest: Digest,
        size: u64,
    },
    RemoveApp {
        app: String,
    },
    StartInstance(StartInstance),
    StopInstance {
        instance: String,
    },
    Assign(Assign),
    ReportTasks(TaskReport),
    CreateCredential {
        verifier: Verifier,
        /// The only node that may use the credential; `None` if it is shared.
        holder: Option<Holder>,
    },
    /// Adds a second secret to a credential, which starts its rotation.
    AddSecret {
        verifier: Verifier,
    },
    /// Invalidates a credential's older secret, which ends its rotation.
    RetireSecret(Value),
    RevokeCredential(Value),
    /// Restricts a credential to one node.
    BindCredential {
        credential: String,
        node: NodeId,
    },
    CreateToken(Value),
    RevokeToken(Value),
}

/// A write to the key-value store in the old log format.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum KvWrite {
    Put {
        key: String,
        value: serde_bytes::ByteBuf,
    },
    Delete {
        key: String,
    },
    /// Compare-and-swap: writes the key only if `expect` holds.
    Cas {
        key: String,
        value: serde_bytes::ByteBuf,
        expect: Condition,
    },
}

/// The old command that starts an instance of a flow.
#[derive(Serialize, Deserialize)]
pub(crate) struct StartInstance {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) flow: String,
    pub(crate) args: BTreeMap<String, Value>,
    /// How the tasks are distributed over the matching workers.
    pub(crate) on: Distribution,
    /// A selector in the old grammar.
    pub(crate) selector: String,
}

/// A placement decision that adds and drops tasks of one instance.
#[derive(Serialize, Deserialize)]
pub(crate) struct Assign {
    pub(crate) instance: String,
    /// The instance revision that the decision was based on. The command is rejected if it has changed.
    pub(crate) revision: u64,
    /// The workers that get a task.
    pub(crate) add: Vec<NodeId>,
    /// The workers whose task must stop.
    pub(crate) drop: Vec<NodeId>,
}

/// The old command that records the status of all tasks on a worker.
#[derive(Serialize, Deserialize)]
pub(crate) struct TaskReport {
    pub(crate) node: NodeId,
    /// The epoch under which the reporting control node owned the worker.
    pub(crate) epoch: Epoch,
    pub(crate) tasks: Vec<TaskStatus>,
    /// The id and revision of each unassigned task that has exited.
    #[serde(default)]
    pub(crate) ended: Vec<(TaskId, u64)>,
}
