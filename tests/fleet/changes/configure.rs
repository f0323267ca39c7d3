//! `node configure` changes a worker's settings from afar, and reverts those that cut it off.

use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::process::{BINARY, Process, stderr, wait_feature_level, wait_for};
use crate::harness::small_disk::SmallDisk;
use crate::harness::workers::{wait_responsive, worker};
use longshore_testkit::{has_root, or_skip};
use std::fs;
use std::net::TcpListener;
use std::process::Command;

/// Keeps a failing trial short.
const SHORT_TRIAL: &str = "upgrade_grace = '10s'\n";

#[test]
fn settings_reach_workers_that_were_off_and_restart_no_task() {
    let mut fleet = Fleet::start(2, "[worker]\non_stop = 'stop'\nforward = [22]\n");
    fleet.deploy("till", "");
    fleet.run("flow start till --wait", 0);
    assert_mentions(&fleet.run("exec w1 -- true", 7), &["longshore node configure w1 --set worker.exec=true"]);
    assert_mentions(&fleet.run("node configure w1 --set worker.runtimes=troy --wait", 2), &["tasks here need 'exec'"]);
    assert!(!fleet.run("node configure w1 --set 'proxy.url http://me:hunter2@proxy'", 2).contains("hunter2"));
    fleet.disconnect(1);
    let id = fleet.queue("node configure --all --set worker.exec=true --set worker.forward=");
    wait_for("the new setting", || {
        let output = fleet.cli.run(&["exec", "w1", "--", "true"]);
        if output.status.success() { Ok(()) } else { Err(stderr(&output)) }
    });
    fleet.workers[1].start(&[]);
    assert_mentions(&fleet.run(&format!("queue show {id} --wait"), 0), &["w2 | the new settings are in effect"]);

    fleet.disconnect(0);
    fleet.workers[0].start(&[]);
    wait_responsive(&fleet.single, "w1");
    let shown = fleet.cli.json(&["node", "show", "w1"]);
    assert_eq!(shown["overlay"], serde_json::json!({"worker.exec": "true", "worker.forward": ""}));
    assert_eq!(shown["settings"]["cluster.discovery"], fleet.single.wss_uri());
    assert_mentions(
        &String::from_utf8_lossy(&fleet.workers[0].command(&["config", "show"]).stdout),
        &[r#"exec = ["true"]"#],
    );

    fleet.run("node configure w1 --unset worker.exec --unset worker.forward --wait", 0);
    fleet.run("exec w1 -- true", 7);
    assert_eq!(fleet.cli.json(&["node", "show", "w1"])["settings"]["worker.forward"], "22");
    fleet.expect_starts("till-w1", &["1"]);
    fleet.expect_starts("till-w2", &["1"]);
}

#[test]
fn settings_that_cut_a_worker_off_are_reverted_and_reported() {
    let mut fleet = Fleet::start(5, &format!("{SHORT_TRIAL}[worker]\non_stop = 'stop'\n"));
    fleet.deploy("till", "");
    fleet.run("flow start till --wait", 0);
    let (nowhere, old) = (fleet.single.subnet.host(77), fleet.single.wss_uri());
    let wrong = format!("longshore://{nowhere}:8143;transport=wss");
    let file = fleet.path("w4.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace(&old, &wrong)).unwrap();
    let proxy = fleet.queue(&format!("node configure w1 w5 --batch 1 --set proxy.url=http://me:s3cr3t@{nowhere}:3128"));
    let address = fleet.queue(&format!("node configure w2 --set cluster.discovery={old},{wrong}"));
    let killed = fleet.queue(&format!("node configure w3 --set cluster.discovery={wrong}"));
    let edited = fleet.queue("node configure w4 --set worker.shell=true");
    fleet.workers[2].wait_log(&["has set these keys"]);
    fleet.workers[2].kill();
    fleet.workers[2].start(&[]);

    let outcome = |id: &str| {
        assert!(!fleet.cli.run(&["queue", "show", id, "--wait"]).status.success());
        fleet.run(&format!("queue show {id}"), 0)
    };
    assert_mentions(&outcome(&proxy), &["1 failed, 1 not done", "reverted", "through the proxy", "proxy.url=REDACTED"]);
    assert_mentions(&outcome(&address), &["1 failed", "reverted", &nowhere.to_string()]);
    assert_mentions(&outcome(&killed), &["1 failed", "stopped during their trial"]);
    assert_mentions(&outcome(&edited), &["1 failed", "reverted"]);
    for worker in ["w1", "w2", "w3", "w4", "w5"] {
        let shown = fleet.cli.json(&["node", "show", worker]);
        assert_eq!(
            (&shown["overlay"], &shown["settings"]["cluster.discovery"]),
            (&serde_json::json!({}), &old.as_str().into())
        );
        fleet.expect_starts(&format!("till-{worker}"), &["1"]);
    }
    wait_for("the problems", || {
        let problems = fleet.cli.get("/v1/problems")?.to_string();
        if problems.contains("queue_failed") && problems.contains("the files have changed") {
            Ok(())
        } else {
            Err(problems)
        }
    });
    let found = Command::new("grep").args(["-rlI", "--text", "s3cr3t"]).arg(fleet.single.dir.path()).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "", "files with the password");
}

#[test]
fn invalid_settings_are_refused_before_any_trial() {
    let mut fleet = Fleet::start(2, "");
    for (change, reason) in [
        ("--set worker.shel=true", "shell"),
        ("--set worker.shell=yes", "boolean"),
        ("--set node.name=other", "identity"),
        ("--unset auth.secret_file", "identity"),
        ("--set tls.ca_file=@/dev/null", "no such value"),
    ] {
        assert_mentions(&fleet.run(&format!("node configure w1 {change}"), 2), &[reason]);
    }
    fleet.run("node label w1 site=ulm", 0);
    let token = fleet.cli.json(&["token", "create", "ulm", "--scope", "admin", "--where", "site=ulm"]);
    fs::write(fleet.path("token"), token["token"].as_str().unwrap()).unwrap();
    let site =
        format!("--api http://{}:8138 --token-file {}", fleet.single.subnet.host(1), fleet.path("token").display());
    for change in ["configure w1 --set worker.shell=true", "reboot w1"] {
        assert_mentions(&fleet.run(&format!("{site} node {change}"), 7), &["cannot configure, reboot or upgrade"]);
    }
    assert_eq!(fleet.cli.json(&["queue", "list"]), serde_json::json!([]));
    for (change, reason) in [
        ("--set tls.verify=ca", "tls.ca_file is missing"),
        ("--set tls.ca_file=/no/such.pem", "/no/such.pem"),
        ("--set worker.runtimes=exec,compse", "compse"),
    ] {
        assert_mentions(&fleet.run(&format!("node configure w1 {change} --wait"), 2), &["not done", reason]);
    }
    assert_eq!(fleet.cli.json(&["node", "show", "w1"])["generation"], 1);

    let file = fleet.path("w2.toml");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("[node]\n", "[node]\nupgrade = false\n")).unwrap();
    fleet.disconnect(1);
    fleet.workers[1].start(&[]);
    assert_mentions(&fleet.run("node configure w2 --set worker.shell=true --wait", 7), &["node.upgrade"]);
}

