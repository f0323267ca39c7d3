//! A fake control node without a cluster. It uses real TCP, handshakes and sessions, and sends scripted responses.

use crate::testing::{accepted, eventually};
use crate::{OnStop, Options, Worker};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use longshore_spawn::TaskTracker;
use longshore_transport::{
    Admission, Backoff, Carrier, ClientTls, ClientTlsOptions, DialOptions, Head, Identity, Link, ListenOptions,
    Listener, Request, Secret, Session, SessionHandler, SessionOptions, Stream, Verifiers, make_verifier,
    server_handshake,
};
use longshore_upgrade::Upgrader;
use longshore_wire::credential::{MIN_ITERATIONS, OwnSecret, Verifier};
use longshore_wire::heartbeat::{HeartbeatReply, Leases};
use longshore_wire::kv::{KvReply, KvResponse};
use longshore_wire::worker::{Attach, AttachReply, Moved, OwnerCommand, Report, ReportReply, TaskKv, WorkerCommand};
use longshore_wire::{ClusterUri, Code, Epoch, Failure, NodeId, Role, Transport, class, decode, encode};
use std::collections::VecDeque;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

/// The secret with which the test workers authenticate.
pub(super) const SECRET: &[u8] = b"a secret of the workers";

/// How the fake node reacts to a KV request.
pub(super) enum KvAction {
    Reply(KvReply),
    /// Aborts the session instead of replying.
    AbortSession,
}

/// A control node that records what workers send it, and responds as the test has scripted.
pub(super) struct FakeControlNode {
    pub(super) node: NodeId,
    pub(super) name: String,
    port: u16,
    /// The verifier of the only secret that this node accepts.
    pub(super) verifier: Mutex<Verifier>,
    /// Scripted replies to attach requests. The last one is repeated.
    pub(super) attach_replies: Mutex<VecDeque<AttachReply>>,
    /// Scripted reactions to KV requests. Each request consumes one.
    pub(super) kv_actions: Mutex<VecDeque<KvAction>>,
    pub(super) attach_requests: Mutex<Vec<Attach>>,
    /// The leases that every heartbeat reply grants.
    pub(super) leases: OnceLock<Leases>,
    pub(super) reports: Mutex<Vec<Report>>,
    /// The key-value requests that this node has received, in order.
    pub(super) kv_requests: Mutex<Vec<TaskKv>>,
    /// The content of every download.
    pub(super) archive: Mutex<Vec<u8>>,
    pub(super) sessions: Mutex<Vec<Session>>,
    /// The node to which tunnels are connected.
    pub(super) tunnel_target: OnceLock<Arc<FakeControlNode>>,
    /// Whether this node closes new connections without a handshake.
    pub(super) is_busy: AtomicBool,
    tracker: TaskTracker,
}

impl FakeControlNode {
    /// Starts a node with the id `number`. It listens on loopback, and accepts every worker with `epoch` until the test
    /// scripts other replies.
    pub(super) async fn start(number: u128, epoch: u64) -> Arc<Self> {
        let options = ListenOptions {
            transport: Transport::Tcp,
            bind: "127.0.0.1:0".parse().unwrap(),
            path: "/".into(),
            tls: None,
            admission: Admission::default(),
        };
        let listener = Listener::bind(options).await.unwrap();
        let secret = Secret::from_bytes(SECRET).unwrap();
        let fake = Arc::new(Self {
            node: NodeId::from_u128(number),
            name: format!("c{number}"),
            port: listener.local_addr().port(),
            verifier: Mutex::new(make_verifier(&secret, "worker", Role::Worker, MIN_ITERATIONS)),
            attach_replies: Mutex::default(),
            kv_actions: Mutex::default(),
            attach_requests: Mutex::default(),
            leases: OnceLock::new(),
            reports: Mutex::default(),
            kv_requests: Mutex::default(),
            archive: Mutex::default(),
            sessions: Mutex::default(),
            tunnel_target: OnceLock::new(),
            is_busy: AtomicBool::new(false),
            tracker: TaskTracker::new(),
        });
        fake.attach_replies.lock().unwrap().push_back(fake.accept_reply(epoch));
        let server = Arc::clone(&fake);
        fake.tracker.spawn(async move {
            loop {
                let pending = listener.accept().await.unwrap();
                if server.is_busy.load(Ordering::Relaxed) {
                    continue;
                }
                let link = pending.upgrade().await.unwrap();
                let fake = Arc::clone(&server);
                server.tracker.spawn(async move { fake.serve(link).await });
            }
        });
        fake
    }

