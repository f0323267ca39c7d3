//! A secret reaches the tasks that declare it, and nothing else.

use crate::harness::apps::{self, wait_logs};
use crate::harness::capture::Capture;
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http::Connection;
use crate::harness::process::{BINARY, Cli, Process, TaskReaper, stderr, wait_for};
use crate::harness::secrets::{assert_nowhere, contains, files_with, put, try_put, wait_task};
use crate::harness::single::{PeerIdentity, SingleNode, TCP_PORT};
use crate::harness::workers::worker;
use longshore_wire::Digest;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

/// Logs the SHA-256 of the secret that it receives, never the secret itself.
const SCRIPT: &str = r#"#!/bin/sh
[ "$DB" = "$(cat "$LONGSHORE_CONFIG/db.conf")" ] || exit 1
seen=$(printf %s "$DB" | sha256sum)
echo "$seen"; echo "$seen" >>"$LONGSHORE_DATA/starts"
while [ -e "$LONGSHORE_DATA" ]; do sleep 0.2; done
"#;

/// Deploys the app `shop`, which declares the secret `db`, and starts it on all workers.
fn deploy(cli: &Cli, dir: &Path) {
    let directory = dir.join("shop");
    apps::write(&directory, "shop", SCRIPT);
    let toml = fs::read_to_string(directory.join("app.toml")).unwrap();
    let extra_config = "secrets = ['db']\nenv.DB = '{{ secrets.db }}'\nfiles.'db.conf' = 'db.conf.j2'\n";
    fs::write(directory.join("app.toml"), toml + extra_config).unwrap();
    fs::write(directory.join("db.conf.j2"), "{{ secrets.db }}\n").unwrap();
    cli.text(&["app", "deploy", directory.to_str().unwrap()]);
    cli.text(&["flow", "start", "shop", "--name", "shop", "--on", "all"]);
}

/// Generates a unique secret value.
fn new_value() -> String {
    format!("pw-{}", ulid::Ulid::generate())
}

/// Returns the SHA-256 of a secret value, as `SCRIPT` logs it.
fn hash(value: &str) -> String {
    Digest(Sha256::digest(value).into()).to_string()
}

/// Waits until the task on `worker` runs with this secret value, and returns the task's name.
fn wait_value(cli: &Cli, worker: &str, value: &str) -> String {
    let task = wait_task(cli, "shop", worker, |task| task["state"] == "running")["task"].as_str().unwrap().to_owned();
    wait_logs(cli, &[&task], &hash(value));
    task
}

/// Waits until the `shop` task on `worker` is pending with a reason that contains `part`.
fn wait_reason(cli: &Cli, worker: &str, part: &str) {
    wait_task(cli, "shop", worker, |task| task["state"] == "pending" && task["reason"].to_string().contains(part));
}

/// Joins and starts a worker whose token assigns it to `site`, while its own configuration claims `site=a`.
fn join(single: &SingleNode, uri: &str, name: &str, site: &str) -> Process {
    let created = single.cli().json(&["token", "create", name, "--scope", "join", "--label", &format!("site={site}")]);
    let dir = single.dir.path().join(name);
    let mut command = Command::new(BINARY);
    command.args(["join", uri, "--name", name, "--labels", "site=a", "--token", created["token"].as_str().unwrap()]);
    let joined = command.arg("--dir").arg(&dir).output().unwrap();
    assert!(joined.status.success(), "{}", stderr(&joined));
    let mut process = Process::new(name, dir.join("worker.toml"));
    process.start(&[]);
    process
}

/// Returns the bytes of the only key in a key file.
fn key_bytes(file: &Path) -> [u8; 32] {
    fs::read_to_string(file).unwrap().trim().strip_prefix("lsk_").unwrap().parse::<Digest>().unwrap().0
}

