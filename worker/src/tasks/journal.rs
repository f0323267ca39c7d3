//! Copies a task's output to systemd's journal, over its native protocol.
//!
//! A thread sends the lines from a bounded queue, so a slow or absent journal never delays the task. Lines that do not
//! fit, or cannot be sent, are dropped and counted.

use serde::{Deserialize, Serialize};
use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

pub(super) const SOCKET_PATH: &str = "/run/systemd/journal/socket";
/// The queue holds the bursts of a task that writes faster than the journal reads.
const MAX_QUEUED_BYTES: usize = 512 * 1024;
const MAX_QUEUED_WRITES: usize = 4096;
/// How often dropped lines are reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// How long the end of a run waits for the queue.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The fields that all entries of a run share. The names have been validated, so none contains a newline.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct JournalFields {
    pub(super) app: String,
    pub(super) instance: String,
    pub(super) task: String,
}

/// The sending side of the queue.
pub(super) struct Journal {
    queue: mpsc::SyncSender<(&'static str, Vec<u8>)>,
    counts: Arc<Counts>,
    reported_at: Option<Instant>,
}

#[derive(Default)]
struct Counts {
    queued_bytes: AtomicUsize,
    queued_lines: AtomicUsize,
    dropped_lines: AtomicUsize,
}

impl Journal {
    /// Starts the thread that sends to the journal's `socket`.
    pub(super) fn start(fields: JournalFields, socket: &Path) -> io::Result<Self> {
        let (queue, writes) = mpsc::sync_channel::<(_, Vec<u8>)>(MAX_QUEUED_WRITES);
        let counts = Arc::new(Counts::default());
        // The socket is not connected, so that it survives a restart of the journal.
        let sender =
            Sender { socket: UnixDatagram::unbound()?, path: socket.to_owned(), fields, counts: Arc::clone(&counts) };
        thread::Builder::new().spawn(move || writes.iter().for_each(|(stream, text)| sender.send(stream, &text)))?;
        Ok(Self { queue, counts, reported_at: None })
    }

    /// Queues lines, the last of which may be unterminated. Never blocks.
    pub(super) fn write(&self, stream: &'static str, text: &[u8]) {
        let Counts { queued_bytes, queued_lines, dropped_lines } = &*self.counts;
        let count = lines(text).count();
        queued_lines.fetch_add(count, Relaxed);
        let fits = queued_bytes.fetch_add(text.len(), Relaxed) + text.len() <= MAX_QUEUED_BYTES;
        if !fits || self.queue.try_send((stream, text.to_vec())).is_err() {
            queued_bytes.fetch_sub(text.len(), Relaxed);
            queued_lines.fetch_sub(count, Relaxed);
            dropped_lines.fetch_add(count, Relaxed);
        }
    }

    /// Describes the lines that were dropped since the last report, if another one is due.
    pub(super) fn take_report(&mut self) -> Option<String> {
        if self.reported_at.is_some_and(|time| time.elapsed() < REPORT_INTERVAL) {
            return None;
        }
        let report = describe_loss(self.counts.dropped_lines.swap(0, Relaxed))?;
        self.reported_at = Some(Instant::now());
        Some(report)
    }

    /// Waits briefly for the queue, and describes the unreported lines that have not reached the journal.
    pub(super) fn finish(self) -> Option<String> {
        let started_at = Instant::now();
        while self.counts.queued_lines.load(Relaxed) > 0 && started_at.elapsed() < FLUSH_TIMEOUT {
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
        describe_loss(self.counts.queued_lines.load(Relaxed) + self.counts.dropped_lines.load(Relaxed))
    }
}

struct Sender {
    socket: UnixDatagram,
    path: PathBuf,
    fields: JournalFields,
    counts: Arc<Counts>,
}

impl Sender {
    /// Sends one entry for each line. Blocks while the journal does not read.
    fn send(&self, stream: &str, text: &[u8]) {
        let JournalFields { app, instance, task } = &self.fields;
        // Like systemd, this gives stderr the priority `info`: most programs write their ordinary log there.
        let header = format!(
            "PRIORITY=6\nSYSLOG_IDENTIFIER={instance}\nLONGSHORE_APP={app}\nLONGSHORE_INSTANCE={instance}\n\
             LONGSHORE_TASK={task}\nLONGSHORE_STREAM={stream}\nMESSAGE="
        );
        for line in lines(text) {
            if self.socket.send_to(&[header.as_bytes(), line, b"\n"].concat(), &self.path).is_err() {
                self.counts.dropped_lines.fetch_add(1, Relaxed);
            }
            self.counts.queued_lines.fetch_sub(1, Relaxed);
        }
        self.counts.queued_bytes.fetch_sub(text.len(), Relaxed);
    }
}

fn lines(text: &[u8]) -> impl Iterator<Item = &[u8]> {
    text.split_inclusive(|byte| *byte == b'\n').map(|line| line.strip_suffix(b"\n").unwrap_or(line))
}

fn describe_loss(lines: usize) -> Option<String> {
    (lines > 0).then(|| format!("{lines} lines were dropped on their way to the journal, which is slow or not running"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(socket: &Path) -> Journal {
        let fields = JournalFields { app: "shop".into(), instance: "web".into(), task: "web-3".into() };
        Journal::start(fields, socket).unwrap()
    }

    fn dropped(report: Option<String>) -> usize {
        report.map_or(0, |text| text.split(' ').next().unwrap().parse().unwrap())
    }

    #[test]
    fn each_line_is_one_entry_and_cannot_add_fields() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let journal = start(&path);
        journal.write("stderr", b"one\nLONGSHORE_APP=other");
        for line in ["one", "LONGSHORE_APP=other"] {
            let mut entry = [0; 512];
            let size = socket.recv(&mut entry).unwrap();
            let fields =
                "PRIORITY=6\nSYSLOG_IDENTIFIER=web\nLONGSHORE_APP=shop\nLONGSHORE_INSTANCE=web\nLONGSHORE_TASK=web-3";
            let expected = format!("{fields}\nLONGSHORE_STREAM=stderr\nMESSAGE={line}\n");
            assert_eq!(str::from_utf8(&entry[..size]).unwrap(), expected);
        }
    }

    #[test]
    fn lines_for_an_absent_or_stalled_journal_are_all_counted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let absent = start(&path);
        absent.write("stdout", b"a\nb\n");
        assert_eq!(dropped(absent.finish()), 2);

        let socket = UnixDatagram::bind(&path).unwrap();
        let mut stalled = start(&path);
        (0..20_000).for_each(|_| stalled.write("stdout", &[b'x'; 100]));
        let reported = dropped(stalled.take_report());
        assert!(reported > 10_000 && stalled.take_report().is_none());
        let lost = reported + dropped(stalled.finish());
        socket.set_nonblocking(true).unwrap();
        let received = std::iter::from_fn(|| socket.recv(&mut [0; 512]).ok()).count();
        // The thread resumes while the test reads.
        assert!(lost < 20_000 && received + lost >= 20_000, "{received} received, {lost} lost");
    }
}
