//! A worker cannot pose as another machine, and a stolen one can be locked out.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::join::{create_token, join, start, wait_state};
use crate::harness::process::{BINARY, Cli, Process, stderr, wait_feature_level, wait_for};
use crate::harness::secrets::{files_with, put, wait_task};
use serde_json::{Value, json};
use std::fs;
use std::process::{Command, Output};

const SCRIPT: &str = "#!/bin/sh\necho \"backup=$BACKUP\"\nwhile [ -e \"$LONGSHORE_DATA\" ]; do sleep 0.2; done\n";

fn start_cluster() -> Cluster {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    cluster.controls[0].start(&["--bootstrap=force"]);
    wait_feature_level(&cluster.cli(0));
    cluster
}

/// Joins a worker whose site is its name, and starts it.
fn add_worker(cluster: &Cluster, name: &str, options: &str) -> Process {
    let line = create_token(cluster, &[name, "--label", &format!("site={name}")]);
    let worker = start(cluster, &join(cluster, &format!("{line} {options}"), name), name);
    wait_state(cluster, name, "ready");
    worker
}

/// Deploys an app whose flow uses the secret `key` and the label `backup`.
fn deploy(cluster: &Cluster, app: &str) {
    let dir = cluster.dir.path().join(format!("app-{app}"));
    apps::write(&dir, app, SCRIPT);
    let settings =
        "secrets = ['key']\nenv.KEY = '{{ secrets.key }}'\nenv.BACKUP = '{{ labels.backup | default(\"none\") }}'\n";
    let manifest = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), format!("{manifest}\n{settings}")).unwrap();
    cluster.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
}

fn problems(cli: &Cli, kind: &str) -> Vec<Value> {
    let status: Value = serde_json::from_slice(&cli.run(&["status", "-o", "json"]).stdout).unwrap_or_default();
    status["problems"].as_array().into_iter().flatten().filter(|problem| problem["kind"] == kind).cloned().collect()
}

