//! Templated variables and files, installed executables, the app's user name, and stop signals.

use crate::harness::apps::{wait_logs, write};
use crate::harness::process::{Cli, Process, TaskReaper, wait_for};
use crate::harness::single::SingleNode;
use crate::harness::workers::{wait_responsive, worker};
use longshore_testkit::has_root;
use serde_json::Value;
use std::env::consts::ARCH;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};

/// Starts a worker with the configured label `kind=shop`, and deploys the app `probe` with `script` as its `run.sh`
/// and the flow definitions `flows`.
fn setup(script: &str, flows: &str) -> (SingleNode, Process) {
    let single = SingleNode::start();
    let mut worker = worker(&single, "w1", &single.wss_uri(), "").with_env("LONGSHORE_NODE__LABELS", "kind=shop");
    worker.start(&[]);
    let dir = single.dir.path().join("probe");
    write(&dir, "probe", script);
    fs::write(dir.join("app.toml"), flows).unwrap();
    fs::write(dir.join("site.j2"), "\u{feff}# {{ node.name }}\r\nsite={{ labels.site }}\r\n").unwrap();
    symlink("run.sh", dir.join(format!("run-{ARCH}"))).unwrap();
    wait_responsive(&single, "w1");
    wait_for("the app", || single.cli().try_json(&["app", "deploy", dir.to_str().unwrap()]));
    (single, worker)
}

/// Waits until the instance's first task is in `state` and its JSON contains `message`. Returns the task.
fn wait_task(cli: &Cli, instance: &str, state: &str, message: &str) -> Value {
    wait_for(&format!("{instance} to be {state}: {message}"), || {
        let task = cli.get(&format!("/v1/tasks?instance={instance}"))?[0].clone();
        if task["state"] == state && task.to_string().contains(message) { Ok(task) } else { Err(task.to_string()) }
    })
}

#[test]
fn templates_track_label_changes_and_render_after_an_offline_boot() {
    let script = r#"#!/bin/sh
echo "$(tail -1 "$LONGSHORE_CONFIG/conf.d/site") $TEXT" | tee -a "$LONGSHORE_DATA/starts"
exec sleep 1000
"#;
    let flows = r#"[flows.main]
entry = ["./run-{{ labels.arch }}"]
args.text = "{{ 6 * 7 }}"
env.TEXT = "{{ labels.kind | upper }} {{ args.text }}"
files."conf.d/site" = "site.j2"
"#;
    let (mut single, mut worker) = setup(script, flows);
    let cli = single.cli();
    cli.text(&[
        "flow",
        "start",
        "probe",
        "--name",
        "probe",
        "--on",
        "all",
        "--where",
        &format!("arch={ARCH} && os=linux"),
    ]);
    let task = wait_task(&cli, "probe", "pending", "site.j2:2: undefined value");
    let dir = single.dir.path().join("w1/tasks").join(task["task"].as_str().unwrap());
    let wait_starts = |sites: &[&str]| {
        let expected: String = sites.iter().map(|site| format!("site={site} SHOP {{{{ 6 * 7 }}}}\n")).collect();
        wait_for(&expected, || {
            let starts = fs::read_to_string(dir.join("data/probe/starts")).unwrap_or_default();
            if starts == expected { Ok(()) } else { Err(starts) }
        });
    };

    cli.text(&["node", "label", "w1", "site=ulm"]);
    wait_starts(&["ulm"]);
    wait_task(&cli, "probe", "running", "");
    let file = dir.join("config/conf.d/site");
    assert_eq!(fs::read_to_string(&file).unwrap(), "# w1\nsite=ulm\n");
    let file = file.metadata().unwrap();
    let data = dir.join("data/probe").metadata().unwrap();
    assert_eq!((file.mode() & 0o777, file.uid()), (0o400, data.uid()));
    for record in ["task.json", "run.json", "guard.json"] {
        assert!(!fs::read_to_string(dir.join(record)).unwrap().contains("SHOP"), "{record}");
    }

    // None of these restarts the task: an unrelated label, a worker restart, and a temporarily removed label.
    cli.text(&["node", "label", "w1", "rack=7"]);
    worker.kill();
    worker.start(&[]);
    cli.text(&["node", "label", "w1", "site-"]);
    wait_task(&cli, "probe", "running", "cannot restart with the new values: site.j2:2");
    // It is a problem only once the label's rollout has ended.
    wait_for("the problem", || {
        let status = String::from_utf8_lossy(&cli.run(&["status"]).stdout).into_owned();
        if status.contains("site.j2:2") { Ok(()) } else { Err(status) }
    });
    cli.text(&["node", "label", "w1", "site=bonn"]);
    wait_starts(&["ulm", "bonn"]);
    wait_task(&cli, "probe", "running", "");

    single.control.kill();
    worker.kill();
    drop(TaskReaper(single.dir.path().join("w1")));
    fs::remove_dir_all(dir.join("config")).unwrap();
    worker.start(&[]);
    wait_starts(&["ulm", "bonn", "bonn"]);

    // A user-defined `arch` label overrides the built-in one, so the task is removed together with its files.
    single.control.start(&[]);
    wait_for("the label", || cli.try_json(&["node", "label", "w1", "arch=other"]));
    wait_for("the files to be removed", || if dir.join("config").exists() { Err(String::new()) } else { Ok(()) });
}

#[test]
fn an_installed_executable_gets_a_user_name_and_its_stop_signal() {
    if !has_root() {
        return;
    }
    let script = r#"#!/bin/sh
trap 'echo "got INT"; exit 0' INT
echo "I am $(id -un):$(id -gn) in $(ls app.toml)"
while :; do sleep 1; done
"#;
    let flows = r#"[flows.main]
entry = ["/bin/sh", "run.sh"]
stop = { signal = "INT", timeout = "60s" }
[flows.missing]
entry = ["/usr/bin/no-such-program"]
[requests.main]
entry = ["/usr/bin/id", "-un"]
"#;
    let (single, _worker) = setup(script, flows);
    let cli = single.cli();
    cli.text(&["flow", "start", "probe/missing", "--name", "missing"]);
    cli.text(&["flow", "start", "probe", "--name", "probe"]);
    wait_logs(&cli, &["probe"], "I am longshore-probe:longshore-probe in app.toml");
    assert_eq!(cli.text(&["request", "w1", "probe"]).trim(), "longshore-probe");
    assert!(!fs::read_to_string("/etc/passwd").unwrap().contains("longshore-probe"));
    wait_task(&cli, "missing", "pending", "install it on this machine");
    let task = wait_task(&cli, "probe", "running", "");
    cli.text(&["flow", "stop", "probe", "--wait"]);
    wait_logs(&cli, &[task["task"].as_str().unwrap()], "got INT");
}
