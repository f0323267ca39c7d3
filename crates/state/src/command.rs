//! The Raft commands of the state machine.
//!
//! These types are stored in the Raft log and sent between control nodes. Add variants, or fields with a serde default,
//! but never change or reuse one.

mod level;
mod space;

pub use space::SpacePriority;

use crate::auth::admission::AdmissionCommand;
use crate::auth::credentials::Holder;
use crate::auth::tokens::Token;
use crate::event::NewEvent;
use crate::flows::assign::Assignment;
use crate::flows::options::{InstanceSpec, RolloutOverrides, UpgradeOptions, UpgradeTarget};
use crate::flows::record::DesiredInstanceState;
use crate::flows::replay::WaveResult;
use crate::flows::rollout::{RolloutPlan, Update};
use crate::flows::vacancies::VacancyKey;
use crate::incidents::IncidentKey;
use crate::nodes::cluster::DefaultQuotas;
use crate::nodes::record::{CloneAlarm, ControlNode, WorkerNode};
use crate::outboxes::OutboxCommand;
use crate::problems::ProblemCommand;
use crate::queue::QueueCommand;
use crate::responses::ResponseCommand;
use crate::secrets::SecretCommand;
use crate::secrets::reseal::KeyRotationCommand;
use crate::topics::TopicCommand;
use crate::webhooks::WebhookCommand;
use longshore_wire::app::Manifest;
use longshore_wire::credential::Verifier;
use longshore_wire::kv::{KvRequest, Txn};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{DesiredNodeState, NodeState, TaskStatus};
use longshore_wire::topic::Append;
use longshore_wire::worker::Fence;
use longshore_wire::{ClusterId, ClusterUri, Digest, Epoch, Labels, NodeId, RequestId, StatusMessage, TaskId};
use serde::{Deserialize, Serialize};

/// A command submitted to the Raft log, with the fields needed to deduplicate it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Identifies the request. Retries carry the same id and get the first outcome.
    pub request_id: RequestId,
    /// A log index that was committed before the first attempt. Retries carry the same value.
    pub since: u64,
    /// The proposer's clock in Unix milliseconds. Used for timestamps and for expiry, such as that of join tokens and
    /// unused versions. The safety of leases never depends on it.
    pub now_ms: u64,
    pub command: Command,
}

/// The task that makes a write, as the control node that manages its worker has verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub task: TaskId,
    pub app: String,
    pub node: NodeId,
}

