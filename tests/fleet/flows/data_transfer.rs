//! `data save` and `data load` between workers, of running tasks, over interruptions, and with a full disk.

use crate::harness::changes::{Fleet, assert_mentions};
use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::flows::{run, write_app};
use crate::harness::process::{BINARY, Cli, wait_for};
use crate::harness::small_disk::SmallDisk;
use longshore_testkit::{has_executables, or_skip};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

/// A task that counts its starts in a file that only its own user can reach, next to 512 KiB that do not compress.
const SCRIPT: &str = r#"#!/bin/sh -e
cd "$LONGSHORE_DATA"
[ -d private ] || { mkdir -m 700 private; mkdir -m 0 lost+found; head -c 512k /dev/urandom >random; }
printf x >>private/starts
exec sleep 600
"#;

/// Waits until a worker's current data has recorded these starts. Returns its directory.
fn wait_starts(cli: &Cli, node: &str, starts: &str) -> PathBuf {
    wait_for(&format!("the starts {starts} on {node}"), || {
        let copies = cli.try_json(&["data", "list", "--where", &format!("name={node}")])?;
        let path = PathBuf::from(copies[0]["path"].as_str().ok_or("no data")?);
        let found = fs::read_to_string(path.join("private/starts")).map_err(|error| error.to_string())?;
        if found == starts { Ok(path) } else { Err(found) }
    })
}

/// Starts a slow transfer, and waits until a file in `dir` has a part of it.
fn start_transfer(cli: &Cli, line: &str, dir: &Path) -> Child {
    let line = format!("{line} --limit-rate 128KiB --timeout 90s -o json");
    let mut child = cli.spawn(&line.split(' ').collect::<Vec<_>>());
    wait_for("the transfer", || {
        let mut files = fs::read_dir(dir).into_iter().flatten().flatten().flat_map(|entry| entry.metadata());
        let has_started = files.any(|file| file.len() > 1024) || child.try_wait().unwrap().is_some();
        if has_started { Ok(()) } else { Err("no bytes yet".to_owned()) }
    });
    child
}

