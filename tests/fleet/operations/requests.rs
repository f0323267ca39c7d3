//! Commands for many workers: `exec`, `request`, `node info`.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, stderr, wait_for};
use crate::harness::scale::{record_time, seconds};
use crate::harness::single::SingleNode;
use crate::harness::workers::start_with_two_workers;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Output;
use std::time::Instant;

/// The environment variable and value that let a worker run any `exec` command.
const ALLOW_EXEC: (&str, &str) = ("LONGSHORE_WORKER__EXEC", "any");

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Parses the output of a command with `-o json`, sorted by worker name.
fn json_lines(output: &Output) -> Vec<Value> {
    let mut lines: Vec<Value> = stdout(output).lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    lines.sort_by_key(|line| line["node_name"].as_str().map(str::to_owned));
    lines
}

fn wait_process_exit(pid: &str) {
    wait_for("the command's process to exit", || {
        // `cmdline` is empty once the process has exited, even while it is a zombie.
        let command = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        if command.is_empty() { Ok(()) } else { Err(String::from_utf8_lossy(&command).into_owned()) }
    });
}

#[test]
fn exec_runs_only_where_allowed_and_leaves_no_process() {
    let (single, workers) = start_with_two_workers(ALLOW_EXEC);
    let cli = single.cli();

    let both = cli.run(&["exec", "--all", "--", "sh", "-c", "echo out; echo err >&2; exit 9"]);
    assert_eq!(stdout(&both), "w1 | out\n");
    let message = stderr(&both);
    assert!(message.contains("w1 | err") && message.contains("2 workers: 1 done, 1 not done"), "{message}");
    assert!(
        message.contains("exit code 9: w1") && message.contains("w2") && message.contains("node configure w2"),
        "{message}"
    );
    assert_eq!(both.status.code(), Some(9));
    assert!(!single.control.wait_log(&["audit: exec", "who=\"socket\"", "workers=2"]).contains("echo out"));
    workers[0].wait_log(&["audit: exec", "echo out", "who=\"socket\"", "allowed=true"]);

    let found = json_lines(&cli.run(&["exec", "w1", "-o", "json", "--", "printf", "a\\nb"]));
    assert_eq!((&found[0]["stdout"], &found[0]["exit_code"]), (&json!("a\nb"), &json!(0)));
    let missing = cli.run(&["exec", "w1", "--", "no-such-program"]);
    assert!(stderr(&missing).contains("cannot run 'no-such-program' on worker 'w1'"), "{}", stderr(&missing));
    assert_eq!(missing.status.code(), Some(3));

    // A command that never exits is stopped by its timeout, by Ctrl-C, and by killing the caller mid-output.
    let timed_out = cli.run(&["exec", "w1", "--timeout", "1s", "--", "sh", "-c", "echo $$; sleep 1000"]);
    assert!(stderr(&timed_out).contains("timed out after 1 s"), "{}", stderr(&timed_out));
    assert_eq!(timed_out.status.code(), Some(5));
    wait_process_exit(stdout(&timed_out).trim().trim_start_matches("w1 | "));
    for (interrupt, script) in [(true, "echo $$; sleep 1000"), (false, "echo $$; yes")] {
        let mut running = cli.spawn(&["exec", "w1", "--timeout", "1h", "--", "sh", "-c", script]);
        let mut output = BufReader::new(running.stdout.take().unwrap());
        let mut first = String::new();
        output.read_line(&mut first).unwrap();
        if interrupt {
            kill_process(Pid::from_raw(running.id().try_into().unwrap()).unwrap(), Signal::INT).unwrap();
            std::io::copy(&mut output, &mut std::io::sink()).unwrap();
        } else {
            running.kill().unwrap();
        }
        drop(output);
        let result = running.wait_with_output().unwrap();
        assert!(!result.status.success(), "{}", stderr(&result));
        assert_eq!(stderr(&result).contains("1 of 1 workers had not responded: w1"), interrupt, "{}", stderr(&result));
        wait_process_exit(first.trim().trim_start_matches("w1 | "));
    }
}

