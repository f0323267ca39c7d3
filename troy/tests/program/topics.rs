//! The `cluster_topic` source and `cluster_kv`, against a mock of the worker's app socket.

use crate::harness::{FlowProcess, PASSTHROUGH, connector, main_flow, route_through};
use longshore_api::kv::REVISION;
use longshore_api::socket::TaskIdentity;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::{Arc, Mutex};
use std::thread;
use tempfile::TempDir;

const GROUP_PATH: &str = "/v1/topics/t/groups/shop";

/// A worker with the topic `t`, which has one partition. Retention has removed the records before offset 7, and 7 is
/// the only one left.
struct MockWorker {
    dir: TempDir,
    state: Arc<Mutex<MockState>>,
}

#[derive(Default)]
struct MockState {
    /// The committed offset of the group `shop`, or `None` if there is no such group.
    offset: Option<u64>,
    /// The number of the group's last seek, or 0.
    seek: u64,
    /// Whether an operator deletes the group as soon as the flow starts to read.
    deletes_group_on_read: bool,
    /// The last delivery report.
    report: Value,
    /// How many calls for keys are refused before the task has its assignment. It can then write all keys but `other`.
    unassigned_calls: u32,
    keys: HashMap<String, Value>,
    key_calls: u32,
}

impl MockWorker {
    fn start(state: MockState) -> Self {
        let worker = Self { dir: tempfile::tempdir().unwrap(), state: Arc::new(Mutex::new(state)) };
        let listener = UnixListener::bind(worker.dir.path().join("socket")).unwrap();
        let state = worker.state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                thread::spawn(move || serve(&stream, &state));
            }
        });
        worker
    }

    /// Starts a task that prints the records of the topic.
    fn start_task(&self) -> FlowProcess {
        let source = connector("t", "cluster_topic", r#"codec = "json", config = {"topic": "t"}"#);
        let flow = main_flow(&(source + &route_through("t", "p", PASSTHROUGH, "io")));
        let socket = self.dir.path().join("socket");
        let env = [("LONGSHORE_SOCKET", socket.to_str().unwrap()), ("LONGSHORE_INSTANCE", "shop")];
        FlowProcess::spawn(&["task"], &[("main.troy", &flow.replace("use tremor::pipelines;", ""))], &env)
    }

    fn wait_committed(&self, flow: &mut FlowProcess, offset: u64) {
        flow.wait(|_| (self.state.lock().unwrap().offset == Some(offset)).then_some(()));
    }
}

impl MockState {
    fn respond(&mut self, method: &str, path: &str, body: Value) -> (u16, Value) {
        self.key_calls += u32::from(path.starts_with("/v1/kv/"));
        match (method, path) {
            ("GET", "/v1/self") => (200, json!(TaskIdentity { connected: true, ..TaskIdentity::default() })),
            ("PUT", "/v1/delivery") => {
                self.report = body;
                (200, json!({}))
            }
            ("PUT", GROUP_PATH) => {
                let commit = &body["offsets"][0];
                if commit["last_seek"].as_u64().is_some_and(|seek| seek != self.seek) {
                    return problem(409, "conflict");
                }
                self.offset = commit["offset"].as_u64().or(self.offset).or(Some(7));
                (200, json!({}))
            }
            ("GET", GROUP_PATH) => {
                let Some(offset) = self.offset else { return problem(404, "not_found") };
                let seek = (self.seek > 0).then(|| json!({"number": self.seek, "offset": 7}));
                let offsets = [json!({"partition": 0, "offset": offset, "lag": 0, "seek": seek})];
                (200, json!({"name": "shop", "lag": 0, "offsets": offsets, "topic_id": 1}))
            }
            _ if path.starts_with("/v1/kv/") && self.unassigned_calls > 0 => {
                self.unassigned_calls -= 1;
                problem(403, "forbidden")
            }
            ("POST", "/v1/kv/txn") => self.transact(body["then"].as_array().unwrap()),
            ("GET", _) if let Some(key) = path.strip_prefix("/v1/kv/") => {
                let absent =
                    json!({"code": "not_found", "detail": "", "outcome": "not_done", "reason": "key_not_found"});
                self.keys.get(key.split('?').next().unwrap()).map_or((404, absent), |value| (200, value.clone()))
            }
            ("PUT", "/v1/kv/other") => problem(403, "forbidden"),
            ("PUT", _) if let Some(key) = path.strip_prefix("/v1/kv/") => {
                self.keys.insert(key.to_owned(), body);
                (200, json!({}))
            }
            ("POST", "/v1/ready") => (200, json!({})),
            _ => problem(404, "not_found"),
        }
    }

    fn transact(&mut self, ops: &[Value]) -> (u16, Value) {
        if ops.iter().any(|op| op["put"] == "other") {
            return problem(403, "forbidden");
        }
        let results = Vec::from_iter(ops.iter().map(|op| {
            if let Some(key) = op["put"].as_str() {
                self.keys.insert(key.to_owned(), op["value"].as_str().unwrap().parse().unwrap());
                return json!({"key": key, "revision": 1, "created": false});
            }
            let key = op["get"].as_str().unwrap();
            self.keys.get(key).map_or(json!({"key": key, "absent": true}), |value| {
                json!({"key": key, "value": value.to_string(), "encoding": "utf8", "revision": 1, "created_revision": 1})
            })
        }));
        (200, json!({"succeeded": true, "revision": 1, "results": results}))
    }

