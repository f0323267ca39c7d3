//! The power is cut while keys are written; every acknowledged key survives. Needs root and a loop device.

use crate::harness::loop_disk::Disk;
use crate::harness::process::{PATIENCE, wait_for};
use crate::harness::single::Single;
use longshore_testkit::or_skip;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Instant;

/// The number of power cuts: half with the process suspended, half while it runs.
const CUTS: usize = 6;
const WRITERS: usize = 4;
/// The number of acknowledged writes before each power cut.
const WRITES: usize = 400;
/// The number of records in each plain file that verifies the simulation itself.
const RECORDS: usize = 2000;
const RECORD: usize = 256;

/// The state of the process when the power is cut.
#[derive(Debug, Clone, Copy)]
enum Cut {
    /// The process is suspended first, between two system calls.
    Halted,
    /// The process keeps running, so the disk may hold a partially synced write.
    Running,
}

impl Cut {
    /// Cuts the power and kills the node. Returns the disk as of the cut, and each writer's acknowledged count.
    fn now(self, single: &mut Single, disk: &Disk, load: Load) -> (Disk, Vec<usize>) {
        match self {
            Self::Halted => {
                single.control.halt();
                let after = disk.cut();
                single.control.kill();
                // Responses in flight count as acknowledged, because they were sent before the suspension.
                (after, load.ended())
            }
            Self::Running => {
                let counts = load.counts();
                let after = disk.cut();
                single.control.kill();
                load.ended();
                (after, counts)
            }
        }
    }
}

#[test]
fn a_power_cut_loses_no_acknowledged_key() {
    let Some(mut disk) = or_skip(Disk::new()) else { return };
    let mut single = Single::start_on(&disk.path().join("data"));
    let mut acknowledged: Vec<Vec<usize>> = Vec::new();
    for round in 0..CUTS {
        let load = Load::start(&single.socket(), round);
        wait_for("writes", || load.reached(WRITES));
        let cut = if round % 2 == 0 { Cut::Halted } else { Cut::Running };
        let (after, counts) = cut.now(&mut single, &disk, load);
        acknowledged.push(counts);
        let start = Instant::now();
        disk = after;
        single.restart_on(&disk.path().join("data"));
        let lost = lost(&single.socket(), &acknowledged);
        let total: usize = acknowledged.iter().flatten().sum();
        let gone = lost.len();
        let time = start.elapsed();
        println!("cut {round} ({cut:?}): {gone} of {total} acknowledged keys lost; restarted and read in {time:?}");
        assert!(lost.is_empty(), "acknowledged keys were lost: {lost:?}");
    }
}

#[test]
fn simulated_power_cut_loses_data_that_was_not_synced() {
    let Some(disk) = or_skip(Disk::new()) else { return };
    for (name, sync) in [("synced", File::sync_data as fn(&File) -> io::Result<()>), ("unsynced", |_| Ok(()))] {
        let mut file = File::create(disk.path().join(name)).unwrap();
        for number in 0..RECORDS {
            file.write_all(&record(number)).unwrap();
            sync(&file).unwrap();
        }
    }
    let after = disk.cut();
    let synced = kept(&after.path().join("synced"));
    let unsynced = kept(&after.path().join("unsynced"));
    println!("of {RECORDS} records, {synced} survived in the synced file and {unsynced} in the unsynced one");
    assert_eq!(synced, RECORDS, "synced data should survive the power cut");
    assert!(unsynced < RECORDS, "the simulation is ineffective: unsynced data survived");
}

fn record(number: usize) -> Vec<u8> {
    let mut record = format!("record {number}").into_bytes();
    record.resize(RECORD, b'.');
    record
}

/// Counts the intact records at the start of a file; 0 if the file does not exist.
fn kept(file: &Path) -> usize {
    let bytes = std::fs::read(file).unwrap_or_default();
    bytes.chunks(RECORD).enumerate().take_while(|(number, chunk)| *chunk == record(*number)).count()
}

/// Threads that each write their next key as soon as the previous one is acknowledged.
struct Load {
    counts: Arc<[AtomicUsize; WRITERS]>,
    writers: Vec<JoinHandle<()>>,
}

