//! Event streams: a stalled reader does not delay other readers, and no event is missed.

use crate::harness::control_group::ControlGroup;
use crate::harness::follower::EventFollower;
use crate::harness::http::Connection;
use crate::harness::process::{BINARY, Cli, WAIT_TIMEOUT, wait_for};
use crate::harness::raw_client::session;
use crate::harness::scale::{is_full_run, scaled, seconds, within};
use crate::harness::single::TCP_PORT;
use longshore_transport::{
    ClientTls, ClientTlsOptions, DialOptions, Identity, Keyring, Secret, client_handshake, dial,
};
use longshore_wire::task::NodeState;
use longshore_wire::{Endpoint, NodeId, RequestId, Role, Transport, class, encode, worker};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::sync::mpsc::{Receiver, sync_channel};

/// The number of stalled readers on each node.
const STALLED_READERS: usize = 8;
/// The memory that a node may use for all stalled readers: a few batches of 256 events each, plus allocator overhead.
const MAX_RSS_GROWTH_BYTES: u64 = 64 * 1024 * 1024;

fn resident_bytes(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() * 1024
}

/// Requests the event stream and never reads from it.
fn open_stalled_reader(group: &ControlGroup, index: usize) -> UnixStream {
    let mut stream = UnixStream::connect(group.api_socket(index)).unwrap();
    stream.write_all(b"GET /v1/events HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
    stream
}

/// Attaches `workers` fake workers to the first node one at a time, and then disconnects them all.
async fn attach_and_disconnect(group: &ControlGroup, workers: usize) {
    let address = SocketAddr::new(group.subnet.host(1), TCP_PORT);
    let host = address.ip().to_string();
    let path = String::new();
    let endpoint = Endpoint { transport: Transport::Tcp, address, host, path, tls_verify: None };
    let options = DialOptions::new(ClientTls::new(ClientTlsOptions::default()).unwrap());
    let secret = std::fs::read_to_string(group.dir.path().join("made/worker.secret")).unwrap();
    let keyring = Keyring::new(Secret::from_bytes(secret.trim().as_bytes()).unwrap(), "worker".to_owned());
    let mut sessions = Vec::new();
    for number in 0..workers {
        let node = NodeId::from_u128(0x0001_0000 + number as u128);
        let identity = Identity::new(node, Role::Worker, "test", "0");
        let link = dial(&endpoint, &options).await.unwrap();
        let session = session(client_handshake(link, &identity, &keyring).await.unwrap());
        let attach = worker::Attach {
            name: format!("{number:0>120}"),
            boot: RequestId::from_u128(1),
            labels: Default::default(),
            platform: Default::default(),
            release: String::new(),
            runtimes: Vec::new(),
            missing_runtimes: Vec::new(),
            epoch: longshore_wire::Epoch(0),
            published: Vec::new(),
            ephemeral: false,
            level: longshore_wire::level::CURRENT,
            report: worker::Report { state: NodeState::Ready, tasks: Vec::new(), archives: Vec::new() },
        };
        session.request(class::ATTACH, encode(&attach), WAIT_TIMEOUT).await.unwrap();
        sessions.push(session);
    }
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn a_stalled_event_reader_does_not_delay_others() {
    let mut group = ControlGroup::start(3, "");
    let readers: Vec<UnixStream> =
        (0..3 * STALLED_READERS).map(|number| open_stalled_reader(&group, number % 3)).collect();
    let observer = EventFollower::start(&group.cli(0), &[]);
    wait_for("a snapshot", || observer.events().first().map(drop).ok_or_else(String::new));
    let before: Vec<u64> = group.nodes.iter().map(|node| resident_bytes(node.pid())).collect();

    // Generate more events than a socket buffer can hold.
    let workers = scaled(300, 2000);
    // Each attach has its own timeout. An overall timeout would only measure the machine's speed.
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(attach_and_disconnect(&group, workers));
    wait_for("a 'joined' event for every worker", || {
        let joined = observer.events().iter().filter(|event| event["event"] == "joined").count();
        if joined >= workers { Ok(()) } else { Err(format!("{joined} of {workers}")) }
    });
    for number in 0..4 {
        let joiner = group.add(&[0, 1, 2]);
        group.nodes[joiner].start(&[]);
        let joined = group.wait_joined(joiner, 0, seconds(3));
        within(seconds(3), format!("join {} is reported", number + 1), || {
            let events = observer.events();
            let found = events.iter().any(|event| event["event"] == "joined" && event["node"]["id"] == joined["id"]);
            if found { Ok(()) } else { Err(format!("{} events", events.len())) }
        });
    }
    for (node, before) in group.nodes.iter().zip(before) {
        let growth = resident_bytes(node.pid()).saturating_sub(before);
        println!("{}: {} KiB more for {STALLED_READERS} stalled readers", node.name, growth / 1024);
        assert!(growth < MAX_RSS_GROWTH_BYTES, "{}: memory grew by {growth} bytes", node.name);
    }
    if is_full_run() {
        for node in &group.nodes[..3] {
            within(seconds(60), format!("{} disconnects the stalled readers", node.name), || {
                let log = node.log();
                let disconnected =
                    log.lines().filter(|line| line.contains("disconnecting a slow event reader")).count();
                if disconnected >= STALLED_READERS {
                    Ok(())
                } else {
                    Err(format!("{disconnected} of {STALLED_READERS}"))
                }
            });
        }
    }
    drop(readers);
}

/// A running `kv watch` whose output is streamed line by line, so its size does not matter.
struct Watcher {
    child: Child,
    /// The watch events that the child has printed, one JSON value per line.
    lines: Receiver<Value>,
}

impl Watcher {
    /// Starts `longshore kv watch` against control node `index`.
    fn start(group: &ControlGroup, index: usize) -> Self {
        let mut child = Command::new(BINARY)
            .args(["kv", "watch", "w/", "-o", "json", "--timeout", "2m", "--api"])
            .arg(group.cli(index).api)
            .stdout(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .unwrap();
        let (sender, lines) = sync_channel(1024);
        let stdout = BufReader::new(child.stdout.take().unwrap());
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                if sender.send(serde_json::from_str(&line).unwrap()).is_err() {
                    break;
                }
            }
        });
        let mut first = String::new();
        BufReader::new(child.stderr.take().unwrap()).read_line(&mut first).unwrap();
        assert!(first.starts_with("watching for changes after revision"), "{first}");
        Self { child, lines }
    }

    /// Waits for the next line of output. Panics on a timeout.
    fn next(&self) -> Value {
        self.lines.recv_timeout(WAIT_TIMEOUT).expect("no output from `kv watch`")
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}

/// A change as the API reports it to the writer and to watchers: revision, key, and value (`None` for a delete).
type Change = (u64, Value, Option<Value>);

/// Writes to a small set of keys, with every fifth write a delete. Returns the changes that watchers should see.
fn write(api: &mut Connection, numbers: std::ops::Range<usize>) -> Vec<Change> {
    let change = |number: usize| {
        let key = format!("w/{}", number / 5 % 50);
        let value = format!("value {number}");
        let is_delete = number % 5 == 4;
        let method = if is_delete { "DELETE" } else { "PUT" };
        let response = api.call(method, &format!("/v1/kv/{key}"), &[], value.as_bytes());
        let response = response
            .and_then(crate::harness::http::HttpResponse::success_json)
            .unwrap_or_else(|error| panic!("change {number}: {error}"));
        let revision = response["revision"].as_u64().unwrap_or_else(|| panic!("no revision in {response}"));
        (revision, json!(key), (!is_delete).then(|| json!(value)))
    };
    numbers.map(change).collect()
}

fn parse_change(line: &Value) -> Change {
    let value = (line["event"] == "put").then(|| line["value"].clone());
    assert!(value.is_some() || line["event"] == "delete", "{line}");
    (line["revision"].as_u64().unwrap(), line["key"].clone(), value)
}

/// Returns all keys under `w/` with their values.
fn list_keys(cli: &Cli) -> BTreeMap<String, Value> {
    let list = cli.json(&["kv", "list", "w/"]);
    let entries =
        list.as_array().unwrap_or_else(|| list["entries"].as_array().expect("the listing has no entries array"));
    entries.iter().map(|entry| (entry["key"].as_str().unwrap().to_owned(), entry["value"].clone())).collect()
}

/// Replays puts and deletes onto the expected key-value map.
fn apply(keys: &mut BTreeMap<String, Value>, changes: &[Change]) {
    for (_, key, value) in changes {
        let key = key.as_str().unwrap().to_owned();
        match value {
            Some(value) => keys.insert(key, value.clone()),
            None => keys.remove(&key),
        };
    }
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn watchers_see_every_change_in_order() {
    let mut group = ControlGroup::start(3, "");
    let watchers: Vec<Watcher> = (0..3).map(|index| Watcher::start(&group, index)).collect();
    let changes = scaled(500, 10_000);
    let written = write(&mut Connection::open(group.api_socket(1)).unwrap(), 0..changes);
    for watcher in &watchers {
        let seen: Vec<Change> = written.iter().map(|_| parse_change(&watcher.next())).collect();
        assert!(seen == written, "a change is missing, duplicated or out of order");
    }

    // Restore the cluster from a snapshot that holds changes which the watchers have not seen. Only the first node is
    // restored from the file; the others receive the snapshot over Raft.
    let unseen = {
        group.nodes[2].kill();
        group.nodes[1].kill();
        group.nodes[0].kill();
        for node in &mut group.nodes[..2] {
            node.start(&[]);
        }
        wait_for("a leader", || group.leader(0));
        write(&mut Connection::open(group.api_socket(0)).unwrap(), changes..changes + 100)
    };
    let file = group.dir.path().join("saved.snap");
    group.cli(0).text(&["snapshot", "save", file.to_str().unwrap()]);
    for index in 0..3 {
        group.nodes[index].kill();
        std::fs::remove_dir_all(group.data_dir(index)).unwrap();
    }
    let dir = group.data_dir(0);
    let restore = ["snapshot", "restore", file.to_str().unwrap(), "--data", dir.to_str().unwrap()];
    assert!(Command::new(BINARY).args(restore).status().unwrap().success());
    for node in &mut group.nodes {
        node.start(&[]);
    }
    group.wait_members(3);
    let mut expected_keys = list_keys(&group.cli(0));
    let last = write(&mut Connection::open(group.api_socket(2)).unwrap(), changes + 100..changes + 200);
    apply(&mut expected_keys, &last);
    assert_eq!(expected_keys, list_keys(&group.cli(1)));
    // After a gap event, the next event must be the first change after the gap. Changes may be skipped only in a gap.
    let all: Vec<Change> = written.into_iter().chain(unseen).chain(last).collect();
    for (index, watcher) in watchers.iter().enumerate() {
        let mut next = changes;
        while next < all.len() {
            let line = watcher.next();
            if line["event"] == "gap" {
                let gap = line["revision"].as_u64().unwrap();
                next = all.iter().position(|(revision, ..)| *revision > gap).unwrap_or(all.len());
            } else {
                assert_eq!(parse_change(&line), all[next], "watcher {index}");
                next += 1;
            }
        }
    }
}
