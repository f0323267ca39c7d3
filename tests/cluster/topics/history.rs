//! Records on disk: they survive crashes, reach new nodes and backups, and are repaired when their files are damaged.

use crate::harness::cluster::{Cluster, Reachability};
use crate::harness::crash_point::CrashPoint;
use crate::harness::http::call;
use crate::harness::loop_disk::LoopDisk;
use crate::harness::process::{Cli, longshore, stderr, wait_feature_level, wait_for};
use crate::harness::rng::SeededRng;
use crate::harness::scale::scaled;
use crate::harness::single::SingleNode;
use longshore_testkit::or_skip;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};

const RECORD_BYTES: usize = 500_000;
/// Enough for three files, beside the records that stay in memory.
const RECORDS: u64 = 58;

fn value_of(number: u64) -> String {
    format!("{number:09} ").repeat(RECORD_BYTES / 10)
}

/// Returns the record's offset.
fn append(socket: &Path, number: u64) -> Result<u64, String> {
    let appended = call(socket, "POST", "/v1/topics/t/records", value_of(number).as_bytes())?.success_json()?;
    Ok(appended["offset"].as_u64().unwrap())
}

/// Returns the number of the record at each offset, and the gaps.
fn read(cli: &Cli) -> (BTreeMap<u64, u64>, Vec<Value>) {
    let (mut records, mut gaps) = (BTreeMap::new(), Vec::new());
    for line in cli.text(&["topic", "read", "t", "-o", "json"]).lines() {
        let line: Value = serde_json::from_str(line).unwrap();
        match line["value"].as_str() {
            Some(value) => {
                let number = value[..9].parse().unwrap();
                assert!(value == value_of(number), "record {number} is damaged");
                records.insert(line["offset"].as_u64().unwrap(), number);
            }
            None => gaps.push(line["gap"].clone()),
        }
    }
    (records, gaps)
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::from_iter(fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path()));
    files.retain(|file| file.extension().is_some_and(|extension| extension == "records"));
    files.sort();
    files
}

fn wait_files(dir: &Path, count: usize) -> Vec<PathBuf> {
    wait_for("the files of records", || {
        let files = files_in(dir);
        if files.len() == count { Ok(files) } else { Err(format!("{files:?}")) }
    })
}

fn flip_last_bit(file: &Path) {
    let mut bytes = fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(file, bytes).unwrap();
}

fn wait_loss_reported(cli: &Cli, expected: bool) {
    wait_for("the problems", || {
        let problems = cli.get("/v1/problems")?.to_string();
        if problems.contains("damaged or missing on every control node") == expected { Ok(()) } else { Err(problems) }
    });
}

#[test]
fn damaged_files_are_repaired_from_peers_or_else_are_a_gap_and_retention_removes_them() {
    let cluster = Cluster::start(0, Reachability::All);
    let cli = cluster.cli(0);
    wait_feature_level(&cli);
    cli.text(&["topic", "create", "t"]);
    let all = BTreeMap::from_iter((0..RECORDS).map(|number| (append(&cluster.socket(0), number).unwrap(), number)));
    let dirs = [1, 2, 3].map(|number| cluster.dir.path().join(format!("control-{number}/topics")));
    let files = dirs.each_ref().map(|dir| wait_files(dir, 3));
    let intact = Vec::from_iter(files[0].iter().map(|file| fs::read(file).unwrap()));

    // The first file keeps its time, as with a fault of the disk. No reader comes.
    let modified = fs::metadata(&files[0][0]).unwrap().modified().unwrap();
    flip_last_bit(&files[0][0]);
    fs::File::open(&files[0][0]).unwrap().set_modified(modified).unwrap();
    fs::write(&files[0][1], &intact[1][..1000]).unwrap();
    fs::remove_file(&files[0][2]).unwrap();
    wait_for("the files to be repaired", || {
        let is_intact = |(file, intact): (&PathBuf, &Vec<u8>)| fs::read(file).is_ok_and(|bytes| bytes == *intact);
        if files[0].iter().zip(&intact).all(is_intact) { Ok(()) } else { Err(String::new()) }
    });
    flip_last_bit(&files[1][0]);
    assert_eq!(read(&cluster.cli(1)), (all.clone(), Vec::new()));

    cluster.controls.iter().for_each(|control| control.suspend());
    files.iter().for_each(|files| flip_last_bit(&files[1]));
    cluster.controls.iter().for_each(|control| control.signal(rustix::process::Signal::CONT));
    wait_loss_reported(&cli, true);
    let (records, gaps) = read(&cli);
    assert!(records.len() == all.len() - 1 && gaps.len() == 1 && gaps[0]["reason"] == "damage", "{gaps:?}");
    fs::write(&files[1][1], &intact[1]).unwrap();
    wait_for("the copy from a backup", || if read(&cli).0 == all { Ok(()) } else { Err(String::new()) });

    let update = cli.run(&["topic", "update", "t", "--keep=45", "--purge"]);
    assert!(stderr(&update).contains("records dropped: 13, retained: 45"), "{update:?}");
    dirs.iter().for_each(|dir| drop(wait_files(dir, 2)));
    assert!(read(&cli).0.into_keys().eq(RECORDS - 45..RECORDS));
    cli.text(&["topic", "delete", "t"]);
    dirs.iter().for_each(|dir| drop(wait_files(dir, 0)));
    wait_loss_reported(&cli, false);
}

