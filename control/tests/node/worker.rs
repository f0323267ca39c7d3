//! A fake worker that implements enough of the protocol to receive commands, and tests that use it.

use crate::rig::{self, Node};
use bytes::Bytes;
use longshore_transport::{Head, RefuseAll, Request, Service, Session, SessionOptions, Stream};
use longshore_transport::{Identity, Keyring, Link, Secret, client_handshake, dial};
use longshore_wire::ask::{Ask, Part};
use longshore_wire::log::LogPage;
use longshore_wire::task::{NodeState, TaskState, TaskStatus, WantedState};
use longshore_wire::worker::{Accepted, ArchiveHead, Attach, AttachReply, Moved, Order, OwnerOrder, Report};
use longshore_wire::{
    ClusterUri, Code, Digest, Endpoint, Epoch, Failure, NodeId, RequestId, Role, class, decode, encode,
};
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

const WAIT: Duration = Duration::from_secs(10);

/// A fake worker that executes its owner's commands, on any of its sessions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TestWorker {
    pub(crate) id: NodeId,
    runs: Arc<Mutex<Runs>>,
    /// The new owner, once the worker is notified of one.
    moved: watch::Sender<Option<NodeId>>,
    streams: TaskTracker,
}

/// The worker's state, as set by the commands that it has received.
#[derive(Default)]
struct Runs {
    tasks: Vec<TaskStatus>,
    archives: Vec<Digest>,
    starts: usize,
    wanted: WantedState,
}

/// A control node's response to an attach request.
pub(crate) enum Answer {
    Accepted(Box<Accepted>),
    Elsewhere(NodeId),
    Wait,
}

/// A worker's accepted attachment to its owner.
pub(crate) struct Owned {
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

/// Connects as a client.
pub(crate) async fn connect_client(number: u128, uri: &ClusterUri, credential: &str) -> Option<Session> {
    let link = dial(&endpoint(uri), &rig::dial()).await.ok()?;
    start(TestWorker::new(number).id, link, (Role::Client, credential), Arc::new(RefuseAll)).await
}

async fn start(id: NodeId, link: Link, (role, credential): (Role, &str), service: Arc<dyn Service>) -> Option<Session> {
    let me = Identity::new(id, role, "test", "test");
    let keyring = Keyring::new(Secret::from_bytes(rig::WORKER.as_bytes()).unwrap(), credential.to_owned());
    let authenticated = client_handshake(link, &me, &keyring).await.ok()?;
    Some(Session::start(authenticated, SessionOptions::default(), service))
}

impl TestWorker {
    pub(crate) fn new(number: u128) -> Self {
        let id = NodeId::from_u128(1 << 80 | number);
        let moved = watch::Sender::new(None);
        Self { id, runs: Arc::default(), moved, streams: TaskTracker::new() }
    }

    pub(crate) async fn connect(&self, uri: &ClusterUri, credential: &str) -> Option<Session> {
        let link = dial(&endpoint(uri), &rig::dial()).await.ok()?;
        self.start(link, credential).await
    }

    async fn start(&self, link: Link, credential: &str) -> Option<Session> {
        start(self.id, link, (Role::Worker, credential), Arc::new(self.clone())).await
    }

    /// Number of start commands received.
    pub(crate) fn starts(&self) -> usize {
        self.runs.lock().unwrap().starts
    }

    pub(crate) fn report(&self) -> Report {
        let current = self.runs.lock().unwrap();
        let state = match current.wanted {
            WantedState::Ready => NodeState::Ready,
            WantedState::Standby => NodeState::Standby,
            WantedState::Drained if current.tasks.is_empty() => NodeState::Stopped,
            WantedState::Drained => NodeState::Stopping,
        };
        Report { state, tasks: current.tasks.clone(), archives: current.archives.clone() }
    }

    /// Sends an attach request on a session.
    pub(crate) async fn attach(&self, session: &Session) -> Answer {
        let attach = Attach {
            name: format!("w{}", self.id.as_u128() & 0xff),
            boot: RequestId::from_u128(7),
            labels: "core;group=a".parse().unwrap(),
            platform: Default::default(),
            release: "test".to_owned(),
            runtimes: vec!["exec".to_owned()],
            epoch: Epoch(0),
            published: vec![],
            ephemeral: false,
            level: longshore_wire::level::FLEET,
            report: self.report(),
        };
        let reply = session.request(class::ATTACH, encode(&attach), WAIT).await;
        match reply.map(|reply| decode::<AttachReply>(&reply).unwrap()) {
            Ok(AttachReply::Accepted(accepted)) => Answer::Accepted(Box::new(accepted)),
            Ok(AttachReply::Elsewhere { owner, .. }) => Answer::Elsewhere(owner),
            Ok(AttachReply::Wait { .. }) | Err(_) => Answer::Wait,
        }
    }