fn finish(child: Child) -> Value {
    let output = child.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

#[test]
fn data_moves_to_a_new_worker_although_both_restart() {
    let mut cluster = Cluster::start(2, Reachability::All);
    let cli = cluster.cli(0);
    let backups = cluster.dir.path().join("backups");
    fs::create_dir(&backups).unwrap();
    let tar = backups.join("db.tar").display().to_string();
    let app = write_app(&cluster, "shop", SCRIPT, "data = \"pinned\"\n");
    wait_for("the feature level", || cli.try_json(&["app", "deploy", &app]));
    run(&cli, "node standby worker-2", 0);
    run(&cli, "flow start shop --name db --wait", 0);
    let source = wait_starts(&cli, "worker-1", "x");

    let saving = start_transfer(&cli, &format!("data save db worker-1 {tar}"), &backups);
    cluster.workers[0].kill();
    cluster.workers[0].start(&[]);
    assert_eq!(finish(saving)["warnings"], serde_json::json!([]), "the files of the running task do not change");
    assert_eq!(fs::read_dir(&backups).unwrap().count(), 1);
    wait_starts(&cli, "worker-1", "x");
    assert!(run(&cli, &format!("data load db worker-1 {tar}"), 4).contains("in use"));
    run(&cli, &format!("data save db worker-2 {tar}"), 3);
    run(&cli, &format!("data load typo worker-2 {tar}"), 3);
    assert!(run(&cli, &format!("data load db worker-2 {app}/app.toml"), 2).contains("not a tar"));

    let downloads = source.ancestors().nth(4).unwrap().join("downloads");
    let downloads = downloads.to_str().unwrap().replace("worker-1", "worker-2");
    let loading = start_transfer(&cli, &format!("data load db worker-2 {tar}"), Path::new(&downloads));
    cluster.workers[1].kill();
    cluster.workers[1].start(&[]);
    assert_eq!(finish(loading)["set_aside"], Value::Null);
    run(&cli, "node ready worker-2", 0);
    let target = wait_starts(&cli, "worker-2", "xx");
    assert!(fs::read(source.join("random")).unwrap() == fs::read(target.join("random")).unwrap());

    // The app of a stopped instance is inferred from its data.
    run(&cli, "flow stop db --wait", 0);
    let pipeline = r#""$0" data save db worker-2 - | gzip | "$0" data load db worker-1 - -o json"#;
    let output = Command::new("sh").args(["-c", pipeline, BINARY]).env("LONGSHORE_API", &cli.api).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    wait_starts(&cli, "worker-1", "xx");
    let copy = &serde_json::from_slice::<Value>(&output.stdout).unwrap()["set_aside"];
    assert!(run(&cli, &format!("data save db worker-1 {tar}.gz"), 0).contains("plain tar"));
    run(&cli, &format!("data save db worker-1 {tar}.old --copy {copy}"), 0);
    assert!(without_record(&tar) == without_record(&format!("{tar}.old")));
    wait_for("the audit records", || {
        let events = cli.text(&["events", "-o", "json"]);
        if events.contains("data.save") && events.contains("data.load") { Ok(()) } else { Err(events) }
    });

    assert!(run(&cli, "data restore db worker-1", 3).contains("--copy"), "the error says how to get the copy");
    run(&cli, &format!("data restore db worker-1 --copy {copy}"), 0);
}

#[test]
fn load_warns_if_the_instance_is_pinned_elsewhere() {
    let cluster = Cluster::start_single(2);
    let cli = cluster.cli(0);
    let app = write_app(&cluster, "db", SCRIPT, "data = \"pinned\"\n");
    wait_for("the feature level", || cli.try_json(&["app", "deploy", &app]));
    run(&cli, "flow start db --on one --where name=worker-1 --wait", 0);
    wait_starts(&cli, "worker-1", "x");
    run(&cli, "node drain worker-1", 0);
    let tar = cluster.dir.path().join("db.tar").display().to_string();
    run(&cli, &format!("data save db worker-1 {tar}"), 0);
    assert!(run(&cli, &format!("data load db worker-2 {tar}"), 0).contains("pinned elsewhere"));
    assert!(!run(&cli, &format!("data load db worker-1 {tar}"), 0).contains("warning"));
}

#[test]
fn save_does_not_warn_of_a_finished_job() {
    let cluster = Cluster::start_single(1);
    let cli = cluster.cli(0);
    let app = write_app(&cluster, "job", "#!/bin/sh\necho done >$LONGSHORE_DATA/result\n", "");
    wait_for("the feature level", || cli.try_json(&["app", "deploy", &app]));
    run(&cli, "flow start job", 0);
    wait_for("the job's end", || {
        let tasks = cli.get("/v1/tasks")?;
        if tasks[0]["state"] == "complete" { Ok(()) } else { Err(tasks.to_string()) }
    });
    let tar = cluster.dir.path().join("job.tar").display().to_string();
    assert!(!run(&cli, &format!("data save job worker-1 {tar}"), 0).contains("warning"));
}

/// Writes each transaction's number to two mapped files, whose times therefore do not change. The file between them
/// takes a while to pack. `$DIR/progress` has the process id and the number.
const DATABASE: &str = r#"#!/usr/bin/env python3
import mmap, os, time
def mapped(path):
    with open(path, "w+b") as file:
        file.truncate(20)
        return mmap.mmap(file.fileno(), 20)
os.chdir(os.environ["LONGSHORE_DATA"])
open("b-pages", "wb").write(os.urandom(8 << 20))
files = [mapped(path) for path in ("a-index", "c-table", "$DIR/progress")]
for number in range(10 ** 9):
    for file in files:
        file[:] = b"%9d %10d" % (os.getpid(), number)
    time.sleep(0.002)
"#;

/// Returns the process id and the number of the transaction in a file of [`DATABASE`].
fn read_transaction(path: &Path) -> Result<(u64, u64), String> {
    let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
    let mut numbers = text.split_whitespace().flat_map(str::parse);
    numbers.next().zip(numbers.next()).ok_or(text.clone())
}

/// Starts [`DATABASE`] with a health check that fails while its process is stopped.
fn start_database() -> Option<Fleet> {
    if !has_executables(&["python3", "tar"]) {
        return None;
    }
    let fleet = Fleet::start(1, "");
    let check = "read pid _ <$LONGSHORE_DATA/a-index; ! grep -q stopped /proc/$pid/status";
    let health = format!("health = {{ command = ['/bin/sh', '-c', '{check}'], interval = '100ms', failures = 2 }}");
    fleet.run(&format!("app deploy {}", fleet.write_app("db", DATABASE, &health).display()), 0);
    fleet.run("flow start db --min-ready 1s --wait", 0);
    wait_for_transactions(&fleet);
    Some(fleet)
}

/// Waits until the database commits. Returns its process id.
fn wait_for_transactions(fleet: &Fleet) -> u64 {
    let progress = fleet.shared_dir().join("progress");
    let (pid, first) = wait_for("the database", || read_transaction(&progress));
    wait_for("a transaction", || match read_transaction(&progress)? {
        (_, number) if number == first => Err(number.to_string()),
        _ => Ok(pid),
    })
}

#[test]
fn copy_of_a_running_task_is_of_one_moment_or_is_not_saved() {
    let Some(fleet) = start_database() else { return };
    let pid = wait_for_transactions(&fleet);
    let dir = fleet.path("saved");
    let save = format!("data save db --all --dir {}", dir.display());
    assert_mentions(&fleet.run(&save, 4), &["changed while they were read", "--pause", "--live"]);
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
    assert!(!fleet.run(&format!("data save db w1 {} --live", fleet.path("live.tar").display()), 0).contains("warning"));

    fleet.run(&format!("{save} --pause"), 0);
    assert!(Command::new("tar").args(["-xf", "db-w1.tar"]).current_dir(&dir).status().unwrap().success());
    let [index, table] = ["a-index", "c-table"].map(|name| read_transaction(&dir.join(name)).unwrap().1);
    assert!(index.abs_diff(table) <= 1, "the index is of transaction {index}, and the table of {table}");
    assert_eq!(wait_for_transactions(&fleet), pid, "the health check must not restart the paused task");
}

#[test]
fn task_that_is_paused_for_a_copy_resumes_without_its_client_or_its_worker() {
    let Some(fleet) = start_database() else { return };
    let pid = wait_for_transactions(&fleet);
    let tar = fleet.path("db.tar").display().to_string();
    let start_save = || {
        let spawn = || fleet.cli.spawn(&["data", "save", "db", "w1", &tar, "--pause"]);
        let mut client = spawn();
        wait_for("the pause", || {
            if client.try_wait().unwrap().is_some() {
                client = spawn();
            }
            let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            if status.contains("(stopped)") { Ok(()) } else { Err(status) }
        });
        client
    };
    for is_worker_stuck in [false, true] {
        let mut client = start_save();
        if is_worker_stuck {
            fleet.workers[0].suspend();
        }
        client.kill().unwrap();
        client.wait().unwrap();
        assert_eq!(wait_for_transactions(&fleet), pid);
    }
    fleet.workers[0].signal(rustix::process::Signal::CONT);
}

#[test]
fn save_that_would_omit_linked_data_needs_force() {
    let fleet = Fleet::start(1, "");
    let script = "#!/bin/sh\nln -s /bin/sh $DIR $LONGSHORE_DATA/\n";
    fleet.run(&format!("app deploy {}", fleet.write_app("db", script, "").display()), 0);
    fleet.run("flow start db", 0);
    fleet.wait_instance("db", |db| db["tasks"][0]["state"] == "complete");
    let save = format!("data save db w1 {}", fleet.path("db.tar").display());
    let omitted = format!("writes elsewhere: {};", fleet.shared_dir().display());
    assert_mentions(&fleet.run(&save, 4), &[&omitted, "--force"]);
    fleet.run(&format!("{save} --force"), 0);
}

#[test]
fn full_disk_fails_a_transfer_and_changes_nothing() {
    let mut cluster = Cluster::prepare_single(0);
    let Some(disk) = or_skip(SmallDisk::mount(&cluster.dir.path().join("full"), "8m")) else { return };
    cluster.start_controls();
    let mut worker = cluster.worker("full", "worker.secret", "");
    worker.start(&[]);
    let cli = cluster.cli(0);
    let app = write_app(&cluster, "db", SCRIPT, "data = \"pinned\"\n");
    wait_for("the feature level", || cli.try_json(&["app", "deploy", &app]));
    run(&cli, "flow start db", 0);
    let data = wait_starts(&cli, "full", "x");
    run(&cli, "flow stop db --wait", 0);
    let tar = cluster.dir.path().join("db.tar").display().to_string();
    run(&cli, &format!("data save db full {tar}"), 0);

    disk.fill_leaving(600 << 10);
    for verb in ["save", "load"] {
        assert!(run(&cli, &format!("data {verb} db full {tar}"), 1).contains("no space"));
    }
    assert_eq!(fs::read_dir(data.ancestors().nth(4).unwrap().join("exports")).unwrap().count(), 0);
    wait_starts(&cli, "full", "x");
    disk.remove_ballast();
    assert!(run(&cli, &format!("data load db full {tar}"), 0).contains("set aside"));
}

/// Returns a saved tar without its first entry, the record of versions, which changes when the task becomes healthy.
fn without_record(path: &str) -> Vec<u8> {
    let mut bytes = fs::read(path).unwrap();
    let header = tar::Header::from_byte_slice(&bytes[..512]);
    assert!(header.entry_type().is_pax_global_extensions());
    let end = 512 + header.size().unwrap().next_multiple_of(512);
    bytes.split_off(end.try_into().unwrap())
}
