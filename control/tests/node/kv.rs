//! Tests of the key-value store over HTTP: watches, conditions, transactions, leases, request ids and limits.

use crate::harness::{self, TestNode};
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::time::Instant;

const DEFAULT_QUOTA_BYTES: u64 = 1 << 30;
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_serves_the_key_value_store() {
    let node = harness::start("c1", &[]).await;
    node.wait_until("/v1/cluster", |status| status["members"][0]["role"] == "voter").await;
    check_watches(&node).await;
    check_gaps(&node).await;
    check_conditions(&node).await;
    check_transactions(&node).await;
    check_leases(&node).await;
    check_idempotent_retries(&node).await;
    check_limits(&node).await;
    let mut watch = WatchReader::open(&node, "/v1/kv/watch", "").await;
    watch.read_until("event: start").await;
    node.control.stop(Duration::from_secs(5)).await;
    watch.wait_for_eof().await;
}

/// Reads a watch stream incrementally.
struct WatchReader {
    stream: UnixStream,
    /// Everything read so far, including the HTTP headers.
    text: String,
}

impl WatchReader {
    async fn open(node: &TestNode, path: &str, headers: &str) -> Self {
        let mut stream = UnixStream::connect(node.dir.path().join("api.sock")).await.unwrap();
        // Use HTTP/1.0, so that the body is not chunked.
        stream.write_all(format!("GET {path} HTTP/1.0\r\nhost: x\r\n{headers}\r\n").as_bytes()).await.unwrap();
        Self { stream, text: String::new() }
    }

    /// Reads until `expected` has arrived, and returns everything read so far.
    async fn read_until(&mut self, expected: &str) -> &str {
        let deadline = Instant::now() + TEST_TIMEOUT;
        while !self.text.contains(expected) {
            let mut chunk = vec![0; 1024 * 1024];
            let read = tokio::time::timeout_at(deadline, self.stream.read(&mut chunk)).await;
            let read = read.unwrap_or_else(|_| panic!("no {expected} in {:.9999}", self.text)).unwrap();
            assert!(read > 0, "ended without {expected}: {:.9999}", self.text);
            self.text.push_str(std::str::from_utf8(&chunk[..read]).unwrap());
        }
        &self.text
    }

    async fn wait_for_eof(&mut self) {
        let mut rest = Vec::new();
        tokio::time::timeout(TEST_TIMEOUT, self.stream.read_to_end(&mut rest)).await.unwrap().unwrap();
    }

    /// The name and data of each event read so far.
    fn events(&self) -> Vec<(String, Value)> {
        let (_, body) = self.text.split_once("\r\n\r\n").unwrap();
        let event = |text: &str| {
            let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).map(str::to_owned);
            let data: Value = serde_json::from_str(&field("data: ")?).unwrap();
            assert_eq!(field("id: ").unwrap(), data["revision"].to_string());
            Some((field("event: ")?, data))
        };
        body.split("\n\n").filter_map(event).collect()
    }
}

/// Writes a key, and returns the write's revision.
async fn put(node: &TestNode, key: &str, value: &[u8]) -> u64 {
    let put = node.request(&format!("PUT /v1/kv/{key}"), "", value).await;
    assert_eq!(put.status, 200, "{}", String::from_utf8_lossy(&put.body));
    put.json()["revision"].as_u64().unwrap()
}

