//! The `docker` runtime, tested against a private Docker engine that does not touch the machine's network.

pub(crate) mod registry;

use crate::harness::apps::{example, wait_key, wait_logs, write};
use crate::harness::engine::Engine;
use crate::harness::process::{BINARY, Cli, Process, wait_for};
use crate::harness::scale::record_time;
use crate::harness::shell;
use crate::harness::single::{PeerIdentity, SingleNode};
use longshore_testkit::has_executables;
use longshore_wire::worker::LEASE_WAIT_MS;
use rustix::process::Signal;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

/// Starts a Docker engine, a control node with the `container` example deployed, and a worker.
fn start() -> Option<(Engine, SingleNode, Process)> {
    let engine = Engine::start()?;
    let single = SingleNode::start();
    let secret = single.dir.path().join("made/worker.secret");
    let identity = PeerIdentity { role: "worker", credential: "worker", secret: &secret, cluster: "test" };
    let mut worker =
        engine.attach(single.peer("worker-1", identity, &single.wss_uri())).with_env("LONGSHORE_WORKER__SHELL", "true");
    worker.start(&[]);
    let example = example("container");
    let api = single.cli().api;
    engine.shell(&format!("cp -r '{example}' app; rm -f app/image.tar; '{BINARY}' --api {api} app deploy app"));
    Some((engine, single, worker))
}

/// Waits until the `container` app's start counter for `worker-1` equals `number`.
fn wait_start(cli: &Cli, number: &str) {
    wait_key(cli, "apps/container/starts/worker-1", number);
}

#[test]
fn a_container_supports_the_full_task_lifecycle() {
    let Some((engine, single, mut worker)) = start() else { return };
    let cli = single.cli();
    engine.shell(
        "mkdir -p with/etc; printf root:x:0:0::/:/bin/sh >with/etc/passwd; id=$(docker create longshore-example:1 sh)
        docker cp with/etc $id:/; docker commit -c 'VOLUME /state' $id longshore-example:2; docker rm $id",
    );
    run_named_images(&single);
    engine.shell("docker rmi longshore-example:2 longshore-example:1");
    cli.text(&["flow", "start", "container", "--name", "container", "--wait"]);
    wait_start(&cli, "1");
    assert_eq!(engine.shell("docker images -q longshore-example"), "", "an app must not be able to tag images");
    let limits = engine.shell("docker inspect -f '{{.HostConfig.Memory}} {{.HostConfig.CpuQuota}}' $(docker ps -q)");
    assert_eq!(limits, "67108864 50000");
    let open_files = "grep 'open files' /proc/$(docker inspect -f '{{.State.Pid}}' $(docker ps -q))/limits | xargs";
    assert_eq!(engine.shell(open_files), "Max open files 256 256 files");

    // The container outlives its worker, and reaches the restarted worker's app socket.
    worker.kill();
    cli.text(&["kv", "delete", "apps/container/starts/worker-1"]);
    worker.start(&[]);
    wait_start(&cli, "1");
    let tasks = cli.json(&["task", "list", "--instance", "container"]);
    let task = tasks[0]["task"].as_str().unwrap();
    cli.text(&["task", "restart", task]);
    wait_start(&cli, "2");
    let usage = wait_for("the container's usage", || cli.try_json(&["task", "top", task]))[0].take();
    assert!(usage["memory_bytes"].as_u64() > Some(0) && usage["memory_limit_bytes"] == 64 << 20, "{usage}");
    let init = engine.shell("docker inspect -f '{{.State.Pid}}' $(docker ps -q)");
    let process_status = fs::read_to_string(format!("/proc/{}/status", usage["pid"])).unwrap();
    assert!(process_status.contains(&format!("PPid:\t{init}\n")), "the pid must be the app's: {process_status}");

    // The container does not outlive its guard.
    worker.kill();
    let status = fs::read(single.dir.path().join("worker-1/tasks").join(task).join("guard.json")).unwrap();
    let status: serde_json::Value = serde_json::from_slice(&status).unwrap();
    engine.shell(&format!("kill -9 {}", status["guard"]["pid"]));
    engine.wait_containers("");
    worker.start(&[]);
    wait_start(&cli, "3");

    for (command, state) in [("pause", "paused"), ("resume", "running"), ("pause", "paused"), ("stop", "")] {
        cli.text(&["flow", command, "container"]);
        engine.wait_containers(state);
    }
    wait_logs(&cli, &[task, "--run", "3"], "start 3 in a container on worker-1\n");
    wait_logs(&cli, &[task, "--run", "3"], "goodbye\n");
    for app in ["container", "probe"] {
        wait_for("the app's removal", || cli.try_json(&["app", "remove", app]));
    }
    engine.wait_output("docker images -q", "");
}

