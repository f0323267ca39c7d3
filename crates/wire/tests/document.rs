//! Checks that docs/internals/protocol.md matches the code: numbers, names, limits, and every field of every message.
#![allow(clippy::unwrap_used)]

#[path = "document/constants.rs"]
mod constants;
#[path = "document/maintenance.rs"]
mod maintenance;
#[path = "document/outbox.rs"]
mod outbox;
#[path = "document/peers.rs"]
mod peers;
#[path = "document/services.rs"]
mod services;
#[path = "document/shell.rs"]
mod shell;
#[path = "document/task_status.rs"]
mod task_status;

use longshore_wire::client::ClientKv;
use longshore_wire::credential::{JoinWorker, MAX_ITERATIONS, MIN_ITERATIONS, NewSecret, OwnSecret};
use longshore_wire::deployment::{Deployment, Trial, WaveWait, Window};
use longshore_wire::file::{FileContent, FileGet, FileHead, FileRead};
use longshore_wire::frame::{self, Goodbye, Kind};
use longshore_wire::handshake::{
    Binding, Challenge, Hello, Incarnation, MAX_MESSAGE_BYTES, Membership, Message, NONCE_BYTES, Proof, Reject,
    RejectCode, VERSION,
};
use longshore_wire::health::{HealthCheck, Probe};
use longshore_wire::info::{DiskFault, NodeInfo};
use longshore_wire::job::{JobRequest, PartRequest};
use longshore_wire::kv::{KvRequest, WriteId};
use longshore_wire::log::{LogFilter, LogRequest};
use longshore_wire::schedule::{RunResult, Schedule, TickClaim};
use longshore_wire::settings::TaskSettings;
use longshore_wire::task::{NodeState, TaskSpec, TaskState, TaskStatus};
use longshore_wire::usage::UsageRequest;
use longshore_wire::worker::{
    Accepted, ArchiveHead, Attach, AttachReply, Forward, Lease, Moved, OwnerCommand, Report, ReportReply, TaskKv,
    WorkerCommand,
};
use longshore_wire::{
    ClusterUri, Code, Digest, Epoch, Failure, Generation, Labels, NodeId, RequestId, Role, ShortId, Slot, TaskId,
    Transport,
};
use serde::Serialize;
use std::collections::BTreeSet;

/// The text of the protocol specification, which these tests compare with the message types.
const DOCUMENT: &str = include_str!("../../../docs/internals/protocol.md");

/// Returns the tables between a heading and the next one, including header rows. Backticks around cells are stripped.
fn tables(heading: &str) -> Vec<Vec<Vec<String>>> {
    let start = DOCUMENT.find(&format!("\n{heading}\n")).unwrap_or_else(|| panic!("no heading {heading}"));
    let section = &DOCUMENT[start + heading.len() + 2..];
    let section = section.split("\n#").next().unwrap();
    let cells = |line: &str| {
        line.trim_matches('|').split(" | ").map(|cell| cell.trim().trim_matches('`').to_owned()).collect::<Vec<_>>()
    };
    let blocks = section.split("\n\n").map(str::trim_start).filter(|block| block.starts_with('|'));
    blocks.map(|block| block.lines().filter(|line| line.starts_with("| ")).map(cells).collect()).collect()
}

/// Returns the rows of all tables under a heading.
fn rows(heading: &str) -> Vec<Vec<String>> {
    tables(heading).into_iter().flatten().collect()
}

/// Returns the first column of the table under `heading` whose first header cell is `title`.
fn first_column(heading: &str, title: &str) -> BTreeSet<String> {
    let table = tables(heading).into_iter().find(|table| table[0][0] == title);
    let table = table.unwrap_or_else(|| panic!("{heading}: no table of {title}s"));
    table[1..].iter().map(|row| row[0].clone()).collect()
}

/// Returns the serialized field names of a message.
fn fields(message: &impl Serialize) -> BTreeSet<String> {
    let value = serde_json::to_value(message).unwrap();
    value.as_object().unwrap().keys().cloned().collect()
}

/// Returns the serialized name and the field names of an enum variant.
fn variant_fields(message: &impl Serialize) -> (String, BTreeSet<String>) {
    let value = serde_json::to_value(message).unwrap();
    let (name, content) = value.as_object().unwrap().iter().next().unwrap();
    (name.clone(), fields(content))
}

/// Asserts that the protocol document lists the serialized fields of `message` under `heading`.
fn assert_fields_documented(heading: &str, message: &impl Serialize) {
    assert_eq!(first_column(heading, "field"), fields(message), "{heading}");
}