fn wait_problems(cli: &Cli, kind: &str, count: usize) {
    wait_for(kind, || {
        let found = problems(cli, kind);
        if found.len() == count { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

#[track_caller]
fn assert_fails(output: &Output, code: i32, text: &str) {
    assert!(output.status.code() == Some(code) && stderr(output).contains(text), "{output:?}");
}

fn restart_as(mut worker: Process, name: &str, labels: &str) -> Process {
    worker.kill();
    let mut worker = worker.with_env("LONGSHORE_NODE__NAME", name).with_env("LONGSHORE_NODE__LABELS", labels);
    worker.start(&[]);
    worker
}

#[test]
fn strict_mode_stops_no_task_and_gives_an_impostor_nothing() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let _office = add_worker(&cluster, "hq", "--labels backup=daily");
    let shop = add_worker(&cluster, "ulm", "");
    put(&cli, &["office/key"], "BANK-4711");
    deploy(&cluster, "office");
    cli.text(&["flow", "start", "office", "--where", "backup || name=hq", "--wait"]);
    let mut shared = cluster.worker("shared", "worker.secret", "");
    shared.start(&[]);
    wait_state(&cluster, "shared", "ready");
    let doctor = || stderr(&cluster.controls[0].command(&["doctor"]));
    assert!(doctor().contains("office/key"), "{}", doctor());
    let task = wait_task(&cli, "office", "hq", |task| task["state"] == "running");

    let plan = cli.json(&["cluster", "strict", "on", "--dry-run"]);
    assert_eq!([&plan["adopted"][0]["name"], &plan["adopted"][0]["labels"]], ["hq", "backup=daily"]);
    assert_eq!(cli.json(&["cluster", "strict"])["strict"], false);
    assert!(cli.text(&["cluster", "strict", "on"]).contains("backup=daily"));
    assert!(!doctor().contains("warning"), "{}", doctor());

    let mut shop = restart_as(shop, "hq", "backup=stolen");
    wait_problems(&cli, "duplicate_name", 1);
    shop.wait_log(&["the cluster ignores node.labels"]);
    wait_problems(&cli, "setting_ignored", 1);
    let node = cli.json(&["node", "show", "ulm"]);
    assert_eq!([&node["labels"], &node["labels_ignored"], &node["name_ignored"]], ["site=ulm", "backup=stolen", "hq"]);
    put(&cli, &["till/key"], "till");
    deploy(&cluster, "till");
    cli.text(&["flow", "start", "till", "--where", "site=ulm", "--wait"]);
    apps::wait_logs(&cli, &["till"], "backup=none");
    assert!(files_with(&cluster.dir.path().join("ulm"), b"BANK-4711").is_empty());
    let tasks = cli.json(&["task", "list", "--instance", "office"]);
    assert!(
        tasks[1].is_null()
            && tasks[0]["since"] == task["since"]
            && tasks[0]["restarts"] == 0
            && tasks[0]["state"] == "running",
        "{tasks}"
    );

    let mut newcomer = cluster.worker("newcomer", "worker.secret", "");
    newcomer.start(&[]);
    newcomer.wait_log(&["registers no new worker"]);
    wait_problems(&cli, "worker_rejected", 1);
    let twin = join(&cluster, &format!("{} --set node.name=hq", create_token(&cluster, &["twin"])), "twin");
    assert!(twin.status.code() == Some(4) && stderr(&twin).contains("must be unique"), "{}", stderr(&twin));

    shop.kill();
    wait_state(&cluster, "ulm", "not_connected");
    let removed = cli.json(&["node", "remove", "ulm", "--force"]);
    assert!(removed["revoked_credentials"][0].is_string() && removed["valid_credentials"] == json!([]), "{removed}");
    shop.start(&[]);
    shop.wait_log(&["was revoked"]);
    wait_problems(&cli, "worker_rejected", 2);
}

#[test]
fn joined_worker_takes_no_other_name_or_labels() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let _office = add_worker(&cluster, "hq", "");
    let shop = add_worker(&cluster, "ulm", "--labels backup=weekly");
    let _shop = restart_as(shop, "hq", "backup=stolen, vault");
    wait_problems(&cli, "duplicate_name", 1);
    wait_problems(&cli, "setting_ignored", 1);
    let node = cli.json(&["node", "show", "ulm"]);
    assert_eq!([&node["labels"], &node["labels_ignored"]], ["backup=weekly, site=ulm", "backup=stolen, vault"]);
    put(&cli, &["till/key"], "till");
    deploy(&cluster, "till");
    let started = cli.run(&["flow", "start", "till", "--where", "backup", "--wait"]);
    assert!(started.status.success() && !stderr(&started).contains("claim"), "{}", stderr(&started));
    apps::wait_logs(&cli, &["till"], "backup=weekly");
    assert!(!stderr(&cluster.controls[0].command(&["doctor"])).contains("claim"));
    cli.text(&["node", "label", "ulm", "backup-"]);
    assert_eq!(cli.json(&["node", "show", "ulm"])["labels"], "site=ulm");

    let line = create_token(&cluster, &["twin"]);
    for name in ["hq", "control-1"] {
        assert_fails(&join(&cluster, &format!("{line} --set node.name={name}"), "twin"), 4, "must be unique");
    }
    assert_fails(&join(&cluster, &format!("{line} --labels vault"), "hq"), 4, "longshore node label hq");
}

#[test]
fn worker_with_a_shared_credential_describes_itself_but_gets_no_labels_of_a_control_node() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let _office = add_worker(&cluster, "hq", "");
    let mut shop = cluster.worker("ulm", "worker.secret", "");
    shop.start(&[]);
    wait_state(&cluster, "ulm", "ready");
    cli.text(&["node", "label", "ulm", "site=ulm"]);
    let shop = restart_as(shop.with_env("LONGSHORE_NODE__EPHEMERAL", "true"), "control-1", "");
    wait_problems(&cli, "duplicate_name", 1);
    wait_problems(&cli, "setting_ignored", 1);
    cli.text(&["node", "label", "control-1", "vault"]);
    assert_eq!(cli.json(&["node", "show", "ulm"])["labels"], "site=ulm");

    let _shop = restart_as(shop, "hq", "");
    wait_problems(&cli, "duplicate_name", 2);
    assert_eq!(cli.run(&["cluster", "strict", "on"]).status.code(), Some(4));
}

#[test]
fn removed_machine_gets_nothing_until_it_is_admitted_by_name() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let mut shared = cluster.worker("shared", "worker.secret", "");
    shared.start(&[]);
    let mut workers = [("ulm", add_worker(&cluster, "ulm", "")), ("shared", shared)];
    for (name, worker) in &mut workers {
        wait_state(&cluster, name, "ready");
        worker.kill();
        wait_state(&cluster, name, "not_connected");
        assert!(!stderr(&cli.run(&["node", "remove", name])).contains("warning"));
    }
    put(&cli, &["till/key"], "LATER-4711");
    deploy(&cluster, "till");
    cli.text(&["flow", "start", "till", "--min-ready", "1s"]);
    for (_, worker) in &mut workers {
        worker.start(&[]);
        worker.wait_log(&["this machine was removed"]);
    }
    wait_for("both to be named", || {
        let found = Value::from(problems(&cli, "admission_waiting")).to_string();
        if found.contains("ulm") && found.contains("shared") { Ok(()) } else { Err(found) }
    });
    assert_eq!(cli.json(&["node", "admit", "--all"])["admitted"], json!([]));
    assert!(files_with(&cluster.dir.path().join("ulm"), b"LATER-4711").is_empty());
    assert_eq!(cli.json(&["task", "list"]), json!([]));

    cli.text(&["node", "admit", "shared"]);
    cli.text(&["node", "admit", "ulm", "--name", "bonn"]);
    for name in ["bonn", "shared"] {
        wait_task(&cli, "till", name, |task| task["state"] == "running");
    }
    assert_eq!(cli.json(&["node", "show", "bonn"])["labels"], "site=ulm");
    wait_problems(&cli, "setting_ignored", 1);
}