    /// Returns the attach reply that makes this node the worker's owner in `epoch`.
    pub(super) fn accept_reply(&self, epoch: u64) -> AttachReply {
        let owner = self.node;
        let owner_name = self.name.clone();
        AttachReply::Accepted(longshore_wire::worker::Accepted { owner, owner_name, ..accepted(epoch) })
    }

    /// Redirects workers to `other` at `addresses`.
    pub(super) fn redirect_to(&self, other: &Self, addresses: &[ClusterUri]) {
        let reply =
            AttachReply::Redirect { owner: other.node, name: other.name.clone(), addresses: addresses.to_vec() };
        *self.attach_replies.lock().unwrap() = [reply].into();
    }

    pub(super) fn uri(&self) -> ClusterUri {
        format!("longshore://127.0.0.1:{};transport=tcp", self.port).parse().unwrap()
    }

    /// Serves a tunneled session. The future is boxed because its type would otherwise be recursive.
    fn serve_boxed(self: Arc<Self>, link: Link) -> BoxFuture<'static, ()> {
        self.serve(link).boxed()
    }

    /// Authenticates a worker on `link`, and serves its session until it closes.
    async fn serve(self: Arc<Self>, link: Link) {
        let identity = Identity::new(self.node, Role::Control, "prod", "test");
        let _ = identity.cluster_id.set(longshore_wire::ClusterId::from_u128(77));
        let verifier = self.verifier.lock().unwrap().clone();
        let find_verifier = move |credential: &str| (credential == "worker").then(|| verifier.clone());
        let Ok(authenticated) = server_handshake(link, &identity, &find_verifier as &dyn Verifiers).await else {
            return;
        };
        let session =
            Session::start(authenticated, SessionOptions::default(), Arc::new(FakeHandler(Arc::clone(&self))));
        self.sessions.lock().unwrap().push(session.clone());
        session.closed().await;
    }

    /// The most recent session.
    pub(super) fn session(&self) -> Session {
        self.sessions.lock().unwrap().last().expect("a worker has connected").clone()
    }

    pub(super) async fn send_command(&self, epoch: u64, command: WorkerCommand) -> Result<(), Failure> {
        let request = OwnerCommand { epoch: Epoch(epoch), command, secrets: Vec::new() };
        self.session().request(class::ORDER, encode(&request), Duration::from_secs(10)).await.map(drop)
    }

    /// Notifies the worker that `to`, reachable at `addresses`, is its new owner.
    pub(super) async fn notify_moved(&self, to: &Self, addresses: &[ClusterUri]) {
        let notification = Moved { owner: to.node, name: to.name.clone(), addresses: addresses.to_vec() };
        self.session().notify(class::MOVED, encode(&notification)).await.unwrap();
    }

    /// Notifies the worker that this node is cut off, and where to look for a new owner. An empty list revokes that.
    pub(super) async fn notify_cut_off(&self, addresses: &[ClusterUri]) {
        self.session().notify(class::CUT_OFF, encode(&addresses)).await.unwrap();
    }
}

/// Handles a worker's requests and streams.
struct FakeHandler(Arc<FakeControlNode>);

