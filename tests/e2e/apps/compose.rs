//! The `compose` runtime, tested with Docker Compose and a private engine.

mod adoption;
mod availability;
mod benchmark;
mod data_from;
mod images;
mod oracle;
mod postgres;
mod versions;

use crate::harness::apps::wait_logs;
use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, Cli, Process, TaskReaper, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, put, wait_task};
use crate::harness::single::{PeerIdentity, SingleNode};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};

/// A database that counts its starts in a volume, and a server that waits for it and counts in `./data`.
const STACK: &str = r#"services:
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
struct Fleet {
    worker: Process,
    single: SingleNode,
    engine: Engine,
    cli: Cli,
}

impl Fleet {
    fn start() -> Option<Self> {
        let engine = Engine::for_compose("unshare --net")?;
        let single = SingleNode::start();
        let secret = single.dir.path().join("made/worker.secret");
        let identity = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
        let mut worker = single
            .peer("worker-1", identity, &single.wss_uri())
            .with_env("DOCKER_HOST", &engine.host)
            .with_env("LONGSHORE_WORKER__RUNTIMES", "exec,docker,compose")
            .with_env("LONGSHORE_WORKER__USERS", "root")
            .with_env("LONGSHORE_WORKER__SHELL", "true");
        worker.start(&[]);
        let cli = single.cli();
        crate::harness::process::wait_feature_level(&cli);
        Some(Self { worker, single, engine, cli })
    }

    /// Writes files into a subdirectory of the engine's directory, and returns its path.
    fn write(&self, dir: &str, files: &[(&str, &str)]) -> PathBuf {
        let dir = self.engine.dir.path().join(dir);
        for (path, content) in files {
            fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
            fs::write(dir.join(path), content).unwrap();
        }
        dir
    }

    /// Writes files of the app `stack`, and applies it. Returns whether that has succeeded, and all its output.
    fn apply(&self, files: &[(&str, &str)], options: &[&str]) -> (bool, String) {
        self.write("stack", files);
        let fleet = "[flows.stack]\napp = './stack'\nrollout = { min_ready = '1s', deadline = '90s' }\n";
        let file = self.write(".", &[("fleet.toml", fleet)]).join("fleet.toml");
        let output = self.cli.run(&[&["apply", "-f", file.to_str().unwrap()], options].concat());
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned() + &stderr(&output))
    }

    /// Runs a shell command in the container of a service.
    fn exec(&self, service: &str, line: &str) -> String {
        self.engine.shell(&format!("docker exec {} sh -c '{line}'", self.container(service)))
    }

    /// Writes files into the directory of the app `stack`, and deploys it with these options.
    fn deploy(&self, files: &[(&str, &str)], options: &[&str]) -> Output {
        let dir = self.write("stack", files);
        let mut command = Command::new(BINARY);
        command.args(["--api", &self.cli.api, "app", "deploy"]).arg(dir).args(options);
        command.env("DOCKER_HOST", &self.engine.host).output().unwrap()
    }

    fn upgrade(&self, files: &[(&str, &str)]) {
        let output = self.deploy(files, &["--upgrade", "--min-ready=1s"]);
        assert!(output.status.success(), "{output:?}");
    }

    /// Deploys the app, starts it, and returns the name of its task.
    fn run(&self, files: &[(&str, &str)]) -> String {
        let output = self.deploy(files, &[]);
        assert!(output.status.success(), "{output:?}");
        self.cli.text(&["flow", "start", "stack", "--wait"]);
        self.wait_task(|_| true)["task"].as_str().unwrap().to_owned()
    }

    fn run_stack(&self) -> String {
        let files = [(".env", "GREETING=hello"), ("web.env", "WHO=you"), ("page", "one"), ("data/starts", "")];
        self.run(&[&files[..], &[("compose.yaml", STACK)]].concat())
    }

    fn wait_task(&self, predicate: impl Fn(&Value) -> bool) -> Value {
        wait_task(&self.cli, "stack", "worker-1", predicate)
    }

    fn wait_log(&self, text: &str) -> String {
        wait_logs(&self.cli, &["stack"], text)
    }

    fn container(&self, service: &str) -> String {
        self.engine.shell(&format!("docker ps -q --filter label=com.docker.compose.service={service}"))
    }

    fn stop(&self) {
        self.cli.text(&["flow", "stop", "stack", "--wait"]);
        let networks = "docker network ls -q --filter label=com.docker.compose.project";
        let left = self.engine.shell(&format!("docker ps -aq; docker volume ls -q; {networks}"));
        assert_eq!(left, "");
    }
}

