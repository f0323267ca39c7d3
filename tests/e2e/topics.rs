//! Topics through the command line and HTTP.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http::{Connection, call};
use crate::harness::process::{BINARY, Cli, stderr, wait_for};
use crate::harness::single::SingleNode;
use longshore_api::Client;
use longshore_api::topics::{NewRecord, RecordLine, RecordsQuery};
use serde_json::{Value, json};
use std::io::Write as _;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

const NDJSON: &str = "Content-Type: application/x-ndjson";

fn append_from_stdin(node: &SingleNode, topic: &str, input: &[u8]) -> Output {
    let mut child = Command::new(BINARY)
        .args(["topic", "append", topic, "-"])
        .env("LONGSHORE_API", format!("unix://{}", node.socket().display()))
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The command may reject the input before it has read all of it.
    let _ = child.stdin.take().unwrap().write_all(input);
    child.wait_with_output().unwrap()
}

fn read_records(cli: &Cli, arguments: &[&str]) -> Vec<Value> {
    let text = cli.text(&[&["-o", "json", "topic", "read"], arguments].concat());
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[test]
fn an_operator_appends_reads_and_manages_topics() {
    let node = SingleNode::start();
    lines_are_read_in_order(&node);
    retention_leaves_a_gap(&node);
    batches_and_transactions_apply_once(&node);
    bad_requests_store_nothing(&node);
}

fn lines_are_read_in_order(node: &SingleNode) {
    let cli = &node.cli();
    cli.text(&["topic", "create", "log", "--partitions", "3"]);
    let input: String = (0..12_000).map(|number| format!("{number}\n")).collect();
    for input in [input.as_bytes(), b"\xef\xbb\xbfa\r\n\r\n\xff\0", b"\xff\xfeb\0\r\0\n\0"] {
        let output = append_from_stdin(node, "log", input);
        assert!(output.status.success(), "{}", stderr(&output));
    }
    let truncated = append_from_stdin(node, "log", b"\xff\xfea\0\n\0b");
    assert!(!truncated.status.success() && stderr(&truncated).contains("line 2 is not UTF-16"), "{truncated:?}");
    assert!(stderr(&append_from_stdin(node, "log", &vec![b'x'; 2 << 20])).contains("line 1 is too large"));
    assert!(cli.run(&["topic", "read", "log"]).stdout == [input.as_bytes(), b"a\n\n\xff\0\nb\n"].concat());
    assert_eq!(read_records(cli, &["log", "--partition", "1", "--from", "2", "--limit", "1"])[0]["value"], "7");
    cli.text(&["topic", "commit", "log", "g", "end", "--partition", "0"]);
    assert_eq!(cli.json(&["topic", "show", "log"])["groups"][0]["lag"], 8002);
    assert_eq!(cli.run(&["topic", "create", "log", "--keep", "1"]).status.code(), Some(4));
    for (group, warns) in [("g", false), ("typo", true)] {
        let read = cli.run(&["topic", "read", "log", "--group", group, "--limit", "1"]);
        assert!(read.status.success() && stderr(&read).contains("has no group") == warns, "{read:?}");
    }
    assert!(
        stderr(&cli.run(&["topic", "update", "log", "--keep", "7", "--purge"])).contains("dropped: 11997, retained: 7")
    );
    cli.text(&["topic", "delete", "log"]);
    let again = cli.run(&["topic", "delete", "log"]);
    assert!(again.status.code() == Some(3) && !stderr(&again).contains("create"), "{again:?}");
    assert_eq!(append_from_stdin(node, "log", b"").status.code(), Some(3));
}

/// Checks that reading from an offset that retention has deleted reports a gap.
fn retention_leaves_a_gap(node: &SingleNode) {
    let cli = &node.cli();
    cli.text(&["topic", "create", "short", "--keep", "2"]);
    append_from_stdin(node, "short", b"a\nb\nc\n");
    let read = cli.run(&["topic", "read", "short", "--from", "0"]);
    assert!(read.stdout == b"b\nc\n" && stderr(&read).contains("gap in partition 0"), "{read:?}");
    cli.text(&["topic", "update", "short", "--keep", "1ms", "--purge"]);
    let gap = [json!({"gap": {"partition": 0, "from": 0, "to": 3, "reason": "retention"}})];
    wait_for("records to expire", || {
        let found = read_records(cli, &["short", "--from", "0"]);
        if found == gap { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

/// Checks that a batch or transaction that is retried with the same request id is applied only once.
fn batches_and_transactions_apply_once(node: &SingleNode) {
    let mut api = Connection::open(node.socket()).unwrap();
    api.call("PUT", "/v1/topics/t", &[], br#"{"keep": "consumed"}"#).unwrap().success_json().unwrap();
    let headers = [NDJSON, "X-Longshore-Request-Id: 01J8ZJ3V5T0000000000000000", "X-Longshore-Since: 1"];
    for _ in 0..2 {
        let response =
            api.call("POST", "/v1/topics/t/records?key=k", &headers, b"{\"value\":\"a\"}\n{\"value\":[1.10]}");
        assert_eq!(
            response.unwrap().success_json().unwrap()["ranges"],
            json!([{"partition": 0, "offset": 0, "count": 2}])
        );
    }
    let txn = br#"{"then": [{"put": "n", "value": "1"}, {"append": "t", "records": [{"value": "c"}]},
        {"commit": "t", "group": "g", "offset": 1, "expect": 0}]}"#;
    assert_eq!(api.call("POST", "/v1/kv/txn", &[], txn).unwrap().success_json().unwrap()["results"][1]["offset"], 2);
    assert_eq!(api.call("POST", "/v1/kv/txn", &[], txn).unwrap().status, 409);
    let found: Value =
        read_records(&node.cli(), &["t", "--group", "g"]).iter().map(|l| json!([l["key"], l["value"]])).collect();
    assert_eq!(found, json!([["k", "[1.10]"], [null, "c"]]));
}

fn bad_requests_store_nothing(node: &SingleNode) {
    node.cli().text(&["topic", "quota", "1KiB"]);
    let before = node.cli().json(&["topic", "show", "t"]);
    let line = "{\"value\":1}\n";
    for (method, path, body, status, text) in [
        ("POST", "t/records", format!("{line}oops"), 400, "line 2"),
        ("POST", "t/records", line.repeat(10_001), 413, "10000"),
        ("POST", "t/records", line.repeat(100), 507, "quota"),
        ("POST", "t/records", String::new(), 400, "no records"),
        ("POST", "none/records", line.into(), 404, "no topic 'none'"),
        ("POST", "events/records", line.into(), 403, "read-only"),
        ("GET", "t/records?from=4&follow=true", String::new(), 400, "in the future"),
        ("GET", "t/records?partition=1", String::new(), 400, "no partition 1"),
        ("PUT", "t/groups/g", r#"{"offsets": [{"offset": 4}]}"#.into(), 400, "in the future"),
        ("PUT", "t/retention", r#"{"keep": 0}"#.into(), 400, "must be greater than 0"),
        ("PUT", "u", r#"{"partitions": 0}"#.into(), 400, "1 to 512"),
        ("PUT", "16", String::new(), 400, "not a topic name"),
    ] {
        let mut api = Connection::open(node.socket()).unwrap();
        let response = api.call(method, &format!("/v1/topics/{path}"), &[NDJSON], body.as_bytes()).unwrap();
        let problem = response.json().unwrap();
        assert!(response.status == status && problem["detail"].as_str().unwrap().contains(text), "{path}: {problem}");
    }
    assert_eq!(call(node.socket(), "POST", "/v1/topics/t/records", &vec![0; (1 << 20) + 1]).unwrap().status, 413);
    assert_eq!(node.cli().json(&["topic", "show", "t"]), before);
}

#[tokio::test]
async fn a_streaming_reader_gets_each_record_once_when_its_node_is_killed() {
    let mut cluster = Cluster::start(0, Reachability::All);
    cluster.cli(0).text(&["topic", "create", "t", "--partitions", "4"]);
    let leader = wait_for("a leader", || cluster.leader_seen_by(0));
    let timeout = Duration::from_secs(120);
    let client =
        |index| Client::new(&format!("unix://{}", cluster.socket(index).display())).unwrap().with_timeout(timeout);
    let writer = client((leader + 1) % 3);
    let mut reader = client(leader).read_topic("t", RecordsQuery { follow: true, ..RecordsQuery::default() });
    assert!(reader.next_page().await.unwrap().unwrap().is_empty());
    let sent: Vec<_> = (0..30).map(|number| number.to_string()).collect();
    let mut received = Vec::new();
    for (round, values) in sent.chunks(10).enumerate() {
        if round == 1 {
            cluster.controls[leader].kill();
        }
        writer.append("t", &values.iter().map(NewRecord::new).collect::<Vec<_>>()).await.unwrap();
        if round == 1 {
            cluster.controls[leader].start(&[]);
        }
        let reading = async {
            while received.last() != values.last() {
                for line in reader.next_page().await.unwrap().unwrap() {
                    let RecordLine::Record(record) = line else { panic!("{line:?}") };
                    received.push(record.value);
                }
            }
        };
        tokio::time::timeout(timeout, reading).await.unwrap();
    }
    assert_eq!(received, sent);
}