impl SessionHandler for FakeHandler {
    fn request(&self, session: &Session, request: Request) {
        let fake = &self.0;
        let reply = match request.class.as_str() {
            class::ATTACH => {
                fake.attach_requests.lock().unwrap().push(decode(&request.body).unwrap());
                let mut replies = fake.attach_replies.lock().unwrap();
                let reply = if replies.len() > 1 { replies.pop_front() } else { replies.front().cloned() };
                encode(&reply.unwrap())
            }
            class::REPORT => {
                fake.reports.lock().unwrap().push(decode(&request.body).unwrap());
                encode(&ReportReply { index: 7, same_name: vec![], number: None })
            }
            class::HEARTBEAT => {
                encode(&HeartbeatReply { index: 7, leases: fake.leases.get().cloned(), ..HeartbeatReply::default() })
            }
            class::OUTBOX_REPORT => encode(&()),
            class::KV => {
                fake.kv_requests.lock().unwrap().push(decode(&request.body).unwrap());
                match fake.kv_actions.lock().unwrap().pop_front().expect("a KV action is scripted for this request") {
                    KvAction::Reply(reply) => encode(&KvResponse { index: 7, reply }),
                    KvAction::AbortSession => return session.abort(),
                }
            }
            class::OWN_SECRET => {
                let OwnSecret { verifier, .. } = decode(&request.body).unwrap();
                let verifier = session.peer().key.open(&verifier).unwrap();
                *fake.verifier.lock().unwrap() = decode(&verifier).unwrap();
                Vec::new()
            }
            other => panic!("unexpected request class '{other}'"),
        };
        request.reply(Ok(reply.into()));
    }

    fn open(&self, _: &Session, head: Head<'_>, body: Bytes, mut stream: Stream) {
        if head.class == class::FILE_GET_DELTA {
            return stream.reset(Failure::new(Code::NotFound, "no base"));
        }
        if head.class == class::FILE_GET_ZSTD {
            let compressed = zstd::encode_all(self.0.archive.lock().unwrap().as_slice(), 1).unwrap();
            self.0.tracker.spawn(async move {
                stream.send(compressed.into()).await.unwrap();
                let _ = stream.shutdown().await;
            });
            return;
        }
        if head.class == class::MEMBERS {
            self.0.tracker.spawn(async move { tokio::io::copy(&mut stream, &mut tokio::io::sink()).await });
            return;
        }
        assert_eq!(head.class, class::TUNNEL);
        let target = Arc::clone(self.0.tunnel_target.get().expect("a tunnel target is set"));
        assert_eq!(decode::<NodeId>(&body).unwrap(), target.node);
        let (mut local_end, remote_end) = tokio::io::duplex(64 * 1024);
        self.0.tracker.spawn(target.serve_boxed(Link::tunnel(remote_end)));
        self.0.tracker.spawn(async move {
            let _ = tokio::io::copy_bidirectional(&mut stream, &mut local_end).await;
        });
    }
}

/// Options for a worker that is configured with only these control nodes.
pub(super) fn worker_options(dir: &Path, control_nodes: &[&FakeControlNode]) -> Options {
    let tls = ClientTls::new(ClientTlsOptions::default()).unwrap();
    Options {
        name: "w1".into(),
        data_dir: dir.to_owned(),
        cluster: "prod".into(),
        labels: "core".parse().unwrap(),
        ephemeral: false,
        listen: Vec::new(),
        discovery: control_nodes.iter().map(|fake| fake.uri()).collect(),
        resolver: longshore_discovery::ResolverOptions::default(),
        secret: Secret::from_bytes(SECRET).unwrap(),
        credential: "worker".into(),
        dial: DialOptions::new(tls),
        users: Vec::new(),
        runtimes: vec!["exec".into()],
        exec: Vec::new(),
        forward: Vec::new(),
        shell: false,
        max_connections: 1024,
        site_listen: None,
        download_rate: None,
        outbox_bytes: 0,
        metered: false,
        journal: false,
        is_temporary: false,
        files: Vec::new(),
        session: SessionOptions::default(),
        backoff: Backoff::new(Duration::from_millis(10), Duration::from_millis(100)),
        release: "test".into(),
        upgrades: Upgrader::disabled("this is a test"),
        settings: Default::default(),
        on_stop: OnStop::StopTasks,
    }
}

/// Waits until the worker's current session is with `owner`. Returns the session's carrier.
pub(super) async fn wait_until_attached(worker: &Worker, owner: &FakeControlNode) -> Carrier {
    let session = worker.session();
    eventually(&format!("a session with {}", owner.name), || {
        let session = session.borrow();
        let peer = session.as_ref().ok()?.peer();
        (peer.node == owner.node).then_some(peer.carrier)
    })
    .await
}
