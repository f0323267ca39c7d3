//! What can be asked of the state machine, and what it answers.
//!
//! These types are stored in the Raft log and travel between control nodes: add fields with a serde default, add
//! variants, never change or reuse one.

mod level;

use crate::auth::admission::AdmissionCommand;
use crate::auth::credentials::Holder;
use crate::auth::tokens::Token;
use crate::event::NewEvent;
use crate::flows::assign::Assignment;
use crate::flows::options::{InstanceSpec, Target, UpgradeOptions};
use crate::flows::record::Wanted;
use crate::flows::rollout::{Update, WaveResult};
use crate::nodes::record::{CloneAlarm, ControlNode, WorkerNode};
use crate::responses::ResponseCommand;
use crate::secrets::SecretCommand;
use crate::topics::TopicCommand;
use crate::webhooks::WebhookCommand;
use longshore_wire::app::Manifest;
use longshore_wire::credential::Verifier;
use longshore_wire::kv::{KvRequest, Txn};
use longshore_wire::lease::LeaseLength;
use longshore_wire::task::{NodeState, TaskStatus, WantedState};
use longshore_wire::topic::Append;
use longshore_wire::worker::Fence;
use longshore_wire::{ClusterId, Digest, Epoch, Labels, NodeId, Note, RequestId, TaskId};
use serde::{Deserialize, Serialize};

/// One command on its way into the log.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Proposal {
    /// Names the request. Every repeat carries the same id and gets the first outcome.
    pub request_id: RequestId,
    /// A log index that was committed before the request was sent for the first time. Every repeat carries the same one.
    pub since: u64,
    /// Unix milliseconds by the proposer's clock. Shown to people. It decides only whether a join token or an unused version has expired.
    pub now_ms: u64,
    /// What to do.
    pub command: Command,
}

