//! The message classes: the purpose, sender and payload of each request, notification and stream.
//!
//! | from → to | requests | notifications | streams |
//! |---|---|---|---|
//! | worker → control node | `attach`, `report`, `changes`, `heartbeat`, `lease`, `drain`, `drain_status`, `kv`, `topic`, `outbox`, `outbox.report`, `event`, `own_secret` | `node_info`, `pace` | `tunnel`, `blob.get`, `file.get`, `members` |
//! | control node → its own worker | `order`, `fetch`, `configure`, `reboot`, `reboot_check` | `moved`, `cut_off`, `new_secret`, `ticket`, `labels`, `new_certificate` | `archive` |
//! | joiner → control node | `join.proof`, `join` | | |
//! | client → control node | `kv` | | |
//! | API caller, for one worker → control node | | | `forward`, `file.read`, `shell` |
//! | client, control node → an addressed worker | `echo` | | |
//! | control node → an addressed worker | `ask`, `more`, `stop`, `logs`, `usage`, `settings` | | `forward`, `file.read`, `shell`, `lane` |
//! | control node → control node | `leaving`, `superseded`, `credential_use`, `node_summaries`, `new_certificate`, `kernel_boot`, `upgrade`, `secret_key.*`, `raft.*` | | `tunnel`, `blob.*`, `file.get`, `raft.snapshot` |
//!
//! A request addressed to a worker is forwarded until it reaches that worker, whose handlers respond. Such a request
//! can therefore never act as a command from the owner. The Raft group handles all classes that start with
//! [`RAFT_PREFIX`].
//!
//! Requests are documented below as payload → reply.

/// The first frame of each side of a session, a notification. [`StreamLimits`](crate::frame::StreamLimits).
pub const STREAM_LIMITS: &str = "stream_limits";

/// The message class with which a worker attaches to its owner, the control node that manages it.
/// [`Attach`](crate::worker::Attach) → [`AttachReply`](crate::worker::AttachReply).
pub const ATTACH: &str = "attach";
/// A worker reports its state and tasks. [`Report`](crate::worker::Report) →
/// [`ReportReply`](crate::worker::ReportReply).
pub const REPORT: &str = "report";
/// An incremental report. [`ReportChanges`](crate::heartbeat::ReportChanges) →
/// [`ReportReply`](crate::worker::ReportReply).
pub const CHANGES: &str = "changes";
/// A worker signals liveness and renews its leases. [`Heartbeat`](crate::heartbeat::Heartbeat) →
/// [`HeartbeatReply`](crate::heartbeat::HeartbeatReply).
pub const HEARTBEAT: &str = "heartbeat";
/// The message class with which a worker announces its new heartbeat interval, in milliseconds.
pub const PACE: &str = "pace";
/// A worker below the floor that sends no heartbeats requests leases for its exclusive tasks. Empty → [`Lease`](crate::worker::Lease).
pub const LEASE: &str = "lease";
/// The message class with which a worker claims one scheduled run (a cron tick) of an exclusive task.
/// [`TickClaim`](crate::schedule::TickClaim) → empty.
pub const CLAIM_TICK: &str = "claim_tick";
/// A worker asks which image a tag stands for, or proposes one. [`ImageClaim`](crate::image::ImageClaim) →
/// [`ImageClaimReply`](crate::image::ImageClaimReply).
pub const CLAIM_IMAGE: &str = "claim_image";
/// A worker queries app removals. App names → `Vec` of [`Removal`](crate::data::Removal).
pub const REMOVALS: &str = "removals";
/// The message class with which a worker asks to be drained, that is, to have its tasks stopped. The request is a
/// `Drain`, and the reply is empty.
pub const DRAIN: &str = "drain";
/// A worker queries the progress of its drain. Empty → [`DrainStatus`](crate::drain::DrainStatus).
pub const DRAIN_STATUS: &str = "drain_status";
/// A worker reports its hardware and resource usage. [`NodeInfo`](crate::info::NodeInfo).
pub const NODE_INFO: &str = "node_info";
/// An operation of the key-value store. A worker sends a [`TaskKv`](crate::worker::TaskKv), a client a
/// [`ClientKv`](crate::client::ClientKv); the reply is a [`KvResponse`](crate::kv::KvResponse).
pub const KV: &str = "kv";
/// A topic operation of a task. [`TaskTopic`](crate::worker::TaskTopic) →
/// [`TopicResponse`](crate::worker::TopicResponse).
pub const TOPIC: &str = "topic";
/// A worker delivers buffered records. [`OutboxBatch`](crate::outbox::OutboxBatch) → nil or
/// [`OutboxPosition`](crate::outbox::OutboxPosition), once they are committed.
pub const OUTBOX: &str = "outbox";
/// A worker reports its undelivered records. `Vec` of [`OutboxBacklog`](crate::outbox::OutboxBacklog) → nil.
pub const OUTBOX_REPORT: &str = "outbox.report";
/// A task adds an event to the history. [`TaskEvent`](crate::events::TaskEvent) → the kind under which it is stored.
pub const EVENT: &str = "event";
/// One page of the membership stream. [`MembersRequest`](crate::events::MembersRequest); the control node sends one
/// [`MembersPage`](crate::events::MembersPage) and finishes.
pub const MEMBERS: &str = "members";
/// A connection to the HTTP API that a worker relays. Empty, then HTTP/1.1 in both directions.
pub const API: &str = "api";
/// A worker's operator-assigned labels, sent in each new session and after each change. [`Labels`](crate::Labels).
pub const LABELS: &str = "labels";
/// Like [`LABELS`], with all labels that count: the worker ignores its configured ones.
pub const STRICT_LABELS: &str = "labels.strict";