/// Asserts the success of an `apply`, and parts of its output.
#[track_caller]
fn assert_applied((has_succeeded, output): (bool, String), should_succeed: bool, parts: &[&str]) -> String {
    assert!(has_succeeded == should_succeed && parts.iter().all(|part| output.contains(part)), "{parts:?}: {output}");
    output
}

#[test]
fn a_project_keeps_its_data_through_upgrades_rollbacks_and_a_backup() {
    let Some(fleet) = Fleet::start() else { return };
    let cli = &fleet.cli;
    let task = fleet.run_stack();
    fleet.wait_log("web | hello you one rows 1 starts 1");
    assert!(!cli.text(&["task", "logs", "stack", "--service", "db"]).contains("hello"));
    assert_eq!(cli.text(&["task", "exec", &task, "--service", "web", "--", "id", "-u"]), "1000\n");
    assert!(stderr(&cli.run(&["task", "exec", &task, "--", "true"])).contains("one of db, web"));
    let usage = cli.json(&["task", "top", &task])[0].take();
    assert!(usage["processes"].as_u64() >= Some(5) && usage["memory_bytes"].as_u64() > Some(0), "{usage}");

    fleet.upgrade(&[("page", "two")]);
    fleet.wait_log("two rows 1 starts 2");
    cli.text(&["flow", "rollback", "stack", "--detach"]);
    fleet.wait_log("one rows 1 starts 3");
    assert_eq!(cli.text(&["task", "logs", "stack"]).matches("starts 1").count(), 1, "nothing is copied twice");
    fleet.stop();

    let tar = fleet.engine.dir.path().join("saved.tar");
    cli.text(&["data", "save", "stack", "worker-1", tar.to_str().unwrap()]);
    assert!(fleet.engine.shell("tar -tvf saved.tar --numeric-owner | grep volumes/rows/rows").contains(" 999/998 "));
    cli.text(&["data", "load", "stack", "worker-1", tar.to_str().unwrap()]);
    cli.text(&["flow", "start", "stack", "--wait"]);
    // Only its owner can append to this file.
    fleet.wait_log("rows 2 starts 4");
    fleet.stop();
}

#[test]
fn a_service_that_crashes_or_hangs_is_restarted_alone_and_named() {
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.run_stack();
    for (command, states) in [("pause", "paused\npaused"), ("resume", "running\nrunning")] {
        fleet.cli.text(&["flow", command, "stack"]);
        fleet.engine.wait_containers(states);
    }
    let crash =
        |service: &str| format!("kill -9 $(docker inspect -f '{{{{.State.Pid}}}}' {})", fleet.container(service));
    let db = fleet.process("db");
    fleet.engine.shell(&crash("web"));
    fleet.wait_task(|task| task["state"] == "running" && task["restarts"] == 1 && task["verdict"] == "retrying");
    fleet.wait_log("rows 1 starts 2");
    assert_eq!(fleet.process("db"), db);

    let web = fleet.process("web");
    fleet.engine.shell(&crash("db"));
    fleet.wait_log("service 'db' exited with code 137");
    let health = format!("docker inspect -f '{{{{.State.Health.Status}}}}' {}", &db[..64]);
    let rows = format!("docker exec {} wc -l /db/rows", &db[..64]);
    fleet.engine.wait_output(&rows, "2 /db/rows");
    fleet.engine.wait_output(&health, "healthy");
    fleet.engine.shell(&format!("docker exec {} touch /tmp/sick", fleet.container("db")));
    fleet.wait_task(|task| task["reason"] == "service 'db' is unhealthy");
    fleet.engine.wait_output(&rows, "3 /db/rows");
    assert_eq!(fleet.process("web"), web);

    // The containers outlive the worker and their guard, and what they print meanwhile is not lost.
    fleet.worker.kill();
    drop(TaskReaper(fleet.single.dir.path().to_owned()));
    assert_eq!(fleet.process("web"), web);
    fleet.engine.shell(&format!("docker restart {}", fleet.container("web")));
    fleet.worker.start(&[]);
    fleet.wait_task(|task| task["state"] == "starting");
    fleet.wait_log("starts 3");
    fleet.stop();
}

