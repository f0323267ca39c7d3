//! A worker below the floor gets no task and no request, and can only be upgraded.

use crate::harness::apps::write;
use crate::harness::process::{Cli, WAIT_TIMEOUT, stderr, wait_for};
use crate::harness::raw_client::{connect, run};
use crate::harness::single::SingleNode;
use bytes::Bytes;
use longshore_transport::{
    Identity, Keyring, Request, Secret, Session, SessionHandler, SessionOptions, client_handshake,
};
use longshore_wire::task::NodeState;
use longshore_wire::worker::{Attach, OwnerCommand, Report, WorkerCommand};
use longshore_wire::{Digest, Epoch, NodeId, RequestId, Role, Transport, class, decode, encode, level};
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// Records the class of each request, and the app of each deployment.
#[derive(Default)]
struct Recorder(Mutex<BTreeSet<String>>);

impl SessionHandler for Recorder {
    fn request(&self, _: &Session, request: Request) {
        let name = match decode(&request.body) {
            Ok(OwnerCommand { command: WorkerCommand::Deploy(deployment), .. }) => deployment.spec.app,
            _ => request.class.clone(),
        };
        self.0.lock().unwrap().insert(name);
        request.reply(Ok(Bytes::new()));
    }
}

/// Attaches a fake worker with this feature level that already has all archives.
async fn attach(single: &SingleNode, level: u32, archives: &[Digest]) -> (Session, Arc<Recorder>) {
    let identity = Identity::new(NodeId::from_u128(level.into()), Role::Worker, "test", "0");
    let secret = Secret::from_bytes(single.secret("worker.secret").as_bytes()).unwrap();
    let link = connect(single, Transport::Tcp).await;
    let authenticated = client_handshake(link, &identity, &Keyring::new(secret, "worker".to_owned())).await.unwrap();
    let recorder = Arc::new(Recorder::default());
    let session = Session::start(authenticated, SessionOptions::default(), recorder.clone());
    let attach = Attach {
        name: format!("level-{level}"),
        boot: RequestId::from_u128(1),
        labels: Default::default(),
        platform: Default::default(),
        release: "0".to_owned(),
        runtimes: vec!["exec".into()],
        missing_runtimes: Vec::new(),
        epoch: Epoch(0),
        published: Vec::new(),
        ephemeral: false,
        level,
        report: Report { state: NodeState::Ready, tasks: Vec::new(), archives: archives.to_vec() },
    };
    session.request(class::ATTACH, encode(&attach), WAIT_TIMEOUT).await.unwrap();
    (session, recorder)
}

fn assert_passed_by(cli: &Cli, [old, current]: &[Arc<Recorder>; 2]) {
    wait_for("the deployment", || current.0.lock().unwrap().get("till").map(drop).ok_or_else(String::new));
    let instance = cli.json(&["flow", "show", "till"]);
    assert_eq!(instance["skipped"][0]["reason"], "outdated", "{instance}");
    wait_for("the problem", || {
        let status = String::from_utf8(cli.run(&["status"]).stdout).unwrap();
        if status.contains("level-12 keeps its tasks, but gets no changes") { Ok(()) } else { Err(status) }
    });
    for command in [&["exec", "level-12", "--", "true"][..], &["request", "level-12", "till", "1"]] {
        let refusal = stderr(&cli.run(command));
        assert!(refusal.contains("can only be upgraded"), "{command:?}: {refusal}");
    }
    let entry = cli.text(&["exec", "level-12", "--queue", "--", "true"]);
    let shown = cli.text(&["queue", "show", entry.trim()]);
    assert!(shown.contains("must be upgraded first"), "{shown}");
    assert_eq!(*old.0.lock().unwrap(), BTreeSet::new());
}

#[test]
fn a_worker_below_the_floor_is_passed_by() {
    let single = SingleNode::start();
    let cli = single.cli();
    let dir = single.dir.path().join("till");
    write(&dir, "till", "#!/bin/sh\n");
    let deployed = wait_for("the app", || cli.try_json(&["app", "deploy", dir.to_str().unwrap()]));
    let archives = [deployed["sha256"].as_str().unwrap().parse().unwrap()];
    cli.text(&["flow", "start", "till", "--name", "till", "--on", "all"]);
    run(async {
        let workers =
            [attach(&single, level::FLOOR - 1, &archives).await, attach(&single, level::FLOOR, &archives).await];
        let recorders = workers.each_ref().map(|(_, recorder)| Arc::clone(recorder));
        // The check blocks, and the sessions need this thread.
        tokio::task::spawn_blocking(move || assert_passed_by(&cli, &recorders)).await.unwrap();
    });
}
