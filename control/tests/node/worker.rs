//! A fake worker that implements enough of the protocol to receive commands, and tests that use it.

use crate::harness::{self, TestNode};
use bytes::Bytes;
use longshore_transport::{Head, RejectAll, Request, Session, SessionHandler, SessionOptions};
use longshore_transport::{Identity, Keyring, Link, Secret, client_handshake, dial};
use longshore_wire::job::{JobRequest, ResponsePart};
use longshore_wire::log::LogPage;
use longshore_wire::task::{DesiredNodeState, NodeState, TaskState, TaskStatus};
use longshore_wire::worker::{Accepted, ArchiveHead, Attach, AttachReply, Moved, OwnerCommand, Report, WorkerCommand};
use longshore_wire::{
    ClusterUri, Code, Digest, Endpoint, Epoch, Failure, NodeId, RequestId, Role, class, decode, encode,
};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A fake worker that executes its owner's commands, on any of its sessions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TestWorker {
    pub(crate) id: NodeId,
    state: Arc<Mutex<WorkerState>>,
    /// The control node that now manages the worker, once the worker is notified of a move.
    moved: watch::Sender<Option<NodeId>>,
}

/// The worker's state, as set by the commands that it has received.
#[derive(Default)]
struct WorkerState {
    tasks: Vec<TaskStatus>,
    archives: Vec<Digest>,
    /// How many deployments the worker has received.
    starts: usize,
    /// The node state that the owner has last commanded: ready, standby or drained.
    desired: DesiredNodeState,
}

/// A control node's response to an attach request.
pub(crate) enum AttachOutcome {
    /// The control node owns the worker and has accepted it.
    Accepted(Box<Accepted>),
    /// The worker must attach to this other control node, which is its owner.
    Elsewhere(NodeId),
    /// The node told the worker to retry later, or the request failed.
    Wait,
}

/// A test worker's accepted connection to the control node that manages it.
pub(crate) struct Attachment {
    /// The owner's response to the attach request.
    pub(crate) accepted: Box<Accepted>,
    pub(crate) session: Session,
    /// The session that carries the tunnel, if the owner is reached through one.
    pub(crate) outer: Option<Session>,
}

fn endpoint(uri: &ClusterUri) -> Endpoint {
    Endpoint {
        transport: uri.transport.unwrap(),
        address: format!("{}:{}", uri.host, uri.port.unwrap()).parse().unwrap(),
        host: uri.host.clone(),
        path: "/longshore".to_owned(),
        tls_verify: None,
    }
}

/// Connects as a client whose node id is derived from `number`. Returns `None` if dialing or the handshake fails.
pub(crate) async fn connect_client(number: u128, uri: &ClusterUri, credential: &str) -> Option<Session> {
    let link = dial(&endpoint(uri), &harness::dial_options()).await.ok()?;
    start_session(TestWorker::new(number).id, link, (Role::Client, credential), Arc::new(RejectAll)).await
}

/// Authenticates over `link` as node `id` with `WORKER_SECRET`, and starts a session. Returns `None` if the handshake
/// fails.
async fn start_session(
    id: NodeId,
    link: Link,
    (role, credential): (Role, &str),
    service: Arc<dyn SessionHandler>,
) -> Option<Session> {
    let me = Identity::new(id, role, "test", "test");
    let keyring = Keyring::new(Secret::from_bytes(harness::WORKER_SECRET.as_bytes()).unwrap(), credential.to_owned());
    let authenticated = client_handshake(link, &me, &keyring).await.ok()?;
    Some(Session::start(authenticated, SessionOptions::default(), service))
}

impl TestWorker {
    /// Creates a disconnected worker named `w<N>`, where `N` is the last byte of `number`.
    pub(crate) fn new(number: u128) -> Self {
        let id = NodeId::from_u128(1 << 80 | number);
        let moved = watch::Sender::new(None);
        Self { id, state: Arc::default(), moved }
    }

