//! Workers that send malformed or oversized data about themselves and their tasks.

use crate::harness::process::{WAIT_TIMEOUT, memory_kib, stderr, wait_for};
use crate::harness::raw_client::{connect, run};
use crate::harness::single::SingleNode;
use bytes::Bytes;
use longshore_transport::{
    Identity, Keyring, Request, Secret, Session, SessionHandler, SessionOptions, client_handshake,
};
use longshore_wire::task::{NodeState, TaskSpec};
use longshore_wire::worker::{Attach, OwnerCommand, Report, WorkerCommand};
use longshore_wire::{Code, Digest, Epoch, Failure, NodeId, RequestId, Role, Transport, class, decode, encode};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The number of registrations, each with a 1.9 MB field. A node that retained them would exceed the growth limit.
const REGISTRATIONS: u128 = 150;
/// The limit on the growth of the control node's resident memory.
const MAX_RSS_GROWTH_KIB: u64 = 100 * 1024;

/// A fake worker's session handler, which records the task of each deployment without running it.
struct StartRecorder(mpsc::Sender<TaskSpec>);

impl SessionHandler for StartRecorder {
    fn request(&self, _: &Session, request: Request) {
        if let Ok(OwnerCommand { command: WorkerCommand::Deploy(deployment), .. }) = decode(&request.body) {
            let _ = self.0.try_send(deployment.spec);
        }
        request.reply(Ok(Bytes::new()));
    }
}

/// Opens a worker session with a node id derived from `number`. Returns it with a receiver for the tasks that the
/// worker is commanded to start.
async fn connect_worker(single: &SingleNode, number: u128) -> (Session, mpsc::Receiver<TaskSpec>) {
    let identity = Identity::new(NodeId::from_u128(0x0dd0_0000 + number), Role::Worker, "test", "0");
    let secret = Secret::from_bytes(single.secret("worker.secret").as_bytes()).unwrap();
    let link = connect(single, Transport::Tcp).await;
    let authenticated = client_handshake(link, &identity, &Keyring::new(secret, "worker".to_owned())).await.unwrap();
    let (sender, started_tasks) = mpsc::channel(16);
    (Session::start(authenticated, SessionOptions::default(), Arc::new(StartRecorder(sender))), started_tasks)
}

/// Registers a ready worker without tasks that reports `release` and claims to have `archives`.
async fn attach(session: &Session, name: &str, release: String, archives: Vec<Digest>) -> Result<(), Failure> {
    let attach = Attach {
        name: name.to_owned(),
        boot: RequestId::from_u128(1),
        labels: Default::default(),
        platform: Default::default(),
        release,
        runtimes: vec!["exec".into()],
        missing_runtimes: Vec::new(),
        epoch: Epoch(0),
        published: Vec::new(),
        ephemeral: false,
        level: longshore_wire::level::CURRENT,
        report: Report { state: NodeState::Ready, tasks: Vec::new(), archives },
    };
    session.request(class::ATTACH, encode(&attach), WAIT_TIMEOUT).await.map(drop)
}

#[test]
fn registrations_cannot_fill_a_control_node() {
    let single = SingleNode::start();
    let before = memory_kib(single.control.pid(), "VmRSS:");
    let attach_one = |number: u128, release: String| {
        run(async {
            let (session, _started_tasks) = connect_worker(&single, number).await;
            attach(&session, &format!("odd-{number}"), release, Vec::new()).await
        })
    };
    for number in 0..REGISTRATIONS {
        let rejection = attach_one(number, "x".repeat(1_900_000)).unwrap_err();
        assert_eq!(rejection.code, Code::TooLarge, "{rejection}");
    }
    let growth_kib = memory_kib(single.control.pid(), "VmRSS:").saturating_sub(before);
    println!("{REGISTRATIONS} rejected registrations: the control node grew by {growth_kib} KiB");
    assert!(growth_kib < MAX_RSS_GROWTH_KIB, "{growth_kib} KiB");

    // The number of workers is limited, and the rejection tells the operator what to do.
    single.cli().text(&["cluster", "worker-limit", "2"]);
    attach_one(1, "1".to_owned()).unwrap();
    attach_one(2, "1".to_owned()).unwrap();
    let rejection = attach_one(3, "1".to_owned()).unwrap_err().to_string();
    assert!(rejection.contains("the limit is 2") && rejection.contains("cluster worker-limit"), "{rejection}");
    single.cli().text(&["cluster", "worker-limit", "default"]);
    attach_one(3, "1".to_owned()).unwrap();
}

#[test]
fn a_malformed_task_report_is_truncated_and_sanitized() {
    let single = SingleNode::start();
    let cli = single.cli();
    let app = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/greeter");
    let deployed = cli.json(&["app", "deploy", app.to_str().unwrap()]);
    let archive: Digest = deployed["sha256"].as_str().unwrap().parse().unwrap();
    cli.text(&["flow", "start", "greeter", "--name", "greeter"]);
    let tasks = run(async {
        let (session, mut started_tasks) = connect_worker(&single, 1).await;
        attach(&session, "odd", "1".to_owned(), vec![archive]).await.unwrap();
        let spec = started_tasks.recv().await.unwrap();
        let message = "\u{1b}[2J\u{9b}2J\u{202e}宽é\n".repeat(7_000);
        let status = |task: &str| {
            json!({
                "task": task, "revision": spec.revision, "state": "failed", "restarts": u32::MAX, "exit_code": i32::MIN,
                "since_ms": u64::MAX, "message": message,
            })
        };
        let tasks = [status(spec.task.as_str()), status(""), status(&"x".repeat(70_000))];
        let report = json!({"state": "ready", "tasks": tasks, "archives": []});
        session.request(class::REPORT, encode(&report), WAIT_TIMEOUT).await.unwrap();
        // The session must stay open while waiting, because a disconnected worker's report is not shown.
        wait_for("the report to be applied", || {
            let tasks = cli.get("/v1/tasks")?;
            if tasks[0]["state"] == "failed" { Ok(tasks) } else { Err(tasks.to_string()) }
        })
    });
    assert!(tasks[0]["message"].as_str().is_some_and(|message| message.len() <= 256), "{tasks}");
    let task = tasks[0]["task"].as_str().unwrap();
    for command in [&["task", "list"][..], &["task", "show", task], &["task", "list", "-o", "json"], &["node", "list"]]
    {
        let output = cli.run(command);
        assert!(output.status.success(), "{command:?}: {}", stderr(&output));
        let text = String::from_utf8(output.stdout).unwrap();
        let is_control_char = |character: char| character != '\n' && character.is_control();
        assert!(!text.is_empty() && !text.contains(is_control_char), "{command:?} prints control characters: {text:?}");
    }
    let others = cli.json(&["node", "list"]);
    assert!(others.as_array().is_some_and(|nodes| nodes.iter().all(|node| node["name"] != Value::Null)), "{others}");
}