    /// Returns the lines of a read from the offset `from`.
    fn read(&mut self, from: u64) -> Vec<Value> {
        if std::mem::take(&mut self.deletes_group_on_read) {
            self.offset = None;
            self.seek = 0;
        }
        let mut lines = Vec::new();
        if from < 7 {
            lines.push(json!({"gap": {"partition": 0, "from": from, "to": 7, "reason": "retention"}}));
        }
        if from <= 7 {
            lines.push(json!({"partition": 0, "offset": 7, "time": "", "time_ms": 0, "value": "70"}));
        }
        lines.push(json!({"progress": {"position": "0:8", "caught_up": true, "topic_id": 1}}));
        lines
    }
}

fn problem(status: u16, code: &str) -> (u16, Value) {
    (status, json!({"code": code, "detail": code, "outcome": "not_done"}))
}

/// Serves one request.
fn serve(mut stream: &UnixStream, state: &Mutex<MockState>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body).ok()?;
    let mut words = head.first()?.split(' ');
    let method = words.next()?;
    let path = words.next()?.replace("%3A", ":");
    if let Some((_, position)) = path.split_once("from=0:") {
        let lines = state.lock().unwrap().read(position.split('&').next()?.parse().ok()?);
        write!(stream, "HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n").ok()?;
        for line in lines {
            writeln!(stream, "{line}").ok()?;
        }
        // The stream stays open until the flow closes it.
        return reader.read_to_end(&mut body).ok().map(drop);
    }
    let (status, reply) =
        state.lock().unwrap().respond(method, &path, serde_json::from_slice(&body).unwrap_or_default());
    let reply = reply.to_string();
    write!(
        stream,
        "HTTP/1.1 {status} X\r\nConnection: close\r\n{REVISION}: 1\r\nContent-Length: {}\r\n\r\n{reply}",
        reply.len()
    )
    .ok()
}

#[test]
fn records_that_expired_unread_are_reported_as_dropped_once() {
    let worker = MockWorker::start(MockState { offset: Some(2), ..MockState::default() });
    let mut flow = worker.start_task();
    assert_eq!(flow.wait_events(1), [70]);
    let report =
        flow.wait(|_| Some(worker.state.lock().unwrap().report.clone()).filter(|it| it["losses"]["dropped"] == 5));
    assert!(report["drop_cause"].to_string().contains("retention removed unread records from partition 0"), "{report}");
    // The commit passes the gap, so the next run does not count it again.
    worker.wait_committed(&mut flow, 8);
}

#[test]
fn commits_resume_after_a_group_that_an_operator_had_moved_is_deleted() {
    let state = MockState { offset: Some(7), seek: 1, deletes_group_on_read: true, ..MockState::default() };
    let worker = MockWorker::start(state);
    let mut flow = worker.start_task();
    worker.wait_committed(&mut flow, 8);
    assert_eq!(flow.events(), [70]);
    // A stream that times out is also reopened, but a busy one never does.
    assert!(!flow.read_file("log").contains("cannot read topic"), "{}", flow.read_file("log"));
}

#[test]
fn key_write_waits_for_an_assignment_but_not_for_a_right() {
    let worker = MockWorker::start(MockState { unassigned_calls: 3, ..MockState::default() });
    let put = r#"define script put script let $kv = {"put": event}; event end; create script put;
        select event from in into put; select event from put into out;"#;
    let statements = [
        connector("keys", "cluster_kv", r#"config = {"prefix": ""}"#),
        route_through("io", "commands", put, "keys"),
        route_through("keys", "replies", PASSTHROUGH, "io"),
    ];
    let socket = worker.dir.path().join("socket");
    let mut flow = FlowProcess::with_env(&[("LONGSHORE_SOCKET", socket.to_str().unwrap())], &statements);
    flow.send("\"first\"\n\"other\"\n\"last\"");
    assert_eq!(flow.wait_events(2), ["first", "last"]);
}

#[test]
fn waiting_commands_share_calls_and_keep_their_order_around_a_refused_one() {
    let worker = MockWorker::start(MockState::default());
    let ask = r#"define script ask script let $kv = event.kv; event.value end; create script ask;
        select event from in into ask; select event from ask into out;"#;
    let statements = [
        connector("keys", "cluster_kv", r#"config = {"prefix": ""}"#),
        route_through("io", "commands", ask, "keys"),
        route_through("keys", "replies", PASSTHROUGH, "io"),
    ];
    let socket = worker.dir.path().join("socket");
    let mut flow = FlowProcess::with_env(&[("LONGSHORE_SOCKET", socket.to_str().unwrap())], &statements);
    let (mut values, mut lines, mut expected) = (HashMap::new(), Vec::new(), Vec::new());
    for number in 0..4000 {
        let key = if number == 1000 { "other".to_owned() } else { format!("k{}", number % 7) };
        let is_put = number % 10 == 0 && number < 2000;
        let operation = if is_put { "put" } else { "get" };
        lines.push(json!({"kv": {operation: key}, "value": number}).to_string());
        if is_put {
            values.insert(key.clone(), number);
        }
        expected.extend((number != 1000).then(|| json!(values.get(&key))));
    }
    flow.send(&lines.join("\n"));
    assert_eq!(flow.wait_events(expected.len()), expected);
    let calls = worker.state.lock().unwrap().key_calls;
    assert!(calls < 1000, "{calls} calls");
}