/// A worker registers the secret that it generated after [`NEW_SECRET`]. [`OwnSecret`](crate::credential::OwnSecret) →
/// empty.
pub const OWN_SECRET: &str = "own_secret";
/// A machine with a join token requests a credential. [`JoinWorker`](crate::credential::JoinWorker) → a [`TICKET`], or
/// empty.
pub const JOIN: &str = "join";
/// A machine asks the cluster to prove that it has the key which its join token pins. Empty → a signature.
pub const JOIN_PROOF: &str = "join.proof";

/// The message class of a command to a worker from the control node that manages it.
/// [`OwnerCommand`](crate::worker::OwnerCommand) → empty.
pub const ORDER: &str = "order";
/// The message class that tells a worker that another control node now manages it. [`Moved`](crate::worker::Moved).
pub const MOVED: &str = "moved";
/// The owner is partitioned from the other control nodes. The worker looks for another owner at these addresses (`Vec`
/// of [`ClusterUri`](crate::ClusterUri)), and keeps this session open meanwhile. An empty list means that the owner has
/// recovered, and the worker stays.
pub const CUT_OFF: &str = "cut_off";
/// The worker's credential is being rotated, and the worker still uses the old secret.
/// [`NewSecret`](crate::credential::NewSecret).
pub const NEW_SECRET: &str = "new_secret";
/// An opaque admission ticket, which the worker sends in later hellos so that a restored cluster recognizes its secret.
pub const TICKET: &str = "ticket";
/// The owner requests an archive download. [`ArchiveHead`](crate::worker::ArchiveHead) → whether the worker has it.
pub const FETCH: &str = "fetch";
/// Reads a task's output. [`LogRequest`](crate::log::LogRequest) → [`LogPage`](crate::log::LogPage).
pub const LOGS: &str = "logs";
/// Measures tasks. [`UsageRequest`](crate::usage::UsageRequest) → [`UsageReply`](crate::usage::UsageReply).
pub const USAGE: &str = "usage";
/// Restarts one service of a Compose project. [`RestartService`](crate::task::RestartService) → whether that has finished.
pub const RESTART_SERVICE: &str = "restart_service";
/// Lists the Compose projects that were started by hand. [`ProjectsRequest`](crate::adoption::ProjectsRequest) →
/// [`ProjectsReply`](crate::adoption::ProjectsReply).
pub const PROJECTS: &str = "projects";
/// Compares the project that a task would adopt with its app. [`TaskId`](crate::TaskId) → a sealed
/// [`Import`](crate::adoption::Import).
pub const IMPORT: &str = "import";
/// Reads a worker's settings. Empty → [`WorkerSettings`](crate::maintenance::WorkerSettings).
pub const SETTINGS: &str = "settings";
/// Changes a worker's settings. A sealed [`Configure`](crate::maintenance::Configure) →
/// [`Progress`](crate::maintenance::Progress).
pub const CONFIGURE: &str = "configure";
/// Asks whether a reboot may begin. [`RebootOptions`](crate::maintenance::RebootOptions) →
/// [`RebootCheck`](crate::maintenance::RebootCheck).
pub const REBOOT_CHECK: &str = "reboot_check";
/// Reboots a worker's machine. [`Reboot`](crate::maintenance::Reboot) → [`Progress`](crate::maintenance::Progress).
pub const REBOOT: &str = "reboot";
/// A control node may have another certificate now, so workers test whether they would accept it. Empty. It is a
/// request between control nodes, and a notification to workers.
pub const NEW_CERTIFICATE: &str = "new_certificate";
/// A TCP connection to a port of the worker's machine. [`Forward`](crate::worker::Forward).
pub const FORWARD: &str = "forward";
/// An interactive command on a worker. [`ShellRequest`](crate::shell::ShellRequest); see [`crate::shell`].
pub const SHELL: &str = "shell";
/// The jobs of a map for one worker. [`OpenLane`](crate::map::OpenLane); see [`crate::map`]. From level 14.
pub const LANE: &str = "lane";
/// A TCP connection to a service. [`Connect`](crate::service::Connect); see [`crate::service`].
pub const SERVICE: &str = "service";