/// Returns an arbitrary fixed id.
fn id<T: From<u64>>() -> T {
    T::from(7)
}

/// Returns a sample worker status report.
fn report() -> Report {
    Report { state: NodeState::Ready, tasks: Vec::new(), archives: Vec::new() }
}

/// Returns a sample idempotency key for a write.
fn write_id() -> WriteId {
    WriteId { id: RequestId::from_u128(1), since: 2 }
}

/// Returns a sample cluster URI.
fn uri() -> ClusterUri {
    "longshore://c1".parse().unwrap()
}

#[test]
fn handshake_fields_are_documented() {
    let hello = Hello {
        version: VERSION,
        node: id(),
        role: Role::Worker,
        cluster: String::new(),
        cluster_id: None,
        incarnation: Some(Incarnation { boot: Default::default(), restore: None }),
        credential: String::new(),
        binding: Binding::None,
        nonce: [0; NONCE_BYTES],
        release: String::new(),
        ticket: Some(Vec::new()),
        is_plaintext: true,
    };
    let challenge = Challenge {
        node: id(),
        cluster: String::new(),
        cluster_id: None,
        incarnation: Some(Incarnation { boot: Default::default(), restore: None }),
        nonce: [0; NONCE_BYTES],
        salt: Vec::new(),
        iterations: 1,
        release: String::new(),
        membership: Membership::Empty,
    };
    let reject = Reject { code: RejectCode::Busy, message: String::new(), retry_after_ms: Some(1) };
    let messages = [
        variant_fields(&Message::Hello(hello)),
        variant_fields(&Message::Challenge(challenge)),
        variant_fields(&Message::Proof(Proof { proof: [0; 32] })),
        variant_fields(&Message::Welcome(Proof { proof: [0; 32] })),
        variant_fields(&Message::Reject(reject)),
    ];
    for (name, fields) in messages {
        assert_eq!(first_column(&format!("### {name}"), "field"), fields, "{name}");
    }
}

#[test]
fn session_fields_are_documented() {
    let failure = Failure::new(Code::Busy, "");
    assert_fields_documented("### Failure", &failure);
    assert_fields_documented(
        "### Goodbye",
        &Goodbye { reason: failure, retry_after_ms: None, redirect_to: vec![uri()] },
    );
}

