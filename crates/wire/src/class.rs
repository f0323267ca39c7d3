//! The classes of requests, notices and streams: what each is for, who sends it, what it carries.
//!
//! | from → to | requests | notices | streams |
//! |---|---|---|---|
//! | worker → control node | `attach`, `report`, `changes`, `heartbeat`, `lease`, `drain`, `drain_status`, `kv`, `topic`, `event`, `own_secret` | `node_info`, `pace` | `tunnel`, `blob.get`, `file.get`, `members` |
//! | control node → its own worker | `order`, `fetch` | `moved`, `cut_off`, `new_secret`, `ticket`, `labels` | `archive` |
//! | joiner → control node | `join` | | |
//! | client → control node | `kv` | | |
//! | caller of the API, about one worker → control node | | | `forward`, `file.read` |
//! | client, control node → a worker that is named | `echo` | | |
//! | control node → a worker that is named | `ask`, `more`, `stop`, `logs` | | `forward`, `file.read` |
//! | control node → control node | `leaving`, `superseded`, `credential_use`, `node_summaries`, `upgrade`, `secret_key.*`, `raft.*` | | `tunnel`, `blob.*`, `file.get`, `raft.snapshot` |
//!
//! A request that names a worker is passed on until it reaches that worker, and is answered by the worker's apps there. So a
//! class can never reach what only the owner may order. The Raft group answers all classes that begin with [`RAFT`].

/// A worker asks for an owner. [`Attach`](crate::worker::Attach) → [`AttachReply`](crate::worker::AttachReply).
pub const ATTACH: &str = "attach";
/// A worker says what runs there. [`Report`](crate::worker::Report) → [`ReportReply`](crate::worker::ReportReply).
pub const REPORT: &str = "report";
/// The same as [`ReportChanges`](crate::heartbeat::ReportChanges) → [`ReportReply`](crate::worker::ReportReply).
pub const CHANGES: &str = "changes";
/// A worker lives, and renews its leases. [`Heartbeat`](crate::heartbeat::Heartbeat) →
/// [`HeartbeatReply`](crate::heartbeat::HeartbeatReply).
pub const HEARTBEAT: &str = "heartbeat";
/// Milliseconds between a worker's heartbeats from now on.
pub const PACE: &str = "pace";
/// A worker without heartbeats asks which exclusive tasks it may run. Nothing → [`Lease`](crate::worker::Lease).
pub const LEASE: &str = "lease";
/// A worker asks whether a leased task may run a tick. [`TickClaim`](crate::schedule::TickClaim) → nothing.
pub const CLAIM_TICK: &str = "claim_tick";
/// A worker asks whose files it may delete. Names of apps → the removed ones whose data is no longer kept.
pub const REMOVED_APPS: &str = "removed_apps";
/// A worker asks for the removals of apps. Their names → `Vec` of [`Removal`](crate::data::Removal).
pub const REMOVALS: &str = "removals";
/// A worker asks to be drained. [`Drain`](crate::worker::Drain) → nothing.
pub const DRAIN: &str = "drain";
/// A worker asks how far its drain is committed. Nothing → [`DrainStatus`](crate::drain::DrainStatus).
pub const DRAIN_STATUS: &str = "drain_status";
/// What the worker's machine is and has. [`NodeInfo`](crate::info::NodeInfo).
pub const NODE_INFO: &str = "node_info";
/// An operation of the key-value store. A worker sends a [`TaskKv`](crate::worker::TaskKv), a client a
/// [`ClientKv`](crate::client::ClientKv); the reply is a [`KvAnswer`](crate::kv::KvAnswer).
pub const KV: &str = "kv";
/// A task uses a topic. [`TaskTopic`](crate::worker::TaskTopic) → [`TopicAnswer`](crate::worker::TopicAnswer).
pub const TOPIC: &str = "topic";
/// A task adds an event to the history. [`TaskEvent`](crate::events::TaskEvent) → the kind under which it is stored.
pub const EVENT: &str = "event";
/// A part of the membership stream. [`MembersRequest`](crate::events::MembersRequest); the control node sends one
/// [`MembersPage`](crate::events::MembersPage) and finishes.
pub const MEMBERS: &str = "members";
/// The labels that operators have given the worker, in each new session and after each change. [`Labels`](crate::Labels).
pub const LABELS: &str = "labels";

/// A worker has made a secret of its own, as [`NEW_SECRET`] has asked. [`OwnSecret`](crate::credential::OwnSecret) → nothing.
pub const OWN_SECRET: &str = "own_secret";
/// A machine with a join token asks for a credential. [`JoinWorker`](crate::credential::JoinWorker) → a [`TICKET`], or nothing.
pub const JOIN: &str = "join";

