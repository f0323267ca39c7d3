//! The key that encrypts secrets can be rotated, and its backup never loses a key.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, files_with, put, wait_task};
use serde_json::{Value, json};
use std::fs;

/// Returns the path of a file in the cluster's temporary directory.
fn path(cluster: &Cluster, name: &str) -> String {
    cluster.dir.path().join(name).to_str().unwrap().to_owned()
}

/// Replaces the cluster with one control node that is restored from a snapshot, and has no keys.
fn restore(cluster: &mut Cluster, snapshot: &str) {
    cluster.controls.iter_mut().for_each(Process::kill);
    let data = path(cluster, "control-1");
    fs::remove_dir_all(&data).unwrap();
    let cli = cluster.cli(0);
    cli.text(&["snapshot", "restore", snapshot, "--data", &data]);
    cluster.controls[0].start(&[]);
    wait_for("the restored node", || cli.try_json(&["secret", "list"]));
}

/// Returns one field of every secret.
fn list(cli: &Cli, field: &str) -> Vec<Value> {
    cli.json(&["secret", "list"]).as_array().unwrap().iter().map(|secret| secret[field].clone()).collect()
}

/// Adds the webhook `ops` for key-value events, with a URL in the test's subnet.
fn add_webhook(cluster: &Cluster) {
    let url = format!("http://{}:9/", cluster.subnet.host(9));
    cluster.cli(0).text(&["webhook", "add", "ops", &url, "--kind", "kv"]);
}

/// Returns whether testing the webhook `ops` fails with the advice to run `secret key load`, which means that the key
/// that decrypts it is missing.
fn is_webhook_key_missing(cli: &Cli) -> bool {
    stderr(&cli.run(&["webhook", "test", "ops"])).contains("secret key load")
}

/// Starts the app `shop`, which prints the secret `db`.
fn start_shop(cluster: &Cluster) {
    let dir = cluster.dir.path().join("shop");
    apps::write(&dir, "shop", "#!/bin/sh\necho \"has $DB\"\nwhile [ -e \"$LONGSHORE_DATA\" ]; do sleep 0.2; done\n");
    let toml = fs::read_to_string(dir.join("app.toml")).unwrap();
    fs::write(dir.join("app.toml"), toml + "secrets = ['db']\nenv.DB = '{{ secrets.db }}'\n").unwrap();
    cluster.cli(0).text(&["app", "deploy", dir.to_str().unwrap()]);
    cluster.cli(0).text(&["flow", "start", "shop", "--name", "shop", "--on", "all", "--min-ready=1s"]);
}

#[test]
fn rotation_restarts_nothing_and_the_old_key_opens_no_later_snapshot() {
    let mut cluster = Cluster::start(1, Reachability::All);
    let cli = cluster.cli(0);
    let [leaked, backup, snapshot] = ["leaked.key", "backup.key", "saved.snap"].map(|name| path(&cluster, name));
    put(&cli, &["shop/db"], "password");
    // These values need several batches.
    for site in 0..6 {
        put(&cli, &["other/certificate", "--where", &format!("site={site}")], &"x".repeat(60_000));
    }
    add_webhook(&cluster);
    start_shop(&cluster);
    let task = wait_task(&cli, "shop", "worker-1", |task| task["state"] == "running");
    let task_name = task["task"].as_str().unwrap();
    let versions = list(&cli, "version");
    cli.text(&["secret", "key", "save", &leaked]);

    // A directory in place of the key's temporary file prevents a control node from storing it.
    let blockers = [1, 3].map(|number| path(&cluster, &format!("control-{number}/secret.key.tmp")));
    for blocker in &blockers {
        fs::create_dir(blocker).unwrap();
    }
    let rejected = cluster.cli(1).run(&["secret", "key", "rotate"]);
    assert!(!rejected.status.success() && stderr(&rejected).contains("to only 1 of the required 2"), "{rejected:?}");
    for blocker in &blockers {
        fs::remove_dir(blocker).unwrap();
    }

    let rotated = cluster.cli(1).json(&["secret", "key", "rotate"]);
    assert_eq!([&rotated["reencrypted"], &rotated["remaining"]], [8, 0], "{rotated}");
    assert_eq!(list(&cli, "version"), versions);
    assert_eq!(put(&cli, &["shop/db"], "password")["changed"], false);
    assert_eq!(cli.text(&["events", "--kind", "secret.key_rotated", "-o", "json"]).lines().count(), 1);
    // A new task shows that the value is intact, and that the worker has caught up.
    cli.text(&["flow", "start", "shop", "--name", "new", "--on", "all", "--wait"]);
    apps::wait_logs(&cli, &["new"], "has password");
    assert_eq!(cli.text(&["task", "logs", task_name]).matches("has password").count(), 1);
    assert_eq!(cli.json(&["secret", "key", "save", &backup])["keys"], 2);
    cli.text(&["snapshot", "save", &snapshot]);

    restore(&mut cluster, &snapshot);
    assert_eq!(cli.json(&["secret", "key", "load", &leaked])["key_missing"], 7);
    assert!(is_webhook_key_missing(&cli));
    assert_eq!(cli.json(&["secret", "key", "load", &backup])["key_missing"], 0);
    assert!(!is_webhook_key_missing(&cli));
}

