//! A task's log: `TIME RUN STREAM F|P TEXT` lines in rotating files, each named after the offset of its first byte.
//!
//! There is one writer at a time: the guard, or the worker if there is no guard. Writing never returns an error. Lines
//! that cannot be written are counted, and a later line reports the loss. All functions block.

mod filter;
pub(super) mod journal;
pub(super) mod page;

use crate::data_dir::create_private_dir;
use journal::{Journal, JournalFields};
use longshore_archive::space::Space;
use longshore_wire::time::format_system_time;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The name of the log directory inside the task's directory.
pub(super) const DIR_NAME: &str = "log";
/// The rotation size. With [`MAX_FILES`] files retained, a task's log takes at most 16 MiB.
const MAX_FILE_BYTES: u64 = 4 * 1024 * 1024;
const MAX_FILES: usize = 4;
/// The rotation size while the disk is short of space, and the step in which that is checked.
const SHORT_FILE_BYTES: u64 = 64 * 1024;
const SHORT_FILES: usize = 2;

/// Lists the files of a log with their start offsets, oldest first.
pub(super) fn list_files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut files: Vec<_> =
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path()))).collect();
    files.sort();
    files
}

/// Writes the lines of one run.
pub(super) struct LogWriter {
    dir: PathBuf,
    /// The number of the run whose output is written.
    run: u32,
    /// The newest file, and its size.
    file: Option<(File, u64)>,
    /// The number of lines that could not be written, and the last error.
    lost: Option<(usize, io::Error)>,
    /// Gets a copy of each line, under `worker.journal`.
    journal: Option<Journal>,
    /// Whether the last line is unterminated.
    is_mid_line: bool,
}

impl LogWriter {
    /// Creates a writer for the given run of a task.
    pub(super) fn new(task_dir: &Path, run: u32) -> Self {
        Self { dir: task_dir.join(DIR_NAME), run, file: None, lost: None, journal: None, is_mid_line: false }
    }

    /// Also copies the lines to the journal, if the run has `fields`.
    pub(super) fn with_journal(self, fields: Option<&JournalFields>) -> io::Result<Self> {
        let journal = fields.map(|fields| Journal::start(fields.clone(), journal::SOCKET_PATH.as_ref())).transpose()?;
        Ok(Self { journal, ..self })
    }

    /// Writes a lifecycle event of the run, such as its start or exit.
    pub(super) fn event(&mut self, text: &str) {
        self.write("event", format!("{text}\n").as_bytes());
    }

    /// Writes lines, the last of which may be unterminated. Returns their encoded size in bytes.
    pub(super) fn write(&mut self, stream: &'static str, text: &[u8]) -> u64 {
        if text.is_empty() {
            return 0;
        }
        let size = self.write_to_file(stream, text);
        self.is_mid_line = !text.ends_with(b"\n");
        if let Some(journal) = &self.journal {
            journal.write(stream, text);
        }
        self.report_journal_drops();
        size
    }

    /// Reports the lines that the journal lacks, unless that would split a line.
    pub(super) fn report_journal_drops(&mut self) {
        if !self.is_mid_line
            && let Some(report) = self.journal.as_mut().and_then(Journal::take_report)
        {
            // The journal marks its gaps itself.
            self.write_to_file("event", format!("{report}\n").as_bytes());
        }
    }

    /// Ends the copy to the journal, and reports the lines that it lacks.
    pub(super) fn finish(&mut self) {
        if let Some(report) = self.journal.take().and_then(|journal| journal.finish(journal::FLUSH_TIMEOUT)) {
            self.event(&report);
        }
    }

