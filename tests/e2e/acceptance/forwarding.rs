//! Every control node, and a worker through its proxy, returns the same responses.

use crate::harness::control_group::Fleet;
use crate::harness::http::{Answer, Connection};
use crate::harness::process::{Process, wait_for};
use crate::harness::scale::{limit, scaled, seconds};
use serde_json::Value;
use std::path::Path;
use std::time::{Duration, Instant};

/// The requests to send, in order: method, key, body.
const ASKED: [(&str, &str, &str); 10] = [
    ("GET", "same/a", ""),
    ("PUT", "same/a", "one"),
    ("GET", "same/a", ""),
    ("PUT", "same/a", "two"),
    ("PUT", "same/empty", ""),
    ("GET", "same/empty", ""),
    ("DELETE", "same/empty", ""),
    ("DELETE", "same/a", ""),
    ("DELETE", "same/a", ""),
    ("GET", "same/a", ""),
];

/// Shell functions with which a task sends the same requests. Each response is printed as one line.
const SCRIPT: &str = r#"#!/bin/sh
send() { curl -s -m 20 --unix-socket "$LONGSHORE_SOCKET" -X "$1" --data-binary "$3" -w ' %{http_code}\n' "http://app/v1/kv/$2"; }
read_key() { curl -s -m 20 --unix-socket "$LONGSHORE_SOCKET" -w ' %{http_code}\n' "http://app/v1/kv/$1"; }
"#;

/// Formats a response for comparison. The revision is masked because it differs on every write.
fn plain(status: u16, body: &str) -> String {
    let revision = body.split_once("\"revision\":").map(|(_, rest)| rest.split([',', '}']).next().unwrap().to_owned());
    let body = revision.map_or_else(|| body.to_owned(), |revision| body.replace(&revision, "N"));
    format!("{} {status}", body.trim())
}

fn asked(fleet: &Fleet, index: usize) -> Vec<String> {
    let mut api = Connection::open(fleet.api(index)).unwrap();
    let ask = |(method, key, body): &(&str, &str, &str)| {
        let Answer { status, body, .. } = api.call(method, &format!("/v1/kv/{key}"), &[], body.as_bytes()).unwrap();
        plain(status, std::str::from_utf8(&body).unwrap())
    };
    ASKED.iter().map(ask).collect()
}