/// Writes `oci/image.tar`: the files of the example's image in the OCI layout, without a `manifest.json`.
const WRITE_OCI_IMAGE: &str = r#"mkdir -p oci layout/blobs/sha256; cd layout
blob() {
    sum=$(sha256sum ../blob | cut -c1-64); cp ../blob blobs/sha256/$sum
    echo "{\"mediaType\": \"application/vnd.oci.image.$1\", \"digest\": \"sha256:$sum\", \"size\": $(wc -c < ../blob)}"
}
id=$(docker create longshore-example:1 sh); docker export $id > ../files; docker rm $id
gzip < ../files > ../blob; layer=$(blob layer.v1.tar+gzip)
echo "{\"os\": \"linux\", \"architecture\": \"$(docker inspect -f '{{.Architecture}}' longshore-example:1)\",
    \"config\": {\"Cmd\": [\"/bin/sh\", \"-c\", \"echo from an OCI file\"]},
    \"rootfs\": {\"type\": \"layers\", \"diff_ids\": [\"sha256:$(sha256sum ../files | cut -c1-64)\"]}}" > ../blob
config=$(blob config.v1+json)
echo "{\"schemaVersion\": 2, \"config\": $config, \"layers\": [$layer]}" > ../blob
echo "{\"schemaVersion\": 2, \"manifests\": [$(blob manifest.v1+json)]}" > index.json
echo '{"imageLayoutVersion": "1.0.0"}' > oci-layout; tar -cf ../oci/image.tar ."#;

#[test]
fn an_image_file_may_have_only_the_oci_layout() {
    let Some((engine, single, _worker)) = start() else { return };
    let (cli, dir) = (single.cli(), engine.dir.path().join("oci"));
    engine.shell(WRITE_OCI_IMAGE);
    fs::write(dir.join("app.toml"), "runtime = 'docker'\nflows.main.image = './image.tar'\n").unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    cli.text(&["flow", "start", "oci"]);
    wait_logs(&cli, &["oci"], "from an OCI file");
    cli.text(&["flow", "stop", "oci", "--wait"]);
}

#[test]
fn task_exec_runs_inside_the_container() {
    let Some((engine, single, _worker)) = start() else { return };
    let cli = single.cli();
    cli.text(&["flow", "start", "container", "--name", "container", "--wait"]);
    wait_start(&cli, "1");
    let tasks = cli.json(&["task", "list"]);
    let task = tasks[0]["task"].as_str().unwrap();
    assert_eq!(cli.text(&["task", "exec", task, "--", "cat", "/longshore/data/starts"]), "1\n");
    assert!(engine.count_monitors() <= 1, "only the container may have one");
    shell::check_pipes(&cli, task);
    shell::check_disconnect(&cli, task);
    if has_executables(&["tmux"]) {
        shell::check_terminal(&cli, task);
    }
    let command = shell::start_until_hangup(&cli, &[], task, "unused");
    cli.text(&["flow", "pause", "container"]);
    engine.wait_containers("paused");
    let paused = cli.run(&["task", "exec", task, "--", "true"]);
    assert_eq!(paused.status.code(), Some(4), "{paused:?}");
    cli.text(&["flow", "stop", "container"]);
    assert!(!command.wait_with_output().unwrap().status.success());
    engine.wait_containers("");
}

