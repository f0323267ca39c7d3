//! Tests of `file` and `wal` across restarts.

use crate::harness::{FlowProcess, PASSTHROUGH, connector, route_through};
use crate::network::unique_address;
use rustix::process::Signal;
use serde_json::json;
use std::fs::{self, File};
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime};

/// Returns the numbers as text, one per line.
pub(crate) fn lines(numbers: Range<u64>) -> String {
    numbers.map(|number| format!("{number}\n")).collect()
}

/// Routes a connector's events to an unreachable sink and to standard output.
pub(crate) fn to_dead_sink(from: &str) -> String {
    let dead = connector("dead", "http_client", &format!(r#"config = {{"url": "http://{}/"}}"#, unique_address()));
    dead + &route_through(from, "stuck", PASSTHROUGH, "dead") + &route_through(from, "printed", PASSTHROUGH, "io")
}

/// Defines a `file` connector for JSON lines, which decompresses what it reads.
fn file(name: &str, path: &Path, mode: &str) -> String {
    let format = r#"codec = "json", preprocessors = ["decompress", "separate"], postprocessors = ["separate"]"#;
    connector(name, "file", &format!("{format}, config = {}", json!({"path": path, "mode": mode})))
}

fn append(path: &Path, bytes: impl AsRef<[u8]>) {
    File::options().create(true).append(true).open(path).unwrap().write_all(bytes.as_ref()).unwrap();
}

fn gzip(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes.as_ref()).and_then(|()| encoder.finish()).unwrap()
}

#[test]
fn file_source_resumes_at_acknowledged_position_without_truncating_sink() {
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("in.gz");
    let output = dir.path().join("copy");
    append(&input, gzip(lines(0..3000)));
    FlowProcess::with_data_dir(dir.path(), &[file("a", &input, "read"), to_dead_sink("a")]).wait_events(1);
    let copy = || {
        let flow =
            [file("a", &input, "read"), file("b", &output, "truncate"), route_through("a", "p", PASSTHROUGH, "b")];
        FlowProcess::with_data_dir(dir.path(), &flow).wait_for_exit(0);
        fs::read_to_string(&output).unwrap()
    };
    assert_eq!(copy(), lines(0..3000));
    append(&input, gzip("3000"));
    append(&output, "torn");
    assert_eq!(copy(), lines(0..3000) + "torn\n3000\n");
    assert_eq!(copy(), lines(0..3000) + "torn\n3000\n");
    fs::write(&input, "\u{feff}7\r\n8\r\n").unwrap();
    assert_eq!(copy(), "7\n8\n");
}

#[test]
fn follow_handles_rotations_while_running_and_while_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let log = |suffix: &str| dir.path().join(format!("app.log{suffix}"));
    let start = || {
        FlowProcess::with_data_dir(
            dir.path(),
            &[file("a", &log(""), "follow"), route_through("a", "p", PASSTHROUGH, "io")],
        )
    };
    let mut flow = start();
    append(&log(""), "10\n1");
    flow.wait_events(1);
    fs::rename(log(""), log(".2")).unwrap();
    append(&log(""), "");
    append(&log(".2"), "1\n");
    flow.wait_events(2);
    append(&log(""), "12\n");
    flow.wait_events(3);

    // Simulate copytruncate, with the log growing past its old length before the flow polls it.
    flow.signal(Signal::STOP);
    append(&log(""), "13\n");
    fs::copy(log(""), log(".1")).unwrap();
    fs::write(log(""), "14\n15\n1").unwrap();
    flow.signal(Signal::CONT);
    flow.wait_events(6);
    flow.signal(Signal::TERM);
    flow.wait_for_exit(0);
    assert_eq!(flow.read_file("out"), lines(10..16));

    fs::remove_file(log(".2")).and(fs::rename(log(".1"), log(".3"))).unwrap();
    File::open(log(".3")).unwrap().set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
    append(&log(".2.gz"), gzip("14\n15\n16\n"));
    append(&log(".1"), "17\n");
    fs::write(log(""), "18\n").unwrap();
    assert_eq!(start().wait_events(3), [16, 17, 18]);
}