/// The owner orders something. [`OwnerOrder`](crate::worker::OwnerOrder) → nothing.
pub const ORDER: &str = "order";
/// Another control node owns the worker from now on. [`Moved`](crate::worker::Moved).
pub const MOVED: &str = "moved";
/// The owner is cut off from the other control nodes. The worker looks for another owner at these addresses (`Vec` of
/// [`ClusterUri`](crate::ClusterUri)), and keeps this session meanwhile. Without addresses it stays: the owner no longer is cut off.
pub const CUT_OFF: &str = "cut_off";
/// The worker's credential is being rotated, and the worker still uses its older secret. [`NewSecret`](crate::credential::NewSecret).
pub const NEW_SECRET: &str = "new_secret";
/// What a restored cluster needs to recognize the secret of this session. Opaque bytes, which the worker sends in later hellos.
pub const TICKET: &str = "ticket";
/// The owner orders the download of an archive. [`ArchiveHead`](crate::worker::ArchiveHead) → whether the worker has it by now.
pub const FETCH: &str = "fetch";
/// An archive for a worker that does not know [`FETCH`]. [`ArchiveHead`](crate::worker::ArchiveHead), then its bytes; the receiver finishes when it has stored them.
pub const ARCHIVE: &str = "archive";
/// Output of a task. [`LogRequest`](crate::log::LogRequest) → [`LogPage`](crate::log::LogPage).
pub const LOGS: &str = "logs";
/// A TCP connection to a port of the worker's machine. [`Forward`](crate::worker::Forward).
pub const FORWARD: &str = "forward";
/// A file of the worker's machine. [`FileRead`](crate::file::FileRead).
pub const FILE_READ: &str = "file.read";
/// Downloads a file, a binary or an archive. [`FileGet`](crate::file::FileGet).
pub const FILE_GET: &str = "file.get";
/// Like [`FILE_GET`], but the bytes come as Zstandard frames.
pub const FILE_GET_ZSTD: &str = "file.get.zstd";

/// Built into every worker: the reply is the body.
pub const ECHO: &str = "echo";
/// Asks a service of a worker. [`Ask`](crate::ask::Ask) → [`Part`](crate::ask::Part).
pub const ASK: &str = "ask";
/// Asks for another part of its answer. [`More`](crate::ask::More) → [`Part`](crate::ask::Part).
pub const MORE: &str = "more";
/// Nobody waits for the answer any more: the job, named by its [`RequestId`](crate::RequestId), ends → nothing.
pub const STOP: &str = "stop";

/// Whether only control nodes may send this class to a worker.
pub fn is_for_control_nodes(class: &str) -> bool {
    [ASK, MORE, STOP, LOGS].contains(&class)
}

/// A connection inside a stream. From a worker: the [`NodeId`](crate::NodeId) of the control node to reach. Between control
/// nodes: that of the worker whose connection it is.
pub const TUNNEL: &str = "tunnel";

/// The sender is about to stop: its workers need another owner. Nothing → nothing.
pub const LEAVING: &str = "leaving";
/// A newer session between the same two nodes has replaced this one, which the sender will close. Nothing → nothing.
pub const SUPERSEDED: &str = "superseded";
/// Which credentials are in use at a control node. [`CredentialUseRequest`](crate::peer::CredentialUseRequest) →
/// [`CredentialReport`](crate::peer::CredentialReport).
pub const CREDENTIAL_USE: &str = "credential_use";
/// The machines of a control node's workers, in short. Nothing → `Vec` of [`NodeSummary`](crate::info::NodeSummary).
pub const NODE_SUMMARIES: &str = "node_summaries";
/// Replaces the control node's program. [`UpgradeStep`](crate::upgrade::UpgradeStep) →
/// [`UpgradeState`](crate::upgrade::UpgradeState).
pub const UPGRADE: &str = "upgrade";
/// Stores a key of secrets. Its 32 bytes, sealed with the session key → nothing, once it is synced.
pub const SECRET_KEY_PUT: &str = "secret_key.put";
/// Fetches a key of secrets. Its id → its 32 bytes, sealed with the session key.
pub const SECRET_KEY_GET: &str = "secret_key.get";
/// Stores an archive. Its [`Digest`](crate::Digest), then its bytes; the receiver finishes when it has stored them.
pub const BLOB_PUT: &str = "blob.put";
/// The archive with this [`Digest`](crate::Digest) is still being deployed: the receiver keeps it longer, and finishes.
pub const BLOB_KEEP: &str = "blob.keep";
/// Fetches an archive by its [`Digest`](crate::Digest).
pub const BLOB_GET: &str = "blob.get";

/// How the classes begin that the Raft group answers.
pub const RAFT: &str = "raft.";
/// Appends entries to the log (Raft §5.3).
pub const RAFT_APPEND: &str = "raft.append";
/// Asks for a vote (Raft §5.2).
pub const RAFT_VOTE: &str = "raft.vote";
/// Asks whether a vote would be given (Raft's thesis §9.6).
pub const RAFT_PRE_VOTE: &str = "raft.pre_vote";
/// Hands over the leadership (Raft's thesis §3.10).
pub const RAFT_TRANSFER: &str = "raft.transfer";
/// Gives proposals to the leader. Encoded proposals → encoded outcomes.
pub const RAFT_PROPOSE: &str = "raft.propose";
/// Asks the leader for a read index (Raft §6.4). [`AskReadIndex`](crate::peer::AskReadIndex) →
/// [`ReadIndex`](crate::peer::ReadIndex).
pub const RAFT_READ_INDEX: &str = "raft.read_index";
/// The leader asks a voter whether it still leads. [`Confirm`](crate::peer::Confirm) → [`Confirmed`](crate::peer::Confirmed).
pub const RAFT_CONFIRM: &str = "raft.confirm";
/// A control node registers itself. [`Join`](crate::peer::Join) → nothing.
pub const RAFT_JOIN: &str = "raft.join";
/// How a node's log and disk stand. Nothing → [`NodeHealth`](crate::peer::NodeHealth).
pub const RAFT_HEALTH: &str = "raft.health";
/// A snapshot. [`SnapshotStream`](crate::peer::SnapshotStream); the receiver says first how many bytes it already has.
pub const RAFT_SNAPSHOT: &str = "raft.snapshot";
