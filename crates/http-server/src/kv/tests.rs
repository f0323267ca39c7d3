//! Tests of the key-value routes over a real Unix socket.

use super::*;
use crate::{Server as HttpServer, Socket, convert_rejection};
use longshore_spawn::JoinSet;
use longshore_transport::Budget;
use longshore_wire::kv::Condition;
use serde_json::{Value, json};
use std::sync::{Arc, Mutex};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio_util::sync::CancellationToken;

/// A store that records each request and returns prepared replies.
#[derive(Clone, Default)]
struct FakeStore {
    requests: Arc<Mutex<Vec<KvRequest>>>,
    replies: Arc<Mutex<Vec<Result<KvReply, Failure>>>>,
}

impl Store for FakeStore {
    async fn request(&self, _: Option<WriteId>, request: KvRequest) -> Result<KvReply, Failure> {
        self.requests.lock().unwrap().push(request);
        self.replies.lock().unwrap().remove(0)
    }
}

/// An HTTP server on a Unix socket that serves the key-value routes from a `FakeStore`.
struct TestServer {
    store: FakeStore,
    /// The server's async task, which is aborted on drop.
    _serving: JoinSet<()>,
    dir: tempfile::TempDir,
}

impl TestServer {
    fn start() -> Self {
        let store = FakeStore::default();
        let dir = tempfile::tempdir().unwrap();
        let listener = UnixListener::bind(dir.path().join("socket")).unwrap();
        let router = routes(store.clone())
            .finish(crate::Endpoint::call)
            .layer(axum::middleware::map_response(convert_rejection));
        let mut serving = JoinSet::new();
        let server = HttpServer {
            socket: Socket::Unix(listener),
            router,
            budget: Budget::new("test", 64 * 1024 * 1024),
            max_connections: 16,
            caller_name: Some("test".to_owned()),
        };
        serving.spawn(server.serve(CancellationToken::new()));
        Self { store, _serving: serving, dir }
    }

    /// Sends one HTTP request, to which the store will return `reply`. `line` is the method and path. Returns the
    /// response head in lower case, and the body.
    async fn send(&self, reply: Result<KvReply, Failure>, line: &str, headers: &str, body: &[u8]) -> (String, String) {
        *self.store.replies.lock().unwrap() = vec![reply];
        let mut stream = UnixStream::connect(self.dir.path().join("socket")).await.unwrap();
        let length = body.len();
        let head =
            format!("{line} HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        // A server that rejects a body may close the connection before reading all of it.
        let _ = stream.write_all(body).await;
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response).await;
        let response = String::from_utf8(response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.to_lowercase(), body.to_owned())
    }

    fn last_request(&self) -> KvRequest {
        self.store.requests.lock().unwrap().pop().expect("a request reached the store")
    }
}

/// Builds an entry with fixed revisions and a fixed lease.
fn entry(key: &str, value: &[u8]) -> KvEntry {
    KvEntry { key: key.into(), value: value.into(), revision: 7, created_revision: 5, lease: Some(3) }
}

