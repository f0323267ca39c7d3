//! `longshore topic append`. Lines from standard input are sent in batches as they arrive, so `tail -f` can feed a
//! topic.

use crate::args::topic::Append;
use crate::common::Remote;
use crate::error::CliError;
use crate::output;
use longshore_api::topics::{self, AppendQuery, Appended, NewRecord};
use longshore_wire::topic::{MAX_BATCH_BYTES, MAX_BATCH_RECORDS};
use longshore_wire::{Code, Failure};
use std::io::{self, BufRead, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// How long a batch waits for more lines.
const BATCH_LINGER: Duration = Duration::from_millis(200);
/// The number of lines that are read ahead. Each line may be up to 1 MiB.
const READ_AHEAD_LINES: usize = 128;
/// The maximum number of offset ranges in the summary. Without it, endless input that interleaves with other writers
/// would grow the list without bound.
const MAX_RANGES: usize = 4096;

/// A line of standard input without its line ending, or the error that ended the input.
type Line = anyhow::Result<Vec<u8>>;

/// Runs `longshore topic append`: appends one record, or one record per line of standard input.
pub(super) async fn append(remote: &Remote, Append { topic, text, key }: Append) -> anyhow::Result<()> {
    let query = AppendQuery { key, ..AppendQuery::default() };
    let mut total = Appended { topic, ..Appended::default() };
    if text != "-" {
        total = remote.api.call(topics::APPEND, [&total.topic]).query(&query).bytes(text.into_vec()).await?;
    } else if let Err(error) = append_lines(remote, &query, &mut total).await {
        output::message(&format!("{} lines were acknowledged before this error:", total.count));
        return Err(error);
    }
    remote.print(&total, |Appended { partition, offset, count, .. }| match count {
        1 => output::line(&format!("appended to partition {partition} at offset {offset}")),
        _ => output::line(&format!("appended {count} records")),
    })
}

/// Appends each line of standard input as a record, in batches. `total` accumulates the acknowledged batches.
async fn append_lines(remote: &Remote, query: &AppendQuery, total: &mut Appended) -> anyhow::Result<()> {
    // Fail on an unknown topic before waiting for input.
    remote.api.call(topics::SHOW, [&total.topic]).await?;
    let (sender, mut lines) = mpsc::channel(READ_AHEAD_LINES);
    // Use a plain thread: at exit, the runtime would wait for a blocking task that is stuck in a read.
    std::thread::spawn(move || read_lines(&sender).or_else(|error| sender.blocking_send(Err(error))));
    let record_size = |line: &[u8]| line.len() + query.key.as_ref().map_or(0, String::len);
    let mut next = lines.recv().await.transpose()?;
    while next.is_some() {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let deadline = Instant::now() + BATCH_LINGER;
        while batch.len() < MAX_BATCH_RECORDS
            && let Some(line) = next.take_if(|line| batch.is_empty() || bytes + record_size(line) <= MAX_BATCH_BYTES)
        {
            bytes += record_size(&line);
            batch.push(NewRecord::new(line));
            next = timeout_at(deadline, lines.recv()).await.ok().flatten().transpose()?;
        }
        let appended = remote.api.append(&total.topic, &batch).query(query).await?;
        add_to_total(total, appended);
        if next.is_none() {
            next = lines.recv().await.transpose()?;
        }
    }
    Ok(())
}

fn add_to_total(total: &mut Appended, batch: Appended) {
    if total.count == 0 {
        total.partition = batch.partition;
        total.offset = batch.offset;
    }
    total.count += batch.count;
    for range in batch.ranges {
        match total.ranges.iter_mut().rfind(|last| last.partition == range.partition) {
            Some(last) if last.offset + last.count == range.offset => last.count += range.count,
            _ => total.ranges.push(range),
        }
    }
    total.ranges.truncate(MAX_RANGES);
}

/// Sends each line without its LF or CRLF. A byte order mark is dropped, and UTF-16 with one is converted.
fn read_lines(sender: &mpsc::Sender<Line>) -> anyhow::Result<()> {
    let mut stdin = io::BufReader::new(output::stdin());
    // A terminal would wait for a second end of input.
    if stdin.fill_buf()?.is_empty() {
        return Ok(());
    }
    let mut input = longshore_input::without_mark(stdin)
        .map_err(|error| CliError::usage(format!("cannot read standard input: {error}")))?;
    for number in 1_u64.. {
        let mut line = Vec::new();
        if input.by_ref().take(MAX_BATCH_BYTES as u64 + 2).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        if line.pop_if(|last| *last == b'\n').is_some() {
            line.pop_if(|last| *last == b'\r');
        }
        if line.len() > MAX_BATCH_BYTES {
            let message = format!("line {number} is too large: the limit of a record is {MAX_BATCH_BYTES} bytes");
            return Err(CliError::from(Failure::new(Code::TooLarge, message)).into());
        }
        sender.blocking_send(Ok(line))?;
    }
    Ok(())
}