/// Deploys an app that handles some requests with an executable and others in its running task.
fn deploy(single: &SingleNode) {
    let dir = single.dir.path().join("app");
    fs::create_dir(&dir).unwrap();
    let toml = r#"name = "greeter"
runtime = "exec"
[flows.main]
entry = ["./task"]
[requests.main]
entry = ["./respond", "hello"]
[requests.fails]
entry = ["./fail"]
[requests.state]
"#;
    let respond = "#!/bin/sh\necho \"$1 $(cat), $LONGSHORE_REQUEST of $LONGSHORE_APP, $(id -u)\"\n";
    let fail = "#!/bin/sh\necho half; echo the disk is empty >&2; exit 4\n";
    let task = r#"#!/bin/sh
call() { curl -sS --unix-socket "$LONGSHORE_SOCKET" "$@"; }
while request=$(call http://app/v1/requests); do
    id=$(echo "$request" | sed -n 's/.*"id":"\([^"]*\)".*/\1/p')
    [ -z "$id" ] || call --data-binary "$LONGSHORE_TASK got $request" "http://app/v1/requests/$id/reply"
done
"#;
    for (name, text) in [("app.toml", toml), ("respond", respond), ("fail", fail), ("task", task)] {
        fs::write(dir.join(name), text).unwrap();
        fs::set_permissions(dir.join(name), Permissions::from_mode(0o755)).unwrap();
    }
    single.cli().text(&["app", "deploy", dir.to_str().unwrap()]);
}

#[test]
fn an_app_handles_requests_with_an_executable_or_a_running_task() {
    let (single, _workers) = start_with_two_workers(ALLOW_EXEC);
    let cli = single.cli();
    deploy(&single);

    // The first request makes the worker download the archive.
    let response = cli.text(&["request", "w1", "greeter", "world"]);
    let user = response.strip_prefix("hello world, main of greeter, ").unwrap_or_else(|| panic!("{response}")).trim();
    assert_ne!(user, "0", "a request handler must never run as root");
    let all = json_lines(&cli.run(&["request", "--all", "greeter", "you", "-o", "json"]));
    assert_eq!(all.len(), 2, "{all:?}");
    for line in &all {
        assert!(line["outcome"] == "done" && line["class"] == "greeter", "{line}");
        assert!(line["reply"].as_str().unwrap().starts_with("hello you"), "{line}");
    }
    let failed = cli.run(&["request", "w1", "greeter/fails"]);
    assert!(!failed.status.success() && stderr(&failed).contains("code 4: the disk is empty"), "{}", stderr(&failed));

    let no_task = cli.run(&["request", "w1", "greeter/state"]);
    assert_eq!(no_task.status.code(), Some(3), "{}", stderr(&no_task));
    cli.text(&["flow", "start", "greeter", "--name", "g", "--wait"]);
    let tasks = cli.json(&["task", "list"]);
    let task = tasks[1]["task"].as_str().unwrap();
    let response = cli.text(&["request", "--task", task, "greeter/state", "a \"question\""]);
    assert!(response.starts_with(&format!("{task} got ")) && response.contains(r#"a \"question\""#), "{response}");

    let machines = cli.text(&["node", "info", "--all"]);
    assert!(machines.contains("w1") && machines.contains("w2") && machines.contains("GiB"), "{machines}");
    wait_for("machine details in the node list", || {
        let nodes = cli.try_json(&["node", "list", "--where", "name=w1"])?;
        let is_known = nodes[0]["machine"]["cpus"].as_u64() > Some(0);
        if is_known { Ok(()) } else { Err(nodes.to_string()) }
    });
}

/// Starts three control nodes and six workers that allow `exec`. Also returns the index of a control node, other than
/// the first, that owns workers.
fn start_spread_cluster() -> (Cluster, usize) {
    let mut cluster = Cluster::prepare(6, Reachability::All);
    cluster.workers = cluster.workers.drain(..).map(|worker| worker.with_env(ALLOW_EXEC.0, ALLOW_EXEC.1)).collect();
    cluster.start_controls();
    for worker in &mut cluster.workers {
        worker.start(&[]);
    }
    let records = cluster.wait_spread(3);
    let first = &cluster.controls[0].name;
    let victim = records.iter().find(|worker| worker["owner_name"] != first.as_str()).unwrap();
    let victim = cluster.controls.iter().position(|control| victim["owner_name"] == control.name.as_str()).unwrap();
    (cluster, victim)
}

#[test]
fn a_request_to_all_workers_completes_even_if_a_control_node_is_killed() {
    let (mut cluster, victim) = start_spread_cluster();
    let cli: Cli = cluster.cli(0);
    // The command keeps running while its worker fails over, and its output arrives through the new owner.
    let script = "echo started; sleep 3; echo finished";
    let mut running = cli.spawn(&["exec", "--all", "--", "sh", "-c", script]);
    let mut output = BufReader::new(running.stdout.take().unwrap()).lines();
    let first_lines: Vec<String> = output.by_ref().take(6).map(Result::unwrap).collect();
    assert!(first_lines.iter().all(|line| line.ends_with("| started")), "{first_lines:?}");
    cluster.controls[victim].kill();
    let sent_at = Instant::now();
    let responses = json_lines(&cli.run(&["request", "--all", "node", "-o", "json"]));
    let elapsed = sent_at.elapsed();
    assert_eq!(responses.len(), 6);
    assert!(responses.iter().all(|response| response["outcome"] == "done"), "{responses:#?}");
    record_time("the request", elapsed, seconds(10));
    let last_lines: Vec<String> = output.map(Result::unwrap).collect();
    let result = running.wait_with_output().unwrap();
    assert!(result.status.success() && last_lines.len() == 6, "{last_lines:?} {}", stderr(&result));
}
