//! Workers that send malformed or oversized data about themselves and their tasks.

use crate::harness::process::{PATIENCE, memory, stderr, wait_for};
use crate::harness::raw_client::{connect, run};
use crate::harness::single::Single;
use bytes::Bytes;
use longshore_transport::{Identity, Keyring, Request, Secret, Service, Session, SessionOptions, client_handshake};
use longshore_wire::task::{NodeState, TaskSpec};
use longshore_wire::worker::{Attach, Order, OwnerOrder, Report};
use longshore_wire::{Code, Digest, Epoch, Failure, NodeId, RequestId, Role, Transport, class, decode, encode};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The number of registrations, each with a 1.9 MB field. A node that retained them would exceed the growth limit.
const MANY: u128 = 150;
/// The limit on the growth of the control node's resident memory.
const MAY_GROW: u64 = 100 * 1024;

/// Records the task of each start command without running it.
struct Ordered(mpsc::Sender<TaskSpec>);

impl Service for Ordered {
    fn request(&self, _: &Session, request: Request) {
        if let Ok(OwnerOrder { order: Order::Start(spec), .. }) = decode(&request.body) {
            let _ = self.0.try_send(*spec);
        }
        request.reply(Ok(Bytes::new()));
    }
}

/// Opens a worker session. Returns it with a receiver for the tasks that the worker is commanded to start.
async fn worker(single: &Single, number: u128) -> (Session, mpsc::Receiver<TaskSpec>) {
    let me = Identity::new(NodeId::from_u128(0x0dd0_0000 + number), Role::Worker, "test", "0");
    let secret = Secret::from_bytes(single.secret("worker.secret").as_bytes()).unwrap();
    let link = connect(single, Transport::Tcp).await;
    let proven = client_handshake(link, &me, &Keyring::new(secret, "worker".to_owned())).await.unwrap();
    let (orders, ordered) = mpsc::channel(16);
    (Session::start(proven, SessionOptions::default(), Arc::new(Ordered(orders))), ordered)
}

async fn attach(session: &Session, name: &str, release: String, archives: Vec<Digest>) -> Result<(), Failure> {
    let attach = Attach {
        name: name.to_owned(),
        boot: RequestId::from_u128(1),
        labels: Default::default(),
        platform: Default::default(),
        release,
        runtimes: vec!["exec".to_owned()],
        epoch: Epoch(0),
        published: Vec::new(),
        ephemeral: false,
        level: longshore_wire::level::FLEET,
        report: Report { state: NodeState::Ready, tasks: Vec::new(), archives },
    };
    session.request(class::ATTACH, encode(&attach), PATIENCE).await.map(drop)
}

#[test]
fn registrations_cannot_fill_a_control_node() {
    let single = Single::start();
    let before = memory(single.control.pid(), "VmRSS:");
    let attach_one = |number: u128, release: String| {
        run(async {
            let (session, _started_tasks) = worker(&single, number).await;
            attach(&session, &format!("odd-{number}"), release, Vec::new()).await
        })
    };
    for number in 0..MANY {
        let refused = attach_one(number, "x".repeat(1_900_000)).unwrap_err();
        assert_eq!(refused.code, Code::TooLarge, "{refused}");
    }
    let grown = memory(single.control.pid(), "VmRSS:").saturating_sub(before);
    println!("{MANY} rejected registrations: the control node grew by {grown} KiB");
    assert!(grown < MAY_GROW, "{grown} KiB");

    // The number of workers is limited, and the rejection tells the operator what to do.
    single.cli().text(&["cluster", "worker-limit", "2"]);
    attach_one(1, "1".to_owned()).unwrap();
    attach_one(2, "1".to_owned()).unwrap();
    let refused = attach_one(3, "1".to_owned()).unwrap_err().to_string();
    assert!(refused.contains("the limit is 2") && refused.contains("cluster worker-limit"), "{refused}");
    single.cli().text(&["cluster", "worker-limit", "default"]);
    attach_one(3, "1".to_owned()).unwrap();
}

#[test]
fn a_malformed_task_report_is_truncated_and_sanitized() {
    let single = Single::start();
    let cli = single.cli();
    let app = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/greeter");
    let deployed = cli.json(&["app", "deploy", app.to_str().unwrap()]);
    let archive: Digest = deployed["sha256"].as_str().unwrap().parse().unwrap();
    cli.text(&["flow", "start", "greeter", "--name", "greeter"]);
    let tasks = run(async {
        let (session, mut ordered) = worker(&single, 1).await;
        attach(&session, "odd", "1".to_owned(), vec![archive]).await.unwrap();
        let spec = ordered.recv().await.unwrap();
        let message = "\u{1b}[2J\u{9b}2J\u{202e}宽é\n".repeat(7_000);
        let status = |task: &str| {
            json!({
                "task": task, "revision": spec.revision, "state": "failed", "restarts": u32::MAX, "exit_code": i32::MIN,
                "since_ms": u64::MAX, "message": message,
            })
        };
        let tasks = [status(spec.task.as_str()), status(""), status(&"x".repeat(70_000))];
        let report = json!({"state": "ready", "tasks": tasks, "archives": []});
        session.request(class::REPORT, encode(&report), PATIENCE).await.unwrap();
        // The session must stay open while waiting, because a disconnected worker's report is not shown.
        wait_for("the report to be applied", || {
            let tasks = cli.try_json(&["task", "list"])?;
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
        let steers = |letter: char| letter != '\n' && letter.is_control();
        assert!(!text.is_empty() && !text.contains(steers), "{command:?} prints control characters: {text:?}");
    }
    let others = cli.json(&["node", "list"]);
    assert!(others.as_array().is_some_and(|nodes| nodes.iter().all(|node| node["name"] != Value::Null)), "{others}");
}