#[test]
fn settings_of_a_dead_machine_are_shown_and_reach_its_replacement() {
    let fleet = Fleet::start(0, "");
    wait_feature_level(&fleet.cli);
    let join = |machine: &str, options: &[&str]| {
        let token = fleet.cli.json(&[&["token", "create", machine, "--scope", "join"], options].concat());
        let mut join = Command::new(BINARY);
        join.args(["join", &fleet.single.wss_uri(), "--name", "ulm", "--token", token["token"].as_str().unwrap()]);
        assert!(join.arg("--dir").arg(fleet.path(machine)).output().unwrap().status.success());
        let mut worker = Process::new(machine, fleet.path(machine).join("worker.toml"));
        worker.start(&[]);
        worker
    };
    let wait_node = |pointer: &str, expected: &str| {
        wait_for(expected, || {
            let node = fleet.cli.try_json(&["node", "show", "ulm"])?;
            if node.pointer(pointer).is_some_and(|it| it == expected) { Ok(node) } else { Err(node.to_string()) }
        })
    };
    let mut old = join("old", &[]);
    wait_node("/state", "ready");
    fleet.run("node configure ulm --set worker.exec=any --wait", 0);
    old.kill();
    assert_eq!(wait_node("/state", "not_connected")["overlay"]["worker.exec"], "any");
    let _spare = join("spare", &["--replaces", "ulm"]);
    assert_eq!(wait_node("/settings/worker.exec", "any")["replacement"], serde_json::json!({}));
}

#[test]
fn a_full_disk_can_be_configured_and_then_freed() {
    let fleet = Fleet::start(0, "");
    let Some(disk) = or_skip(SmallDisk::mount(&fleet.path("w1"), "16m")) else { return };
    let mut worker = worker(&fleet.single, "w1", &fleet.single.wss_uri(), "");
    worker.start(&[]);
    wait_responsive(&fleet.single, "w1");
    wait_for("the reserve", || {
        let spares = fs::read_dir(fleet.path("w1/reserve")).map_err(|error| error.to_string())?.count();
        if spares >= 64 { Ok(()) } else { Err(spares.to_string()) }
    });
    fs::write(fleet.path("w1/old.log"), "lines").unwrap();
    disk.fill_leaving(0);
    fleet.run("node configure w1 --set worker.exec=any --wait", 0);
    fleet.run(&format!("exec w1 -- rm {}", fleet.path("w1/old.log").display()), 0);
}

#[test]
fn settings_that_would_fail_only_later_do_not_pass() {
    if !has_root() {
        return;
    }
    let fleet = Fleet::start(1, "[worker]\nusers = ['nobody']\n");
    fleet.deploy("db", "user = 'nobody'\n");
    fleet.run("flow start db --wait", 0);
    assert_mentions(&fleet.run("node configure w1 --set worker.users=daemon --wait", 2), &["need 'nobody'", "'db'"]);

    let taken = TcpListener::bind((fleet.single.subnet.host(9), 0)).unwrap();
    let change = format!("node configure w1 --set worker.site_listen={} --wait", taken.local_addr().unwrap());
    assert_mentions(&fleet.run(&change, 1), &["reverted", "cannot listen"]);
    drop(taken);
    fleet.run(&change, 0);
    fleet.expect_starts("db-w1", &["1"]);
}

#[test]
fn queued_command_halts_beyond_its_tolerated_failures() {
    let fleet = Fleet::start(3, "[worker]\nexec = 'any'\n");
    let id = fleet.queue("exec --queue --all --batch 1 --max-failures 1 -- false");
    fleet.run(&format!("queue show {id} --wait"), 4);
    assert_mentions(&fleet.run(&format!("queue show {id}"), 0), &["failed: 2 failed, 1 not done"]);
}