/// The owner's notification of a worker's [`ServiceDirectory`](crate::service::ServiceDirectory), sealed with the
/// session key. Sent in each new session and after each change.
pub const SERVICE_DIRECTORY: &str = "service.directory";

/// A worker's notification of where it accepts workers of its site. `Vec` of [`ClusterUri`](crate::ClusterUri). Sent in
/// each new session and after each change, by a worker that listens.
pub const SERVICE_ADDRESSES: &str = "service.addresses";

/// A worker lists providers for a task. [`ProvidersRequest`](crate::service::ProvidersRequest) →
/// [`ProvidersPage`](crate::service::ProvidersPage).
pub const SERVICE_PROVIDERS: &str = "service.providers";

/// A worker's notification of how its tasks use services. `Vec` of [`UpstreamUsage`](crate::service::UpstreamUsage).
pub const SERVICE_USAGE: &str = "service.usage";

/// Queries the service usage of a control node's workers.
pub const SERVICE_SUMMARIES: &str = "service.summaries";

/// Reads a file on the worker's machine. [`FileRead`](crate::file::FileRead).
pub const FILE_READ: &str = "file.read";
/// Reads a packed data directory from a worker. [`ExportRead`](crate::data_transfer::ExportRead).
pub const DATA_READ: &str = "data.read";
/// Downloads a file, a binary or an archive. [`FileGet`](crate::file::FileGet).
pub const FILE_GET: &str = "file.get";
/// Like [`FILE_GET`], but the content is compressed as Zstandard frames.
pub const FILE_GET_ZSTD: &str = "file.get.zstd";
/// Downloads a binary or an archive as a difference. [`DeltaGet`](crate::file::DeltaGet).
pub const FILE_GET_DELTA: &str = "file.get.delta";

/// Replies with the request body. Every worker supports it.
pub const ECHO: &str = "echo";
/// Starts a job on a worker. [`JobRequest`](crate::job::JobRequest) → [`ResponsePart`](crate::job::ResponsePart).
pub const ASK: &str = "ask";
/// Fetches another part of a job's response. [`PartRequest`](crate::job::PartRequest) →
/// [`ResponsePart`](crate::job::ResponsePart).
pub const MORE: &str = "more";
/// Cancels a job whose caller has left. The job's [`RequestId`](crate::RequestId) → empty.
pub const STOP: &str = "stop";

/// Whether only control nodes may send this class to a worker.
pub fn requires_control_role(class: &str) -> bool {
    [ASK, MORE, STOP, LOGS, USAGE, RESTART_SERVICE, PROJECTS, IMPORT, SETTINGS].contains(&class)
}

/// Whether the reply to this class is sealed with the key of each session that it crosses.
pub fn has_sealed_reply(class: &str) -> bool {
    class == IMPORT
}

/// A connection carried inside a stream. A worker sends the [`NodeId`](crate::NodeId) of the control node to reach.
/// Between control nodes, the payload identifies the worker whose connection is relayed.
pub const TUNNEL: &str = "tunnel";