/// A change to the replicated state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Bootstraps the cluster. Always the first command; idempotent for the same id.
    InitCluster {
        cluster_id: ClusterId,
        name: String,
        /// The initial credentials.
        verifiers: Vec<Verifier>,
    },
    /// Registers a control node, or updates its record. Returns `Reply::Registered`.
    RegisterControl(ControlNode),
    /// Registers a worker, or updates its record. Returns `Reply::Registered`.
    RegisterWorker(WorkerNode),
    /// Records a worker's connection state. Rejected with [`longshore_wire::Code::StaleEpoch`] unless it comes from the
    /// worker's current owner.
    SetConnected {
        node: NodeId,
        /// The ownership epoch under which the reporting control node manages the worker. It increases with every
        /// change of owner.
        epoch: Epoch,
        /// The reporting control node.
        owner: NodeId,
        /// The worker's new connection state.
        state: NodeState,
        /// When the worker entered this state, in Unix milliseconds. For a disconnected worker, when it was last seen.
        since_ms: u64,
        /// The session's transport; empty if there is no session.
        transport: String,
        /// The worker's address as the control node that manages it sees it.
        remote: Option<String>,
        /// Set if a second running process uses this worker's node id.
        clone: Option<CloneAlarm>,
    },
    /// Records whether a control node is connected to the leader.
    SetAlive { node: NodeId, alive: bool },
    /// Distributes the slots of the hash ring, and with them the workers, over these control nodes. Returns
    /// `Reply::Ring`.
    SetRing {
        /// The control nodes that will own slots. Order and duplicates are ignored.
        owners: Vec<NodeId>,
    },
    /// Sets the desired number of Raft voters.
    SetVoters {
        /// The number of voters, which must be odd.
        #[serde(rename = "wanted")]
        desired: u32,
    },
    /// Removes a node and its tasks. Its short id stays reserved for a while. Rejected while one of its tasks may hold
    /// a lease.
    RemoveNode { node: NodeId },
    /// Sets the desired state of workers: ready, standby or drained.
    #[serde(rename = "set_wanted")]
    SetDesiredState {
        /// The workers to change; at most `MAX_NODES_PER_COMMAND` per command.
        nodes: Vec<NodeId>,
        #[serde(rename = "wanted")]
        desired: DesiredNodeState,
        /// How long the tasks of a drained worker may take to stop, in milliseconds; `None` for the default.
        grace_ms: Option<u64>,
    },
    /// Sets or removes operator-assigned labels on nodes.
    SetLabels {
        /// The nodes to change; at most `MAX_NODES_PER_COMMAND` per command.
        nodes: Vec<NodeId>,
        /// The labels to set.
        set: Labels,
        /// The names of the labels to remove.
        removed: Vec<String>,
    },
    /// Removes ephemeral workers that have been disconnected for too long. Skips those that have reconnected or may
    /// still run an exclusive task.
    #[serde(rename = "forget_workers")]
    RemoveExpiredWorkers { workers: Vec<NodeId> },
    /// Sets how many workers may register with one credential.
    SetWorkerLimit {
        /// The maximum number of workers per credential; `None` for `DEFAULT_WORKERS_PER_CREDENTIAL`.
        workers: Option<u32>,
    },
    /// Turns strict mode on or off. Turning it on makes the cluster set the workers' configured labels.
    SetStrict { strict: bool },
    /// Raises the feature level. Rejected if any control node does not support the new level.
    SetLevel { level: u32 },
    /// Records the highest feature level that a worker supports.
    SetWorkerLevel {
        node: NodeId,
        /// The boot id of the reporting process. The command is rejected if another process has registered since.
        boot: RequestId,
        level: u32,
    },
    /// Records a worker's `arch` and `os`.
    SetPlatform {
        node: NodeId,
        /// The labels `arch` and `os`.
        platform: Labels,
    },
    /// Records a worker's total memory and CPUs.
    SetCapacity { node: NodeId, capacity: longshore_wire::resources::Resources },
    /// Records where a worker accepts the other workers of its site.
    SetSiteAddresses {
        node: NodeId,
        /// Empty if the worker does not listen.
        addresses: Vec<ClusterUri>,
    },
    /// Writes to the key-value store; reads never enter the log. Returns `Reply::Kv`.
    Kv(KvRequest),
    /// Runs a transaction on the key-value store. Returns `Reply::Txn`.
    Txn(Txn),
    /// Appends records to a topic. Returns `Reply::Appended`.
    Append(Append),
    /// Delivers or reports the records of a worker's outbox.
    Outbox(OutboxCommand),
    /// Any topic change other than an append.
    Topic(TopicCommand),
    /// Claims the request id of an API write, or stores its response.
    Response(ResponseCommand),
    /// Creates a lease to which keys can be attached. Returns `Reply::Lease`.
    GrantLease {
        /// The time to live without a renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Renews a lease. Returns `Reply::Lease`.
    #[serde(rename = "keep_lease")]
    RenewLease { lease: u64 },
    /// Revokes a lease and deletes its keys. Returns `Reply::LeaseEnded`.
    RevokeLease {
        lease: u64,
        /// If set, revokes only if the lease has exactly this many renewals. The leader, which times the lease, may
        /// have missed one.
        renewals: Option<u64>,
    },
    /// Sets how many bytes of keys and values the key-value store may hold.
    SetQuota {
        /// The new quota; `None` for the default.
        bytes: Option<u64>,
    },
    /// Sets the quotas that apply unless an operator has set them; `None` for the largest defaults.
    SetDefaultQuotas(Option<DefaultQuotas>),
    /// Holds deletions by age back, because the only voter's clock has jumped ahead by `jump_ms`, to `time_ms`.
    HoldDeletions { time_ms: u64, jump_ms: u64 },
    /// Forgets a hold that is over, so that it does not begin again when a corrected clock reaches its time.
    ReleaseDeletions,
    /// Sets the cluster-wide limit of key-value writes per second.
    SetWriteLimit {
        /// The maximum number of writes per second; `None` for no limit.
        writes: Option<u32>,
    },
    /// Sets the minimum number of request outcomes that are cached to deduplicate retries.
    #[serde(rename = "set_remembered")]
    SetDedupCapacity {
        /// The number of outcomes to cache. A new cluster starts with `DEFAULT_DEDUP_CAPACITY`.
        outcomes: u32,
    },
    /// Adds an app version whose archive is already stored. Returns `Reply::Installed`.
    InstallApp {
        manifest: Manifest,
        /// SHA-256 of the archive.
        digest: Digest,
        /// The archive's size in bytes.
        size: u64,
        #[serde(default, skip_serializing_if = "longshore_wire::data::is_default")]
        details: longshore_wire::version::VersionDetails,
    },
    /// Removes an app with all its versions and stopped instances.
    RemoveApp { app: String },
    /// Like `RemoveApp`, but workers delete the app's data immediately. Also accepts an app that was already removed.
    PurgeApp { app: String },
    /// Records that an operator restored or deleted an instance's data on a worker. Deleting the data releases its pin.
    SetDataLocation {
        instance: String,
        app: String,
        node: NodeId,
        /// Whether the worker now has the data.
        present: bool,
    },
    /// Declares that tasks which are placed on these workers may start without the data that the cluster knew of.
    AcceptEmptyData(Vec<NodeId>),
    /// Removes the old, unused versions of this app.
    DropVersions(String),
    /// Starts a flow. Returns `Reply::Started`.
    StartInstance(InstanceSpec),
    /// Pauses, resumes or stops an instance. A stopped instance stays listed until its name is reused.
    SetInstance {
        instance: String,
        #[serde(rename = "wanted")]
        desired: DesiredInstanceState,
    },
    /// Starts a rollout of an instance to another version.
    Upgrade {
        instance: String,
        to: UpgradeTarget,
        options: UpgradeOptions,
        #[serde(rename = "gates", default, skip_serializing_if = "longshore_wire::data::is_default")]
        overrides: RolloutOverrides,
    },
    /// Continues a rollout that is waiting for an operator after its canaries (the tasks that try a change first) have
    /// succeeded.
    Promote {
        instance: String,
        /// Whether to continue even if a canary is failing.
        force: bool,
    },
    /// Starts a rollout of an instance to another specification.
    Update(Box<Update>),
    /// Below feature level 10: records the leader's evaluation of a wave, and starts the next one.
    EndWave(WaveResult),
    /// Applies the steps that were planned for rollouts. Returns `Reply::Stale` if they no longer fit the state.
    Planned {
        /// The operator's command, if one has caused the plans. From feature level 10 an upgrade, update or promotion
        /// takes effect only through them, and is here for the audit. A change of a secret is applied before them.
        request: Option<Box<Command>>,
        plans: Vec<RolloutPlan>,
    },
    /// Replaces a task's process, or starts a task that has exited.
    RestartTask(TaskId),
    /// Stops a task until it is restarted.
    StopTask(TaskId),
    /// Triggers an immediate run of an instance's scheduled tasks.
    RunNow {
        instance: String,
        /// If set, runs only the task on this worker.
        node: Option<NodeId>,
    },
    /// Grants one scheduled run (a tick) to a task that holds a lease, unless that run is already claimed.
    ClaimTick {
        /// The requesting worker.
        node: NodeId,
        claim: longshore_wire::schedule::TickClaim,
    },
    /// Fixes the image that a tag stands for in one version.
    PinImage(crate::flows::image_pins::PinImage),
    /// Applies the placement decisions for one instance: which workers gain or lose tasks and partitions.
    Assign(Assignment),
    /// Stops granting leases to those of these workers that are still disconnected. `SetConnected` reverts this.
    CloseWorkers(Vec<NodeId>),
    /// Frees the leased tasks of disconnected workers whose leases have expired. Each worker comes with the revision at
    /// which `CloseWorkers` stopped its leases, and is skipped if that revision is no longer current.
    ReleaseWorkers(Vec<(NodeId, u64)>),
    /// Like `ReleaseWorkers`, but frees only tasks with short leases. Tasks with longer leases continue to wait for
    /// them to expire.
    ReleaseLeases {
        /// The workers, each with the revision at which `CloseWorkers` stopped its leases.
        workers: Vec<(NodeId, u64)>,
        /// The longest lease length that has expired.
        up_to: LeaseLength,
    },
    /// Records why the control node that manages a worker cannot start a task on it.
    #[serde(rename = "note_problem")]
    SetStartError {
        task: TaskId,
        /// The task revision that failed to start.
        revision: u64,
        #[serde(rename = "problem")]
        error: StatusMessage,
    },
    /// A write by an exclusive task. Rejected once the task's assignment is no longer current.
    Fenced {
        task: TaskId,
        /// The assignment under which the task writes.
        fence: Fence,
        /// The write to apply if the task's assignment is still current.
        write: Box<Command>,
    },
    /// A task's write of keys, append, commit, transaction or lease grant, which may be [`Command::Fenced`].
    ByTask { writer: Writer, write: Box<Command> },
    /// Records the status of all tasks on a worker. Rejected with [`longshore_wire::Code::StaleEpoch`] unless the epoch
    /// is current.
    ReportTasks {
        node: NodeId,
        /// The ownership epoch under which the reporting control node manages the worker. It increases with every
        /// change of owner.
        epoch: Epoch,
        tasks: Vec<TaskStatus>,
        /// The tasks that had to stop and have exited (`State::ended_tasks`), with their revisions. They are listed
        /// explicitly, because a delayed report must not remove a task that was started since.
        ended: Vec<(TaskId, u64)>,
    },
    /// Like `ReportTasks`, but carries only the differences from the state. Tasks that are not listed are unchanged.
    ReportChanges {
        node: NodeId,
        /// The ownership epoch under which the reporting control node manages the worker. It increases with every
        /// change of owner.
        epoch: Epoch,
        /// The statuses that have changed.
        tasks: Vec<TaskStatus>,
        /// The tasks that the worker no longer has.
        gone: Vec<TaskId>,
        /// The subset of `gone` that had to stop, with their revisions.
        ended: Vec<(TaskId, u64)>,
    },
    /// Creates a credential. Returns `Reply::Secret`.
    CreateCredential {
        /// The verifier of the first secret. It includes the credential's name and role.
        verifier: Verifier,
        /// The only node that may use the credential.
        holder: Option<Holder>,
    },
    /// Adds a second valid secret to a credential. Returns `Reply::Secret`.
    AddSecret {
        /// Must use the credential's salt and iteration count.
        verifier: Verifier,
    },
    /// Retires one of a credential's two valid secrets.
    RetireSecret {
        credential: String,
        /// The secret's number within the credential.
        secret: u32,
    },
    /// Revokes a credential permanently.
    RevokeCredential { credential: String },
    /// Binds a credential to the first node that uses it. Any other node gets [`longshore_wire::Code::Forbidden`].
    BindCredential { credential: String, node: NodeId },
    /// Stores a secret that a worker generated to replace the newest secret of its credential.
    AddOwnSecret {
        node: NodeId,
        /// The number of the secret that is replaced.
        secret: u32,
        /// Must use the credential's salt and iteration count.
        verifier: Verifier,
    },
    /// Creates a worker credential for a machine that has a join token. Returns `Reply::Secret`.
    Join {
        /// The token's name.
        token: String,
        /// The machine's name. The first node that uses the credential becomes its holder.
        name: String,
        /// The machine's configured labels. If `None`, those of its first registration count.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        labels: Option<Labels>,
        /// The verifier of the new credential's secret. It includes the credential's name.
        verifier: Verifier,
    },
    /// Changes the readmission state of removed or lost workers, or the key that encrypts their admission tickets.
    Admission(AdmissionCommand),
    /// Runs a command on behalf of a caller, and records an audit event if it succeeds.
    #[serde(rename = "by")]
    Audited {
        /// The caller's name, stored in the event's `who` field.
        who: String,
        command: Box<Command>,
    },
    /// Records an event that did not result from a Raft command.
    #[serde(rename = "record")]
    RecordEvent {
        /// The name of the caller that caused the event.
        who: String,
        /// The event's time in Unix milliseconds.
        time_ms: u64,
        event: NewEvent,
    },
    /// Records that the leases from before a restore have expired, so that new ones may be granted.
    EndLeaseWait,
    /// Starts the tasks of this instance that no worker has reported since a restore.
    ReleaseInstance(String),
    /// Changes the secrets of apps.
    Secret(SecretCommand),
    /// Rotates the key that seals secrets and webhooks.
    KeyRotation(KeyRotationCommand),
    /// Changes the webhooks.
    Webhook(WebhookCommand),
    /// Creates a token. Rejected if the name is in use.
    CreateToken(Token),
    /// Revokes a token immediately.
    RevokeToken { name: String },
    /// Revokes a token and all that it has created, directly or through others.
    RevokeTokenTree { name: String },
    /// Changes the queue of commands and files.
    Queue(QueueCommand),
    /// Dismisses past incidents, each given with its time; at most `MAX_INCIDENTS_PER_COMMAND`.
    DismissIncidents(Vec<(IncidentKey, u64)>),
    /// Accepts that these sites have no task; at most `MAX_INCIDENTS_PER_COMMAND`.
    DismissVacancies(Vec<VacancyKey>),
    /// Announces a problem or its end.
    Problem(ProblemCommand),
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use std::collections::BTreeMap;

    #[test]
    fn proposals_round_trip_as_messagepack() {
        let on = "3".parse().unwrap();
        let instance = "i".to_owned();
        let app = "a".to_owned();
        let flow = "main".to_owned();
        let args = BTreeMap::from([("list".to_owned(), Value::from(vec![1, 2])), ("float".to_owned(), 1.5.into())]);
        let spec = InstanceSpec { instance, app, flow, args, on, selector: "core".into(), ..InstanceSpec::default() };
        let command = Command::StartInstance(spec);
        let proposal = Proposal { request_id: RequestId::from_u128(7), since: 2, now_ms: 3, command };
        let decoded: Proposal = longshore_wire::decode(&longshore_wire::encode(&proposal)).unwrap();
        assert_eq!(decoded, proposal);
    }
}