#[test]
fn follow_finds_the_generations_of_a_symbolic_link_and_skips_the_hole_of_a_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let (link, log) = (dir.path().join("current"), dir.path().join("logs/app.log"));
    fs::create_dir(dir.path().join("logs")).unwrap();
    std::os::unix::fs::symlink("logs/app.log", &link).unwrap();
    let statements = [file("a", &link, "follow"), route_through("a", "p", PASSTHROUGH, "io")];
    let read = |last: u64| {
        let mut flow = FlowProcess::with_data_dir(dir.path(), &statements);
        flow.wait(|flow| flow.events().contains(&json!(last)).then_some(()));
        flow.signal(Signal::TERM);
        flow.wait_for_exit(0);
        flow.events()
    };
    append(&log, "1\n");
    assert_eq!(read(1), [1]);
    append(&log, "2\n");
    fs::copy(&log, log.with_extension("log.1")).unwrap();
    // A writer without O_APPEND continues at its old offset.
    fs::write(&log, "\0".repeat(100_000) + "3\n4\n5").unwrap();
    assert_eq!(read(4), [2, 3, 4]);
    append(&log, "\n");
    assert_eq!(read(5), [5]);
}

#[test]
fn follow_detects_copytruncate_before_first_read() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("app.log");
    let server = unique_address();
    append(&log, "1\n");
    File::open(&log).unwrap().set_modified(SystemTime::now() - Duration::from_secs(60)).unwrap();
    let delayed_sink = connector("b", "tcp_client", &format!(r#"codec = "json", config = {{"url": "{server}"}}"#));
    let mut flow = FlowProcess::flow(&[
        file("a", &log, "follow"),
        delayed_sink,
        route_through("a", "p", PASSTHROUGH, "b"),
        route_through("a", "q", PASSTHROUGH, "io"),
    ]);
    flow.wait(|flow| flow.read_file("log").contains("retrying").then_some(()));
    fs::copy(&log, dir.path().join("app.log.1")).unwrap();
    fs::write(&log, "2\n").unwrap();
    let _listener = std::net::TcpListener::bind(server).unwrap();
    assert_eq!(flow.wait_events(2), [1, 2]);
}

#[test]
fn follow_reports_generations_that_were_deleted_while_the_sink_was_away() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("app.log");
    let server = unique_address();
    let write = |number: u64| {
        append(&log, lines(number..number + 1));
        File::open(&log).unwrap().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(100 * number)).unwrap();
    };
    write(1);
    let mut flow = FlowProcess::flow(&[
        file("a", &log, "follow"),
        connector("b", "tcp_client", &format!(r#"codec = "json", config = {{"url": "{server}"}}"#)),
        route_through("a", "p", PASSTHROUGH, "b"),
        route_through("a", "q", PASSTHROUGH, "io"),
    ]);
    flow.wait(|flow| flow.read_file("log").contains("retrying").then_some(()));
    for number in 2..=4 {
        fs::rename(&log, dir.path().join("app.log.1")).unwrap();
        write(number);
    }
    let _listener = std::net::TcpListener::bind(server).unwrap();
    assert_eq!(flow.wait_events(3), [1, 3, 4]);
    flow.wait(|flow| flow.read_file("log").contains("deleted unread").then_some(()));
}

#[test]
fn wal_that_cannot_write_is_blocked_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let settings = r#"config = {"path": "buffer", "chunk_size": 4096, "max_chunks": 4}"#;
    let mut flow = FlowProcess::with_data_dir(
        dir.path(),
        &[
            connector("wal", "wal", settings),
            route_through("io", "p", PASSTHROUGH, "wal"),
            route_through("wal", "q", PASSTHROUGH, "io"),
        ],
    );
    // The checkpoint is written after the directory has been listed.
    flow.wait(|_| fs::read(dir.path().join("buffer/acknowledged")).ok().filter(|bytes| !bytes.is_empty()));
    let obstacle = dir.path().join("buffer/00000000000000000000.wal");
    fs::create_dir(&obstacle).unwrap();
    flow.send("1");
    flow.wait(|flow| flow.read_file("log").contains("main::wal is blocked: cannot write to buffer").then_some(()));
    fs::remove_dir(&obstacle).unwrap();
    assert_eq!(flow.wait_events(1), [1]);
    flow.wait(|flow| flow.read_file("log").contains("main::wal: no longer blocked").then_some(()));
}

