//! Copies a task's output to systemd's journal, over its native protocol.
//!
//! A thread sends the lines from a bounded queue, so a slow or absent journal never delays the task. If they do not
//! all fit, the oldest are dropped, since a task's last lines explain its exit. Drops are counted in the task's log, and
//! in an entry that marks the gap in the journal.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, mem, thread};

pub(crate) const SOCKET_PATH: &str = "/run/systemd/journal/socket";
/// How long the end of a run waits for the queue.
pub(crate) const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The last lines of a run, which get the last fifth of that time. This is enough for a stack trace.
const TAIL_LINES: usize = 100;
/// The queue holds the bursts of a task that writes faster than the journal reads.
const MAX_QUEUED_BYTES: usize = 512 * 1024;
const MAX_QUEUED_LINES: usize = 16 * 1024;
/// How often dropped lines are reported in the task's log.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The fields that all entries of a run share. The names have been validated, so none contains a newline.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct JournalFields {
    pub(crate) app: String,
    pub(crate) instance: String,
    pub(crate) task: String,
}

/// The writing side of the queue. The sending thread ends when this is dropped.
pub(crate) struct Journal {
    shared: Arc<Shared>,
    reported_at: Option<Instant>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Line>,
    bytes: usize,
    /// Whether the thread has taken a line, and has not sent it yet.
    is_sending: bool,
    is_closed: bool,
    /// The dropped lines that the task's log does not mention yet.
    unreported: usize,
    /// The dropped lines that the journal does not mention yet.
    gap: usize,
}

struct Line {
    stream: &'static str,
    /// Includes the newline, unless the line continues.
    text: Box<[u8]>,
}