#[test]
fn site_secret_stays_on_its_site_whatever_labels_a_worker_claims() {
    let single = SingleNode::start();
    let cli = single.cli();
    let dir = single.dir.path();
    let [site_value, default_value, next_site_value] = [(); 3].map(|()| new_value());
    let tap = SocketAddr::new(single.subnet.host(2), TCP_PORT);
    let capture = Capture::start(tap, SocketAddr::new(single.subnet.host(1), TCP_PORT));
    let uri = format!("longshore://{tap};transport=tcp");
    let mut shared = worker(&single, "shared", &uri, "").with_env("LONGSHORE_NODE__LABELS", "site=a");
    shared.start(&[]);
    let _joined = [join(&single, &uri, "a", "a"), join(&single, &uri, "liar", "b")];
    deploy(&cli, dir);
    wait_reason(&cli, "a", "longshore secret put shop/db");
    for selector in ["name=a", "!site"] {
        assert!(stderr(&try_put(&cli, &["shop/db", "--where", selector], &site_value)).contains("cannot grant access"));
    }
    let stored = put(&cli, &["shop/db", "--where", "site=a"], &site_value);
    assert!(stored["workers"] == 1 && stored["new_key"] == true, "{stored}");
    wait_value(&cli, "a", &site_value);
    for name in ["liar", "shared"] {
        wait_reason(&cli, name, "own configuration do not count");
    }
    // Anyone with the shared credential could be this node.
    cli.text(&["node", "label", "shared", "site=a"]);
    wait_reason(&cli, "shared", "with its own credential");

    let mut api = Connection::open(single.socket()).unwrap();
    let id = format!("X-Longshore-Request-Id: {}", ulid::Ulid::generate());
    let mut put_once = |value: &str| api.call("PUT", "/v1/secrets/shop/db", &[&id], value.as_bytes()).unwrap().json();
    let first = put_once(&default_value).unwrap();
    let repeat = put_once(&default_value).unwrap();
    let other = put_once(&next_site_value).unwrap();
    assert!(first == repeat && first["changed"] == true && other["code"] == "conflict", "{first} {other}");
    let liar = wait_value(&cli, "liar", &default_value);
    put(&cli, &["shop/db", "--where", "site = a"], &next_site_value);
    // The site's only working task is not restarted while its other task is broken.
    wait_for("the new value to wait", || {
        let instance = cli.get("/v1/instances/shop")?;
        if instance["waiting"]["reason"] == "not_ready" { Ok(()) } else { Err(instance.to_string()) }
    });
    let broken = wait_task(&cli, "shop", "shared", |_| true);
    cli.text(&["task", "stop", broken["task"].as_str().unwrap()]);
    wait_value(&cli, "a", &next_site_value);
    assert_eq!(
        cli.text(&["task", "logs", &liar]).matches(&hash(&default_value)).count(),
        1,
        "an unchanged value should not restart the task"
    );
    assert_nowhere(&dir.join("a"), site_value.as_bytes());

    let secret = dir.join("made/control.secret");
    let claim = PeerIdentity { role: "control", credential: "control", secret: &secret, cluster: "test" };
    let mut second = single.peer("control-2", claim, &uri);
    second.start(&[]);
    second.wait_log(&["stored a secret key"]);
    cli.text(&["snapshot", "save", dir.join("saved.snap").to_str().unwrap()]);
    let outputs = ["secret list", "events", "flow show shop", "task list", "app show shop", "node list"]
        .map(|line| cli.text(&Vec::from_iter(line.split(' ').chain(["-o", "json"]))));
    assert!(outputs[1].contains("secret.put"));
    let mut observable = outputs.concat().into_bytes();
    observable.extend(other.to_string().bytes());
    observable
        .extend(capture.recordings().into_iter().flat_map(|each| [each.from_dialer, each.from_acceptor]).flatten());
    assert!(contains(&observable, b"secret_key.get"), "the capture should include the key transfer");
    observable
        .extend(fs::read_dir("/proc").unwrap().flatten().flat_map(|it| fs::read(it.path().join("cmdline"))).flatten());
    assert_only_where_needed(dir, &observable, [(&site_value, "a"), (&next_site_value, "a"), (&default_value, "liar")]);

    assert_eq!(cli.run(&["secret", "remove", "shop/db"]).status.code(), Some(4), "a secret in use cannot be removed");
    cli.text(&["flow", "stop", "shop"]);
    for value in [&next_site_value, &default_value] {
        assert_nowhere(dir, value.as_bytes());
    }
    cli.text(&["secret", "remove", "shop/db"]);
    assert_eq!(cli.json(&["secret", "list"]).as_array().unwrap().len(), 1);
}

