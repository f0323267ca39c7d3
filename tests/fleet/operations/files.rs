//! `longshore file`: sending files to workers and fetching them.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::http;
use crate::harness::process::{Process, stderr, wait_for};
use crate::harness::workers::start_with_two_workers;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File, Permissions};
use std::io::Read as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::thread;
use std::time::Duration;

/// The environment variable that allows file transfers in a directory.
const ALLOWED_DIR_VAR: &str = "LONGSHORE_WORKER__FILES";

/// Generates bytes that do not repeat.
fn generate_content(length: u32) -> Vec<u8> {
    (0..length / 4).flat_map(|number| number.wrapping_mul(0x9e37_79b1).to_be_bytes()).collect()
}

/// Returns the name and size of each entry in a directory.
fn list_dir(dir: &Path) -> Vec<(String, u64)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let name_and_size = |entry: fs::DirEntry| {
        let size = entry.metadata().map_or(0, |metadata| metadata.len());
        (entry.file_name().into_string().unwrap(), size)
    };
    entries.map(name_and_size).collect()
}

/// Waits until more than `bytes` bytes of a file have arrived.
fn wait_partial_file(dir: &Path, bytes: u64) {
    wait_for("a partial file", || {
        let found = list_dir(dir);
        if found.iter().any(|(_, size)| *size > bytes) { Ok(()) } else { Err(format!("{found:?}")) }
    });
}

/// Waits until the directory is empty.
fn wait_empty(dir: &Path) {
    wait_for("an empty directory", || match list_dir(dir) {
        found if found.is_empty() => Ok(()),
        found => Err(format!("{found:?}")),
    });
}

#[test]
fn a_file_reaches_all_workers_even_if_a_control_node_is_killed() {
    let mut cluster = Cluster::prepare(6, Reachability::All);
    let dir = cluster.dir.path().to_owned();
    let files_dir = |worker: &Process| dir.join(format!("files-{}", worker.name));
    let allow = |worker: Process| {
        let allowed = files_dir(&worker);
        fs::create_dir(&allowed).unwrap();
        worker.with_env(ALLOWED_DIR_VAR, allowed.to_str().unwrap())
    };
    cluster.workers = cluster.workers.drain(..).map(allow).collect();
    cluster.start_controls();
    for worker in &mut cluster.workers {
        worker.start(&[]);
    }
    let records = cluster.wait_spread(3);
    let first = cluster.controls[0].name.clone();
    let moved = records.iter().find(|worker| worker["owner_name"] != first.as_str()).unwrap();
    let victim = cluster.controls.iter().position(|control| moved["owner_name"] == control.name.as_str()).unwrap();
    let moved = cluster.workers.iter().find(|worker| moved["name"] == worker.name.as_str()).unwrap();

    let local = dir.join("data.bin");
    let bytes = generate_content(12 << 20);
    fs::write(&local, &bytes).unwrap();
    let sending = cluster.cli(0).spawn(&["file", "send", local.to_str().unwrap(), "--all", "--limit-rate", "4MiB"]);
    wait_partial_file(&files_dir(moved), 2 << 20);
    cluster.controls[victim].kill();
    let sent = sending.wait_with_output().unwrap();
    assert!(sent.status.success(), "{}", stderr(&sent));
    assert!(stderr(&sent).contains("6 workers: 6 done"), "{}", stderr(&sent));
    for worker in &cluster.workers {
        let allowed = files_dir(worker);
        assert_eq!(list_dir(&allowed).len(), 1, "{:?}", list_dir(&allowed));
        assert!(fs::read(allowed.join("data.bin")).unwrap() == bytes, "{}", worker.name);
    }

    // Close the pipe early, as `file fetch … /dev/stdout | head` does.
    let mut fetching = cluster.cli(0).spawn(&["file", "fetch", &moved.name, "data.bin", "/dev/stdout"]);
    let mut head = [0; 16];
    fetching.stdout.take().unwrap().read_exact(&mut head).unwrap();
    let fetched = fetching.wait_with_output().unwrap();
    assert!(fetched.status.success() && bytes.starts_with(&head), "{}", stderr(&fetched));
}

#[test]
fn an_executable_is_compressed_better_than_other_files() {
    let dir = tempfile::tempdir().unwrap();
    let allowed = dir.path().join("allowed");
    let local = dir.path().join("sent");
    fs::create_dir(&allowed).unwrap();
    let (single, _workers) = start_with_two_workers((ALLOWED_DIR_VAR, allowed.to_str().unwrap()));
    let bulk_sent = || -> usize {
        let metrics = String::from_utf8(http::call(single.socket(), "GET", "/metrics", b"").unwrap().body).unwrap();
        let name = "longshore_session_bytes_total{direction=\"sent\",kind=\"bulk\"} ";
        metrics.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).unwrap()
    };
    let cost = |bytes: &[u8]| {
        let before = bulk_sent();
        fs::write(&local, bytes).unwrap();
        single.cli().text(&["file", "send", local.to_str().unwrap(), "w1", "--limit-rate", "1MiB"]);
        assert!(fs::read(allowed.join("sent")).unwrap() == bytes);
        bulk_sent() - before
    };
    let executable = fs::read("/bin/ls").unwrap();
    let compressed = cost(&executable);
    let other = cost(&executable[1..]);
    assert!(compressed < other * 19 / 20, "{compressed} bytes for the executable, {other} for the other file");
}