#[test]
fn wal_reports_that_its_oldest_file_was_deleted() {
    let dir = tempfile::tempdir().unwrap();
    for numbers in [0..3, 3..5] {
        let settings = r#"config = {"path": "buffer", "chunk_size": 1, "max_chunks": 1000}"#;
        let statements = [connector("wal", "wal", settings), route_through("io", "p", PASSTHROUGH, "wal")];
        let mut flow = FlowProcess::with_data_dir(dir.path(), &statements);
        flow.send(lines(numbers).trim_end());
        assert!(!flow.close_input().wait_for_exit(0).contains("missing"));
    }
    fs::remove_file(dir.path().join("buffer/00000000000000000000.wal")).unwrap();
    let mut flow = FlowProcess::with_data_dir(dir.path(), &[wal(), route_through("wal", "p", PASSTHROUGH, "io")]);
    assert_eq!(flow.wait_events(4), [1, 2, 3, 4]);
    assert!(flow.read_file("log").contains("the oldest 1 records of buffer are missing"));
}

#[test]
fn wal_counts_the_records_of_an_emptied_newest_file_as_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let mut flow = FlowProcess::with_data_dir(dir.path(), &[wal(), route_through("io", "p", PASSTHROUGH, "wal")]);
    flow.send("1\n2\n3");
    flow.close_input().wait_for_exit(0);
    fs::write(dir.path().join("buffer/00000000000000000000.wal"), "").unwrap();
    let routes = [route_through("io", "p", PASSTHROUGH, "wal"), route_through("wal", "q", PASSTHROUGH, "io")];
    let mut flow = FlowProcess::with_data_dir(dir.path(), &[wal(), routes.concat()]);
    flow.send("4");
    assert_eq!(flow.wait_events(1), [4]);
    flow.wait(|flow| flow.read_file("log").contains("3 events dropped").then_some(()));
}

/// Defines a connector `wal` that keeps up to four 4 KiB chunks in the directory `buffer`.
fn wal() -> String {
    connector("wal", "wal", r#"config = {"path": "buffer", "chunk_size": 4096, "max_chunks": 4}"#)
}

#[test]
fn full_wal_applies_backpressure_and_survives_kill() {
    let dir = tempfile::tempdir().unwrap();
    let input = dir.path().join("in");
    append(&input, lines(0..5000));
    let start = |rest| {
        FlowProcess::with_data_dir(
            dir.path(),
            &[file("a", &input, "read"), wal(), route_through("a", "p", PASSTHROUGH, "wal"), rest],
        )
    };
    let size = || -> u64 {
        fs::read_dir(dir.path().join("buffer"))
            .into_iter()
            .flatten()
            .map(|it| it.unwrap().metadata().unwrap().len())
            .sum()
    };
    let mut flow = start(to_dead_sink("wal"));
    flow.wait(|flow| (size() >= 4 * 4096 && flow.read_file("log").contains("retrying")).then_some(()));
    assert!(start(String::new()).wait_for_exit(1).contains("locked by another `wal`"));
    drop(flow);
    assert!(size() < 6 * 4096, "{}", size());

    let mut flow = start(route_through("wal", "q", PASSTHROUGH, "io"));
    flow.wait_for_exit(0);
    let first_arrivals: indexmap::IndexSet<u64> = flow.events().iter().map(|event| event.as_u64().unwrap()).collect();
    assert!(first_arrivals.into_iter().eq(0..5000));
    assert!(size() < 100);
}

#[test]
fn wal_preserves_bytes_and_metadata_and_counts_corrupt_records() {
    let dir = tempfile::tempdir().unwrap();
    let mark = "define script s script let $n = event; [<<255:8>>, 1.0] end; create script s; select event from in into s; select event from s into out;";
    let mut flow = FlowProcess::with_data_dir(dir.path(), &[wal(), route_through("io", "p", mark, "wal")]);
    flow.send("1\n2\n3");
    flow.close_input().wait_for_exit(0);
    let chunk = dir.path().join("buffer/00000000000000000000.wal");
    let mut bytes = fs::read(&chunk).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(chunk, bytes).unwrap();
    let show = "use std::type; select [$n, type::as_string(event[0]), event[1]] from in into out;";
    let mut flow = FlowProcess::with_data_dir(dir.path(), &[wal(), route_through("wal", "p", show, "io")]);
    flow.wait(|flow| flow.read_file("log").contains("1 events dropped").then_some(()));
    assert_eq!(flow.wait_events(2), [json!([1, "bytes", 1.0]), json!([3, "bytes", 1.0])]);
}