/// Checks privileges, the exit code, templates, running out of memory, and an unusable image.
fn run_named_images(single: &SingleNode) {
    let cli = single.cli();
    let dir = single.dir.path().join("probe");
    write(&dir, "probe", "#!/bin/sh\ncat /proc/self/status; echo >new; exit 7\n");
    let toml = r#"name = "probe"
runtime = "docker"
flows.privileges = { image = "longshore-example:1", entry = ["./run.sh"], restart.policy = "never" }
flows.broken = { image = "./run.sh" }
[flows.oom]
image = "longshore-example:1"
entry = ["sh", "-c", "sleep 1; x=x; while :; do x=$x$x; done"]
restart.policy = "never"
limits.memory = "32MiB"
[flows.service]
image = "longshore-example:2"
entry = ["sh", "-c", "trap 'echo got QUIT; exit' QUIT; cat /etc/passwd $LONGSHORE_CONFIG/a; echo $A; while :; do sleep 1; done"]
env.A = "{{ dirs.config }}"
files.a = "a.j2"
stop.signal = "QUIT"
"#;
    fs::write(dir.join("a.j2"), "on {{ node.name }} in ").unwrap();
    fs::write(dir.join("app.toml"), toml).unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    let run = |flow: &str, expected_log: &str| {
        cli.text(&["flow", "start", &format!("probe/{flow}"), "--name", flow]);
        let logs = wait_logs(&cli, &[flow], expected_log);
        cli.text(&["flow", "stop", flow, "--wait"]);
        logs
    };
    let privileges = run("privileges", "exited with code 7");
    for expected in ["CapBnd:\t0000000000000000", "NoNewPrivs:\t1", "cannot create new"] {
        assert!(privileges.contains(expected) && !privileges.contains("Uid:\t0"), "{expected}: {privileges}");
    }
    let service = run("service", "on worker-1 in /longshore/config");
    assert!(service.contains("root:x:0:0") && service.contains("longshore-probe:*:"), "{service}");
    let short_id = &cli.json(&["node", "list", "--where", "role=worker"])[0]["short_id"];
    wait_logs(&cli, &[&format!("service-{short_id}")], "got QUIT");
    run("oom", "out of memory (its limit is 32 MiB)");
    run("broken", "write the file with `docker save`");
}

#[test]
fn a_command_check_runs_in_the_container_and_is_killed_at_its_timeout() {
    let Some((engine, single, _worker)) = start() else { return };
    let cli = single.cli();
    let dir = single.dir.path().join("checked");
    write(
        &dir,
        "checked",
        "#!/bin/sh\n[ -e /longshore/data/hang ] || exit 0\necho \"$LONGSHORE_APP hangs\"; sleep 77 & sleep 77\n",
    );
    let toml = r#"name = "checked"
runtime = "docker"
[flows.main]
image = "longshore-example:1"
entry = ["sh", "-c", "trap 'echo stopping; sleep 600' TERM; while :; do sleep 1; done"]
health = { command = ["./run.sh"], interval = "200ms", timeout = "5s", failures = 1 }
stop.timeout = "60s"
"#;
    fs::write(dir.join("app.toml"), toml).unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    cli.text(&["flow", "start", "checked", "--wait"]);
    let task = cli.json(&["task", "list"])[0]["task"].take();
    cli.text(&["task", "exec", task.as_str().unwrap(), "--", "sh", "-c", "echo >/longshore/data/hang"]);
    // The container survives SIGTERM, so the check was killed by its timeout and not by the container's exit.
    wait_logs(&cli, &["checked"], "stopping");
    let reason = wait_for("the worker's report", || {
        let tasks = cli.get("/v1/tasks")?;
        tasks[0]["health_reason"].as_str().map(str::to_owned).ok_or_else(|| tasks.to_string())
    });
    assert_eq!(reason, "./run.sh: killed after 5s: checked hangs");
    let processes = engine.shell("docker top $(docker ps -q)");
    assert!(processes.contains("trap") && !processes.contains("sleep 77"), "{processes}");
    assert!(engine.count_monitors() <= 1, "only the container may have one");
    engine.shell("docker kill $(docker ps -q)");
    cli.text(&["flow", "stop", "checked", "--wait"]);
}

#[test]
fn a_container_stops_at_lease_expiry_while_worker_and_engine_are_suspended() {
    let Some((engine, single, worker)) = start() else { return };
    let cli = single.cli();
    cli.text(&["flow", "start", "container", "--name", "container", "--on", "one", "--wait"]);
    let pid = engine.shell("docker inspect -f '{{.State.Pid}}' $(docker ps -q)");
    let lease = cli.get("/v1/tasks").unwrap()[0]["lease"].as_u64().unwrap();
    worker.suspend();
    engine.signal(Signal::STOP);
    let suspended_at = Instant::now();
    wait_for(
        "the container to exit",
        || if Path::new("/proc").join(&pid).exists() { Err(pid.clone()) } else { Ok(()) },
    );
    record_time("the end of the container", suspended_at.elapsed(), Duration::from_millis(LEASE_WAIT_MS));
    let is_held = || cli.get("/v1/tasks").unwrap().as_array().unwrap().iter().any(|task| task["lease"] == lease);
    assert!(is_held(), "the container must end before the cluster releases its lease");
    wait_for("the release of the lease", || if is_held() { Err(String::new()) } else { Ok(()) });
    engine.signal(Signal::CONT);
    engine.wait_containers("");
    worker.signal(Signal::CONT);
    wait_start(&cli, "2");
    cli.text(&["flow", "stop", "container", "--wait"]);
}