/// Asserts that each value appears only in private files of its worker, and the sealing key only in `secret.key`.
fn assert_only_where_needed(dir: &Path, observable: &[u8], values: [(&String, &str); 3]) {
    for (value, worker) in values {
        assert!(!contains(observable, value.as_bytes()) && !contains(observable, &Sha256::digest(value)));
        for file in files_with(dir, value.as_bytes()) {
            let is_private = file.metadata().unwrap().permissions().mode() & 0o007 == 0;
            let is_record = file.ends_with("task.json") || file.to_str().unwrap().contains("/log");
            assert!(file.starts_with(dir.join(worker)) && is_private && !is_record, "{}", file.display());
        }
        assert_nowhere(&dir.join("data"), hash(value).as_bytes());
        assert_nowhere(dir, &Sha256::digest(value));
    }
    let key = key_bytes(&dir.join("data/secret.key"));
    assert!(!contains(observable, &key) && !contains(observable, Digest(key).to_string().as_bytes()));
    assert_nowhere(dir, &key);
    let copies = files_with(dir, Digest(key).to_string().as_bytes());
    assert!(copies.len() == 2 && copies.iter().all(|file| file.ends_with("secret.key")), "{copies:?}");
}

/// Adds workers until one reaches its owner (the control node that holds its session) through a tunnel via another
/// control node, as two of three do. Returns the worker's name.
fn add_tunnelled_worker(cluster: &mut Cluster) -> String {
    loop {
        let records = cluster.worker_records(0).unwrap();
        if let Some(found) = records.iter().find(|node| node["transport"] == "tunnel") {
            return found["name"].as_str().unwrap().to_owned();
        }
        assert!(records.len() < 20, "{records:?}");
        let mut worker = cluster.worker(&format!("worker-{}", records.len() + 1), "worker.secret", "");
        worker.start(&[]);
        cluster.workers.push(worker);
        cluster.wait_workers_ready();
    }
}

/// Asserts that a secret can be stored only once a majority has the sealing key. A directory in place of the key's
/// temporary file prevents a control node from storing it.
fn put_when_a_majority_has_the_key(cluster: &Cluster, value: &str) {
    let blockers = [2, 3].map(|number| cluster.dir.path().join(format!("control-{number}/secret.key.tmp")));
    for path in &blockers {
        fs::create_dir(path).unwrap();
    }
    let rejected = try_put(&cluster.cli(0), &["shop/db"], value);
    assert!(!rejected.status.success() && stderr(&rejected).contains("to only 1 of the required 2"), "{rejected:?}");
    assert_eq!(cluster.cli(0).json(&["secret", "list"]), json!([]));
    fs::remove_dir(&blockers[0]).unwrap();
    put(&cluster.cli(0), &["shop/db"], value);
    assert!(blockers[0].with_extension("").is_file());
    fs::remove_dir(&blockers[1]).unwrap();
    cluster.controls[2].wait_log(&["stored a secret key"]);
}