impl Journal {
    /// Starts the thread that sends to the journal's `socket`.
    pub(crate) fn start(fields: JournalFields, socket: &Path) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        // The socket is not connected, so that it survives a restart of the journal.
        let sender =
            Sender { socket: UnixDatagram::unbound()?, path: socket.to_owned(), fields, shared: Arc::clone(&shared) };
        thread::Builder::new().spawn(move || sender.run())?;
        Ok(Self { shared, reported_at: None })
    }

    /// Queues lines, the last of which may be unterminated. Never waits for the journal.
    pub(crate) fn write(&self, stream: &'static str, text: &[u8]) {
        let mut queue = self.shared.lock();
        queue.lines.extend(text.split_inclusive(|byte| *byte == b'\n').map(|text| Line { stream, text: text.into() }));
        queue.bytes += text.len();
        if queue.bytes > MAX_QUEUED_BYTES || queue.lines.len() > MAX_QUEUED_LINES {
            // One large gap is easier to read than a marker before every line.
            queue.drop_oldest(MAX_QUEUED_LINES / 2, MAX_QUEUED_BYTES / 2);
        }
        self.shared.changed.notify_one();
    }

    /// Describes the lines that were dropped since the last report, if another one is due.
    pub(crate) fn take_report(&mut self) -> Option<String> {
        if self.reported_at.is_some_and(|time| time.elapsed() < REPORT_INTERVAL) {
            return None;
        }
        let report = describe_loss(mem::take(&mut self.shared.lock().unreported))?;
        self.reported_at = Some(Instant::now());
        Some(report)
    }

    /// Waits for the queue, and describes the unreported lines that have not reached the journal.
    pub(crate) fn finish(self, timeout: Duration) -> Option<String> {
        self.wait_until_sent(timeout * 4 / 5);
        self.shared.lock().drop_oldest(TAIL_LINES, MAX_QUEUED_BYTES);
        self.wait_until_sent(timeout / 5);
        let queue = self.shared.lock();
        describe_loss(queue.unreported + queue.unsent())
    }

    fn wait_until_sent(&self, timeout: Duration) {
        let started_at = Instant::now();
        while self.shared.lock().unsent() > 0 && started_at.elapsed() < timeout {
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.changed.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Queue {
    fn unsent(&self) -> usize {
        self.lines.len() + usize::from(self.is_sending)
    }

    fn pop(&mut self) -> Option<Line> {
        let line = self.lines.pop_front()?;
        self.bytes -= line.text.len();
        Some(line)
    }

    fn drop_oldest(&mut self, max_lines: usize, max_bytes: usize) {
        while (self.lines.len() > max_lines || self.bytes > max_bytes) && self.pop().is_some() {
            self.count_drop();
        }
    }

    const fn count_drop(&mut self) {
        self.unreported += 1;
        self.gap += 1;
    }
}

struct Sender {
    socket: UnixDatagram,
    path: PathBuf,
    fields: JournalFields,
    shared: Arc<Shared>,
}

impl Sender {
    fn run(&self) {
        while let Some((gap, line)) = self.next_line() {
            let is_gap_marked = describe_loss(gap).is_none_or(|text| self.send("event", (text + "\n").as_bytes()));
            let is_sent = is_gap_marked && self.send(line.stream, &line.text);
            let mut queue = self.shared.lock();
            queue.is_sending = false;
            if !is_gap_marked {
                queue.gap += gap;
            }
            if !is_sent {
                queue.count_drop();
            }
        }
    }

    /// Waits for a line, and returns it with the number of lines that were dropped before it.
    fn next_line(&self) -> Option<(usize, Line)> {
        let is_idle = |queue: &mut Queue| queue.lines.is_empty() && !queue.is_closed;
        let mut queue =
            self.shared.changed.wait_while(self.shared.lock(), is_idle).unwrap_or_else(PoisonError::into_inner);
        if queue.is_closed {
            return None;
        }
        let line = queue.pop()?;
        queue.is_sending = true;
        Some((mem::take(&mut queue.gap), line))
    }

    /// Sends one entry, and returns whether the journal took it. Blocks while the journal does not read.
    fn send(&self, stream: &str, line: &[u8]) -> bool {
        let JournalFields { app, instance, task } = &self.fields;
        let (partial, message) = line.strip_suffix(b"\n").map_or(("LONGSHORE_PARTIAL=true\n", line), |text| ("", text));
        // Like systemd, this gives stderr the priority `info`: most programs write their ordinary log there.
        let header = format!(
            "PRIORITY=6\nSYSLOG_IDENTIFIER={instance}\nLONGSHORE_APP={app}\nLONGSHORE_INSTANCE={instance}\n\
             LONGSHORE_TASK={task}\nLONGSHORE_STREAM={stream}\n{partial}MESSAGE="
        );
        self.socket.send_to(&[header.as_bytes(), message, b"\n"].concat(), &self.path).is_ok()
    }
}

fn describe_loss(lines: usize) -> Option<String> {
    let subject = match lines {
        0 => return None,
        1 => "line was",
        _ => "lines were",
    };
    Some(format!("{lines} {subject} dropped on the way to the journal, which was slow or not running"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(socket: &Path) -> Journal {
        let fields = JournalFields { app: "shop".into(), instance: "web".into(), task: "web-3".into() };
        Journal::start(fields, socket).unwrap()
    }

    fn bind(path: &Path) -> UnixDatagram {
        let socket = UnixDatagram::bind(path).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        socket
    }

    fn receive(socket: &UnixDatagram) -> String {
        let mut entry = [0; 512];
        let size = socket.recv(&mut entry).unwrap();
        str::from_utf8(&entry[..size]).unwrap().to_owned()
    }

    fn dropped(report: Option<String>) -> usize {
        report.map_or(0, |text| text.split(' ').next().unwrap().parse().unwrap())
    }

    /// Reads the numbers below `count`, and checks that each gap is marked with its size. Returns the sum of the gaps.
    fn receive_numbers(socket: &UnixDatagram, count: usize) -> usize {
        let (mut next, mut missing) = (0, 0);
        while next < count {
            let entry = receive(socket);
            let message = entry.split_once("MESSAGE=").unwrap().1.trim_end().to_owned();
            if entry.contains("STREAM=event") {
                let gap = dropped(Some(message));
                next += gap;
                missing += gap;
            } else {
                assert_eq!(message.parse(), Ok(next));
                next += 1;
            }
        }
        missing
    }

    #[test]
    fn each_line_is_one_entry_and_cannot_add_fields() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let socket = bind(&path);
        let journal = start(&path);
        journal.write("stderr", b"one\nLONGSHORE_APP=other");
        let fields = "PRIORITY=6\nSYSLOG_IDENTIFIER=web\nLONGSHORE_APP=shop\nLONGSHORE_INSTANCE=web\n\
                      LONGSHORE_TASK=web-3\nLONGSHORE_STREAM=stderr";
        assert_eq!(receive(&socket), format!("{fields}\nMESSAGE=one\n"));
        assert_eq!(receive(&socket), format!("{fields}\nLONGSHORE_PARTIAL=true\nMESSAGE=LONGSHORE_APP=other\n"));
    }

    #[test]
    fn lines_for_an_absent_journal_are_counted_and_the_gap_is_marked_when_it_returns() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let journal = start(&path);
        journal.write("stdout", b"0\n1\n");
        journal.wait_until_sent(Duration::from_secs(30));
        let socket = bind(&path);
        journal.write("stdout", b"2\n");
        assert_eq!(receive_numbers(&socket, 3), 2);
        assert_eq!(dropped(journal.finish(Duration::from_secs(30))), 2);
    }

    #[test]
    fn a_stalled_journal_gets_the_newest_lines_and_the_others_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let socket = bind(&path);
        let mut journal = start(&path);
        (0..20_000).for_each(|number| journal.write("stdout", format!("{number:0100}\n").as_bytes()));
        let reported = dropped(journal.take_report());
        assert!(reported > 10_000 && journal.take_report().is_none());
        assert_eq!(receive_numbers(&socket, 20_000), reported);
        assert_eq!(journal.finish(Duration::from_secs(30)), None);

        let journal = start(&path);
        (0..2000).for_each(|number| journal.write("stdout", format!("{number}\n").as_bytes()));
        let lost = dropped(journal.finish(Duration::ZERO));
        socket.set_nonblocking(true).unwrap();
        let received = std::iter::from_fn(|| socket.recv(&mut [0; 512]).ok()).count();
        assert!(received + lost >= 2000, "{received} received, {lost} lost");
    }

    #[test]
    fn the_last_lines_of_a_run_reach_a_slow_journal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let socket = bind(&path);
        let journal = start(&path);
        (0..16_000).for_each(|number| journal.write("stdout", format!("{number}\n").as_bytes()));
        let shared = Arc::clone(&journal.shared);
        let reader = thread::spawn(move || {
            // The journal stalls until only the last lines are left.
            while shared.lock().unreported == 0 {
                thread::sleep(FLUSH_POLL_INTERVAL);
            }
            receive_numbers(&socket, 16_000)
        });
        let lost = dropped(journal.finish(Duration::from_secs(3)));
        assert!(lost > 0);
        assert_eq!(reader.join().unwrap(), lost);
    }
}
