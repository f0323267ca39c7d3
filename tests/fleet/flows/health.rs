//! Health checks against real processes.

use super::site::SiteFixture;
use crate::harness::process::wait_for;
use crate::harness::secrets::put;
use rustix::process::{Pid, Signal, kill_process};
use std::path::Path;

/// An HTTP server that logs its starts and its checks, and responds with the status code in the file `status`.
const SERVER_SCRIPT: &str = r#"#!/usr/bin/env python3
import http.server, os, signal, socketserver
def note(file, line):
    with open("$DIR/" + file, "a") as out: print(line, file=out)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        note("checks", self.path)
        self.send_response(int(open("$DIR/status").read() or 503))
        self.end_headers()
    def log_message(self, *_): pass
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
socketserver.TCPServer.allow_reuse_address = True
server = socketserver.TCPServer(("$IP", 8080), Handler)
note("starts", os.getpid())
server.serve_forever()
"#;

/// Sends SIGSTOP, so that the process appears to hang.
fn suspend(pid: &str) {
    kill_process(Pid::from_raw(pid.parse().unwrap()).unwrap(), Signal::STOP).unwrap();
}

#[test]
fn an_http_check_decides_readiness_and_restarts_a_hung_task_even_offline() {
    let mut site = SiteFixture::start(1);
    site.write("status", "503");
    site.deploy(
        SERVER_SCRIPT,
        "health = { http = 'http://$IP:8080/up?x=1', interval = '1ms', timeout = '2s', failures = 2 }",
    );
    site.run("flow start site --min-ready 1s", 0);
    let has_reason =
        |task: &serde_json::Value| task["reason"].as_str().is_some_and(|reason| reason.ends_with("status 503"));
    let task = site.wait_task("the reason", has_reason);
    assert_eq!([&task["state"], &task["health"]], ["starting", "starting"]);
    site.write("status", "200");
    site.wait_task("the task to be healthy", |task| task["health"] == "healthy" && task["verdict"] == "healthy");

    // If the worker connected before the feature level rose, the ticket key enters the log a few seconds later.
    // Wait for that, so it is not counted below.
    let tickets = site.single.dir.path().join("w1/tickets");
    wait_for("the worker's ticket", || std::fs::metadata(&tickets).map_err(|error| error.to_string()));
    let committed = || site.cli.json(&["cluster", "status"])["committed"].as_u64().unwrap();
    let index = committed();
    let checks = site.lines("checks").len();
    assert_eq!(site.wait_lines("checks", checks + 1000)[0], "/up?x=1");
    assert_eq!(committed(), index, "healthy checks must not add log entries");

    // The server exits with code 0 on SIGTERM, which must not count as complete.
    site.write("status", "500");
    let task = site.wait_task("a restart", |task| task["restarts"] == 1);
    assert_eq!(task["health"], "unhealthy");
    let listed = site.run("task list", 0);
    assert!(listed.contains("HEALTH") && listed.contains("status 500"));
    assert!(site.has_metric("longshore_tasks_unhealthy{flow_instance=\"site\"} 1"));
    site.write("status", "200");
    site.wait_task("the task to be healthy", |task| task["health"] == "healthy");
    assert!(site.events("task.unhealthy")[0]["reason"].as_str().unwrap().ends_with("status 500"));
    assert_eq!(site.events("task.ended")[0]["failed"], true);
    assert_eq!(site.events("task.healthy").len(), 1);

    site.single.control.kill();
    site.workers[0].kill();
    suspend(&site.lines("starts")[1]);
    site.workers[0].start(&[]);
    site.wait_lines("starts", 3);
    site.single.control.start(&[]);
    site.wait_task("the report", |task| task["restarts"] == 2 && task["health"] == "healthy");
    assert_eq!(site.events("task.unhealthy").len(), 2);
    site.run("flow stop site --wait", 0);
}

#[test]
fn a_restarted_worker_checks_a_task_whose_variables_cannot_be_rendered() {
    let mut site = SiteFixture::start(1);
    site.write("status", "200");
    put(&site.cli, &["site/db"], "value");
    let health = "health = { http = 'http://$IP:8080/', interval = '100ms', failures = 1 }";
    site.deploy(SERVER_SCRIPT, &format!("{health}\nsecrets = ['db']\nenv.DB = '{{{{ secrets.db }}}}'"));
    site.run("flow start site --wait", 0);
    let task = site.wait_task("the task to be healthy", |task| task["health"] == "healthy");
    site.workers[0].kill();
    let dir = site.single.dir.path().join("w1/tasks").join(task["task"].as_str().unwrap());
    std::fs::write(dir.join("secrets.json"), "{").unwrap();
    site.write("status", "500");
    site.workers[0].start(&[]);
    site.wait_lines("starts", 2);
    site.run("flow stop site --wait", 0);
}