/// Kills the first worker and its task, and waits until the task has started again with this value.
fn reboot(cluster: &mut Cluster, task: &str, value: &str) {
    let dir = cluster.dir.path().join("worker-1");
    cluster.workers[0].kill();
    drop(TaskReaper(dir.clone()));
    let starts = dir.join("tasks").join(task).join("data/shop/starts");
    fs::remove_file(&starts).unwrap();
    cluster.workers[0].start(&[]);
    wait_for("the task to start", || {
        let text = fs::read_to_string(&starts).unwrap_or_default();
        if text.contains(&hash(value)) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn secret_survives_an_offline_boot_and_restore_lists_secrets_without_a_key() {
    let mut cluster = Cluster::start(1, Reachability::FirstOnly);
    let tunnelled = add_tunnelled_worker(&mut cluster);
    let cli = cluster.cli(0);
    let dir = cluster.dir.path().to_owned();
    let value = new_value();
    let [snapshot, key] = ["saved.snap", "saved.key"].map(|name| dir.join(name).to_str().unwrap().to_owned());
    put_when_a_majority_has_the_key(&cluster, &value);
    assert_eq!(put(&cluster.cli(2), &["shop/db"], &value)["changed"], false);
    put(&cli, &["other/token", "--where", "site=a"], &new_value());
    cli.text(&["webhook", "add", "ops", &format!("http://{}:9/hidden-path", cluster.subnet.host(9)), "--kind", "kv"]);
    deploy(&cli, &dir);
    let tasks = ["worker-1", &tunnelled].map(|worker| wait_value(&cli, worker, &value));
    cli.text(&["secret", "key", "save", &key]);
    cli.text(&["snapshot", "save", &snapshot]);
    assert_eq!(fs::metadata(&key).unwrap().permissions().mode() & 0o777, 0o600);
    assert_nowhere(&dir, b"hidden-path");

    // If the worker's copy is corrupt, the secret is sent again.
    fs::write(dir.join("worker-1/tasks").join(&tasks[0]).join("secrets.json"), "{").unwrap();
    reboot(&mut cluster, &tasks[0], &value);
    cluster.controls.iter_mut().for_each(Process::kill);
    reboot(&mut cluster, &tasks[0], &value);

    let data = dir.join("control-1");
    fs::remove_dir_all(&data).unwrap();
    cli.text(&["snapshot", "restore", &snapshot, "--data", data.to_str().unwrap()]);
    // As with a snapshot of 0.9.0, which has no keys.
    fs::remove_file(data.join("wrapped-keys")).unwrap();
    cluster.controls[0].start(&[]);
    let missing = || -> Result<Value, String> {
        Ok(cli.try_json(&["secret", "list"])?.as_array().unwrap().iter().map(|it| it["key_missing"].clone()).collect())
    };
    assert_eq!(wait_for("the list", missing), json!([true, true]));
    let [keyless, other_data] = ["keyless.snap", "other"].map(|name| dir.join(name).to_str().unwrap().to_owned());
    for command in ["save", "verify"] {
        let output = cli.run(&["snapshot", command, &keyless]);
        assert!(output.status.code() == Some(1) && stderr(&output).contains("lacks the key"), "{output:?}");
    }
    let output = cli.text(&["snapshot", "restore", &keyless, "--data", &other_data]);
    for line in ["secret put shop/db\n", "secret put other/token --where 'site=a'\n", "webhook add ops"] {
        assert!(output.contains(line), "{output}");
    }
    assert!(stderr(&cli.run(&["webhook", "test", "ops"])).contains("secret key load"));
    // A worker restarts a task from its local copy of the secret. A task without a copy stays pending.
    cli.text(&["task", "restart", &tasks[0]]);
    wait_logs(&cli, &[&tasks[0], "--run", "4"], &hash(&value));
    cli.text(&["flow", "start", "shop", "--name", "new", "--where", "name=worker-1"]);
    wait_task(&cli, "new", "worker-1", |task| task["reason"].to_string().contains("secret key load"));

    put(&cli, &["other/token", "--where", "site=a"], &new_value());
    assert_eq!(missing(), Ok(json!([false, true])));
    assert_eq!(cli.json(&["secret", "key", "load", &key])["key_missing"], 0);
    wait_task(&cli, "new", "worker-1", |task| task["state"] == "running");
    assert!(!stderr(&cli.run(&["webhook", "test", "ops"])).contains("secret key load"));
}