/// Runs the requests in a task on a worker, and parses the responses from the task's log.
fn asked_by_a_task(fleet: &Fleet) -> Vec<String> {
    let app = fleet.dir.path().join("client");
    std::fs::create_dir(&app).unwrap();
    let lines = ASKED.iter().map(|(method, key, body)| match *method {
        "GET" => format!("read_key {key}\n"),
        _ => format!("send {method} {key} '{body}'\n"),
    });
    let script = app.join("client.sh");
    std::fs::write(&script, format!("{SCRIPT}{}", lines.collect::<String>())).unwrap();
    std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let manifest = "name = \"client\"\nruntime = \"exec\"\n[flows.main]\nentry = [\"./client.sh\"]\n";
    std::fs::write(app.join("app.toml"), manifest).unwrap();
    let cli = fleet.cli(0);
    cli.text(&["app", "deploy", app.to_str().unwrap()]);
    cli.text(&["flow", "start", "client", "--name", "client"]);
    let task = wait_for("the task", || {
        let tasks = cli.try_json(&["task", "list", "--instance", "asker"])?;
        tasks[0]["task"].as_str().map(str::to_owned).ok_or_else(|| tasks.to_string())
    });
    wait_for("the task's output", || {
        let output = cli.run(&["task", "logs", &task]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let lines: Vec<&str> = text.lines().collect();
        let answers = lines.iter().filter_map(|line| {
            let (body, status) = line.rsplit_once(' ')?;
            Some(plain(status.parse().ok()?, body))
        });
        let answers: Vec<String> = answers.collect();
        if answers.len() == ASKED.len() { Ok(answers) } else { Err(format!("{text} {output:?}")) }
    })
}

fn worker(fleet: &Fleet, folder: &Path) -> Process {
    let config = format!(
        "[node]\nname = \"worker-1\"\nroles = [\"worker\"]\ndata_dir = \"{0}/worker-1\"\n[cluster]\nname = \"test\"\n\
         discovery = [\"longshore://{1}:8140;transport=tcp\"]\n[auth]\nsecret_file = \"{0}/made/worker.secret\"\n",
        folder.display(),
        fleet.subnet.host(1),
    );
    let file = folder.join("worker-1.toml");
    std::fs::write(&file, config).unwrap();
    Process::new("worker-1", file)
}

#[test]
fn a13_every_node_returns_the_same_responses() {
    let mut fleet = Fleet::start(4, "");
    let mut worker = worker(&fleet, fleet.dir.path());
    worker.start(&[]);
    let leader = wait_for("a leader", || fleet.leader(0));
    let role = |role: &str| {
        let members = fleet.members(0).unwrap();
        let fits = |index: &usize| {
            members.iter().any(|member| member["name"] == *fleet.nodes[*index].name && member["role"] == role)
        };
        (0..4).filter(|index| *index != leader).find(fits).unwrap()
    };
    let voter = role("voter");
    let learner = role("learner");
    let answers = asked(&fleet, leader);
    println!("{answers:#?}");
    assert_eq!(asked(&fleet, voter), answers, "a voter");
    assert_eq!(asked(&fleet, learner), answers, "a learner");
    assert_eq!(asked_by_a_task(&fleet), answers, "a worker");
    // A missing key, an empty value and an error are distinguishable, and a write reports whether the key existed.
    let has = |number: usize, part: &str| assert!(answers[number].contains(part), "{}", answers[number]);
    has(0, "\"not_found\"");
    has(1, "\"created\":true");
    assert_eq!(answers[2], "one 200");
    has(3, "\"created\":false");
    assert_eq!(answers[5], " 200");
    has(6, "\"existed\":true");
    has(8, "\"existed\":false");
    assert_eq!(answers[9], answers[0]);

    for round in 0..scaled(1, 10) {
        fail_over(&mut fleet, round);
    }
}

/// Kills the leader and sends requests to the other nodes. Each response must arrive in time, and be either a success
/// or a retryable error.
fn fail_over(fleet: &mut Fleet, round: usize) {
    let leader = wait_for("a leader", || (0..4).find_map(|index| fleet.leader(index).ok()).ok_or_else(String::new));
    fleet.nodes[leader].kill();
    let others: Vec<usize> = (0..4).filter(|index| *index != leader).collect();
    let clients = others.iter().flat_map(|index| [(*index, "PUT"), (*index, "GET"), (*index, "DELETE")]);
    let clients: Vec<_> = clients
        .map(|(index, method)| {
            let api = fleet.api(index);
            std::thread::spawn(move || ask_on(&api, method, &format!("/v1/kv/failover/{index}/{method}")))
        })
        .collect();
    let mut answers = 0;
    let mut longest = Duration::ZERO;
    for client in clients {
        let (count, slowest) = client.join().unwrap();
        answers += count;
        longest = longest.max(slowest);
    }
    println!("failover {}: {answers} responses, the slowest after {:.2} s", round + 1, longest.as_secs_f64());
    assert!(longest <= limit(seconds(10)), "{longest:?}");
    fleet.nodes[leader].start(&[]);
    // The other nodes may not have noticed the restart yet, so wait for the node itself.
    wait_for("the old leader to respond", || fleet.leader(leader));
    fleet.wait_members(4);
}

/// Repeats a request until it has succeeded 20 times. Returns the number of responses and the highest latency.
fn ask_on(api: &Path, method: &str, path: &str) -> (usize, Duration) {
    let mut answers = 0;
    let mut well = 0;
    let mut slowest = Duration::ZERO;
    let begun = Instant::now();
    while well < 20 {
        assert!(begun.elapsed() < limit(seconds(20)), "{method} {path}: {well} of {answers} requests succeeded");
        let asked = Instant::now();
        let answer = crate::harness::http::call(api, method, path, b"value").unwrap();
        slowest = slowest.max(asked.elapsed());
        answers += 1;
        match answer.status {
            // 404 is a valid result of a read or a delete: the key does not exist.
            200 | 201 | 404 => well += 1,
            503 | 504 | 429 => {
                let problem: Value = answer.json().unwrap();
                assert!(problem["outcome"].is_string(), "{problem}");
            }
            _ => panic!("{method} {path}: {answer:?}"),
        }
    }
    (answers, slowest)
}