/// The message class with which a control node announces its shutdown, so that other control nodes take over its
/// workers. Empty → empty.
pub const LEAVING: &str = "leaving";
/// A newer session between the same two nodes has replaced this one, which the sender will close. Empty → empty.
pub const SUPERSEDED: &str = "superseded";
/// Queries the credentials in use at a control node. [`CredentialUseRequest`](crate::peer::CredentialUseRequest) →
/// [`CredentialReport`](crate::peer::CredentialReport).
pub const CREDENTIAL_USE: &str = "credential_use";
/// Queries the machine summaries of a control node's workers. Empty → `Vec` of
/// [`NodeSummary`](crate::info::NodeSummary).
pub const NODE_SUMMARIES: &str = "node_summaries";
/// Asks which machine a control node runs on. Empty → the boot id of its kernel.
pub const KERNEL_BOOT: &str = "kernel_boot";
/// Queries the faults that only this control node knows of. Empty → [`Diagnostics`](crate::diagnostics::Diagnostics).
pub const DIAGNOSTICS: &str = "diagnostics";
/// Replaces the control node's binary. [`UpgradeStep`](crate::upgrade::UpgradeStep) →
/// [`UpgradeState`](crate::upgrade::UpgradeState).
pub const UPGRADE: &str = "upgrade";
/// Stores a key that seals secrets. The 32-byte key, sealed with the session key → empty, once the key is synced.
pub const SECRET_KEY_PUT: &str = "secret_key.put";
/// Fetches a key that seals secrets. The key's id → the 32-byte key, sealed with the session key.
pub const SECRET_KEY_GET: &str = "secret_key.get";
/// Fetches those keys for a saved snapshot. Empty → the keys, wrapped with the node's secret.
pub const SECRET_KEY_WRAP: &str = "secret_key.wrap";
/// Stores an archive. Its [`Digest`](crate::Digest), then the content. The receiver finishes once it has stored it.
pub const BLOB_PUT: &str = "blob.put";
/// Extends the retention of the archive with this [`Digest`](crate::Digest), which is still being deployed. The
/// receiver then finishes the stream.
pub const BLOB_KEEP: &str = "blob.keep";
/// Fetches an archive by its [`Digest`](crate::Digest).
pub const BLOB_GET: &str = "blob.get";
/// Fetches the file of a topic's segment by its id.
pub const SEGMENT_GET: &str = "segment.get";

/// The prefix of the classes that the Raft group handles.
pub const RAFT_PREFIX: &str = "raft.";
/// Appends entries to the log (Raft §5.3).
pub const RAFT_APPEND: &str = "raft.append";
/// Requests a vote (Raft §5.2).
pub const RAFT_VOTE: &str = "raft.vote";
/// Requests a pre-vote (Raft thesis §9.6).
pub const RAFT_PRE_VOTE: &str = "raft.pre_vote";
/// Transfers leadership (Raft thesis §3.10).
pub const RAFT_TRANSFER: &str = "raft.transfer";
/// Forwards proposals to the leader. Encoded proposals → encoded outcomes.
pub const RAFT_PROPOSE: &str = "raft.propose";
/// Requests a read index from the leader (Raft §6.4). [`ReadIndexRequest`](crate::peer::ReadIndexRequest) →
/// [`ReadIndex`](crate::peer::ReadIndex).
pub const RAFT_READ_INDEX: &str = "raft.read_index";
/// The leader confirms its leadership with a voter. [`ConfirmLeaderRequest`](crate::peer::ConfirmLeaderRequest) →
/// [`ConfirmLeaderReply`](crate::peer::ConfirmLeaderReply).
pub const RAFT_CONFIRM: &str = "raft.confirm";
/// A control node registers itself. [`Join`](crate::peer::Join) → empty.
pub const RAFT_JOIN: &str = "raft.join";
/// Queries the status of a node's log and disk. Empty → [`NodeHealth`](crate::peer::NodeHealth).
pub const RAFT_HEALTH: &str = "raft.health";
/// Transfers a snapshot. [`SnapshotStream`](crate::peer::SnapshotStream); the receiver first sends its resume offset.
pub const RAFT_SNAPSHOT: &str = "raft.snapshot";