    /// Opens a session without attaching. Returns `None` if dialing or the handshake fails.
    pub(crate) async fn connect(&self, uri: &ClusterUri, credential: &str) -> Option<Session> {
        let link = dial(&endpoint(uri), &harness::dial_options()).await.ok()?;
        self.start_session(link, credential).await
    }

    async fn start_session(&self, link: Link, credential: &str) -> Option<Session> {
        start_session(self.id, link, (Role::Worker, credential), Arc::new(self.clone())).await
    }

    /// Number of deployments received.
    pub(crate) fn start_count(&self) -> usize {
        self.state.lock().unwrap().starts
    }

    /// Returns the report of the worker's current state, tasks and archives.
    pub(crate) fn report(&self) -> Report {
        let current = self.state.lock().unwrap();
        let state = match current.desired {
            DesiredNodeState::Ready => NodeState::Ready,
            DesiredNodeState::Standby => NodeState::Standby,
            DesiredNodeState::Drained if current.tasks.is_empty() => NodeState::Stopped,
            DesiredNodeState::Drained => NodeState::Stopping,
        };
        Report { state, tasks: current.tasks.clone(), archives: current.archives.clone() }
    }

    /// Sends an attach request on a session.
    pub(crate) async fn attach(&self, session: &Session) -> AttachOutcome {
        let attach = Attach {
            name: format!("w{}", self.id.as_u128() & 0xff),
            boot: RequestId::from_u128(7),
            labels: "core;group=a".parse().unwrap(),
            platform: Default::default(),
            release: "test".to_owned(),
            runtimes: vec!["exec".into()],
            missing_runtimes: Vec::new(),
            epoch: Epoch(0),
            published: vec![],
            ephemeral: false,
            level: longshore_wire::level::CURRENT,
            report: self.report(),
        };
        let reply = session.request(class::ATTACH, encode(&attach), TEST_TIMEOUT).await;
        match reply.map(|reply| decode::<AttachReply>(&reply).unwrap()) {
            Ok(AttachReply::Accepted(accepted)) => AttachOutcome::Accepted(Box::new(accepted)),
            Ok(AttachReply::Redirect { owner, .. }) => AttachOutcome::Elsewhere(owner),
            Ok(AttachReply::Wait { .. }) | Err(_) => AttachOutcome::Wait,
        }
    }

    /// Attaches through the control node at `uri`, using a tunnel if another node is the owner.
    pub(crate) async fn attach_to_owner(&self, uri: &ClusterUri, credential: &str) -> Attachment {
        let deadline = Instant::now() + 3 * TEST_TIMEOUT;
        while Instant::now() < deadline {
            let Some(session) = self.connect(uri, credential).await else { continue };
            match self.attach(&session).await {
                AttachOutcome::Accepted(accepted) => return Attachment { accepted, session, outer: None },
                AttachOutcome::Elsewhere(owner) => {
                    let Ok(stream) = session.open(class::TUNNEL, encode(&owner)).await else { continue };
                    let Some(inner) = self.start_session(Link::tunnel(stream), credential).await else { continue };
                    if let AttachOutcome::Accepted(accepted) = self.attach(&inner).await {
                        return Attachment { accepted, session: inner, outer: Some(session) };
                    }
                }
                AttachOutcome::Wait => (),
            }
        }
        panic!("the worker found no owner");
    }

    /// Waits for a notification that the worker has a new owner, and returns that owner.
    pub(crate) async fn wait_for_move(&self) -> NodeId {
        self.moved.subscribe().wait_for(Option::is_some).await.unwrap().unwrap()
    }

    /// Simulates a control node's command by updating the fake worker's state.
    fn execute(&self, command: WorkerCommand) {
        let mut state = self.state.lock().unwrap();
        match command {
            WorkerCommand::Deploy(deployment) => {
                let spec = deployment.spec;
                state.starts += 1;
                state.tasks.retain(|task| task.task != spec.task);
                state.tasks.push(TaskStatus {
                    task: spec.task,
                    revision: spec.revision,
                    state: TaskState::Running,
                    restarts: 0,
                    exit_code: None,
                    since_ms: 1,
                    message: None,
                    health: None,
                    schedule: None,
                    update: 0,
                    partitions: vec![],
                    deployment: None,
                    delivery: None,
                });
            }
            WorkerCommand::Stop { task, .. } => state.tasks.retain(|status| status.task != task),
            WorkerCommand::SetState { desired } => state.desired = desired,
            WorkerCommand::DropArchives { digests } => state.archives.retain(|digest| !digests.contains(digest)),
        }
    }
}

