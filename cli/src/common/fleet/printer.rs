//! Prints the output of a command that runs on many workers.

use super::{Summary, node_label, write_lines};
use crate::output::{self, Format, PartialLines};
use longshore_api::requests::ExecLine;
use serde::Serialize;
use std::collections::HashMap;

/// The maximum number of bytes that `-o json` captures per worker and output stream.
const MAX_CAPTURED_BYTES: usize = 1024 * 1024;

pub(crate) struct ExecPrinter {
    format: Format,
    /// By worker name, stream and node id, because two workers may have the same name.
    partial: PartialLines<(String, &'static str, String)>,
    /// Standard output and standard error for `-o json`, by node id.
    captured: HashMap<String, [CapturedStream; 2]>,
}

impl ExecPrinter {
    pub(crate) fn new(format: Format) -> Self {
        Self { format, partial: PartialLines::default(), captured: HashMap::new() }
    }

    pub(crate) fn print(&mut self, line: ExecLine, summary: &mut Summary) -> anyhow::Result<()> {
        if line.result.outcome.is_some() {
            summary.add_exit(&line.result, line.exit_code);
        }
        if self.format == Format::Json { self.print_json(line) } else { self.print_lines(&line) }
    }

    /// Prints the incomplete last lines of the workers that have not finished.
    pub(crate) fn flush(self) -> anyhow::Result<()> {
        self.partial.into_incomplete().try_for_each(|((name, stream, _), rest)| write_lines(&name, stream, &rest))
    }

    /// Prints each output line as soon as it is complete, prefixed with the worker's name.
    fn print_lines(&mut self, line: &ExecLine) -> anyhow::Result<()> {
        let is_final = line.result.outcome.is_some();
        for (stream, bytes) in [("stdout", line.stdout_bytes()), ("stderr", line.stderr_bytes())] {
            let source = (node_label(&line.result), stream, line.result.node.clone());
            let lines = if is_final { self.partial.take(&source) } else { self.partial.push(&source, &bytes) };
            write_lines(&source.0, stream, &lines)?;
        }
        Ok(())
    }

    /// Prints one JSON line per worker, with its result and the command's captured output.
    fn print_json(&mut self, mut line: ExecLine) -> anyhow::Result<()> {
        if line.result.outcome.is_none() {
            let [stdout, stderr] = self.captured.entry(line.result.node.clone()).or_default();
            stdout.append(&line.stdout_bytes());
            stderr.append(&line.stderr_bytes());
            return Ok(());
        }
        let [stdout, stderr] = self.captured.remove(&line.result.node).unwrap_or_default();
        line.set_stdout(&stdout.bytes);
        line.set_stderr(&stderr.bytes);
        output::json_line(&ExecOutput { line, truncated: stdout.is_truncated || stderr.is_truncated })
    }
}

/// One worker's result in the JSON output of `longshore exec`.
#[derive(Serialize)]
struct ExecOutput {
    #[serde(flatten)]
    line: ExecLine,
    /// Whether the captured output was cut off at the size limit.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
}

/// The first [`MAX_CAPTURED_BYTES`] bytes, at most, of one output stream.
#[derive(Default)]
struct CapturedStream {
    bytes: Vec<u8>,
    is_truncated: bool,
}

impl CapturedStream {
    fn append(&mut self, chunk: &[u8]) {
        self.is_truncated |= self.bytes.len() + chunk.len() > MAX_CAPTURED_BYTES;
        if !self.is_truncated {
            self.bytes.extend_from_slice(chunk);
        }
    }
}
