//! Reads a page of a task's log while the guard may be appending to it or rotating it. All functions block.

use super::filter::{JoinedLine, LineFilter};
use super::list_files;
use longshore_wire::log::{LogLine, LogPage, LogRequest, MAX_LOG_PAGE_BYTES};
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Seek as _, SeekFrom};
use std::ops::{ControlFlow, Range};
use std::path::Path;

/// One file of the log and its offset range. The file is held open, so it stays readable if it is rotated away.
struct Segment {
    /// The log offset of the file's first byte.
    start: u64,
    /// The log offset just past the file's last byte.
    end: u64,
    file: File,
}

/// Reads the requested page from a log directory. Returns `None` if there is no log.
pub(crate) fn read(dir: &Path, request: &LogRequest) -> io::Result<Option<LogPage>> {
    let segments = open_segments(dir)?;
    let (Some(first), Some(last)) = (segments.first(), segments.last()) else { return Ok(None) };
    let filter = LineFilter::new(request);
    let from = match (request.from, request.tail) {
        // An offset past the end refers to a log that has since been removed.
        (Some(from), _) if from <= last.end => from,
        (None, Some(lines)) => tail_offset(&segments, &filter, lines)?.unwrap_or(first.start),
        _ => first.start,
    };
    let mut page = LogPage {
        lines: Vec::new(),
        next: from.max(first.start),
        end: last.end,
        missed: first.start.saturating_sub(from),
        filtered: request.filter.is_some(),
    };
    let size = request.bytes.clamp(1, MAX_LOG_PAGE_BYTES) as usize;
    for segment in segments.iter().filter(|segment| segment.end > from) {
        segment.scan(from, &filter, |offsets, selected| {
            page.next = offsets.end;
            if let Some(line) = selected {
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

fn open_segments(dir: &Path) -> io::Result<Vec<Segment>> {
    let mut segments = Vec::new();
    for (start, path) in list_files(dir) {
        match File::open(path) {
            Ok(file) => segments.push(Segment { start, end: start + file.metadata()?.len(), file }),
            Err(error) if error.kind() == ErrorKind::NotFound => segments.clear(),
            Err(error) => return Err(error),
        }
    }
    Ok(segments)
}

/// Returns the offset at which the last `lines` selected lines start, or `None` if the log has fewer.
fn tail_offset(segments: &[Segment], filter: &LineFilter, lines: u64) -> io::Result<Option<u64>> {
    let mut remaining = usize::try_from(lines).unwrap_or(usize::MAX);
    for segment in segments.iter().rev() {
        let mut starts = Vec::new();
        let mut end = segment.start;
        let mut is_continuation = false;
        let mut consecutive_events = 0_usize;
        segment.scan(segment.start, filter, |offsets, selected| {
            end = offsets.end;
            if let Some(line) = selected.and_then(LogLine::parse) {
                // The exit event of one run and the start event of the next do not count as lines. Further events,
                // which come from runs without output, do, and so does every match of a search.
                consecutive_events = if line.is_event() && !filter.is_search() { consecutive_events + 1 } else { 0 };
                if !is_continuation && !(1..=2).contains(&consecutive_events) {
                    starts.push(offsets.start);
                }
                is_continuation = line.is_partial;
            }
            ControlFlow::Continue(())
        })?;
        match starts.len().checked_sub(remaining) {
            Some(index) => return Ok(Some(starts.get(index).copied().unwrap_or(end))),
            None => remaining -= starts.len(),
        }
    }
    Ok(None)
}

impl Segment {
    /// Visits the offsets of each line from `from` on, together with the line if the filter selects it.
    fn scan(
        &self,
        from: u64,
        filter: &LineFilter,
        mut visit: impl FnMut(Range<u64>, Option<&[u8]>) -> ControlFlow<()>,
    ) -> io::Result<()> {
        let mut pending: Option<JoinedLine> = None;
        let mut end = from;
        self.for_each_line(from, |offset, bytes| {
            end = offset + bytes.len() as u64;
            let record = LogLine::parse(bytes).filter(|record| filter.is_in_range(record));
            if let (Some(line), Some(record)) = (&mut pending, &record)
                && line.try_append(record)
            {
                return ControlFlow::Continue(());
            }
            if let Some(line) = pending.take() {
                visit(line.start..offset, filter.search(&line).as_deref())?;
            }
            match record {
                Some(record) if filter.is_search() => {
                    pending = Some(JoinedLine::new(offset, record));
                    ControlFlow::Continue(())
                }
                Some(_) => visit(offset..end, Some(bytes)),
                None => visit(offset..end, None),
            }
        })?;
        if let Some(line) = pending {
            let found = filter.search(&line);
            // An unfinished line may still come to match, so the next page reads it again.
            if found.is_some() || !line.is_open() {
                let _ = visit(line.start..end, found.as_deref());
            }
        }
        Ok(())
    }

    /// Visits each complete line from the given offset. An incomplete last line is left for a later page.
    fn for_each_line(&self, from: u64, mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>) -> io::Result<()> {
        let mut reader = BufReader::new(&self.file);
        let mut offset = from.max(self.start);
        let mut line = Vec::new();
        reader.seek(SeekFrom::Start(offset - self.start))?;
        // Every pass must see the same lines, even though the task keeps writing.
        let mut reader = reader.take(self.end.saturating_sub(offset));
        while reader.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") && visit(offset, &line).is_continue() {
            offset += line.len() as u64;
            line.clear();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::TaskId;
    use longshore_wire::log::LogFilter;

    /// Reads the selected lines, one for each page, and advances the request's position.
    fn read_all(dir: &Path, request: &mut LogRequest) -> String {
        let mut lines = Vec::new();
        loop {
            let page = read(dir, request).unwrap().unwrap();
            assert!(page.filtered);
            request.from = Some(page.next);
            let Some(line) = LogLine::parse(&page.lines) else { return lines.join(",") };
            assert!(!line.is_partial);
            lines.push(String::from_utf8(line.text.to_vec()).unwrap());
        }
    }

    fn filtered(filter: LogFilter, tail: Option<u64>) -> LogRequest {
        LogRequest {
            task: TaskId(String::new()),
            from: None,
            tail,
            run: None,
            bytes: 1,
            filter: Some(filter),
            wait_ms: 0,
        }
    }

    #[test]
    fn time_range_spans_files_and_a_clock_that_stepped_back() {
        let dir = tempfile::tempdir().unwrap();
        let older = "T1 1 stdout F a\nT3 1 stdout F b\nT7 1 stdout F c\n";
        let newer = "T2 1 stdout F d\nT4 1 stdout F e\nT5 1 stdout F f\nT6 1 stdout F g\n";
        for (start, text) in [(0, older), (older.len(), newer)] {
            std::fs::write(dir.path().join(start.to_string()), text).unwrap();
        }
        let range = LogFilter { since: Some("T3".into()), until: Some("T5".into()), ..LogFilter::default() };
        for (tail, expected) in [(None, "b,e,f"), (Some(3), "b,e,f"), (Some(1), "f"), (Some(0), "")] {
            assert_eq!(read_all(dir.path(), &mut filtered(range.clone(), tail)), expected, "{tail:?}");
        }
    }

    #[test]
    fn search_matches_whole_lines_but_not_their_metadata() {
        let dir = tempfile::tempdir().unwrap();
        let log = "T 1 stdout P an er\nT 1 stdout F ror\nT 1 stderr F ok\nT 1 stdout P err?\nT 1 event F erred\n\
                   T 2 stdout F ÄRGER\nT 2 stdout P e\n";
        std::fs::write(dir.path().join("0"), log).unwrap();
        let search = |text: &str, ignore_case, tail| {
            filtered(LogFilter { text: Some(text.into()), ignore_case, ..LogFilter::default() }, tail)
        };
        assert_eq!(read_all(dir.path(), &mut search("Ärger", false, None)), "");
        assert_eq!(read_all(dir.path(), &mut search("Ärger", true, None)), "ÄRGER");
        assert_eq!(read_all(dir.path(), &mut search("err", false, Some(2))), "err?,erred");
        let mut follower = search("err", false, None);
        assert_eq!(read_all(dir.path(), &mut follower), "an error,err?,erred");
        std::fs::write(dir.path().join("0"), format!("{log}T 2 stdout F rrand\n")).unwrap();
        assert_eq!(read_all(dir.path(), &mut follower), "errand");
    }

    #[test]
    fn search_matches_a_line_with_and_without_its_colour_codes() {
        let dir = tempfile::tempdir().unwrap();
        let line = "\x1b[1;31mERROR\x1b(B\x1b[m no paper";
        std::fs::write(dir.path().join("0"), format!("T 1 stdout F {line}\n")).unwrap();
        for (text, expected) in [("error no", line), ("[1;31m", line), ("errorno", "")] {
            let filter = LogFilter { text: Some(text.into()), ignore_case: true, ..LogFilter::default() };
            assert_eq!(read_all(dir.path(), &mut filtered(filter, None)), expected, "{text}");
        }
    }

    #[test]
    fn paging_returns_each_selected_line_once() {
        let dir = tempfile::tempdir().unwrap();
        let older = "T 1 stdout F a\ncorrupt\nT 1 stdout P b\nT 1 stdout F c\n";
        let newer = "T 1 event F !\nT 2 stderr F d\nT 2 stdout F unfinished";
        for (start, text) in [(100, older), (100 + older.len(), newer)] {
            std::fs::write(dir.path().join(format!("{start:020}")), text).unwrap();
        }
        let request = |from, tail, run| LogRequest {
            task: TaskId(String::new()),
            from,
            tail,
            run,
            bytes: 1,
            filter: None,
            wait_ms: 0,
        };
        for (tail, run, expected) in [
            (None, None, "abc!d"),
            (Some(9), None, "abc!d"),
            (Some(2), None, "bc!d"),
            (Some(0), None, ""),
            (None, Some(2), "d"),
            (Some(1), Some(1), "bc!"),
        ] {
            let mut from = None;
            let mut seen = Vec::<u8>::new();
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
    fn tail_ignores_lines_written_after_the_log_was_opened() {
        let dir = tempfile::tempdir().unwrap();
        let mut log = crate::tasks::logs::LogWriter::new(dir.path(), 1);
        log.write("stdout", b"before\n");
        let segments = open_segments(&dir.path().join(crate::tasks::logs::DIR_NAME)).unwrap();
        log.write("stdout", b"meanwhile\n");
        assert_eq!(tail_offset(&segments, &LineFilter::default(), 1).unwrap(), Some(0));
    }
}