    fn write_to_file(&mut self, stream: &str, text: &[u8]) -> u64 {
        let prefix = format!("{} {}", format_system_time(SystemTime::now()), self.run);
        let mut lines = Vec::new();
        let mut count = 0;
        if let Some((lost, error)) = self.lost.take() {
            lines.extend(format!("{prefix} event F up to {lost} lines of output were lost: {error}\n").bytes());
            count = lost;
        }
        let full = format!("{prefix} {stream} F ");
        let partial = format!("{prefix} {stream} P ");
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            let (prefix, line) = line.strip_suffix(b"\n").map_or((&partial, line), |line| (&full, line));
            lines.extend_from_slice(prefix.as_bytes());
            lines.extend_from_slice(line);
            lines.push(b'\n');
            count += 1;
        }
        self.lost = self.append(&lines).err().map(|error| (count, error));
        lines.len() as u64
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        let additional = lines.len() as u64;
        let (mut file, size) = match self.file.take() {
            Some((file, size)) if is_within_step(size, additional) => (file, size),
            Some((file, size)) if size + additional <= MAX_FILE_BYTES && !is_disk_short(&file) => (file, size),
            _ => self.open(additional)?,
        };
        file.write_all(lines)?;
        self.file = Some((file, size + additional));
        Ok(())
    }

    /// Opens the newest file if it has capacity for the additional bytes, and otherwise rotates to a new file.
    fn open(&self, additional: u64) -> io::Result<(File, u64)> {
        let open = |path: &Path| OpenOptions::new().read(true).append(true).create(true).mode(0o600).open(path);
        let files = list_files(&self.dir);
        let mut position = 0;
        let mut max_files = MAX_FILES;
        if let Some((start, path)) = files.last() {
            let file = open(path)?;
            let size = truncate_partial_line(&file)?;
            let mut max_bytes = MAX_FILE_BYTES;
            if is_disk_short(&file) {
                (max_bytes, max_files) = (SHORT_FILE_BYTES, SHORT_FILES);
            }
            if size + additional <= max_bytes {
                return Ok((file, size));
            }
            position = start + size;
        }
        create_private_dir(&self.dir)?;
        for (_, path) in files.iter().rev().skip(max_files - 1) {
            match fs::remove_file(path) {
                // The disk budget may have evicted it.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => (),
            }
        }
        Ok((open(&self.dir.join(format!("{position:020}")))?, 0))
    }
}

const fn is_within_step(size: u64, additional: u64) -> bool {
    size / SHORT_FILE_BYTES == (size + additional) / SHORT_FILE_BYTES
}

/// Whether a quarter of the reserve for apps' data is gone. Until then, the worker's disk budget has time to evict in its
/// own order. A guard cannot ask it, because it outlives the worker.
fn is_disk_short(file: &File) -> bool {
    Space::of(file).is_ok_and(|space| space.free.bytes < space.reserve.bytes / 4 * 3)
}

/// Truncates an incomplete last line left by a full disk or a power failure. Returns the new size.
fn truncate_partial_line(file: &File) -> io::Result<u64> {
    let mut size = file.metadata()?.len();
    let mut block = [0; 4096];
    while size > 0 {
        let from = size.saturating_sub(block.len() as u64);
        let count = file.read_at(&mut block, from)?;
        size = from;
        if let Some(end) = block[..count].iter().rposition(|byte| *byte == b'\n') {
            size += end as u64 + 1;
            break;
        }
    }
    file.set_len(size).map(|()| size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotation_bounds_the_size_and_offsets_are_contiguous() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = LogWriter::new(dir.path(), 1);
        let line = [b'x'; 16_000];
        let written: u64 = (0..1500).map(|_| log.write("stdout", &line)).sum();
        let files = list_files(&log.dir);
        assert_eq!(files.len(), MAX_FILES);
        let end = files.iter().fold(files[0].0, |position, (start, path)| {
            let size = path.metadata().unwrap().len();
            assert!(*start == position && size <= MAX_FILE_BYTES);
            position + size
        });
        assert_eq!(end, written);
    }

    #[test]
    fn full_disk_leaves_only_complete_lines_and_the_loss_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        LogWriter::new(dir.path(), 1).write("stdout", b"one\n\npart");
        let mut log = LogWriter::new(dir.path(), 2);
        log.append(b"half a li").unwrap();
        log.file = Some((OpenOptions::new().write(true).open("/dev/full").unwrap(), 0));
        log.write("stdout", b"a\nb\n");
        log.write("stderr", b"c\n");
        let text = fs::read_to_string(&list_files(&log.dir)[0].1).unwrap();
        let lines: Vec<_> = text.lines().map(|line| line.split_once("Z ").unwrap().1).collect();
        let lost = "2 event F up to 2 lines of output were lost: No space left on device (os error 28)";
        assert_eq!(lines, ["1 stdout F one", "1 stdout F ", "1 stdout P part", lost, "2 stderr F c"]);
    }
}