/// What can be done to the state.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Command {
    /// Founds the cluster. Always the first command; a repeat with the same id is no error.
    InitCluster {
        /// The cluster's id.
        cluster_id: ClusterId,
        /// The cluster's name.
        name: String,
        /// The first credentials.
        verifiers: Vec<Verifier>,
    },
    /// A control node is here. Answer: `Reply::Registered`.
    RegisterControl(ControlNode),
    /// A worker is here. Answer: `Reply::Registered`.
    RegisterWorker(WorkerNode),
    /// The owner of a worker reports its connection. Refused with [`longshore_wire::Code::StaleEpoch`] from another node.
    SetConnected {
        /// The worker.
        node: NodeId,
        /// Epoch under which `owner` owns it.
        epoch: Epoch,
        /// The node that reports.
        owner: NodeId,
        /// The worker's state.
        state: NodeState,
        /// Unix milliseconds since when it has this state. For a worker that is away: when it was last heard of.
        since_ms: u64,
        /// Transport of its session; empty when it has none.
        transport: String,
        /// Its address as the owner sees it.
        remote: Option<String>,
        /// Another live process that has its node id.
        clone: Option<CloneAlarm>,
    },
    /// Whether a control node is connected to the leader.
    SetAlive {
        /// The control node.
        node: NodeId,
        /// Whether it is connected.
        alive: bool,
    },
    /// Spreads the ring over these control nodes. Answer: `Reply::Ring`.
    SetRing {
        /// The control nodes; order and repeats do not matter.
        owners: Vec<NodeId>,
    },
    /// How many voters the control group should have.
    SetVoters {
        /// An odd number.
        wanted: u32,
    },
    /// Removes a node and its tasks. Its short id stays reserved for a while. Refused while a task there may have a lease.
    RemoveNode {
        /// Which.
        node: NodeId,
    },
    /// What workers shall do from now on.
    SetWanted {
        /// Which; at most `MAX_NODES` in one command.
        nodes: Vec<NodeId>,
        /// What.
        wanted: WantedState,
        /// How long tasks may take to end on a worker that is drained, in milliseconds; `None` for the usual time.
        grace_ms: Option<u64>,
    },
    /// Gives labels to nodes, and takes away such that were given in this way.
    SetLabels {
        /// Which; at most `MAX_NODES` in one command.
        nodes: Vec<NodeId>,
        /// The labels to give.
        set: Labels,
        /// Names of those to take away.
        removed: Vec<String>,
    },
    /// Removes ephemeral workers that were lost long ago. Those that are back, or may run a task that nobody else may run, stay.
    ForgetWorkers {
        /// Which.
        workers: Vec<NodeId>,
    },
    /// How many workers may register with one credential.
    SetWorkerLimit {
        /// `None` for `WORKERS_PER_CREDENTIAL`.
        workers: Option<u32>,
    },
    /// Raises the feature level. Refused when a control node does not know it.
    SetLevel {
        /// The new level.
        level: u32,
    },
    /// Records the highest feature level that a worker knows.
    SetWorkerLevel {
        /// The worker.
        node: NodeId,
        /// The process that reported it. Refused once another one has registered.
        boot: RequestId,
        /// The level.
        level: u32,
    },
    /// Records a worker's `arch` and `os`.
    SetPlatform {
        /// The worker.
        node: NodeId,
        /// Both as labels.
        platform: Labels,
    },
    /// A write to the key-value store; reads never enter the log. Answer: `Reply::Kv`.
    Kv(KvRequest),
    /// A transaction on the key-value store. Answer: `Reply::Txn`.
    Txn(Txn),
    /// Appends records to a topic. Answer: `Reply::Appended`.
    Append(Append),
    /// Any other change of topics.
    Topic(TopicCommand),
    /// Claims a request id of the API, or stores its response.
    Response(ResponseCommand),
    /// A lease for keys. Answer: `Reply::Lease`.
    GrantLease {
        /// How long it lives without being kept alive, in milliseconds.
        ttl_ms: u64,
    },
    /// Renews a lease. Answer: `Reply::Lease`.
    KeepLease {
        /// Which.
        lease: u64,
    },
    /// Ends a lease and deletes its keys. Answer: `Reply::LeaseEnded`.
    RevokeLease {
        /// Which.
        lease: u64,
        /// Only if the lease was renewed exactly this often. The leader, which measures the time, may have missed a renewal.
        renewals: Option<u64>,
    },
    /// How many bytes of keys and values the key-value store may hold.
    SetQuota {
        /// `None` for `KV_QUOTA`.
        bytes: Option<u64>,
    },
    /// How many writes to the key-value store the whole cluster accepts in a second.
    SetWriteLimit {
        /// `None` for no limit.
        writes: Option<u32>,
    },
    /// How many outcomes of requests are remembered at least, so that a repeat gets the first outcome.
    SetRemembered {
        /// `REMEMBERED` in a new cluster.
        outcomes: u32,
    },
    /// An archive has been stored. Answer: `Reply::Installed`.
    InstallApp {
        /// Its manifest.
        manifest: Manifest,
        /// SHA-256 of the archive.
        digest: Digest,
        /// Bytes of the archive.
        size: u64,
    },
    /// Forgets an app with all versions and ended instances.
    RemoveApp {
        /// Which.
        app: String,
    },
    /// The same, and workers delete its data at once. Also for an app that was removed before.
    PurgeApp {
        /// Which.
        app: String,
    },
    /// An operator has restored or deleted an instance's data on a worker. Deleting releases a pin.
    SetDataLocation {
        /// The instance.
        instance: String,
        /// Its app.
        app: String,
        /// The worker.
        node: NodeId,
        /// Whether the data is there now.
        present: bool,
    },
    /// Drops the old versions of this app that nothing needs.
    DropVersions(String),
    /// Starts a flow. Answer: `Reply::Started`.
    StartInstance(InstanceSpec),
    /// Pauses, resumes or stops an instance. A stopped one stays listed until its name is used again.
    SetInstance {
        /// Which.
        instance: String,
        /// What its tasks shall do.
        wanted: Wanted,
    },
    /// Begins to give an instance another version, in waves.
    Upgrade {
        /// Which.
        instance: String,
        /// The version.
        to: Target,
        /// How.
        options: UpgradeOptions,
    },
    /// Begins to give an instance another specification, in waves.
    Update(Box<Update>),
    /// The leader has judged a wave: the next one begins, or the upgrade ends.
    EndWave(WaveResult),
    /// Replaces the process of a task, or starts one that has ended.
    RestartTask(TaskId),
    /// Ends a task until it is restarted.
    StopTask(TaskId),
    /// Asks scheduled tasks for a run now.
    RunNow {
        /// Their instance.
        instance: String,
        /// Only the task on this worker.
        node: Option<NodeId>,
    },
    /// Grants a tick of its schedule to a leased task, unless it is taken.
    ClaimTick {
        /// The worker that asks.
        node: NodeId,
        /// What it asks for.
        claim: longshore_wire::schedule::TickClaim,
    },
    /// The placer's decision about one instance.
    Assign(Assignment),
    /// These workers get no more leases, if they are still not connected. `SetConnected` opens them again.
    CloseWorkers(Vec<NodeId>),
    /// The leases of these workers have ended: each loses its tasks, if the closing with this revision still stands.
    ReleaseWorkers(Vec<(NodeId, u64)>),
    /// The short leases of these workers have ended, if the closing with this revision still stands. It goes on for the longer ones.
    ReleaseLeases {
        /// The workers, each with the revision of its closing.
        workers: Vec<(NodeId, u64)>,
        /// The longest lease that was waited out.
        up_to: LeaseLength,
    },
    /// Why the owner of a worker cannot start a task there.
    NoteProblem {
        /// The task.
        task: TaskId,
        /// Its revision.
        revision: u64,
        /// What has failed.
        problem: Note,
    },
    /// A write of an exclusive task. Refused once its assignment has ended.
    Fenced {
        /// The task.
        task: TaskId,
        /// Under which assignment it writes.
        fence: Fence,
        /// The write.
        write: Box<Command>,
    },
    /// The owner of a worker reports all tasks there. Refused with [`longshore_wire::Code::StaleEpoch`] under another epoch.
    ReportTasks {
        /// The worker.
        node: NodeId,
        /// Epoch under which the reporting node owns it.
        epoch: Epoch,
        /// All its tasks.
        tasks: Vec<TaskStatus>,
        /// Tasks that were told to stop and have ended (`State::ended_tasks`), with their revisions. They are named,
        /// not just missing, because a late report must not end a task that was started since.
        ended: Vec<(TaskId, u64)>,
    },
    /// The same as `ReportTasks` with only what differs from the state. Other tasks stay as they are.
    ReportChanges {
        /// The worker.
        node: NodeId,
        /// Epoch under which the reporting node owns it.
        epoch: Epoch,
        /// The tasks that have changed.
        tasks: Vec<TaskStatus>,
        /// The tasks that the worker no longer has.
        gone: Vec<TaskId>,
        /// Those of them that were told to stop and have ended, with their revisions.
        ended: Vec<(TaskId, u64)>,
    },
    /// Makes a credential. Answer: `Reply::Secret`.
    CreateCredential {
        /// What checks its first secret; holds its name and role.
        verifier: Verifier,
        /// The only node that may use it.
        holder: Option<Holder>,
    },
    /// Lets a second secret of a credential be valid beside the first. Answer: `Reply::Secret`.
    AddSecret {
        /// What checks it; salt and rounds are the credential's.
        verifier: Verifier,
    },
    /// Ends one of two valid secrets.
    RetireSecret {
        /// The credential.
        credential: String,
        /// Number of the secret.
        secret: u32,
    },
    /// Ends a credential for good.
    RevokeCredential {
        /// Which.
        credential: String,
    },
    /// The first node that has used a credential becomes its holder. [`longshore_wire::Code::Forbidden`] for any other.
    BindCredential {
        /// Which.
        credential: String,
        /// Who.
        node: NodeId,
    },
    /// A worker has made a secret for itself, in place of the newest one of its credential.
    AddOwnSecret {
        /// The worker.
        node: NodeId,
        /// Number of the secret whose place it takes.
        secret: u32,
        /// What checks it; salt and rounds are the credential's.
        verifier: Verifier,
    },
    /// Makes a worker's credential for a machine that has a join token. Answer: `Reply::Secret`.
    Join {
        /// Name of the token.
        token: String,
        /// Name of the machine. The first node that uses the credential becomes its holder.
        name: String,
        /// What checks the credential's secret; holds its name.
        verifier: Verifier,
    },
    /// Changes which workers may return with a secret that the cluster has lost.
    Admission(AdmissionCommand),
    /// A caller's command. If it succeeds, the history records it under the caller's name.
    By {
        /// The caller.
        who: String,
        /// The command.
        command: Box<Command>,
    },
    /// Adds something that happened outside the log to the history.
    Record {
        /// Who caused it.
        who: String,
        /// When, in Unix milliseconds.
        time_ms: u64,
        /// What.
        event: NewEvent,
    },
    /// The leases from before a restore have expired.
    EndLeaseWait,
    /// Starts the tasks of this instance that no worker has reported since a restore.
    ReleaseInstance(String),
    /// Changes the secrets of apps.
    Secret(SecretCommand),
    /// Changes the webhooks.
    Webhook(WebhookCommand),
    /// Makes a token. Refused when its name is taken.
    CreateToken(Token),
    /// Ends a token at once.
    RevokeToken {
        /// Which.
        name: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;
    use std::collections::BTreeMap;

    #[test]
    fn proposals_round_trip_as_messagepack() {
        let on = "3".parse().unwrap();
        let (instance, app, flow) = ("i".to_owned(), "a".to_owned(), "main".to_owned());
        let args = BTreeMap::from([("list".to_owned(), Value::from(vec![1, 2])), ("float".to_owned(), 1.5.into())]);
        let spec = InstanceSpec { instance, app, flow, args, on, selector: "core".into(), ..InstanceSpec::default() };
        let command = Command::StartInstance(spec);
        let proposal = Proposal { request_id: RequestId::from_u128(7), since: 2, now_ms: 3, command };
        let decoded: Proposal = longshore_wire::decode(&longshore_wire::encode(&proposal)).unwrap();
        assert_eq!(decoded, proposal);
    }
}