#[test]
fn a_check_keeps_a_removed_label_through_a_restart_of_the_worker() {
    let mut site = SiteFixture::start(1);
    site.write("status", "200");
    site.deploy(SERVER_SCRIPT, "health = { http = 'http://$IP:{{ labels.port }}/', interval = '100ms' }");
    site.run("node label w1 port=8080", 0);
    site.run("flow start site --wait", 0);
    site.run("node label w1 port-", 0);
    let file = site.single.dir.path().join("w1/labels");
    wait_for("the stored labels", || match std::fs::read_to_string(&file) {
        Ok(labels) if !labels.contains("port") => Ok(()),
        other => Err(format!("{other:?}")),
    });
    site.workers[0].kill();
    site.workers[0].start(&[]);
    site.workers[0].wait_log(&["connected to a control node"]);
    let task = site.wait_task("the check to run", |task| {
        task["health"] == "healthy" && task["reason"].to_string().contains("labels.port")
    });

    site.run("node label w1 port=8080", 0);
    site.wait_task("the task to be healthy", |task| task["health"] == "healthy");
    assert_eq!((site.lines("starts").len(), site.events("task.started").len()), (1, 1));

    let plan = file.with_file_name("tasks").join(task["task"].as_str().unwrap()).join("run.json");
    let has_fingerprint = || std::fs::read_to_string(&plan).unwrap().contains("\"rendered\"");
    assert!(has_fingerprint());
    site.run("flow stop site --wait", 0);
    assert!(!has_fingerprint());
}

#[test]
fn a_version_that_never_listens_stops_its_rollout() {
    let site = SiteFixture::start(1);
    site.write("status", "200");
    site.deploy(SERVER_SCRIPT, "health = { tcp = '$IP:{{ labels.port }}', interval = '200ms' }");
    site.run("node label w1 port=8080", 0);
    site.run("flow start site --wait", 0);
    site.deploy("#!/bin/sh\nexec sleep 600\n", "health = { tcp = '$IP:8080', start_timeout = '2s' }");
    let output = site.run("flow upgrade site", 1);
    assert!(output.contains("is unhealthy: no check passed within 2s") && output.contains("connection refused"));
    site.run("flow stop site --wait", 0);
}

#[test]
fn a_command_check_runs_like_its_task_and_is_killed_with_its_children() {
    let mut site = SiteFixture::start(1);
    let script = r#"#!/bin/sh
echo "$(id -u) $LONGSHORE_TASK $LONGSHORE_SOCKET $PWD $(id -un) $PLACE" >>$DIR/${1:-task}
[ "$1" ] || exec sleep 600
[ -s $DIR/hang ] || exit 0
(setsid env -i sleep 600 & echo $! >>$DIR/children)
echo "the database is locked"
sleep 600
"#;
    let extra_manifest = "args.word = 'check'\nenv.PLACE = 'at {{ node.name }}'";
    let check = "command = ['./run.sh', '{{ args.word }}'], interval = '100ms', timeout = '3s', failures = 1";
    site.deploy(script, &format!("health = {{ {check} }}\nrestart.policy = 'never'\n{extra_manifest}"));
    site.run("flow start site --wait", 0);
    assert_eq!(site.lines("check")[0], site.lines("task")[0]);
    assert!(site.lines("check")[0].ends_with("at w1"));
    let wait_child_exit = |count: usize| {
        let pid = site.wait_lines("children", count).remove(count - 1);
        wait_for(
            "the child to exit",
            || if Path::new("/proc").join(&pid).exists() { Err(pid.clone()) } else { Ok(()) },
        );
    };

    // A pause cancels the check in progress, and that does not count as a failure.
    site.write("hang", "yes");
    site.wait_lines("children", 1);
    site.run("flow pause site --wait", 0);
    wait_child_exit(1);
    site.run("flow resume site", 0);
    let task = site.wait_task("the task to fail", |task| task["state"] == "failed");
    assert_eq!(task["reason"], "unhealthy: ./run.sh: killed after 3s: the database is locked");
    wait_child_exit(2);

    site.run(&format!("task restart {}", task["task"].as_str().unwrap()), 0);
    let pid = site.wait_lines("children", 3).remove(2);
    site.workers[0].kill();
    wait_for("the child to exit", || if Path::new("/proc").join(&pid).exists() { Err(pid.clone()) } else { Ok(()) });
}