#[tokio::test]
async fn read_returns_the_value_and_its_revisions() {
    let server = TestServer::start();
    let reply = Ok(KvReply::Entry(Some(entry("a/b c", b"hello"))));
    let (head, body) = server.send(reply, "GET /v1/kv/a/b%20c?consistency=local", "", b"").await;
    assert!(head.starts_with("http/1.1 200"), "{head}");
    for header in ["revision: 7", "created-revision: 5", "lease: 3", "consistency: local"] {
        assert!(head.contains(&format!("x-longshore-{header}")), "{head}");
    }
    assert_eq!(body, "hello");
    assert_eq!(server.last_request(), KvRequest::Get { key: "a/b c".into(), consistency: Consistency::Local });

    let (head, body) = server.send(Ok(KvReply::Entry(None)), "GET /v1/kv/absent", "", b"").await;
    assert!(head.starts_with("http/1.1 404") && head.contains("application/problem+json"), "{head}");
    assert!(body.contains(r#""code":"not_found""#) && body.contains(r#""outcome":"not_done""#), "{body}");
}

#[tokio::test]
async fn list_returns_text_and_binary_values() {
    let server = TestServer::start();
    let entries = vec![entry("a", b"x"), entry("b", &[0xff])];
    let reply = Ok(KvReply::Entries { entries, more: true, revision: 9 });
    let (_, body) = server.send(reply, "GET /v1/kv?prefix=p&after=q&limit=2", "", b"").await;
    let body: Value = serde_json::from_str(&body).unwrap();
    assert_eq!((&body["more"], &body["revision"]), (&json!(true), &json!(9)));
    assert_eq!((&body["entries"][0]["value"], &body["entries"][1]["encoding"]), (&json!("x"), &json!("base64")));
    let prefix = "p".to_owned();
    let after = Some("q".to_owned());
    let expected = KvRequest::List { prefix, after, limit: 2, consistency: Consistency::Linearizable };
    assert_eq!(server.last_request(), expected);
}

#[tokio::test]
async fn write_passes_its_condition_and_lease_to_the_store() {
    let server = TestServer::start();
    for (headers, expect) in [
        ("", None),
        ("If-Match: \"5\"\r\n", Some(Condition::Revision(5))),
        ("If-None-Match: *\r\n", Some(Condition::Absent)),
    ] {
        let reply = Ok(KvReply::Written { revision: 8, created: true });
        let (head, body) = server.send(reply, "PUT /v1/kv/k?lease=3", headers, b"v").await;
        assert!(head.starts_with("http/1.1 200") && head.contains("x-longshore-revision: 8"), "{head}");
        assert!(body.contains(r#""revision":8"#), "{body}");
        let expected = KvRequest::Put { key: "k".into(), value: b"v".to_vec(), lease: Some(3), expect: expect.clone() };
        assert_eq!(server.last_request(), expected);

        let reply = Ok(KvReply::Deleted { revision: 9, existed: false });
        let (_, body) = server.send(reply, "DELETE /v1/kv/k", headers, b"").await;
        assert!(body.contains(r#""existed":false"#), "{body}");
        assert_eq!(server.last_request(), KvRequest::Delete { key: "k".into(), expect });
    }
    let timeout = Err(Failure::unknown(Code::Timeout, "late"));
    let (head, body) = server.send(timeout, "PUT /v1/kv/k", "", b"").await;
    assert!(head.starts_with("http/1.1 504") && body.contains(r#""outcome":"unknown""#), "{head} {body}");
}

#[tokio::test]
async fn invalid_request_is_rejected_before_it_reaches_the_store() {
    let server = TestServer::start();
    let large = vec![0; MAX_VALUE_BYTES + 1];
    let cases: [(&str, &str, &[u8], &str, &str); 7] = [
        ("PUT /v1/kv/k", "If-Match: x\r\n", b"", "400", "invalid"),
        ("PUT /v1/kv/k", "If-Match: 1\r\nIf-None-Match: *\r\n", b"", "400", "invalid"),
        ("PUT /v1/kv/k", "X-Longshore-Request-Id: 1\r\n", b"", "400", "invalid"),
        ("PUT /v1/kv/k?lease=soon", "", b"", "400", "invalid"),
        ("PUT /v1/kv/k", "", &large, "413", "too_large"),
        ("DELETE /v1/kv/k?lease=3", "", b"", "400", "invalid"),
        ("GET /v1/kv/k?consistency=some", "", b"", "400", "invalid"),
    ];
    for (line, headers, body, status, code) in cases {
        let (head, body) = server.send(Ok(KvReply::Entry(None)), line, headers, body).await;
        assert!(head.starts_with(&format!("http/1.1 {status}")), "{line}: {head}");
        assert!(body.contains(&format!("\"code\":\"{code}\"")), "{line}: {body}");
    }
    assert!(server.store.requests.lock().unwrap().is_empty());
}