#[test]
fn backups_cover_the_files_and_a_new_node_votes_only_once_it_has_them() {
    let mut cluster = Cluster::prepare(0, Reachability::All);
    let (dir, cli) = (cluster.dir.path().to_owned(), cluster.cli(0));
    let config = fs::read_to_string(dir.join("control-1.toml")).unwrap();
    let schedule =
        format!("[snapshots]\nfolder = \"{}\"\nevery = \"1s\"\nkeep = 1000\n", dir.join("backups").display());
    cluster.controls[0].start(&["--bootstrap=force"]);
    wait_feature_level(&cli);
    cli.text(&["topic", "create", "t"]);
    let all = BTreeMap::from_iter((0..RECORDS).map(|number| (append(&cluster.socket(0), number).unwrap(), number)));
    wait_files(&dir.join("control-1/topics"), 3);
    let saved = dir.join("saved.snap");
    cli.text(&["snapshot", "save", saved.to_str().unwrap()]);
    cluster.controls[0].terminate();
    fs::write(dir.join("control-1.toml"), config.clone() + &schedule).unwrap();
    cluster.controls[0].start(&[]);
    let scheduled = wait_for("a scheduled snapshot", || {
        let status = cli.get("/v1/cluster")?;
        status["saved_snapshots"]["file"].as_str().map(PathBuf::from).ok_or_else(|| status.to_string())
    });
    cluster.controls[0].kill();
    fs::write(dir.join("control-1.toml"), &config).unwrap();
    assert!(fs::metadata(&scheduled).unwrap().len() < 17 << 20, "it has copied the history");

    let data = dir.join("control-1");
    let restore = |file: &Path| {
        let _ = fs::remove_dir_all(&data);
        longshore(&["snapshot", "restore", file.to_str().unwrap(), "--data", data.to_str().unwrap()]).output().unwrap()
    };
    for file in [&scheduled, &saved] {
        let output = restore(file);
        assert!(output.status.success(), "{}", stderr(&output));
        assert_eq!(files_in(&data.join("topics")).len(), 3);
    }
    // A restored node has no log, so the others get a snapshot that only names the files.
    cluster.start_controls();
    for number in 2..=3 {
        assert_eq!(files_in(&dir.join(format!("control-{number}/topics"))).len(), 3);
    }
    cluster.controls[0].kill();
    wait_for("a new leader", || cluster.cli(1).get("/v1/topics/t"));
    assert_eq!(read(&cluster.cli(1)).0, all);

    flip_last_bit(&files_in(&scheduled.with_added_extension("topics"))[0]);
    let verify = longshore(&["snapshot", "verify", scheduled.to_str().unwrap()]).output().unwrap();
    for output in [verify, restore(&scheduled)] {
        assert!(!output.status.success() && stderr(&output).contains("missing or damaged: 1"), "{}", stderr(&output));
    }
}

/// Appends until `is_done`, and returns the number of each acknowledged record by its offset.
fn append_until(socket: &Path, first: u64, count: &AtomicUsize, is_done: &AtomicBool) -> BTreeMap<u64, u64> {
    let numbers = (first..).take_while(|_| !is_done.load(SeqCst));
    let acknowledged = numbers.filter_map(|number| Some((append(socket, number).ok()?, number)));
    acknowledged.inspect(|_| _ = count.fetch_add(1, SeqCst)).collect()
}

/// Runs `fault` while records are being appended, after a random number of them.
fn during_appends<T>(socket: &Path, rng: &mut SeededRng, fault: impl FnOnce() -> T) -> (BTreeMap<u64, u64>, T) {
    let (count, is_done, goal) = (AtomicUsize::new(0), AtomicBool::new(false), 20 + rng.below(40));
    let first = rng.below(900) as u64 * 1_000_000;
    std::thread::scope(|scope| {
        let appends = scope.spawn(|| append_until(socket, first, &count, &is_done));
        let started = std::time::Instant::now();
        while count.load(SeqCst) < goal && started.elapsed() < crate::harness::process::WAIT_TIMEOUT {
            std::thread::sleep(std::time::Duration::from_millis(rng.below(20) as u64));
        }
        let result = fault();
        is_done.store(true, SeqCst);
        (appends.join().unwrap(), result)
    })
}