impl SessionHandler for TestWorker {
    fn request(&self, session: &Session, request: Request) {
        let reply = match (request.class.as_str(), request.worker) {
            (class::ORDER, None) => {
                self.execute(decode::<OwnerCommand>(&request.body).unwrap().command);
                let session = session.clone();
                let report = encode(&self.report());
                return request.spawn(async move {
                    let _ = session.request(class::REPORT, report, TEST_TIMEOUT).await;
                    Ok(Bytes::new())
                });
            }
            (class::FETCH, None) => {
                self.state.lock().unwrap().archives.push(decode::<ArchiveHead>(&request.body).unwrap().digest);
                Ok(encode(&true).into())
            }
            (class::LOGS, Some(_)) => {
                let lines = b"2026-01-01T00:00:00.000Z 1 stdout F a line\n".to_vec();
                Ok(encode(&LogPage { lines, ..LogPage::default() }).into())
            }
            (class::ECHO, Some(_)) => Ok(request.body.clone()),
            (class::ASK, Some(_)) => {
                let JobRequest { service, body, .. } = decode(&request.body).unwrap();
                let unknown = Failure::new(Code::NotFound, "no such service");
                Ok(encode(&if service == "echo" { ResponsePart::Last(body) } else { ResponsePart::Failed(unknown) })
                    .into())
            }
            _ => Err(Failure::new(Code::NotFound, "no such class")),
        };
        request.reply(reply);
    }

    fn notify(&self, _session: &Session, head: Head<'_>, body: Bytes) {
        if head.class == class::MOVED {
            self.moved.send_replace(Some(decode::<Moved>(&body).unwrap().owner));
        }
    }
}

