//! Reads a page of a task's output, while the guard may append to the files and remove the oldest. All functions block.

use super::log::files;
use longshore_wire::log::{LogLine, LogPage, LogRequest, MAX_LOG_PAGE};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::ops::ControlFlow;
use std::path::Path;

/// One file of the log. It is open, so it can be read after it was removed.
struct Part {
    start: u64,
    end: u64,
    file: File,
}

/// The page out of the log in this directory; `None` when there is no log.
pub(super) fn read(folder: &Path, request: &LogRequest) -> io::Result<Option<LogPage>> {
    let parts = open(folder)?;
    let (Some(first), Some(last)) = (parts.first(), parts.last()) else { return Ok(None) };
    let from = match (request.from, request.tail) {
        // A position after the end is one of a log that was removed since.
        (Some(from), _) if from <= last.end => from,
        (None, Some(lines)) => tail(&parts, request.run, lines)?.unwrap_or(first.start),
        _ => first.start,
    };
    let mut page = LogPage {
        lines: Vec::new(),
        next: from.max(first.start),
        end: last.end,
        missed: first.start.saturating_sub(from),
    };
    let size = request.bytes.clamp(1, MAX_LOG_PAGE) as usize;
    for part in parts.iter().filter(|part| part.end > from) {
        part.each_line(from, |at, line| {
            page.next = at + line.len() as u64;
            if selected(line, request.run).is_some() {
                page.lines.extend(line);
            }
            if page.lines.len() < size { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        if page.lines.len() >= size {
            break;
        }
    }
    Ok(Some(page))
}

fn open(folder: &Path) -> io::Result<Vec<Part>> {
    let mut parts = Vec::new();
    for (start, path) in files(folder) {
        match File::open(path) {
            Ok(file) => parts.push(Part { start, end: start + file.metadata()?.len(), file }),
            Err(error) if error.kind() == ErrorKind::NotFound => parts.clear(),
            Err(error) => return Err(error),
        }
    }
    Ok(parts)
}

fn selected(line: &[u8], run: Option<u32>) -> Option<LogLine<'_>> {
    LogLine::parse(line).filter(|line| run.is_none_or(|run| line.run == run))
}

/// Where the last lines of the task start; `None` when it has fewer.
fn tail(parts: &[Part], run: Option<u32>, lines: u64) -> io::Result<Option<u64>> {
    let mut missing = usize::try_from(lines).unwrap_or(usize::MAX);
    for part in parts.iter().rev() {
        let (mut starts, mut end, mut is_inside, mut marks) = (Vec::new(), part.start, false, 0_usize);
        part.each_line(part.start, |at, line| {
            end = at + line.len() as u64;
            if let Some(line) = selected(line, run) {
                // The end of a run and the start of the next do not count; but the marks of runs without output do.
                marks = if line.is_event() { marks + 1 } else { 0 };
                starts.extend((!is_inside && !(1..=2).contains(&marks)).then_some(at));
                is_inside = line.is_partial;
            }
            ControlFlow::Continue(())
        })?;
        match starts.len().checked_sub(missing) {
            Some(index) => return Ok(Some(starts.get(index).copied().unwrap_or(end))),
            None => missing -= starts.len(),
        }
    }
    Ok(None)
}

impl Part {
    /// Visits the whole lines from a position on. The last one may be unfinished, and is left for a later page.
    fn each_line(&self, from: u64, mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>) -> io::Result<()> {
        let (mut reader, mut at, mut line) = (BufReader::new(&self.file), from.max(self.start), Vec::new());
        reader.seek(SeekFrom::Start(at - self.start))?;
        // Each pass must see the same lines, although the task writes on.
        let mut reader = reader.take(self.end.saturating_sub(at));
        while reader.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") && visit(at, &line).is_continue() {
            at += line.len() as u64;
            line.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::TaskId;

    #[test]
    fn pages_have_each_selected_line_once() {
        let dir = tempfile::tempdir().unwrap();
        let older = "T 1 stdout F a\ndamaged\nT 1 stdout P b\nT 1 stdout F c\n";
        let newer = "T 1 event F !\nT 2 stderr F d\nT 2 stdout F unfinished";
        for (start, text) in [(100, older), (100 + older.len(), newer)] {
            std::fs::write(dir.path().join(format!("{start:020}")), text).unwrap();
        }
        let request = |from, tail, run| LogRequest { task: TaskId(String::new()), from, tail, run, bytes: 1 };
        for (tail, run, expected) in [
            (None, None, "abc!d"),
            (Some(9), None, "abc!d"),
            (Some(2), None, "bc!d"),
            (Some(0), None, ""),
            (None, Some(2), "d"),
            (Some(1), Some(1), "bc!"),
        ] {
            let (mut from, mut seen) = (None, Vec::<u8>::new());
            while let Some(page) = read(dir.path(), &request(from, tail, run)).unwrap()
                && let Some(line) = LogLine::parse(&page.lines)
            {
                seen.extend(line.text);
                from = Some(page.next);
            }
            assert_eq!(seen, expected.as_bytes(), "tail {tail:?}, run {run:?}");
        }
        assert_eq!(read(dir.path(), &request(Some(30), None, None)).unwrap().unwrap().missed, 70);
        assert_eq!(read(&dir.path().join("none"), &request(None, None, None)).unwrap(), None);
    }

    #[test]
    fn the_tail_is_that_of_the_moment_when_the_log_was_opened() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = crate::tasks::log::LogWriter::new(dir.path(), 1);
        log.write("stdout", b"before\n");
        let parts = open(&dir.path().join(crate::tasks::log::FOLDER)).unwrap();
        log.write("stdout", b"meanwhile\n");
        assert_eq!(tail(&parts, None, 1).unwrap(), Some(0));
    }
}