/// Checks that the topic ends with the acknowledged records, as far as its retention of 80 keeps them.
fn assert_kept(cli: &Cli, acknowledged: &BTreeMap<u64, u64>) {
    // The leader applies the retention to files a moment after an append, which could overtake the read.
    wait_for("the retention", || {
        let topic = cli.get("/v1/topics/t")?;
        if topic["records"].as_u64() <= Some(80) { Ok(()) } else { Err(topic.to_string()) }
    });
    let (records, gaps) = read(cli);
    let start = *records.keys().next().unwrap();
    assert!(
        gaps.iter().all(|gap| gap["reason"] == "retention") && records.len() >= acknowledged.len().min(80),
        "{gaps:?}"
    );
    for (offset, number) in acknowledged.range(start..) {
        assert_eq!(records.get(offset), Some(number), "offset {offset}, with the gaps {gaps:?}");
    }
}

#[test]
fn every_node_has_each_acknowledged_record_after_random_kills() {
    let mut cluster = Cluster::start(0, Reachability::All);
    wait_feature_level(&cluster.cli(0));
    cluster.cli(0).text(&["topic", "create", "t", "--keep=80"]);
    let (mut rng, mut acknowledged) = (SeededRng(1), BTreeMap::new());
    for _ in 0..scaled(4, 40) {
        let victim = rng.below(3);
        let socket = cluster.socket((victim + 1) % 3);
        acknowledged.extend(during_appends(&socket, &mut rng, || cluster.controls[victim].kill()).0);
        cluster.controls[victim].start(&[]);
    }
    cluster.wait_voters();
    for index in 0..3 {
        assert_kept(&cluster.cli(index), &acknowledged);
    }
}

/// The node catches up, seals, applies the retention and takes snapshots, and each life ends one operation later.
#[test]
fn a_node_has_each_acknowledged_record_after_a_crash_at_every_write() {
    let mut cluster = Cluster::start(0, Reachability::All);
    wait_feature_level(&cluster.cli(0));
    cluster.cli(0).text(&["topic", "create", "t", "--keep=80"]);
    let point = CrashPoint::install(cluster.dir.path(), &mut cluster.controls[2]);
    let (mut rng, mut acknowledged, mut crashes) = (SeededRng(2), BTreeMap::new(), Vec::new());
    let mut numbers = 0..;
    for fatal in 1..=scaled(6, 60) {
        cluster.controls[2].kill();
        // It has to fetch these again.
        for file in files_in(&cluster.dir.path().join("control-3/topics")) {
            if rng.below(4) == 0 {
                fs::remove_file(file).unwrap();
            }
        }
        point.set(fatal);
        cluster.controls[2].start(&[]);
        crashes.push(wait_for("the crash", || {
            let appended = numbers.by_ref().take(10).filter_map(|it| Some((append(&cluster.socket(0), it).ok()?, it)));
            acknowledged.extend(appended);
            point.take().ok_or_else(String::new)
        }));
    }
    println!("{crashes:#?}");
    let places = ["write", "fsync", "rename", "unlink"].map(|it| [(it, "/topics"), (it, "/snapshot")]);
    for (operation, place) in &places.as_flattened()[..scaled(0, 7)] {
        assert!(crashes.iter().any(|it| it.starts_with(operation) && it.contains(place)), "{operation} in {place}");
    }
    cluster.controls[2].kill();
    cluster.controls[2].start(&[]);
    cluster.wait_voters();
    for index in 0..3 {
        assert_kept(&cluster.cli(index), &acknowledged);
    }
}

#[test]
#[ignore = "a soak test; run `just soak`"]
fn a_power_cut_loses_no_acknowledged_record() {
    let Some(mut disk) = or_skip(LoopDisk::with_size(1024)) else { return };
    let mut single = SingleNode::start_on(&disk.path().join("data"));
    wait_feature_level(&single.cli());
    single.cli().text(&["topic", "create", "t", "--keep=80"]);
    let (mut rng, mut acknowledged) = (SeededRng(1), BTreeMap::new());
    for _ in 0..8 {
        let (appended, after) = during_appends(&single.socket(), &mut rng, || {
            single.control.suspend();
            let after = disk.power_cut_copy();
            single.control.kill();
            after
        });
        acknowledged.extend(appended);
        disk = after;
        single.restart_on(&disk.path().join("data"));
        assert_kept(&single.cli(), &acknowledged);
    }
}