#[test]
fn bad_input_is_named_while_the_old_version_keeps_running() {
    let Some(fleet) = Fleet::start() else { return };
    let app =
        "runtime = 'compose'\n[flows.main]\nstop.timeout = '1s'\nsecrets = ['db']\nenv.PASSWORD = '{{ secrets.db }}'\n";
    let project = |lines: &str| {
        let service =
            "image: box:1\n    command: sleep 900\n    stop_grace_period: 1h\n    environment: ['P=${PASSWORD}']";
        format!("services:\n  a:\n    {service}\n    volumes: [./data:/data]\n  b:\n    {lines}\n")
    };
    let good = project("{image: 'box:1', command: 'true'}");
    assert!(fleet.deploy(&[("app.toml", app), ("compose.yaml", &good), ("data/seed", "1")], &[]).status.success());
    put(&fleet.cli, &["stack/db"], "hunter2:hunter2");
    fleet.run(&[]);
    let container = fleet.container("a");
    fleet.engine.shell("docker run -d --init --name other -p 8099:80 box:1 sleep 900");

    for (lines, expected) in [
        ("imagee: box:1", "imagee"),
        ("provider: {type: model}", "service 'b' has a `provider`"),
        ("image: box:1", "service 'b' has no command"),
        ("{image: 'box:1', volumes: ['../x:/x']}", "'../x' is outside the app"),
        ("{image: 'box:1', command: 'echo ${NOWHERE}'}", "not set: NOWHERE"),
        ("{image: '127.0.0.1:5000/none:1'}", "cannot get the image '127.0.0.1:5000/none:1'"),
        ("{image: 'box:1', command: sh, devices: [/dev/longshore-none]}", "no device /dev/longshore-none"),
        ("{image: 'box:1', command: sh, ports: ['8099:80']}", "port 8099 is in use by container 'other'"),
        (
            "{image: 'box:1', command: sh}\nnetworks: {default: {ipam: {config: [{subnet: 127.0.0.0/8}]}}}",
            "would hide 127.",
        ),
        ("{image: 'box:1', ports: ['${PASSWORD}:80']}", "${PASSWORD}"),
    ] {
        let output = fleet.deploy(&[("compose.yaml", &project(lines))], &["--upgrade"]);
        let text = stderr(&output) + &String::from_utf8_lossy(&output.stdout);
        // Compose 2.26 names a port that it rejects, instead of quoting it.
        let is_named = text.contains(expected) || (expected == "${PASSWORD}" && text.contains("ports[0]"));
        assert!(!output.status.success() && is_named && !text.contains("hunter2"), "{lines}: {text}");
    }
    fleet.exec("a", "echo site > /data/seed");
    let output = fleet.deploy(&[("compose.yaml", &good), ("data/seed", "2")], &["--upgrade"]);
    assert!(!output.status.success() && format!("{output:?}").contains("changed 'data/seed'"), "{output:?}");
    assert_eq!(fleet.container("a"), container);
    assert_nowhere(&fleet.single.dir.path().join("worker-1.log"), b"hunter2");

    fleet.engine.shell("docker rm -f other");
    // The service ignores SIGTERM, and its grace period is longer than the flow's.
    fleet.stop();
    fleet.cli.text(&["flow", "start", "stack", "--on", "one"]);
    wait_for("the refusal of a lease", || {
        let task = fleet.wait_task(|_| true).to_string();
        if task.contains("cannot have a lease") { Ok(()) } else { Err(task) }
    });
}

#[test]
fn a_dependency_may_crash_or_be_inactive_and_a_new_version_may_add_rendered_files() {
    let Some(fleet) = Fleet::start() else { return };
    let project = r#"services:
  api:
    image: box:1
    init: true
    restart: always
    command: sh -c 'test -e /tried || { touch /tried; exit 1; }; touch /up; exec sleep 900'
    healthcheck: {test: [CMD, test, -e, /up], interval: 300ms, retries: 20}
  db: {image: "box:1", profiles: [local]}
  web:
    image: box:1
    init: true
    command: sh -c 'echo "started$$WHO"; exec sleep 900'
    environment: ["NESTED=${LONGSHORE_APP:-${NOWHERE}}"]
    depends_on: {api: {condition: service_healthy}, db: {condition: service_started, required: false}}
"#;
    fleet.run(&[("compose.yaml", project)]);
    fleet.wait_log("web | started");

    let project = format!("{project}    env_file: ${{LONGSHORE_CONFIG}}/web.env\n");
    let app = "runtime = 'compose'\n[flows.main]\nfiles.'web.env' = 'web.env'\n";
    let files = [("app.toml", app), ("compose.yaml", &project), ("web.env", "WHO=ab$Xy9rest")];
    let refusal = stderr(&fleet.deploy(&files, &["--upgrade"]));
    assert!(refusal.contains("single quotes") && !refusal.contains("Xy9rest"), "{refusal}");
    fleet.upgrade(&[("web.env", "WHO=-{{ node.name }}")]);
    fleet.wait_log("web | started-worker-1");
    fleet.stop();
}

