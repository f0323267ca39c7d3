//! A worker that runs Compose projects on a private engine.

use crate::harness::apps::wait_logs;
use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, Cli, Process, stderr, wait_for};
use crate::harness::secrets::wait_task;
use crate::harness::single::{PeerIdentity, SingleNode};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

/// A database that counts its starts in a volume, and a server that waits for it and counts in `./data`.
pub(crate) const STACK: &str = r#"services:
  db:
    image: box:1
    init: true
    command: sh -c 'echo x >> /db/rows; chown 999:998 /db/rows; exec httpd -f -p 80 -h /db'
    volumes: [rows:/db]
    healthcheck: {test: [CMD, sh, -c, "test ! -e /tmp/sick && wget -qO- http://127.0.0.1/rows"], interval: 300ms}
  web:
    image: box:1
    init: true
    restart: always
    user: "1000"
    depends_on: {db: {condition: service_healthy}}
    env_file: web.env
    command: sh -c 'echo x >> /data/starts; echo "${GREETING} $$WHO $$(cat /page) rows $$(wget -qO- db/rows | wc -l) starts $$(wc -l < /data/starts)"; exec sleep 900'
    volumes: [./data:/data, ./page:/page]
volumes:
  rows:
"#;

/// A control node, and a worker that allows Compose. The worker goes first, so that it does not see its engine stop.
pub(crate) struct Fleet {
    pub(crate) worker: Process,
    pub(crate) single: SingleNode,
    pub(crate) engine: Engine,
    pub(crate) cli: Cli,
}

pub(crate) fn start_worker(name: &str, single: &SingleNode, engine: &Engine) -> Process {
    let secret = single.dir.path().join("made/worker.secret");
    let identity = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut worker = engine
        .attach(single.peer(name, identity, &single.wss_uri()))
        .with_env("LONGSHORE_WORKER__RUNTIMES", "exec,docker,compose")
        .with_env("LONGSHORE_WORKER__USERS", "root")
        .with_env("LONGSHORE_WORKER__SHELL", "true");
    worker.start(&[]);
    worker
}

impl Fleet {
    pub(crate) fn start() -> Option<Self> {
        let engine = Engine::for_compose("unshare --net")?;
        let single = SingleNode::start();
        let worker = start_worker("worker-1", &single, &engine);
        let cli = single.cli();
        crate::harness::process::wait_feature_level(&cli);
        Some(Self { worker, single, engine, cli })
    }

    /// Adds a worker that has its own credential, and these labels from the cluster.
    pub(crate) fn join(&self, name: &str, labels: &str) -> Process {
        let token = self.cli.json(&["token", "create", name, "--scope", "join", "--label", labels]);
        let dir = self.single.dir.path().join(name);
        let mut join = Command::new(BINARY);
        join.args(["join", &self.single.wss_uri(), "--name", name, "--token", token["token"].as_str().unwrap()]);
        let joined = join.arg("--dir").arg(&dir).output().unwrap();
        assert!(joined.status.success(), "{}", stderr(&joined));
        let worker = self.engine.attach(Process::new(name, dir.join("worker.toml")));
        let mut worker = worker.with_env("LONGSHORE_WORKER__RUNTIMES", "exec,compose");
        worker.start(&[]);
        self.wait_node(name, "ready");
        worker
    }

    pub(crate) fn wait_node(&self, name: &str, state: &str) {
        wait_for(name, || {
            let node = self.cli.get(&format!("/v1/nodes/{name}"))?;
            if node["state"] == state { Ok(()) } else { Err(node.to_string()) }
        });
    }

    /// Takes the first worker, which has a shared credential, out of the fleet.
    pub(crate) fn drain_first_worker(&self) {
        self.wait_node("worker-1", "ready");
        self.cli.text(&["node", "drain", "worker-1"]);
    }