impl Load {
    fn start(api: &Path, round: usize) -> Self {
        let counts: Arc<[AtomicUsize; WRITERS]> = Arc::default();
        let writers = (0..WRITERS).map(|writer| {
            let api = api.to_owned();
            let counts = counts.clone();
            std::thread::spawn(move || write(&api, round, writer, &counts[writer]))
        });
        Self { writers: writers.collect(), counts }
    }

    /// Returns the number of acknowledged keys of each writer.
    fn counts(&self) -> Vec<usize> {
        self.counts.iter().map(|count| count.load(Ordering::SeqCst)).collect()
    }

    fn reached(&self, wanted: usize) -> Result<(), String> {
        assert!(!self.writers.iter().any(JoinHandle::is_finished), "a writer exited early");
        let sum: usize = self.counts().iter().sum();
        if sum >= wanted { Ok(()) } else { Err(format!("{sum} of {wanted}")) }
    }

    /// Waits until the writers have lost their connections, and returns their final counts.
    fn ended(mut self) -> Vec<usize> {
        for writer in self.writers.drain(..) {
            writer.join().expect("a writer should exit cleanly when its connection closes");
        }
        self.counts()
    }
}

/// Writes until the connection breaks.
fn write(api: &Path, round: usize, writer: usize, count: &AtomicUsize) {
    let mut http = Http::connect(api).expect("the node should be listening");
    for number in 0.. {
        let (key, value) = pair(round, writer, number);
        match http.call("PUT", &key, &value) {
            Ok((200, _)) => count.store(number + 1, Ordering::SeqCst),
            Ok((status, body)) => panic!("{key}: {status} {}", String::from_utf8_lossy(&body)),
            Err(_) => return,
        }
    }
}

fn pair(round: usize, writer: usize, number: usize) -> (String, Vec<u8>) {
    let key = format!("cut/{round}/{writer}/{number}");
    let value = format!("value of {key} ").repeat(8).into_bytes();
    (key, value)
}

/// Returns the acknowledged keys that are missing or have the wrong value.
fn lost(api: &Path, acknowledged: &[Vec<usize>]) -> Vec<String> {
    let mut http = Http::connect(api).expect("the node should be listening");
    wait_for("a leader", || match http.call("GET", "nothing", &[]) {
        Ok((404, _)) => Ok(()),
        Ok((status, body)) => Err(format!("{status} {}", String::from_utf8_lossy(&body))),
        Err(error) => Err(error.to_string()),
    });
    let mut lost = Vec::new();
    for (round, counts) in acknowledged.iter().enumerate() {
        for (writer, count) in counts.iter().enumerate() {
            for (key, value) in (0..*count).map(|number| pair(round, writer, number)) {
                let (status, body) = http.call("GET", &key, &[]).expect("the node should respond");
                if (status, &body) != (200, &value) {
                    lost.push(format!("{key}: {status}"));
                }
            }
        }
    }
    lost
}

/// A keep-alive connection to the API.
struct Http {
    stream: BufReader<UnixStream>,
}

impl Http {
    fn connect(api: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(api)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        Ok(Self { stream: BufReader::new(stream) })
    }

    /// Sends a request for `key`, and returns the response's status and body.
    fn call(&mut self, method: &str, key: &str, body: &[u8]) -> io::Result<(u16, Vec<u8>)> {
        let length = body.len();
        let head = format!("{method} /v1/kv/{key} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n");
        self.stream.get_mut().write_all(&[head.as_bytes(), body].concat())?;
        let status =
            self.line()?.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
        let mut length = 0;
        loop {
            let line = self.line()?.to_ascii_lowercase();
            if line.is_empty() {
                break;
            }
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse().map_err(|_| io::ErrorKind::InvalidData)?;
            }
        }
        let mut answer = vec![0; length];
        self.stream.read_exact(&mut answer)?;
        Ok((status, answer))
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        match self.stream.read_line(&mut line)? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(line.trim_end().to_owned()),
        }
    }
}
