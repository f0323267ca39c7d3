//! The key that encrypts secrets can be rotated, is restored with a snapshot, and its backup never loses a key.

use crate::harness::apps;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::process::{Cli, Process, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, files_with, put, wait_task};
use longshore_storage::{SecretKey, saved_snapshot};
use serde_json::{Value, json};
use std::fs;

/// Returns the path of a file in the cluster's temporary directory.
fn path(cluster: &Cluster, name: &str) -> String {
    cluster.dir.path().join(name).to_str().unwrap().to_owned()
}

/// Replaces the cluster with one control node that is restored from a snapshot, and has no keys, as with a snapshot
/// of 0.9.0.
fn restore(cluster: &mut Cluster, snapshot: &str) {
    cluster.controls.iter_mut().for_each(Process::kill);
    let data = path(cluster, "control-1");
    fs::remove_dir_all(&data).unwrap();
    let cli = cluster.cli(0);
    cli.text(&["snapshot", "restore", snapshot, "--data", &data]);
    fs::remove_file(format!("{data}/wrapped-keys")).unwrap();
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
fn any_later_control_secret_restores_the_secrets_of_a_snapshot() {
    let mut cluster = Cluster::start_single(1);
    let cli = cluster.cli(0);
    let [snapshot, key, data, config] =
        ["saved.snap", "saved.key", "control-1", "control-1.toml"].map(|name| path(&cluster, name));
    put(&cli, &["shop/db"], "password");
    cli.text(&["secret", "key", "rotate"]);
    cli.text(&["snapshot", "save", &snapshot]);
    assert!(cli.text(&["snapshot", "verify", &snapshot]).contains("is complete"));
    cli.text(&["secret", "key", "save", &key]);
    for key in SecretKey::parse_all(&fs::read_to_string(&key).unwrap()) {
        assert_nowhere(snapshot.as_ref(), &key.0);
        assert_nowhere(snapshot.as_ref(), key.to_line().trim().as_bytes());
    }
    let rotated = cli.text(&["credential", "rotate", "control"]);
    cluster.controls[0].kill();
    fs::remove_dir_all(&data).unwrap();

    let secret_file = cluster.secrets_dir().join("control.secret");
    fs::write(&secret_file, "the secret of another cluster").unwrap();
    let refused = cli.run(&["snapshot", "restore", &snapshot, "-c", &config]);
    assert!(refused.status.code() == Some(4) && stderr(&refused).contains("that control-1 had"), "{refused:?}");
    fs::write(&secret_file, rotated).unwrap();
    cli.text(&["snapshot", "restore", &snapshot, "-c", &config]);
    cluster.controls[0].start(&[]);
    wait_for("the restored node", || cli.try_json(&["secret", "list"]));
    start_shop(&cluster);
    apps::wait_logs(&cli, &["shop"], "has password");
}

#[test]
fn scheduled_snapshot_of_a_node_with_its_own_secret_is_restored_with_that_of_init() {
    let mut cluster = Cluster::start(0, Reachability::All);
    let cli = cluster.cli(0);
    let [secret, folder, data, config] =
        ["own.secret", "saved", "control-1", "control-1.toml"].map(|name| path(&cluster, name));
    fs::write(&secret, cli.text(&["credential", "create", "control", "--name", "own", "--iterations", "4096"]))
        .unwrap();
    cli.text(&["secret", "key", "rotate"]);
    put(&cli, &["shop/db"], "password");
    cluster.controls[2].kill();
    cluster.controls[2] = Process::new("control-3", path(&cluster, "control-3.toml").into())
        .with_env("LONGSHORE_AUTH__CREDENTIAL", "own")
        .with_env("LONGSHORE_AUTH__SECRET_FILE", &secret)
        .with_env("LONGSHORE_SNAPSHOTS__FOLDER", &folder)
        .with_env("LONGSHORE_SNAPSHOTS__EVERY", "1s");
    cluster.controls[2].start(&[]);
    let snapshot = wait_for("a snapshot with the keys of all nodes", || {
        let status = cluster.cli(2).get("/v1/cluster")?;
        let file = status["saved_snapshots"]["file"].as_str().ok_or_else(|| status.to_string())?;
        let wrapped = saved_snapshot::verify(file.as_ref()).unwrap().wrapped_keys.unwrap_or_default();
        if wrapped.len() == 3 { Ok(file.to_owned()) } else { Err(format!("{wrapped:?}")) }
    });

    cluster.controls.iter_mut().for_each(Process::kill);
    fs::remove_dir_all(&data).unwrap();
    cli.text(&["snapshot", "restore", &snapshot, "-c", &config]);
    cluster.controls[0].start(&[]);
    wait_for("the restored node", || cli.try_json(&["secret", "list"]));
    assert_eq!(list(&cli, "key_missing"), [false]);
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
