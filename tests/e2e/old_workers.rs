//! Workers of earlier releases would ignore newer keys in `app.toml`, so they get no task that uses one.

use crate::harness::apps::write;
use crate::harness::process::{Cli, WAIT_TIMEOUT, wait_for};
use crate::harness::raw_client::{connect, run};
use crate::harness::secrets::put;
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

/// One app per configuration key: its name and the TOML of its flow.
const APPS: [(&str, &str); 9] = [
    ("env", "entry = ['./run.sh']\nenv.A = 'b'"),
    ("files", "entry = ['./run.sh']\nfiles.a = 'run.sh'"),
    ("signal", "entry = ['./run.sh']\nstop.signal = 'INT'"),
    ("installed", "entry = ['/bin/true']"),
    ("template", "entry = [\"./{{ 'run' }}.sh\"]"),
    ("secret", "entry = ['./run.sh']\nsecrets = ['a']"),
    ("health", "entry = ['./run.sh']\nhealth.command = ['./run.sh']"),
    ("schedule", "entry = ['./run.sh']\nschedule.cron = '@daily'"),
    ("plain", "entry = ['./run.sh']"),
];

/// Records the apps for which it receives a start command.
#[derive(Default)]
struct StartRecorder(Mutex<BTreeSet<String>>);

impl SessionHandler for StartRecorder {
    fn request(&self, _: &Session, request: Request) {
        if let Ok(OwnerCommand { command: WorkerCommand::Start(spec), .. }) = decode(&request.body) {
            self.0.lock().unwrap().insert(spec.app);
        }
        request.reply(Ok(Bytes::new()));
    }
}

/// Attaches a fake worker with this feature level that already has all archives.
async fn attach(single: &SingleNode, level: u32, archives: &[Digest]) -> (Session, Arc<StartRecorder>) {
    let identity = Identity::new(NodeId::from_u128(level.into()), Role::Worker, "test", "0");
    let secret = Secret::from_bytes(single.secret("worker.secret").as_bytes()).unwrap();
    let link = connect(single, Transport::Tcp).await;
    let authenticated = client_handshake(link, &identity, &Keyring::new(secret, "worker".to_owned())).await.unwrap();
    let recorder = Arc::new(StartRecorder::default());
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

/// Asserts that each worker starts only the app `plain`, while its other tasks wait for an upgrade.
fn assert_only_plain_task_starts(cli: &Cli, workers: &[Arc<StartRecorder>]) {
    wait_for("each task to report why it is pending", || {
        let tasks = cli.get("/v1/tasks")?.to_string();
        let waiting = tasks.matches("upgrade this worker").count();
        if waiting == workers.len() * (APPS.len() - 1) { Ok(()) } else { Err(tasks) }
    });
    for recorder in workers {
        wait_for("the plain task", || recorder.0.lock().unwrap().get("plain").map(drop).ok_or_else(String::new));
        assert_eq!(*recorder.0.lock().unwrap(), BTreeSet::from(["plain".to_owned()]));
    }
}

#[test]
fn workers_of_earlier_releases_get_only_the_tasks_that_they_understand() {
    let single = SingleNode::start();
    let cli = single.cli();
    let archives = APPS.map(|(app, flow)| {
        let dir = single.dir.path().join(format!("app-{app}"));
        write(&dir, app, "#!/bin/sh\n");
        std::fs::write(dir.join("app.toml"), format!("name = '{app}'\n[flows.main]\n{flow}\n")).unwrap();
        let deployed = wait_for("the app", || cli.try_json(&["app", "deploy", dir.to_str().unwrap()]));
        cli.text(&["flow", "start", app, "--name", app, "--on", "all"]);
        deployed["sha256"].as_str().unwrap().parse().unwrap()
    });
    put(&cli, &["secret/a"], "value");
    run(async {
        let workers = [attach(&single, level::FLEET, &archives).await, attach(&single, level::TOPICS, &archives).await];
        let recorders = workers.each_ref().map(|(_, recorder)| Arc::clone(recorder));
        // The check blocks, and the sessions need this thread.
        tokio::task::spawn_blocking(move || assert_only_plain_task_starts(&cli, &recorders)).await.unwrap();
        let cli = single.cli();
        for change in [&["reboot"][..], &["configure", "--set", "worker.shell=true"]] {
            let (cli, arguments) = (cli.clone(), [&["node"], change, &["--all", "--wait"]].concat());
            let output = tokio::task::spawn_blocking(move || cli.run(&arguments)).await.unwrap();
            let text = String::from_utf8_lossy(&output.stderr);
            assert!(text.contains("2 not done") && text.contains("upgrade this worker"), "{text}");
        }
    });
}
