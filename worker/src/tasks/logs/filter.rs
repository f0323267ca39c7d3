//! Decides which lines of a task's log a request selects. Does no IO.

use anstream::adapter::strip_str;
use longshore_wire::log::{LogFilter, LogLine, LogRequest, service_prefix};

/// A longer line is searched in pieces of about this size, which bounds the size of a page.
const MAX_JOINED_BYTES: usize = 64 * 1024;

/// The conditions of a [`LogRequest`].
#[derive(Default)]
pub(crate) struct LineFilter {
    run: Option<u32>,
    /// With `ignore_case`, its text is in lower case.
    filter: LogFilter,
    /// The start of the lines of the requested service, or empty.
    prefix: String,
}

impl LineFilter {
    pub(crate) fn new(request: &LogRequest) -> Self {
        let mut filter = request.filter.clone().unwrap_or_default();
        if filter.ignore_case {
            filter.text = filter.text.map(|text| text.to_lowercase());
        }
        let prefix = filter.service.as_deref().map(service_prefix).unwrap_or_default();
        Self { run: request.run, filter, prefix }
    }

    pub(crate) const fn is_search(&self) -> bool {
        self.filter.text.is_some()
    }

    /// Whether a line has the requested run, service and time. Every line is checked, because a log is not sorted by time once
    /// the clock has stepped back.
    pub(crate) fn is_in_range(&self, line: &LogLine<'_>) -> bool {
        self.run.is_none_or(|run| line.run == run)
            && line.text.starts_with(self.prefix.as_bytes())
            && self.filter.since.as_deref().is_none_or(|since| line.time >= since)
            && self.filter.until.as_deref().is_none_or(|until| line.time <= until)
    }

    /// Returns the line in the log's format if it contains the search text. It is always marked as complete, because
    /// a reader would otherwise append the next match to it.
    pub(crate) fn search(&self, line: &JoinedLine) -> Option<Vec<u8>> {
        let needle = self.filter.text.as_deref()?;
        let text = String::from_utf8_lossy(&line.text);
        let has_needle = |text: &str| {
            if self.filter.ignore_case { text.to_lowercase().contains(needle) } else { text.contains(needle) }
        };
        // People search for what they see, and neither a terminal nor the dashboard shows escape sequences.
        let is_match = has_needle(&text) || (text.contains('\x1b') && has_needle(&strip_str(&text).to_string()));
        let JoinedLine { time, run, stream, .. } = line;
        is_match.then(|| [format!("{time} {run} {stream} F ").as_bytes(), &line.text, b"\n"].concat())
    }
}

/// A line that is reassembled from adjacent records. A guard splits a line that is long, or written with pauses.
pub(crate) struct JoinedLine {
    /// The log offset of the first record.
    pub(crate) start: u64,
    time: String,
    run: u32,
    stream: String,
    text: Vec<u8>,
    is_partial: bool,
}

impl JoinedLine {
    pub(crate) fn new(start: u64, LogLine { time, run, stream, is_partial, text }: LogLine<'_>) -> Self {
        Self { start, time: time.to_owned(), run, stream: stream.to_owned(), text: text.to_vec(), is_partial }
    }

    /// Whether a later record may continue the line.
    pub(crate) const fn is_open(&self) -> bool {
        self.is_partial && self.text.len() < MAX_JOINED_BYTES
    }

    /// Appends a record if it continues this line, and returns whether it did.
    pub(crate) fn try_append(&mut self, record: &LogLine<'_>) -> bool {
        let is_continuation = self.is_open() && self.run == record.run && self.stream == record.stream;
        if is_continuation {
            self.text.extend_from_slice(record.text);
            self.is_partial = record.is_partial;
        }
        is_continuation
    }
}