    /// Attaches through the control node at `uri`, using a tunnel if another node is the owner.
    pub(crate) async fn find_owner(&self, uri: &ClusterUri, credential: &str) -> Owned {
        let deadline = Instant::now() + 3 * WAIT;
        while Instant::now() < deadline {
            let Some(session) = self.connect(uri, credential).await else { continue };
            match self.attach(&session).await {
                Answer::Accepted(accepted) => return Owned { accepted, session, outer: None },
                Answer::Elsewhere(owner) => {
                    let Ok(stream) = session.open(class::TUNNEL, encode(&owner)).await else { continue };
                    let Some(inner) = self.start(Link::tunnel(stream), credential).await else { continue };
                    if let Answer::Accepted(accepted) = self.attach(&inner).await {
                        return Owned { accepted, session: inner, outer: Some(session) };
                    }
                }
                Answer::Wait => (),
            }
        }
        panic!("the worker found no owner");
    }

    /// Waits for a notification that the worker has a new owner, and returns that owner.
    pub(crate) async fn moved(&self) -> NodeId {
        self.moved.subscribe().wait_for(Option::is_some).await.unwrap().unwrap()
    }

    fn obey(&self, command: Order) {
        let mut state = self.runs.lock().unwrap();
        match command {
            Order::Start(spec) => {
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
                });
            }
            Order::Stop { task, .. } => state.tasks.retain(|status| status.task != task),
            Order::SetState { wanted } => state.wanted = wanted,
            Order::DropArchives { digests } => state.archives.retain(|digest| !digests.contains(digest)),
        }
    }
}

impl Service for TestWorker {
    fn request(&self, session: &Session, request: Request) {
        let reply = match (request.class.as_str(), request.worker) {
            (class::ORDER, None) => {
                self.obey(decode::<OwnerOrder>(&request.body).unwrap().order);
                let session = session.clone();
                let report = encode(&self.report());
                return request.spawn(async move {
                    let _ = session.request(class::REPORT, report, WAIT).await;
                    Ok(Bytes::new())
                });
            }
            (class::LOGS, Some(_)) => {
                let lines = b"2026-01-01T00:00:00.000Z 1 stdout F a line\n".to_vec();
                Ok(encode(&LogPage { lines, ..LogPage::default() }).into())
            }
            (class::ECHO, Some(_)) => Ok(request.body.clone()),
            (class::ASK, Some(_)) => {
                let Ask { service, body, .. } = decode(&request.body).unwrap();
                let unknown = Failure::new(Code::NotFound, "no such service");
                Ok(encode(&if service == "echo" { Part::Last(body) } else { Part::Failed(unknown) }).into())
            }
            _ => Err(Failure::new(Code::NotFound, "no such class")),
        };
        request.reply(reply);
    }

    fn notify(&self, _session: &Session, head: Head<'_>, body: Bytes) {
        assert_eq!(head.class, class::MOVED);
        self.moved.send_replace(Some(decode::<Moved>(&body).unwrap().owner));
    }

    fn open(&self, _session: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        assert_eq!(head.class, class::ARCHIVE);
        let this = self.clone();
        self.streams.spawn(async move {
            let ArchiveHead { digest, size, .. } = decode(&body).unwrap();
            let mut bytes = Vec::new();
            stream.read_to_end(&mut bytes).await.unwrap();
            assert_eq!(bytes.len() as u64, size);
            this.runs.lock().unwrap().archives.push(digest);
            stream.shutdown().await.unwrap();
        });
    }
}