/// Checks that watch streams report the writes and deletions under a key prefix.
async fn check_watches(node: &TestNode) {
    let first = put(node, "w/1", b"one").await;
    let mut from_now = WatchReader::open(node, "/v1/kv/watch?prefix=w/", "").await;
    assert!(from_now.read_until("event: start").await.contains("content-type: text/event-stream"));
    put(node, "other", b"x").await;
    put(node, "w/2", b"\xff").await;
    node.request("DELETE /v1/kv/w/1", "", b"").await;
    let last = put(node, "w/3", b"end").await;
    from_now.read_until("w/3").await;
    let changes_in = |watch: &WatchReader| {
        let changes = watch.events().into_iter().filter(|(name, _)| name != "start" && name != "progress");
        changes.map(|(name, data)| format!("{name} {} {}", data["key"], data["value"])).collect::<Vec<_>>()
    };
    let changes = [r#"put "w/2" "/w==""#, r#"delete "w/1" null"#, r#"put "w/3" "end""#];
    assert_eq!(changes_in(&from_now), changes);

    // Start from a revision, then resume after the last event that was received.
    let mut from_first = WatchReader::open(node, &format!("/v1/kv/watch?prefix=w/&from={first}"), "").await;
    from_first.read_until("w/3").await;
    assert_eq!(changes_in(&from_first), [&[r#"put "w/1" "one""#], &changes[..]].concat());
    let resumed = format!("last-event-id: {}\r\n", last - 1);
    let mut resumed = WatchReader::open(node, "/v1/kv/watch?prefix=w/&from=1", &resumed).await;
    resumed.read_until("w/3").await;
    assert_eq!(changes_in(&resumed), changes[2..]);
    let listed = node.get("/v1/kv?prefix=w/").await;
    assert_eq!(listed["revision"], last, "a listing returns the revision from which to watch");
    let invalid = node.request("GET /v1/kv/watch", "last-event-id: x\r\n", b"").await;
    assert_eq!((invalid.status, invalid.json()["code"].as_str()), (400, Some("invalid")));
}

/// Checks the gap event for a reader that falls behind the history, and for a revision in the future.
async fn check_gaps(node: &TestNode) {
    let mut slow = WatchReader::open(node, "/v1/kv/watch?prefix=g/", "").await;
    slow.read_until("event: start").await;
    // Write more than the history and the socket buffer can hold together.
    let value = vec![b'v'; 1024 * 1024];
    for number in 0..24 {
        put(node, &format!("g/{}", number % 2), &value).await;
    }
    slow.read_until("event: gap").await;
    let last = put(node, "g/last", b"x").await;
    slow.read_until("g/last").await;
    let events = slow.events();
    let gap = events.iter().position(|(name, _)| name == "gap").expect("a gap");
    let revision = |event: &(String, Value)| event.1["revision"].as_u64().unwrap();
    let revisions: Vec<u64> = events.iter().map(revision).collect();
    assert!(revisions.windows(2).all(|pair| pair[0] < pair[1]), "in order, each once: {revisions:?}");
    let is_contiguous = |part: &[u64]| part.windows(2).all(|pair| pair[0] + 1 == pair[1]);
    assert!(
        is_contiguous(&revisions[..gap]) && is_contiguous(&revisions[gap..]),
        "revisions are missing only at the gap: {revisions:?}"
    );
    let mut old = WatchReader::open(node, "/v1/kv/watch?prefix=g/&from=1", "").await;
    old.read_until("event: gap").await;
    assert_eq!(revision(&old.events()[1]), last);
    let mut future = WatchReader::open(node, &format!("/v1/kv/watch?from={}", last + 1000), "").await;
    future.read_until("event: gap").await;
    let next = put(node, "g/next", b"x").await;
    future.read_until("g/next").await;
    assert_eq!(future.events().iter().map(revision).collect::<Vec<_>>(), [last, last, next]);
    for key in ["g/0", "g/1"] {
        node.request(&format!("DELETE /v1/kv/{key}"), "", b"").await;
    }
}

/// Checks conditional key-value requests.
async fn check_conditions(node: &TestNode) {
    let revision = put(node, "c", b"x").await;
    let stale = node.request("DELETE /v1/kv/c", &format!("if-match: {}\r\n", revision - 1), b"").await;
    assert_eq!((stale.status, stale.json()["code"].as_str()), (409, Some("conflict")));
    let deleted = node.request("DELETE /v1/kv/c", &format!("if-match: {revision}\r\n"), b"").await;
    assert_eq!((deleted.status, &deleted.json()["existed"]), (200, &true.into()));
    assert_eq!(node.request("DELETE /v1/kv/c", &format!("if-match: {revision}\r\n"), b"").await.status, 409);
}

/// Runs a transaction, and returns the HTTP status and the response body.
async fn txn(node: &TestNode, request: Value) -> (u16, Value) {
    let response = node.request("POST /v1/kv/txn", "", request.to_string().as_bytes()).await;
    (response.status, response.json())
}

async fn check_transactions(node: &TestNode) {
    let request = json!({
        "if": [{"key": "t/a", "absent": true}],
        "then": [{"put": "t/a", "value": "1"}, {"put": "t/b", "value": "//4=", "encoding": "base64"}, {"get": "t/b"}],
        "else": [{"get": "t/a"}, {"delete": "t/b"}, {"get": "t/b"}],
    });
    let (status, done) = txn(node, request.clone()).await;
    assert_eq!((status, &done["succeeded"], &done["unmet"]), (200, &true.into(), &Value::Null), "{done}");
    assert_eq!((&done["results"][0]["created"], &done["results"][2]["value"]), (&true.into(), &"//4=".into()));
    let (status, other) = txn(node, request).await;
    assert_eq!((status, &other["succeeded"]), (200, &false.into()));
    assert!(other["unmet"].as_str().unwrap().contains("'t/a' exists"));
    assert_eq!((&other["results"][0]["value"], &other["results"][2]["absent"]), (&"1".into(), &true.into()));
    let swap =
        json!({"if": [{"key": "t/a", "value": "1"}], "then": [{"put": "t/a", "value": "2"}, {"put": "", "value": ""}]});
    let (status, rejected) = txn(node, swap).await;
    assert_eq!((status, &rejected["code"]), (400, &"invalid".into()));
    assert_eq!(node.request("GET /v1/kv/t/a", "", b"").await.body, b"1", "no part of the transaction was applied");
    let many: Vec<Value> = (0..1025).map(|number| json!({"get": number.to_string()})).collect();
    assert_eq!(txn(node, json!({"then": many})).await.0, 413);
    assert_eq!(node.request("POST /v1/kv/t/a", "", b"{}").await.status, 405);
}

/// Checks granting key-value leases and attaching keys to them.
async fn check_leases(node: &TestNode) {
    assert_eq!(node.request("POST /v1/leases", "", br#"{"ttl_ms":999}"#).await.status, 400);
    let grant = async |ttl: u64| {
        let granted = node.request("POST /v1/leases", "", json!({"ttl_ms": ttl}).to_string().as_bytes()).await;
        assert_eq!(granted.status, 201);
        granted.json()["lease"].as_u64().unwrap()
    };
    let short = grant(1000).await;
    let long = grant(3_600_000).await;
    assert_eq!(node.request("PUT /v1/kv/l/x?lease=99999999", "", b"x").await.status, 404);
    assert_eq!(node.request(&format!("PUT /v1/kv/l/short?lease={short}"), "", b"x").await.status, 200);
    let mut watch = WatchReader::open(node, "/v1/kv/watch?prefix=l/", "").await;
    watch.read_until("event: start").await;
    let held = node.request(&format!("PUT /v1/kv/l/long?lease={long}"), "if-none-match: *\r\n", b"x").await;
    assert_eq!(held.status, 200);
    assert_eq!(node.request("GET /v1/kv/l/long", "", b"").await.header("x-longshore-lease"), Some(&*long.to_string()));
    assert_eq!(node.get(&format!("/v1/leases/{long}")).await["keys"], json!(["l/long"]));
    assert_eq!(node.request(&format!("POST /v1/leases/{long}/keep"), "", b"").await.json()["ttl_ms"], 3_600_000);

    // The short lease is not renewed, so it expires.
    watch.read_until("event: delete").await;
    node.wait_until("/v1/leases", |leases| leases.as_array().unwrap().len() == 1).await;
    assert_eq!(node.request("GET /v1/kv/l/short", "", b"").await.status, 404);
    assert_eq!(node.request(&format!("POST /v1/leases/{short}/keep"), "", b"").await.status, 404);
    let (_, deleted) = watch.events().into_iter().find(|(name, _)| name == "delete").unwrap();
    assert_eq!((&deleted["key"], &deleted["lease"]), (&"l/short".into(), &short.into()));
    assert_eq!(node.get("/v1/leases").await[0]["renewals"], 1);
    let revoked = node.request(&format!("DELETE /v1/leases/{long}"), "", b"").await;
    assert_eq!((revoked.status, &revoked.json()["keys"]), (200, &1.into()));
    assert_eq!(node.request("GET /v1/kv/l/long", "", b"").await.status, 404);
}

/// Checks that a write that is retried with the same request id gets the original response.
async fn check_idempotent_retries(node: &TestNode) {
    /// An HTTP header line with a fixed request id, which makes repeated requests count as retries.
    const ID: &str = "x-longshore-request-id: 7ZZZZZZZZZ0000000000000001\r\n";
    let since = async || {
        let index = node.request("GET /livez", "", b"").await;
        format!("x-longshore-since: {}\r\n", index.header("x-longshore-index").expect("every response has an index"))
    };
    let id_headers = format!("{ID}{}", since().await);
    let first = node.request("PUT /v1/kv/r", &id_headers, b"1").await.json();
    put(node, "r", b"2").await;
    assert_eq!(
        node.request("PUT /v1/kv/r", &id_headers, b"1").await.json(),
        first,
        "a retry gets the original response"
    );
    let other = node.request("POST /v1/leases", &id_headers, br#"{"ttl_ms":1000}"#).await;
    assert_eq!((other.status, other.json()["code"].as_str()), (409, Some("conflict")), "the id of another request");
    for invalid in [since().await.as_str(), "x-longshore-request-id: 1\r\nx-longshore-since: 1\r\n"] {
        assert_eq!(node.request("PUT /v1/kv/r", invalid, b"").await.status, 400, "{invalid}");
    }

    let retain_outcomes = async |outcomes: u32| {
        let body = json!({"outcomes": outcomes}).to_string();
        assert_eq!(node.request("PUT /v1/cluster/limits", "", body.as_bytes()).await.status, 200);
    };
    retain_outcomes(8).await;
    for _ in 0..20 {
        put(node, "r", b"2").await;
    }
    let late = node.request("PUT /v1/kv/r", &id_headers, b"1").await;
    assert_eq!(
        (late.status, &late.json()["code"], &late.json()["outcome"]),
        (410, &json!("forgotten"), &json!("unknown"))
    );
    assert_eq!(node.request("GET /v1/kv/r", "", b"").await.body, b"2");
    retain_outcomes(300_000).await;
}

/// Checks the storage quota and the write rate limit.
async fn check_limits(node: &TestNode) {
    let set = async |limits: Value| node.request("PUT /v1/cluster/limits", "", limits.to_string().as_bytes()).await;
    assert_eq!(set(json!({"quota": 1})).await.status, 400);
    let small = 3 * 1024 * 1024;
    assert_eq!(set(json!({"quota": small})).await.json()["quota"], small);
    let value = vec![0; 1024 * 1024];
    let mut rejected = None;
    for number in 0..4 {
        let response = node.request(&format!("PUT /v1/kv/full/{number}"), "", &value).await;
        if response.status != 200 {
            rejected = Some(response.json());
        }
    }
    let rejected = rejected.expect("three values of the maximum size plus their keys exceed the quota");
    assert_eq!(rejected["code"], "too_large");
    assert!(rejected["detail"].as_str().unwrap().contains("the quota is 3145728"), "{rejected}");
    assert_eq!(set(json!({"quota": null})).await.json()["quota"], DEFAULT_QUOTA_BYTES);

    assert_eq!(set(json!({"write_limit": 1})).await.json()["write_limit"], 1);
    let mut throttled = Vec::new();
    for _ in 0..5 {
        throttled.push(node.request("PUT /v1/kv/throttled", "", b"").await);
    }
    let busy =
        throttled.iter().find(|response| response.status == 503).expect("five writes take less than four seconds");
    assert_eq!((busy.header("retry-after"), &busy.json()["code"]), (Some("1"), &"busy".into()));
    assert_eq!(node.request("GET /v1/kv/throttled", "", b"").await.status, 200, "reads are not throttled");
    assert_eq!(set(json!({"write_limit": null})).await.json()["write_limit"], Value::Null);
    for _ in 0..5 {
        put(node, "throttled", b"").await;
    }
}