    /// Runs `app import` on the app `stack`. Returns whether that has succeeded, and all its output.
    pub(crate) fn import(&self, options: &[&str]) -> (bool, String) {
        let dir = self.engine.dir.path().join("stack");
        let output = self.cli.run(&[&["app", "import", dir.to_str().unwrap()], options].concat());
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output))
    }

    /// Writes files into a subdirectory of the engine's directory, and returns its path.
    pub(crate) fn write(&self, dir: &str, files: &[(&str, &str)]) -> PathBuf {
        let dir = self.engine.dir.path().join(dir);
        for (path, content) in files {
            fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            fs::write(dir.join(path), content).unwrap();
        }
        dir
    }

    /// Writes files of the app `stack`, and applies it. Returns whether that has succeeded, and all its output.
    pub(crate) fn apply(&self, files: &[(&str, &str)], options: &[&str]) -> (bool, String) {
        self.apply_with(&self.engine, files, options)
    }

    /// The same on a machine with the engine `packer`.
    pub(crate) fn apply_with(&self, packer: &Engine, files: &[(&str, &str)], options: &[&str]) -> (bool, String) {
        self.write("stack", files);
        let fleet = "[flows.stack]\napp = './stack'\nrollout = { min_ready = '1s', deadline = '90s' }\n";
        let file = self.write(".", &[("fleet.toml", fleet)]).join("fleet.toml");
        let mut command = Command::new(BINARY);
        command.args(["--api", &self.cli.api, "apply", "-f"]).arg(file).args(options);
        let output = command.envs(packer.variables()).output().unwrap();
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output))
    }

    /// Runs a shell command in the container of a service.
    pub(crate) fn exec(&self, service: &str, line: &str) -> String {
        self.engine.shell(&format!("docker exec {} sh -c '{line}'", self.container(service)))
    }

    /// Writes files into the directory of the app `stack`, and deploys it with these options.
    pub(crate) fn deploy(&self, files: &[(&str, &str)], options: &[&str]) -> Output {
        let dir = self.write("stack", files);
        let mut command = Command::new(BINARY);
        command.args(["--api", &self.cli.api, "app", "deploy"]).arg(dir).args(options);
        command.envs(self.engine.variables()).output().unwrap()
    }

    pub(crate) fn upgrade(&self, files: &[(&str, &str)]) {
        let output = self.deploy(files, &["--upgrade", "--min-ready=1s"]);
        assert!(output.status.success(), "{output:?}");
    }

    /// Deploys the app, starts it, and returns the name of its task.
    pub(crate) fn run(&self, files: &[(&str, &str)]) -> String {
        let output = self.deploy(files, &[]);
        assert!(output.status.success(), "{output:?}");
        self.cli.text(&["flow", "start", "stack", "--wait"]);
        self.wait_task(|_| true)["task"].as_str().unwrap().to_owned()
    }

    pub(crate) fn run_stack(&self) -> String {
        let files = [(".env", "GREETING=hello"), ("web.env", "WHO=you"), ("page", "one"), ("data/starts", "")];
        self.run(&[&files[..], &[("compose.yaml", STACK)]].concat())
    }

    pub(crate) fn wait_task(&self, predicate: impl Fn(&Value) -> bool) -> Value {
        wait_task(&self.cli, "stack", "worker-1", predicate)
    }

    pub(crate) fn wait_log(&self, text: &str) -> String {
        wait_logs(&self.cli, &["stack"], text)
    }

    pub(crate) fn container(&self, service: &str) -> String {
        self.engine.shell(&format!("docker ps -q --filter label=com.docker.compose.service={service}"))
    }

    /// Identifies the current process of a service.
    pub(crate) fn process(&self, service: &str) -> String {
        self.engine
            .shell(&format!("docker inspect -f '{{{{.Id}}}} {{{{.State.StartedAt}}}}' {}", self.container(service)))
    }

    pub(crate) fn stop(&self) {
        self.cli.text(&["flow", "stop", "stack", "--wait"]);
        let networks = "docker network ls -q --filter label=com.docker.compose.project";
        let left = self.engine.shell(&format!("docker ps -aq; docker volume ls -q; {networks}"));
        assert_eq!(left, "");
    }
}

/// Asserts the success of an `apply`, and parts of its output.
#[track_caller]
pub(crate) fn assert_applied((has_succeeded, output): (bool, String), should_succeed: bool, parts: &[&str]) -> String {
    assert!(has_succeeded == should_succeed && parts.iter().all(|part| output.contains(part)), "{parts:?}: {output}");
    output
}