#[test]
fn rotation_reports_missing_keys_and_save_keeps_them_in_the_file() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let cli = cluster.cli(0);
    let [backup, snapshot] = ["backup.key", "saved.snap"].map(|name| path(&cluster, name));
    put(&cli, &["shop/db"], "password");
    add_webhook(&cluster);
    cli.text(&["secret", "key", "save", &backup]);
    let first_key = fs::read_to_string(&backup).unwrap();
    cli.text(&["snapshot", "save", &snapshot]);
    restore(&mut cluster, &snapshot);

    let incomplete = cli.run(&["secret", "key", "rotate"]);
    assert_eq!(incomplete.status.code(), Some(1), "{incomplete:?}");
    assert!(stderr(&incomplete).contains("secret shop/db, webhook ops"), "{incomplete:?}");
    assert_eq!(cli.json(&["secret", "key", "save", &backup])["keys"], 2);
    assert!(fs::read_to_string(&backup).unwrap().starts_with(&first_key));

    cli.text(&["secret", "key", "load", &backup]);
    let resumed = cli.json(&["secret", "key", "rotate", "--resume"]);
    assert_eq!((&resumed["reencrypted"], &resumed["unreadable_secrets"]), (&json!(2), &json!([])), "{resumed}");
    assert_eq!(cli.json(&["secret", "key", "save", &backup])["keys"], 2, "resuming generates no key");
}

#[test]
fn restore_neither_restarts_a_task_nor_brings_back_a_revoked_value() {
    let mut cluster = Cluster::start(1, Reachability::All);
    let cli = cluster.cli(0);
    let [backup, snapshot] = ["backup.key", "saved.snap"].map(|name| path(&cluster, name));
    put(&cli, &["shop/db"], "leaked");
    start_shop(&cluster);
    wait_task(&cli, "shop", "worker-1", |task| task["state"] == "running");
    cli.text(&["secret", "key", "save", &backup]);
    cli.text(&["snapshot", "save", &snapshot]);
    put(&cli, &["shop/db", "--revoke", "--wait"], "fresh");

    restore(&mut cluster, &snapshot);
    cli.text(&["secret", "key", "load", &backup]);
    let asks_for_put = |task: &Value| task["reason"].as_str().is_some_and(|text| text.contains("secret put shop/db"));
    wait_task(&cli, "shop", "worker-1", |task| task["state"] == "running" && asks_for_put(task));
    put(&cli, &["shop/db", "--wait"], "latest");
    wait_task(&cli, "shop", "worker-1", |task| task["state"] == "running" && task["reason"].is_null());
    let logs = cli.text(&["task", "logs", "shop"]);
    assert_eq!(["has leaked", "has fresh", "has latest"].map(|line| logs.matches(line).count()), [1, 1, 1], "{logs}");
}

