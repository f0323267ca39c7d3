//! What the log routes of a control node and of a worker's own socket share.

use crate::Problem;
use longshore_api::events::parse_since;
use longshore_api::logs::{LogEntry, LogQuery};
use longshore_wire::log::{LogFilter, LogLine};

/// The maximum size of `grep`, which is sent to a worker with every request for a page.
const MAX_GREP_BYTES: usize = 1024;

/// Returns the filter that workers apply, or `None` if the query has no such condition.
///
/// # Errors
/// Fails if a condition is invalid.
pub fn parse_filter(query: &LogQuery) -> Result<Option<LogFilter>, Problem> {
    let parse_time = |name: &str, text: Option<&str>| {
        text.map(parse_since).transpose().map_err(|reason| Problem::invalid(format!("{name}: {reason}")))
    };
    let since = parse_time("since", query.since.as_deref())?;
    let until = parse_time("until", query.until.as_deref())?;
    if let (Some(since), Some(until)) = (&since, &until)
        && since > until
    {
        return Err(Problem::invalid(format!("since ({since}) is later than until ({until})")));
    }
    let text = query.grep.clone();
    if text.as_ref().is_some_and(|text| text.is_empty() || text.len() > MAX_GREP_BYTES || text.contains('\n')) {
        return Err(Problem::invalid(format!("grep: expected one line of 1 to {MAX_GREP_BYTES} bytes")));
    }
    let service = query.service.clone();
    if service.as_ref().is_some_and(|service| service.is_empty() || service.len() > MAX_GREP_BYTES) {
        return Err(Problem::invalid("service: expected the name of a service in a Compose file"));
    }
    let has_condition = since.is_some() || until.is_some() || text.is_some() || service.is_some();
    Ok(has_condition.then_some(LogFilter { since, until, text, ignore_case: query.ignore_case, service }))
}

/// Converts a stored line to an entry that names no task yet. Returns `None` for a malformed line.
pub fn parse_line(line: &[u8]) -> Option<LogEntry> {
    let LogLine { time, run, stream, is_partial, text } = LogLine::parse(line)?;
    let (time, stream) = (Some(time.to_owned()), Some(stream.to_owned()));
    Some(LogEntry { time, run: Some(run), stream, partial: is_partial, ..LogEntry::default() }.with_content(text))
}
