//! The jobs of `map --lines`. A reply is held until those of all earlier lines are printed.

use super::tally::{Subject, Tally};
use crate::common::map::{Body, Event, Map, interrupted};
use crate::output;
use anyhow::Context as _;
use bytes::Bytes;
use futures_util::StreamExt as _;
use longshore_api::requests::JobError;
use std::collections::VecDeque;
use std::io::{self, Read as _, Seek as _, Write as _};
use std::pin::pin;
use tempfile::SpooledTempFile;
use tokio_util::codec::{AnyDelimiterCodec, AnyDelimiterCodecError, FramedRead};

const MAX_LINE_BYTES: usize = 16 * 1024 * 1024;
/// No job starts while this many lines, or this much of their replies, wait for an earlier one.
const MAX_HELD_LINES: usize = 64 * 1024;
const MAX_HELD_BYTES: usize = 32 * 1024 * 1024;
/// A longer reply is held in a temporary file.
const MAX_REPLY_BYTES_IN_MEMORY: usize = 1024 * 1024;
const OUTPUT_BUFFER_BYTES: usize = 64 * 1024;
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

fn subject(number: u32) -> Subject {
    Subject::Line(u64::from(number) + 1)
}

pub(super) async fn run(map: &mut Map<'_>, tally: &mut Tally) -> anyhow::Result<()> {
    let codec = AnyDelimiterCodec::new_with_max_length(b"\n".to_vec(), Vec::new(), MAX_LINE_BYTES);
    let mut lines = FramedRead::new(output::async_stdin(), codec);
    let (mut replies, mut interrupted) = (Replies::default(), pin!(interrupted()?));
    let (mut has_input, mut broken) = (true, None);
    while (has_input || !map.is_idle()) && !output::is_closed() {
        tokio::select! {
            biased;
            error = &mut interrupted => {
                broken = Some(error.into());
                break;
            }
            line = lines.next(), if has_input && map.takes_job() && replies.has_room() => {
                let number = replies.end()?;
                match line {
                    Some(Ok(line)) => {
                        replies.held.push_back(Reply::new());
                        map.submit(number, Body::Bytes(trim(line, number)));
                    }
                    end => {
                        (has_input, tally.total) = (false, Some(number as usize));
                        broken = end.and_then(Result::err).map(|error| line_error(error, number));
                    }
                }
            }
            event = map.next_event() => match event {
                Ok(event) => replies.on_event(event, tally)?,
                Err(error) => {
                    broken = Some(error);
                    break;
                }
            },
            () = std::future::ready(()), if !replies.output.is_empty() => replies.flush(tally)?,
        }
        tally.show_progress();
    }
    replies.finish(map, tally)?;
    broken.map_or(Ok(()), Err)
}

/// Removes what an editor on Windows adds.
fn trim(line: Bytes, number: u32) -> Bytes {
    let text = line.strip_prefix(BYTE_ORDER_MARK).filter(|_| number == 0).unwrap_or(&line);
    line.slice_ref(text.strip_suffix(b"\r").unwrap_or(text))
}

fn line_error(error: AnyDelimiterCodecError, number: u32) -> anyhow::Error {
    match error {
        AnyDelimiterCodecError::Io(error) => anyhow::Error::from(error).context("cannot read standard input"),
        AnyDelimiterCodecError::MaxChunkLengthExceeded => {
            anyhow::anyhow!("{} exceeds the limit of {MAX_LINE_BYTES} bytes; send it as a file", subject(number))
        }
    }
}

struct Reply {
    bytes: SpooledTempFile,
    length: usize,
    has_newline: bool,
    result: Option<Result<String, JobError>>,
}

impl Reply {
    fn new() -> Self {
        Self { bytes: SpooledTempFile::new(MAX_REPLY_BYTES_IN_MEMORY), length: 0, has_newline: false, result: None }
    }
}

#[derive(Default)]
struct Replies {
    /// The number of the first held reply.
    first: u32,
    held: VecDeque<Reply>,
    held_bytes: usize,
    output: Vec<u8>,
}

impl Replies {
    /// Prints the replies that wait for a line that will not end, and names each such line that may have run.
    fn finish(mut self, map: &Map<'_>, tally: &mut Tally) -> anyhow::Result<()> {
        while let Some(reply) = self.held.pop_front().filter(|_| !output::is_closed()) {
            if map.is_cut_off(self.first) {
                tally.cancelled(subject(self.first))?;
            }
            self.print(reply, tally)?;
            self.first += 1;
        }
        self.flush(tally)
    }

    fn has_room(&self) -> bool {
        self.held.len() < MAX_HELD_LINES && self.held_bytes < MAX_HELD_BYTES
    }

    /// The number of the next line.
    fn end(&self) -> anyhow::Result<u32> {
        let end = u32::try_from(self.held.len()).ok().and_then(|count| self.first.checked_add(count));
        end.filter(|end| *end < u32::MAX).context("the input has too many lines")
    }

    fn on_event(&mut self, event: Event, tally: &mut Tally) -> anyhow::Result<()> {
        let (Event::Reply(number, _) | Event::Repeated(number) | Event::Ended(number, _)) = event else {
            return Ok(());
        };
        let Some(reply) = self.held.get_mut(number.wrapping_sub(self.first) as usize) else { return Ok(()) };
        match event {
            Event::Reply(_, chunk) => {
                reply.bytes.write_all(&chunk).context("cannot write a reply to a temporary file")?;
                reply.has_newline = chunk.ends_with(b"\n");
                reply.length += chunk.len();
                self.held_bytes += chunk.len();
            }
            Event::Ended(_, result) => {
                if !tally.is_json() {
                    tally.add(&subject(number), &result, None)?;
                }
                reply.result = Some(result);
            }
            Event::Repeated(_) | Event::Wanted => self.held_bytes -= std::mem::replace(reply, Reply::new()).length,
        }
        while let Some(reply) = self.held.pop_front_if(|reply| reply.result.is_some()) {
            self.held_bytes -= reply.length;
            self.print(reply, tally)?;
            self.first += 1;
        }
        Ok(())
    }

    fn print(&mut self, Reply { mut bytes, has_newline, result, .. }: Reply, tally: &mut Tally) -> anyhow::Result<()> {
        let Some(result) = result else { return Ok(()) };
        bytes.rewind()?;
        if tally.is_json() {
            let mut reply = Vec::new();
            io::copy(&mut bytes, &mut reply)?;
            return tally.add(&subject(self.first), &result, result.is_ok().then_some(&reply));
        }
        if result.is_ok() {
            while (&mut bytes).take(OUTPUT_BUFFER_BYTES as u64).read_to_end(&mut self.output)? == OUTPUT_BUFFER_BYTES {
                self.flush(tally)?;
            }
            self.output.extend((!has_newline).then_some(b'\n'));
        }
        if self.output.len() >= OUTPUT_BUFFER_BYTES { self.flush(tally) } else { Ok(()) }
    }

    fn flush(&mut self, tally: &mut Tally) -> anyhow::Result<()> {
        if io::IsTerminal::is_terminal(&io::stdout()) {
            tally.clear_progress();
        }
        output::raw(&std::mem::take(&mut self.output))
    }
}