#[test]
fn lost_version_whose_secret_was_erased_asks_to_be_applied_again() {
    let mut cluster = Cluster::start(1, Reachability::All);
    let cli = cluster.cli(0);
    let [app, snapshot] = ["shop", "saved.snap"].map(|name| path(&cluster, name));
    apps::write(app.as_ref(), "shop", "#!/bin/sh\nwhile [ -e \"$LONGSHORE_DATA\" ]; do sleep 0.2; done\n");
    let manifest = format!("{app}/app.toml");
    let base = fs::read_to_string(&manifest).unwrap();
    // The first version cannot be prepared, which is no failure while the restored cluster keeps the second.
    fs::write(&manifest, base.clone() + "env.DEVICE = '{{ labels.device }}'\n").unwrap();
    cli.text(&["app", "deploy", &app]);
    cli.text(&["flow", "start", "shop", "--name", "shop", "--on", "all", "--min-ready=1s"]);
    wait_task(&cli, "shop", "worker-1", |task| task["reason"].to_string().contains("labels.device"));
    cli.text(&["snapshot", "save", &snapshot]);
    put(&cli, &["shop/db"], "old");
    fs::write(&manifest, base + "secrets = ['db']\n").unwrap();
    cli.text(&["app", "deploy", &app, "--upgrade"]);

    restore(&mut cluster, &snapshot);
    wait_task(&cli, "shop", "worker-1", |task| task["version"] == 2 && task["change"]["phase"] == "due");
    put(&cli, &["shop/db"], "new");
    let task = wait_task(&cli, "shop", "worker-1", |task| task["reason"].to_string().contains("has no value"));
    assert!(task["reason"].to_string().contains("lost version 2, apply it again"), "{task}");
    cli.text(&["app", "deploy", &app, "--upgrade"]);
    wait_task(&cli, "shop", "worker-1", |task| task["state"] == "running" && task["reason"].is_null());
}

#[test]
fn revoked_value_is_erased_although_a_restore_has_lost_the_version_that_declares_it() {
    let mut cluster = Cluster::start(1, Reachability::All);
    let cli = cluster.cli(0);
    let [app, snapshot] = ["shop", "saved.snap"].map(|name| path(&cluster, name));
    apps::write(app.as_ref(), "shop", "#!/bin/sh\nwhile [ -e \"$LONGSHORE_DATA\" ]; do sleep 0.2; done\n");
    let manifest = format!("{app}/app.toml");
    let settings = fs::read_to_string(&manifest).unwrap();
    // The worker lacks this label, so it will stay on the second version after the restore.
    fs::write(&manifest, format!("{settings}env.PRINTER = '{{{{ labels.printer }}}}'\n")).unwrap();
    cli.text(&["app", "deploy", &app]);
    cli.text(&["flow", "start", "shop", "--name", "shop", "--on", "all"]);
    wait_task(&cli, "shop", "worker-1", |task| task["reason"].as_str().is_some_and(|text| text.contains("printer")));
    cli.text(&["snapshot", "save", &snapshot]);
    put(&cli, &["shop/db"], "leaked-password");
    fs::write(&manifest, format!("{settings}secrets = ['db']\n")).unwrap();
    cli.text(&["app", "deploy", &app, "--upgrade", "--min-ready=1s"]);

    restore(&mut cluster, &snapshot);
    wait_task(&cli, "shop", "worker-1", |task| task["state"] == "running" && task["change"]["phase"] == "due");
    let worker_dir = cluster.dir.path().join("worker-1");
    assert!(!files_with(&worker_dir, b"leaked-password").is_empty());
    put(&cli, &["shop/db", "--revoke"], "fresh-password");
    assert_nowhere(&worker_dir, b"leaked-password");
    assert_nowhere(&worker_dir, b"fresh-password");
}
