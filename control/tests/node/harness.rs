//! Test harness that starts control nodes and sends HTTP requests to them.

use longshore_control::{ApiListen, Bootstrap, ControlNode, Listen, Options, Timers};
use longshore_transport::{Admission, ClientTls, ClientTlsOptions, DialOptions, ListenOptions, Secret, make_verifier};
use longshore_upgrade::Upgrader;
use longshore_wire::credential::MIN_ITERATIONS;
use longshore_wire::{ClusterUri, Role, Transport};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::Instant;

pub(crate) const CONTROL_SECRET: &str = "the control nodes' common secret";
/// The secret of both the `worker` and the `client` credential.
pub(crate) const WORKER_SECRET: &str = "the workers' common secret";
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A complete control node that runs in the test's process.
pub(crate) struct TestNode {
    pub(crate) control: ControlNode,
    /// The address at which workers, clients and other control nodes connect.
    pub(crate) uri: ClusterUri,
    /// Holds the API socket `api.sock` and the data directory `data`.
    pub(crate) dir: TempDir,
}

pub(crate) fn dial_options() -> DialOptions {
    DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap())
}

/// Starts a node. If `others` is empty, the node bootstraps the cluster.
pub(crate) async fn start(name: &str, others: &[ClusterUri]) -> TestNode {
    start_with_credential(name, others, Role::Control.name(), CONTROL_SECRET).await
}

/// Starts a node that has its own credential.
pub(crate) async fn start_with_credential(
    name: &str,
    others: &[ClusterUri],
    credential: &str,
    secret: &str,
) -> TestNode {
    start_with_limit(name, others, (credential, secret), 1000).await
}

/// Starts a node that accepts at most `max_sessions` worker and client sessions. `auth` is its credential name and
/// secret.
pub(crate) async fn start_with_limit(
    name: &str,
    others: &[ClusterUri],
    auth: (&str, &str),
    max_sessions: usize,
) -> TestNode {
    let dir = tempfile::tempdir().unwrap();
    let control = start_in(dir.path(), name, others, auth, max_sessions).await;
    let (transport, address) = control.listen_addresses()[0];
    let uri = format!("longshore://{address};transport={transport}").parse().unwrap();
    TestNode { control, uri, dir }
}

/// Starts a control node with its files in `dir`. `auth` is its credential name and secret.
async fn start_in(
    dir: &Path,
    name: &str,
    others: &[ClusterUri],
    auth: (&str, &str),
    max_sessions: usize,
) -> ControlNode {
    let secret = |text: &str| Secret::from_bytes(text.as_bytes()).unwrap();
    let verifier = |text, role: Role| make_verifier(&secret(text), role.name(), role, MIN_ITERATIONS);
    let verifiers = vec![
        verifier(CONTROL_SECRET, Role::Control),
        verifier(WORKER_SECRET, Role::Worker),
        verifier(WORKER_SECRET, Role::Client),
    ];
    let listen = ListenOptions {
        transport: Transport::Tcp,
        bind: "127.0.0.1:0".parse().unwrap(),
        path: "/longshore".to_owned(),
        tls: None,
        admission: Admission::default(),
    };
    let options = Options {
        node_name: name.to_owned(),
        data_dir: dir.join("data"),
        min_free_disk_bytes: 0,
        login: longshore_control::LoginProviders::default(),
        cluster: "test".to_owned(),
        bootstrap: others.is_empty().then_some(Bootstrap { verifiers, voters: 3, force: false }),
        discovery: others.to_vec(),
        resolver: longshore_discovery::ResolverOptions::default(),
        secret: secret(auth.1),
        credential: auth.0.to_owned(),
        listen: vec![Listen { options: listen, advertise: None }],
        dial: dial_options(),
        api: vec![ApiListen::Unix(dir.join("api.sock"))],
        api_tls: None,
        api_through_workers: false,
        max_sessions,
        timers: Timers::default(),
        release: "test".to_owned(),
        feature_level: None,
        snapshots: None,
        upgrades: Upgrader::disabled("this is a test"),
    };
    ControlNode::start(options).await.unwrap()
}

/// An HTTP response from a test node's API.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Response {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|_| panic!("{}\n{:?}", self.head, self.body))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }
}

impl TestNode {
    /// Sends one HTTP request over the Unix socket. `headers` holds extra header lines, each ending in CRLF.
    pub(crate) async fn request(&self, line: &str, headers: &str, body: &[u8]) -> Response {
        let mut stream = UnixStream::connect(self.dir.path().join("api.sock")).await.unwrap();
        let length = body.len();
        let message =
            format!("{line} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n{headers}\r\n");
        let sent = async {
            stream.write_all(message.as_bytes()).await?;
            stream.write_all(body).await
        };
        // A server that rejects the request early need not read the rest. The write then fails, or the read is reset
        // after the response.
        let _ = sent.await;
        let mut response = Vec::new();
        let read = tokio::time::timeout(TEST_TIMEOUT, stream.read_to_end(&mut response)).await.unwrap();
        assert!(read.is_ok() || !response.is_empty(), "{read:?}");
        let end = response.windows(4).position(|window| window == b"\r\n\r\n").unwrap();
        let body = response.split_off(end + 4);
        let head = String::from_utf8(response).unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Response { status, head, body }
    }

    pub(crate) async fn get(&self, path: &str) -> Value {
        self.request(&format!("GET {path}"), "", b"").await.json()
    }

    /// Polls `path` until the response satisfies `condition`.
    pub(crate) async fn wait_until(&self, path: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let start = Instant::now();
        loop {
            let response = self.get(path).await;
            if condition(&response) {
                return response;
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "{path} still returns {response:#}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn stop(self) {
        self.control.stop(Duration::from_secs(5)).await;
    }
}