#[test]
fn neither_a_health_check_nor_compose_quotes_a_secret_from_a_rendered_file() {
    let Some(fleet) = Fleet::start() else { return };
    let app = "runtime = 'compose'\n[flows.main]\nsecrets = ['db']\nfiles.'db.env' = 'db.env'\n";
    let project = r#"services:
  db:
    image: box:1
    init: true
    command: sleep 900
    env_file: ${LONGSHORE_CONFIG}/db.env
    healthcheck: {test: [CMD, sh, -c, "echo refused $$PASSWORD; false"], interval: 300ms, retries: 1}
"#;
    let files = [("app.toml", app), ("compose.yaml", project), ("db.env", "PASSWORD={{ secrets.db }}")];
    assert!(fleet.deploy(&files, &[]).status.success());
    for (secret, reason) in [("hunter2", "service 'db' is unhealthy"), ("a\nhunter2+hunter2", "db.env")] {
        put(&fleet.cli, &["stack/db"], secret);
        fleet.cli.text(&["flow", "start", "stack"]);
        let task = fleet.wait_task(|task| task["reason"].to_string().contains(reason));
        assert!(!task.to_string().contains("hunter2"), "{task}");
        fleet.stop();
    }
}

#[test]
fn a_worker_and_its_doctor_say_what_it_lacks_for_compose() {
    let single = SingleNode::start();
    let (secret, bin) = (single.dir.path().join("made/worker.secret"), single.dir.path().join("bin"));
    let identity = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let socket = single.dir.path().join("none.sock").display().to_string();
    let mut worker = single
        .peer("worker-1", identity, &single.wss_uri())
        .with_env("PATH", bin.to_str().unwrap())
        .with_env("DOCKER_HOST", &format!("unix://{socket}"))
        .with_env("LONGSHORE_WORKER__RUNTIMES", "exec,compose");
    let no_engine = format!("cannot connect to a Docker engine at {socket}");
    let report = stderr(&worker.command(&["doctor"]));
    assert!(report.contains(&no_engine) && report.contains("Docker Compose is not installed"), "{report}");

    crate::harness::apps::write(&bin, "old", "#!/bin/sh\necho 1.29.2\n");
    fs::rename(bin.join("run.sh"), bin.join("docker-compose")).unwrap();
    let too_old = "Docker Compose 1.29.2 is too old; install 2.26 or later";
    assert!(stderr(&worker.command(&["doctor"])).contains(too_old));
    worker.start(&[]);
    worker.wait_log(&[&no_engine]);
    let _engine = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    worker.wait_log(&[too_old]);
}

#[test]
fn a_directory_whose_name_has_no_ascii_letter_needs_another_name_for_the_app() {
    let dir = tempfile::tempdir().unwrap();
    let app = dir.path().join("店");
    fs::create_dir(&app).unwrap();
    fs::write(app.join("compose.yaml"), STACK).unwrap();
    let error = stderr(&Command::new(BINARY).args(["app", "pack"]).arg(app).current_dir(&dir).output().unwrap());
    assert!(error.contains("店; give that a short name with ASCII letters"), "{error}");
}

#[test]
fn packing_advises_on_a_file_that_compose_reads_only_when_it_interpolates() {
    let dir = tempfile::tempdir().unwrap();
    let (app, bin) = (dir.path().join("stack"), dir.path().join("bin"));
    let compose_2 = "#!/bin/sh\ncase $* in *--no-interpolate*) echo too many colons >&2; exit 1;; *) echo {};; esac\n";
    crate::harness::apps::write(&bin, "compose", compose_2);
    fs::rename(bin.join("run.sh"), bin.join("docker-compose")).unwrap();
    fs::create_dir(&app).unwrap();
    fs::write(app.join("compose.yaml"), STACK).unwrap();
    let output = Command::new(BINARY).args(["app", "pack"]).arg(app).env("PATH", bin).current_dir(&dir).output();
    let error = stderr(&output.unwrap());
    assert!(error.contains("too many colons; this release of Compose"), "{error}");
}