/// Packs and deploys a single-file app.
pub(crate) async fn deploy(node: &Node) -> Value {
    let folder = tempfile::tempdir().unwrap();
    let toml = "name = \"hello\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./run.sh\"]\n";
    std::fs::write(folder.path().join("app.toml"), toml).unwrap();
    let script = folder.path().join("run.sh");
    std::fs::write(&script, "#!/bin/sh\nexit 0\n").unwrap();
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let mut tar = Vec::new();
    longshore_archive::pack(folder.path(), &longshore_archive::PackOptions::default(), &mut tar).unwrap();
    let deployed = node.ask("PUT /v1/apps", "", &tar).await;
    assert_eq!(deployed.status, 200, "{:?}", String::from_utf8_lossy(&deployed.body));
    deployed.json()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_runs_tasks_and_serves_requests_from_its_owner() {
    let node = rig::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let Owned { accepted, session, outer } = worker.find_owner(&node.uri, "worker").await;
    assert_eq!((accepted.owner, outer.is_none()), (node.control.node_id(), true));
    node.until("/v1/nodes/w1", |worker| worker["state"] == "ready" && worker["transport"] == "tcp").await;
    assert_eq!(deploy(&node).await["version"], 1);
    let started = node.ask("POST /v1/apps/hello/flows/main", "", br#"{"instance":"hi","where":"core"}"#).await;
    assert_eq!(started.status, 201);
    let running = |instance: &Value| instance["tasks"][0]["state"] == "running";
    let instance = node.until("/v1/instances/hi", running).await;
    let task = instance["tasks"][0]["task"].as_str().unwrap().to_owned();
    let logs = node.ask(&format!("GET /v1/tasks/{task}/logs"), "", b"").await;
    assert!(String::from_utf8_lossy(&logs.body).contains("a line\n"), "{:?}", logs.body);
    requests(&node, worker.id).await;
    assert_eq!(node.ask("DELETE /v1/nodes/w1", "", b"").await.status, 409);
    assert_eq!(node.ask("POST /v1/instances/hi/stop", "", b"{}").await.status, 200);
    node.until("/v1/instances/hi", |instance| instance["tasks"].as_array().is_some_and(Vec::is_empty)).await;

    session.abort();
    assert_eq!(worker.runs.lock().unwrap().starts, 1);
    node.until("/v1/nodes/w1", |worker| worker["state"] == "not_connected").await;
    let response = node.ask("POST /v1/nodes/w1/request", "", br#"{"class":"echo"}"#).await;
    assert_eq!((response.status, response.json()["code"].as_str()), (503, Some("not_connected")));
    node.stop().await;
}

async fn requests(node: &Node, worker: NodeId) {
    let response = node.ask("POST /v1/nodes/w1/request", "", br#"{"class":"echo","body":{"a":1}}"#).await;
    let result = response.json();
    assert_eq!((&result["outcome"], &result["reply"]), (&"done".into(), &json!({"a": 1})));
    let unknown = node.ask("POST /v1/nodes/w1/request", "", br#"{"class":"none"}"#).await;
    assert_eq!(unknown.json()["code"], "not_found");
    // The body is chunked, so pick out the JSON lines.
    let line = |response: rig::Answer| {
        let text = String::from_utf8(response.body).unwrap();
        let mut lines = text.lines().filter(|line| line.starts_with('{'));
        let line: Value = serde_json::from_str(lines.next().unwrap()).unwrap();
        assert!(lines.next().is_none(), "one worker, one line: {text}");
        line
    };
    let fanout = br#"{"where":"","app":"echo","body":"hi","timeout":"5s"}"#;
    let fanout = line(node.ask("POST /v1/requests", "", fanout).await);
    assert_eq!((&fanout["reply"], &fanout["outcome"]), (&"hi".into(), &"done".into()));
    let exec = line(node.ask("POST /v1/exec", "", br#"{"nodes":["w1","w1"],"command":["true"]}"#).await);
    assert_eq!((&exec["outcome"], &exec["error"]["code"]), (&"not_done".into(), &"not_found".into()));
    for invalid in
        [r#"{"command":["true"]}"#, r#"{"nodes":["c1"],"command":["true"]}"#, r#"{"nodes":["w1"],"command":[]}"#]
    {
        assert_eq!(node.ask("POST /v1/exec", "", invalid.as_bytes()).await.status, 400, "{invalid}");
    }

    let client = connect_client(99, &node.uri, "client").await.unwrap();
    let head = Head { class: class::ECHO, worker: Some(worker), id: RequestId::from_u128(5) };
    let reply = client.request(head, &b"\x00\xff"[..], WAIT).await.unwrap();
    assert_eq!(reply[..], b"\x00\xff"[..]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_worker_stops_its_tasks_when_it_reconnects() {
    let node = rig::start("c1", &[]).await;
    let worker = TestWorker::new(1);
    let Owned { session, .. } = worker.find_owner(&node.uri, "worker").await;
    deploy(&node).await;
    node.ask("POST /v1/apps/hello/flows/main", "", br#"{"instance":"hi"}"#).await;
    let instance = node.until("/v1/instances/hi", |instance| instance["tasks"][0]["state"] == "running").await;
    let task = instance["tasks"][0]["task"].as_str().unwrap().to_owned();
    session.abort();
    node.until("/v1/nodes/w1", |worker| worker["state"] == "not_connected").await;

    let rejected = node.ask("DELETE /v1/nodes/w1", "", b"").await;
    let detail = rejected.json()["detail"].as_str().unwrap().to_owned();
    assert!(rejected.status == 409 && detail.contains(&task) && detail.contains("--force"), "{detail}");
    let removed = node.ask("DELETE /v1/nodes/w1?force=true", "", b"").await;
    assert_eq!(removed.json()["may_still_run"], json!([task]));

    let _reconnected = worker.find_owner(&node.uri, "worker").await;
    let is_running = || worker.runs.lock().unwrap().tasks.iter().any(|status| status.task.to_string() == task);
    node.until("/v1/nodes/w1", |_| !is_running()).await;
    node.stop().await;
}