#[test]
fn join_checks_the_key_that_its_token_pins() {
    let cluster = start_cluster();
    let line = create_token(&cluster, &["site", "--uses", "2"]);
    assert!(join(&cluster, &line, "ulm").status.success());
    // The cluster still knows the token, like anyone else who has it, but has another key.
    cluster.cli(0).text(&["credential", "rekey"]);
    assert_fails(&join(&cluster, &line, "bonn"), 6, "lacks the key of the cluster that made this token");
    assert_eq!(cluster.cli(0).json(&["token", "list"])[0]["used"], 1);
}

#[test]
fn revoke_locks_a_connected_worker_out_and_a_restore_that_undoes_it_is_an_incident() {
    let mut cluster = start_cluster();
    let cli = cluster.cli(0);
    let shop = add_worker(&cluster, "ulm", "");
    let mut shared = cluster.worker("shared", "worker.secret", "");
    shared.start(&[]);
    for site in ["site=ulm", "site=bonn"] {
        put(&cli, &["till/key", "--where", site], site);
    }
    deploy(&cluster, "till");
    cli.text(&["flow", "start", "till", "--where", "site=ulm", "--wait"]);
    let file = cluster.dir.path().join("backup.snap");
    cli.text(&["snapshot", "save", file.to_str().unwrap()]);

    wait_state(&cluster, "shared", "ready");
    for (node, code) in [("shared", 4), ("control-1", 2)] {
        assert_eq!(cli.run(&["node", "remove", node, "--revoke"]).status.code(), Some(code), "{node}");
    }
    let commands = cli.text(&["node", "remove", "ulm", "--revoke"]);
    assert_eq!(commands.trim(), "longshore secret put till/key --where 'site=ulm' --revoke");
    shop.wait_log(&["was revoked"]);
    assert_eq!(cli.run(&["node", "show", "ulm"]).status.code(), Some(3));
    put(&cli, &["till/key", "--where", "site=ulm", "--revoke"], "new");

    let data = cluster.dir.path().join("control-1");
    cluster.controls[0].kill();
    fs::remove_dir_all(&data).unwrap();
    cli.text(&["snapshot", "restore", file.to_str().unwrap(), "--data", data.to_str().unwrap()]);
    cluster.controls[0].start(&[]);
    wait_problems(&cli, "access_restored", 2);
    wait_for("the dismissal", || cli.try_json(&["status", "ack", "access_restored", "secrets"]));
    wait_problems(&cli, "access_restored", 1);
    assert_eq!(problems(&cli, "access_restored")[0]["name"], "credentials");
}