/// Packs and deploys a single-file app.
pub(crate) async fn deploy(node: &TestNode) -> Value {
    let dir = tempfile::tempdir().unwrap();
    let toml = "name = \"hello\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n";
    std::fs::write(dir.path().join("app.toml"), toml).unwrap();
    let script = dir.path().join("run.sh");
    std::fs::write(&script, "#!/bin/sh\nexit 0\n").unwrap();
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut tar = Vec::new();
    longshore_archive::pack(dir.path(), &longshore_archive::PackOptions::default(), &mut tar).unwrap();
    let deployed = node.request("PUT /v1/apps", "", &tar).await;
    assert_eq!(deployed.status, 200, "{:?}", String::from_utf8_lossy(&deployed.body));
    deployed.json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_runs_tasks_and_serves_requests_from_its_owner() {
    let node = harness::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let Attachment { accepted, session, outer } = worker.attach_to_owner(&node.uri, "worker").await;
    assert_eq!((accepted.owner, outer.is_none()), (node.control.node_id(), true));
    node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "ready" && worker["transport"] == "tcp").await;
    assert_eq!(deploy(&node).await["version"], 1);
    let started = node.request("POST /v1/apps/hello/flows/main", "", br#"{"instance":"hi","where":"core"}"#).await;
    assert_eq!(started.status, 201);
    let running = |instance: &Value| instance["tasks"][0]["state"] == "running";
    let instance = node.wait_until("/v1/instances/hi", running).await;
    let task = instance["tasks"][0]["task"].as_str().unwrap().to_owned();
    let logs = node.request(&format!("GET /v1/tasks/{task}/logs"), "", b"").await;
    assert!(String::from_utf8_lossy(&logs.body).contains("a line\n"), "{:?}", logs.body);
    check_requests(&node, worker.id).await;
    assert_eq!(node.request("DELETE /v1/nodes/w1", "", b"").await.status, 409);
    assert_eq!(node.request("POST /v1/instances/hi/stop", "", b"{}").await.status, 200);
    node.wait_until("/v1/instances/hi", |instance| instance["tasks"].as_array().is_some_and(Vec::is_empty)).await;

    session.abort();
    assert_eq!(worker.state.lock().unwrap().starts, 1);
    node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "not_connected").await;
    let response = node.request("POST /v1/nodes/w1/request", "", br#"{"class":"echo"}"#).await;
    assert_eq!((response.status, response.json()["code"].as_str()), (503, Some("not_connected")));
    node.stop().await;
}

/// Checks that direct, fan-out and exec requests reach the worker, and that a client's request is relayed.
async fn check_requests(node: &TestNode, worker: NodeId) {
    let response = node.request("POST /v1/nodes/w1/request", "", br#"{"class":"echo","body":{"a":1}}"#).await;
    let result = response.json();
    assert_eq!((&result["outcome"], &result["reply"]), (&"done".into(), &json!({"a": 1})));
    let unknown = node.request("POST /v1/nodes/w1/request", "", br#"{"class":"none"}"#).await;
    assert_eq!(unknown.json()["code"], "not_found");
    // The body is chunked, so pick out the JSON lines.
    let line = |response: harness::Response| {
        let text = String::from_utf8(response.body).unwrap();
        let mut lines = text.lines().filter(|line| line.starts_with('{'));
        let line: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
        assert!(lines.next().is_none(), "one worker, one line: {text}");
        line
    };
    let fanout = br#"{"where":"","app":"echo","body":"hi","timeout":"5s"}"#;
    let fanout = line(node.request("POST /v1/requests", "", fanout).await);
    assert_eq!((&fanout["reply"], &fanout["outcome"]), (&"hi".into(), &"done".into()));
    let exec = line(node.request("POST /v1/exec", "", br#"{"nodes":["w1","w1"],"command":["true"]}"#).await);
    assert_eq!((&exec["outcome"], &exec["error"]["code"]), (&"not_done".into(), &"not_found".into()));
    for invalid in
        [r#"{"command":["true"]}"#, r#"{"nodes":["c1"],"command":["true"]}"#, r#"{"nodes":["w1"],"command":[]}"#]
    {
        assert_eq!(node.request("POST /v1/exec", "", invalid.as_bytes()).await.status, 400, "{invalid}");
    }

    let client = connect_client(99, &node.uri, "client").await.unwrap();
    let head = Head { class: class::ECHO, worker: Some(worker), id: RequestId::from_u128(5) };
    let reply = client.request(head, &b"\x00\xff"[..], TEST_TIMEOUT).await.unwrap();
    assert_eq!(reply[..], b"\x00\xff"[..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_worker_stops_its_tasks_when_it_reconnects() {
    let node = harness::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let Attachment { session, .. } = worker.attach_to_owner(&node.uri, "worker").await;
    deploy(&node).await;
    node.request("POST /v1/apps/hello/flows/main", "", br#"{"instance":"hi"}"#).await;
    let instance = node.wait_until("/v1/instances/hi", |instance| instance["tasks"][0]["state"] == "running").await;
    let task = instance["tasks"][0]["task"].as_str().unwrap().to_owned();
    session.abort();
    node.wait_until("/v1/nodes/w1", |worker| worker["state"] == "not_connected").await;

    let rejected = node.request("DELETE /v1/nodes/w1", "", b"").await;
    let detail = rejected.json()["detail"].as_str().unwrap().to_owned();
    assert!(rejected.status == 409 && detail.contains(&task) && detail.contains("--force"), "{detail}");
    let removed = node.request("DELETE /v1/nodes/w1?force=true", "", b"").await;
    assert_eq!(removed.json()["may_still_run"], json!([task]));

    let session = worker.connect(&node.uri, "worker").await.unwrap();
    assert!(matches!(worker.attach(&session).await, AttachOutcome::Wait));
    assert!(worker.state.lock().unwrap().tasks.iter().all(|status| status.task.to_string() != task));
    node.wait_until("/v1/admissions", |waiting| waiting[0]["reason"] == "removed").await;
    node.stop().await;
}
