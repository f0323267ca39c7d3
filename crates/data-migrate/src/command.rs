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

#[derive(Deserialize)]
pub(crate) struct Proposal {
    pub(crate) request_id: RequestId,
    pub(crate) now_ms: u64,
    pub(crate) command: Command,
}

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
    SetConnected(Fields),
    SetAlive(Value),
    SetRing(Value),
    SetVoters(Value),
    RemoveNode {
        node: NodeId,
    },
    Kv(KvWrite),
    Txn(Txn),
    GrantLease(Value),
    KeepLease(Value),
    RevokeLease(Value),
    SetQuota(Value),
    /// Now called `set_write_limit`.
    SetBrake(Value),
    /// A command that a client retried.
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
        holder: Option<Holder>,
    },
    AddSecret {
        verifier: Verifier,
    },
    RetireSecret(Value),
    RevokeCredential(Value),
    BindCredential {
        credential: String,
        node: NodeId,
    },
    CreateToken(Value),
    RevokeToken(Value),
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum KvWrite {
    Put { key: String, value: serde_bytes::ByteBuf },
    Delete { key: String },
    Cas { key: String, value: serde_bytes::ByteBuf, expect: Condition },
}

#[derive(Serialize, Deserialize)]
pub(crate) struct StartInstance {
    pub(crate) instance: String,
    pub(crate) app: String,
    pub(crate) flow: String,
    pub(crate) args: BTreeMap<String, Value>,
    pub(crate) on: Distribution,
    pub(crate) selector: String,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Assign {
    pub(crate) instance: String,
    pub(crate) revision: u64,
    pub(crate) add: Vec<NodeId>,
    pub(crate) drop: Vec<NodeId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct TaskReport {
    pub(crate) node: NodeId,
    pub(crate) epoch: Epoch,
    pub(crate) tasks: Vec<TaskStatus>,
    #[serde(default)]
    pub(crate) ended: Vec<(TaskId, u64)>,
}
