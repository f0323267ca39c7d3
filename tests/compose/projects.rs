//! What a project may contain, and how bad input and missing tools are reported.

use crate::harness::compose::{Fleet, STACK};
use crate::harness::process::{BINARY, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, put};
use crate::harness::single::{PeerIdentity, SingleNode};
use std::fs;
use std::process::Command;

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
        // Compose 2.26 names a port that it rejects instead of quoting it, and does not know `provider`.
        let is_named = text.contains(expected)
            || (expected == "${PASSWORD}" && text.contains("ports[0]"))
            || (lines.starts_with("provider") && text.contains("property provider is not allowed"));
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
    let refused = fleet.cli.run(&["flow", "start", "stack", "--on", "one", "--when-lost", "replace"]);
    assert!(!refused.status.success() && stderr(&refused).contains("cannot fail over"), "{refused:?}");
}

#[test]
fn apply_refuses_a_project_that_would_fail_over() {
    let Some(fleet) = Fleet::start() else { return };
    fleet.write("stack", &[("compose.yaml", "services:\n  a: {image: 'box:1', command: sleep 900}\n")]);
    for (lines, is_accepted) in [
        ("on = 1", true),
        ("on = 1\nwhen_lost = 'replace'", false),
        ("on = 1\nper = 'site'\nwhen_lost = 'replace'", false),
        ("on = 1\nper = 'site'", true),
        ("on = 1\nwhen_lost = 'wait'", true),
    ] {
        let text = format!("[flows.stack]\napp = './stack'\n{lines}\n");
        let file = fleet.write(".", &[("fleet.toml", text.as_str())]).join("fleet.toml");
        let mut command = Command::new(BINARY);
        command.args(["--api", &fleet.cli.api, "apply", "--dry-run", "-f"]).arg(file);
        let output = command.envs(fleet.engine.variables()).output().unwrap();
        assert_eq!(output.status.success(), is_accepted, "{lines}: {output:?}");
        assert!(is_accepted || stderr(&output).contains("cannot fail over"), "{lines}: {output:?}");
    }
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
    // Compose 2.26 names only the line of an `env_file` that it rejects.
    let names_file = !fleet.engine.shell("docker compose version --short").starts_with("2.26.");
    let bad_line = if names_file { "db.env" } else { "line 2" };
    for (secret, reason) in [("hunter2", "service 'db' is unhealthy"), ("a\nhunter2+hunter2", bad_line)] {
        put(&fleet.cli, &["stack/db"], secret);
        fleet.cli.text(&["flow", "start", "stack"]);
        let task = fleet.wait_task(|task| task["reason"].to_string().contains(reason));
        assert!(!task.to_string().contains("hunter2"), "{task}");
        fleet.stop();
    }
}

#[test]
fn a_service_keeps_its_mount_of_the_app_socket_through_a_restart_of_the_worker() {
    let Some(mut fleet) = Fleet::start() else { return };
    fleet.engine.import("curl:1", &["curl"]);
    let project = "services: {till: {image: 'curl:1', init: true, command: sleep 900, volumes: ['${LONGSHORE_SOCKET}:/app.sock']}}";
    fleet.run(&[("compose.yaml", project)]);
    let wait_socket = |fleet: &Fleet| {
        wait_for("the app socket", || {
            let reply = fleet.exec("till", "curl -sS --unix-socket /app.sock http://app/v1/self 2>&1 || true");
            if reply.contains("worker-1") { Ok(fleet.process("till")) } else { Err(reply) }
        })
    };
    let process = wait_socket(&fleet);
    fleet.worker.kill();
    fleet.worker.start(&[]);
    assert_eq!(wait_socket(&fleet), process);
    fleet.stop();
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

#[test]
fn a_project_gets_another_subnet_if_the_first_would_hide_a_name_server() {
    let Some(mut fleet) = Fleet::start() else { return };
    let gateway = "docker network inspect -f '{{(index .IPAM.Config 0).Gateway}}'";
    let first =
        fleet.engine.shell(&format!("{gateway} $(docker network create probe); docker network rm probe >/dev/null"));
    fleet.engine.restart();
    fleet.worker.kill();
    // The worker dials an address, so it never asks this server.
    fleet.worker = fleet.worker.with_env("LONGSHORE_DNS__NAMESERVERS", &format!("{first}:53"));
    fleet.worker.start(&[]);
    fleet.run(&[("compose.yaml", "services:\n  web: {image: 'box:1', init: true, command: sleep 900}\n")]);
    let created = "docker network ls --format '{{.Name}}' | grep -vxE 'bridge|host|none'";
    let chosen = fleet.engine.shell(&format!("{gateway} $({created})"));
    assert!(chosen != first && chosen.lines().count() == 1, "{chosen}");
    fleet.stop();
}