#[test]
fn revoke_also_locks_out_a_worker_that_was_removed_before() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let mut shop = add_worker(&cluster, "ulm", "");
    put(&cli, &["till/key", "--where", "site=ulm"], "ulm");
    deploy(&cluster, "till");
    cli.text(&["flow", "start", "till", "--where", "site=ulm", "--wait"]);
    shop.kill();
    wait_state(&cluster, "ulm", "not_connected");
    assert_fails(&cli.run(&["node", "remove", "ulm"]), 4, "add --force");
    cli.text(&["node", "remove", "ulm", "--force"]);
    assert_eq!(cli.run(&["node", "remove", "ulm"]).status.code(), Some(3));
    let removed = cli.json(&["node", "remove", "ulm", "--revoke"]);
    assert!(
        removed["revoked_credentials"][0].as_str().unwrap().starts_with("worker-ulm-")
            && removed["secrets"][0]["where"] == "site=ulm",
        "{removed}"
    );
    shop.start(&[]);
    shop.wait_log(&["was revoked"]);
}

#[test]
fn revoke_locks_out_a_machine_that_has_joined_and_never_connected() {
    let cluster = start_cluster();
    let joined = join(&cluster, &create_token(&cluster, &["ulm"]), "ulm");
    assert!(cluster.cli(0).json(&["node", "remove", "ulm", "--revoke"])["revoked_credentials"][0].is_string());
    start(&cluster, &joined, "ulm").wait_log(&["was revoked"]);
}

#[test]
fn revoked_worker_with_pinned_data_stays_listed_until_a_spare_replaces_it() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let _shop = add_worker(&cluster, "ulm", "");
    let dir = cluster.dir.path().join("app-db");
    apps::write(&dir, "db", SCRIPT);
    fs::write(dir.join("app.toml"), fs::read_to_string(dir.join("app.toml")).unwrap() + "data = 'pinned'\n").unwrap();
    cli.text(&["app", "deploy", dir.to_str().unwrap()]);
    cli.text(&["flow", "start", "db", "--on", "one", "--wait"]);
    let revoked = cli.json(&["node", "remove", "ulm", "--revoke"]);
    assert!(revoked["removed"] == false && revoked["pinned"] == json!(["db"]), "{revoked}");
    wait_state(&cluster, "ulm", "not_connected");
    create_token(&cluster, &["spare", "--replaces", "ulm"]);
    assert_fails(&cli.run(&["node", "remove", "ulm", "--force"]), 4, "add --empty");
    assert_fails(&cli.run(&["node", "remove", "ulm", "--revoke", "--force"]), 4, "add --empty");
    assert_eq!(cli.json(&["node", "remove", "ulm", "--revoke", "--empty"])["removed"], true);
}

#[test]
fn revocation_lists_the_tokens_that_a_token_has_created_and_can_cascade() {
    let cluster = start_cluster();
    let cli = cluster.cli(0);
    let create = |maker: &str, name: &str| {
        let mut command = Command::new(BINARY);
        command.args(["token", "create", name, "--scope", "admin"]).env("LONGSHORE_TOKEN", maker);
        let output = command.env("LONGSHORE_API", format!("http://{}:8138", cluster.subnet.host(1))).output().unwrap();
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let ada = cli.text(&["token", "create", "ada", "--scope", "admin"]);
    let deploy = create(&create(ada.trim(), "ci"), "deploy");
    let tokens = cli.json(&["token", "list"]);
    assert_eq!([0, 1, 2].map(|index| &tokens[index]["created_by"]), ["socket", "ada", "ci"]);

    assert_fails(&cli.run(&["token", "revoke", "ada"]), 4, "unless you add --cascade");
    assert_eq!(cli.json(&["token", "list"]), tokens);
    let text = cli.text(&["token", "revoke", "ada", "--force"]);
    assert!(text.contains("token revoke ada --cascade") && text.contains("ci, deploy"), "{text}");
    assert!(!create(&deploy, "probe").is_empty());
    assert_eq!(cli.json(&["token", "revoke", "ada", "--cascade"])["created_tokens"], json!(["ci", "deploy", "probe"]));
    assert!(create(&deploy, "late").is_empty());
    assert_eq!(cli.json(&["token", "list"]), json!([]));
}