#[test]
fn a_rejected_or_interrupted_transfer_reports_why_and_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let allowed = dir.path().join("allowed");
    let local = dir.path().join("a file.sh");
    fs::create_dir(&allowed).unwrap();
    fs::write(&local, "echo hello\n").unwrap();
    fs::set_permissions(&local, Permissions::from_mode(0o750)).unwrap();
    let (single, mut workers) = start_with_two_workers((ALLOWED_DIR_VAR, allowed.to_str().unwrap()));
    let cli = single.cli();
    let local = local.to_str().unwrap();

    let both = cli.run(&["file", "send", local, "--all"]);
    let message = stderr(&both);
    assert!(
        message.contains("1 done, 1 not done") && message.contains("w2") && message.contains("--set worker.files="),
        "{message}"
    );
    assert_eq!(both.status.code(), Some(7));
    let arrived = allowed.join("a file.sh");
    assert_eq!(fs::metadata(&arrived).unwrap().permissions().mode() & 0o777, 0o750);
    workers[0].wait_log(&["audit: file send", "a file.sh", "who=\"socket\""]);
    let fetched = dir.path().join("back");
    cli.text(&["file", "fetch", "w1", "a file.sh", fetched.to_str().unwrap()]);
    assert_eq!(fs::read_to_string(&fetched).unwrap(), "echo hello\n");
    assert_eq!(fs::metadata(&fetched).unwrap().permissions().mode() & 0o777, 0o750);
    fs::remove_file(&arrived).unwrap();

    // A sparse file that is larger than any disk. It is rejected before the upload starts.
    let huge = dir.path().join("huge");
    File::create(&huge).unwrap().set_len(8 << 40).unwrap();
    for (file, to, reason, code) in [
        (local, "none/x", "does not exist", 3),
        (local, "/etc/x", "allows only", 7),
        (local, "../x", "without '..'", 2),
        (huge.to_str().unwrap(), "", "MiB free", 1),
    ] {
        let rejected = cli.run(&["file", "send", file, "w1", "--to", to]);
        assert!(stderr(&rejected).contains(reason), "{}", stderr(&rejected));
        assert_eq!(rejected.status.code(), Some(code), "{}", stderr(&rejected));
    }
    let missing = cli.run(&["file", "fetch", "w1", "none"]);
    assert!(stderr(&missing).contains("does not exist") && missing.status.code() == Some(3), "{}", stderr(&missing));
    assert_eq!(list_dir(&allowed), []);

    // Interrupt a transfer with Ctrl-C, and another one by killing the worker.
    let slow = dir.path().join("slow");
    fs::write(&slow, generate_content(16 << 20)).unwrap();
    let slow = ["file", "send", slow.to_str().unwrap(), "w1", "--limit-rate", "1MiB", "--timeout", "3s"];
    let running = cli.spawn(&slow);
    wait_partial_file(&allowed, 1000);
    kill_process(Pid::from_raw(running.id().try_into().unwrap()).unwrap(), Signal::INT).unwrap();
    assert!(!running.wait_with_output().unwrap().status.success());
    wait_empty(&allowed);
    let running = cli.spawn(&slow);
    wait_partial_file(&allowed, 1000);
    workers[0].kill();
    let lost = running.wait_with_output().unwrap();
    assert!(stderr(&lost).contains("w1") && !lost.status.success(), "{}", stderr(&lost));
    workers[0].start(&[]);
    wait_empty(&allowed);
}

#[test]
fn a_fetch_fails_if_the_file_is_rewritten_but_not_if_it_grows() {
    let dir = tempfile::tempdir().unwrap();
    let (single, _workers) = start_with_two_workers((ALLOWED_DIR_VAR, dir.path().to_str().unwrap()));
    let cli = single.cli();
    let file = File::create(dir.path().join("db")).unwrap();
    file.set_len(32 << 20).unwrap();
    let copy = dir.path().join("copy");
    let fetch_while_writing_at = |offset: fn(&File) -> u64| {
        thread::scope(|scope| {
            let fetch = scope.spawn(|| cli.run(&["file", "fetch", "w1", "db", copy.to_str().unwrap()]));
            for count in (1..u64::MAX).take_while(|_| !fetch.is_finished()) {
                file.write_all_at(&count.to_be_bytes(), offset(&file)).unwrap();
                thread::sleep(Duration::from_millis(1));
            }
            fetch.join().unwrap()
        })
    };

    let rewritten = fetch_while_writing_at(|_| 0);
    assert!(!rewritten.status.success() && stderr(&rewritten).contains("rewritten"), "{rewritten:?}");
    assert!(!copy.exists());
    let grown = fetch_while_writing_at(|file| file.metadata().unwrap().len());
    assert!(grown.status.success(), "{grown:?}");
    assert!(fs::read(dir.path().join("db")).unwrap().starts_with(&fs::read(&copy).unwrap()));
}