#[test]
#[allow(clippy::too_many_lines, reason = "one literal for each message")]
fn worker_message_fields_are_documented() {
    let attach = Attach {
        name: String::new(),
        boot: RequestId::from_u128(1),
        labels: Labels::default(),
        platform: longshore_wire::Labels::platform(),
        release: String::new(),
        runtimes: Vec::new(),
        missing_runtimes: vec!["compose".into()],
        epoch: Epoch(0),
        published: Vec::new(),
        ephemeral: false,
        level: longshore_wire::level::FLEET,
        report: report(),
    };
    assert_fields_documented("### Attach", &attach);
    let accepted = Accepted {
        epoch: Epoch(1),
        slot: Slot(1),
        short_id: ShortId(1),
        generation: Generation(1),
        owner: id::<NodeId>(),
        owner_name: String::new(),
        level: 1,
        index: 1,
        time_ms: Some(1),
        name: Some(String::new()),
        controls: vec!["longshore://c1".parse().unwrap()],
    };
    assert_fields_documented("### Accepted", &accepted);
    let info = NodeInfo {
        time_ms: Some(1),
        memory_limit: Some(1),
        config_error: Some(String::new().into()),
        certificate_error: Some(String::new().into()),
        reboot_required: true,
        ..NodeInfo::default()
    };
    assert_fields_documented("### NodeInfo", &NodeInfo { disk_fault: Some(DiskFault::ReadOnly), ..info });
    assert_fields_documented("### Report", &report());
    assert_fields_documented("### ReportReply", &ReportReply { index: 1, same_name: Vec::new(), number: Some(1) });
    let status = TaskStatus {
        task: TaskId(String::new()),
        revision: 1,
        state: TaskState::Running,
        restarts: 0,
        exit_code: None,
        since_ms: 0,
        message: None,
        health: Some(Default::default()),
        schedule: Some(Default::default()),
        update: 0,
        partitions: vec![1],
        deployment: Some(Box::default()),
        delivery: Some(Box::default()),
    };
    assert_fields_documented("### TaskStatus", &status);
    let request = KvRequest::delete("");
    let kv = TaskKv { task: TaskId(String::new()), fence: None, write: Some(write_id()), request };
    assert_fields_documented("### KV", &kv);
    let request = longshore_wire::topic::TopicRequest::Read(Default::default());
    assert_fields_documented(
        "### Topics",
        &longshore_wire::worker::TaskTopic { task: kv.task, fence: None, write: kv.write, request },
    );
    let probe = Probe::Tcp(String::new());
    // Exhaustive on purpose: every optional field must be set, or it is not encoded and not compared with the document.
    let settings = TaskSettings {
        entry: Vec::new(),
        restart: Default::default(),
        limits: Default::default(),
        ready: Default::default(),
        health: Some(HealthCheck { probe, interval_ms: 1, timeout_ms: 1, failures: 1, start_timeout_ms: Some(1) }),
        schedule: Some(Schedule {
            cron: String::new(),
            time_zone: String::new(),
            timeout_ms: Some(1),
            overdue_ms: Some(1),
        }),
        image: Some(String::new()),
        registry_login: Some("db".to_owned()),
        stop_timeout_ms: Some(0),
        stop_signal: longshore_wire::task::StopSignal::Int,
        env: [(String::new(), String::new())].into(),
        files: [(String::new(), String::new())].into(),
        user: Some(String::new()),
        watch_digest: Some(Digest([0; 32])),
        syntax_level: 9,
        compose: vec![String::new()],
        topic_rights: [(String::new(), Default::default())].into(),
        keys: longshore_wire::rights::KeyScope::Site,
        data_from: Some(String::new()),
        adopt: Some(String::new()),
        site_dir: Some(String::new()),
        site_dir_optional: Some(false),
        packed_images: [Default::default()].into(),
        pulls: [Default::default()].into(),
        adopt_accept: vec![String::new()],
        permissions: [(String::new(), Default::default())].into(),
        registry_logins: [(String::new(), String::new())].into(),
        serves: [(String::new(), services::served_port())].into(),
        uses: [(String::new(), services::upstream())].into(),
    };
    let spec = TaskSpec {
        settings,
        restarts: 1,
        task: TaskId(String::new()),
        revision: 1,
        instance: String::new(),
        app: String::new(),
        version: 1,
        digest: Digest([0; 32]),
        flow: String::new(),
        runtime: Default::default(),
        args: Default::default(),
        run_request: 1,
        secrets: [("db".to_owned(), 1)].into(),
        data: longshore_wire::data::DataSpec { app_removed: 1, ..Default::default() },
        update: 0,
        paused: false,
        exclusive: false,
        partitions: [(1, 1)].into(),
        topic: Some(String::new()),
        long_running: true,
        was_long_running: true,
        site_digest: Some(String::new()),
        labels: Some(Default::default()),
    };
    assert_fields_documented("### TaskSpec", &spec);
    let deployment = Deployment {
        fallbacks: vec![spec.clone()],
        spec,
        attempt: 1,
        restart_revision: 1,
        keeps_containers: true,
        holds_adoption: true,
        secrets_fit_previous_labels: true,
        secrets: [("db".to_owned(), 1)].into(),
        wave_wait: WaveWait::Always,
        window: Some(Window { cron: String::new(), length_ms: 1, time_zone: String::new() }),
        trial: Some(Trial { deadline_ms: 1, only_adoption: true }),
        min_ready_ms: Some(1),
    };
    assert_fields_documented("### Deployment", &deployment);
    let replies = [
        AttachReply::Accepted(accepted),
        AttachReply::Redirect { owner: id(), name: String::new(), addresses: Vec::new() },
        AttachReply::Wait { retry_after_ms: 1, reason: String::new() },
    ];
    assert_eq!(first_column("### Attach", "variant"), replies.iter().map(|reply| variant_fields(reply).0).collect());
}

#[test]
fn schedule_fields_are_documented() {
    assert_fields_documented("### RunResult", &RunResult { requested: true, skipped: 1, ..RunResult::default() });
    assert_fields_documented(
        "### TickClaim",
        &TickClaim { task: TaskId(String::new()), revision: 1, tick_ms: 1, token: 1 },
    );
}

#[test]
fn image_claim_fields_are_documented() {
    let (task, archive, name) = (TaskId(String::new()), Digest([0; 32]), String::new());
    let claim = longshore_wire::image::ImageClaim { task, archive, name, pull: 1, inherits: true, proposal: vec![] };
    assert_fields_documented("### ImageClaim", &claim);
}

#[test]
fn heartbeat_and_report_change_fields_are_documented() {
    use longshore_wire::heartbeat::{Heartbeat, HeartbeatReply, Leases, ReportChanges};
    assert_fields_documented("### Heartbeat", &Heartbeat { leases: Some(1), time: true });
    let same_name = vec![ShortId(1)];
    let successor = vec!["longshore://c2.example".parse().unwrap()];
    let reply = HeartbeatReply {
        index: 1,
        leases: Some(Leases::default()),
        report: true,
        same_name,
        successor,
        time_ms: Some(1),
    };
    assert_fields_documented("### HeartbeatReply", &reply);
    let status = serde_json::json!({"task": "", "revision": 1, "state": "running", "restarts": 0, "since_ms": 0});
    let tasks = vec![serde_json::from_value(status).unwrap()];
    let removed = vec![TaskId(String::new())];
    assert_fields_documented(
        "### Changes",
        &ReportChanges { base: 1, state: NodeState::Ready, tasks, removed, archives: Some(Vec::new()) },
    );
}

#[test]
fn command_and_stream_fields_are_documented() {
    let epoch = Epoch(1);
    let digest = Digest([0; 32]);
    assert_fields_documented(
        "### Orders",
        &OwnerCommand { epoch, command: WorkerCommand::DropArchives { digests: Vec::new() }, secrets: vec![1] },
    );
    assert_fields_documented(
        "### Secrets of a task",
        &longshore_wire::secret::SecretValue { name: "db".into(), version: 1, value: "x".into() },
    );
    assert_fields_documented("### Archive", &ArchiveHead { epoch, digest, size: 1 });
    assert_fields_documented("### Lease", &Lease { tasks: vec![], index: 1 });
    assert_fields_documented(
        "### Logs",
        &LogRequest {
            task: TaskId(String::new()),
            tail: None,
            from: None,
            run: None,
            bytes: 1,
            filter: Some(LogFilter::default()),
            wait_ms: 1,
        },
    );
    let restart = longshore_wire::task::RestartService { task: TaskId("a-1".into()), service: "web".into() };
    assert_fields_documented("### RestartService", &restart);
    let projects = longshore_wire::adoption::ProjectsRequest { app: String::new(), instance: String::new() };
    assert_fields_documented("### Projects", &projects);
    assert_fields_documented("### Import", &longshore_wire::adoption::Import::default());
    assert_fields_documented("### Task usage", &UsageRequest { tasks: Vec::new(), pid_only: false });
    assert_fields_documented("### Moved", &Moved { owner: id(), name: String::new(), addresses: Vec::new() });
    assert_fields_documented("### New secrets", &NewSecret { secret: 1, salt: Vec::new(), iterations: 1 });
    assert_eq!(first_column("### New secrets", "own"), fields(&OwnSecret { secret: 1, verifier: Vec::new() }));
    assert_fields_documented(
        "### Joining",
        &JoinWorker { name: String::new(), labels: Some(Labels::default()), verifier: Vec::new() },
    );
    let job_request = JobRequest {
        id: Some(RequestId::from_u128(1)),
        service: String::new(),
        body: Vec::new(),
        caller: String::new(),
        timeout_ms: 1,
        disconnect_grace_ms: 1,
        max_part_bytes: 1,
    };
    assert_fields_documented("### Ask", &job_request);
    assert_fields_documented(
        "### More",
        &PartRequest { job: RequestId::from_u128(1), number: 1, max_part_bytes: 1, boot: None },
    );
    assert_fields_documented("### Streams", &frame::StreamLimits { window: 1, max_connections: 1 });
    assert_fields_documented("### Forward", &Forward { caller: String::new(), port: 1, only_check: true });
    assert_fields_documented("### Files", &FileRead { caller: String::new(), path: String::new(), offset: 1 });
    let content = FileContent { digest, holder: id(), rate: None };
    let others =
        [fields(&FileGet { content, offset: 1, xz: true }), fields(&content), fields(&FileHead { size: 1, mode: 1 })];
    let section = DOCUMENT.split("\n### Files\n").nth(1).and_then(|rest| rest.split("\n### ").next()).unwrap();
    for field in others.into_iter().flatten() {
        assert!(section.contains(&format!("`{field}`")), "{field}");
    }
    let request = KvRequest::delete("");
    assert_fields_documented("### Clients", &ClientKv { write: Some(write_id()), request });
}
