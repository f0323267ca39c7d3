//! Command output: data goes to standard output, messages to standard error.
//!
//! Only this module writes to either stream. Control characters never reach a terminal, except through [`styled`]. Once
//! the reader closes the pipe (`longshore exec … | head -1`), output is discarded: the command continues, and its exit
//! code is unaffected.

mod fields;
mod file;
mod lines;
mod progress;
mod prompt;
mod stdio;
mod table;
mod units;

pub(crate) use fields::print_fields;
pub(crate) use file::OutputFile;
pub(crate) use lines::PartialLines;
pub(crate) use progress::{Progress, bar as progress_bar};
pub use prompt::{accept_dangers, confirm, is_interactive};
pub use stdio::stdin;
pub(crate) use stdio::{async_stdin, read_async, stderr, stdio, stdout, write_async};
pub use table::{Table, cell};
pub use units::{
    format_age, format_count, format_duration, format_names, format_size, format_time_of_day, format_timestamp,
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Serialize;
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether a write to standard output has failed with a broken pipe.
static STDOUT_CLOSED: AtomicBool = AtomicBool::new(false);

/// The reply to a request in JSON output. Valid JSON is embedded, other text becomes a string, and the rest is base64.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum JsonReply {
    Reply(Box<serde_json::value::RawValue>),
    ReplyBase64(String),
}

impl JsonReply {
    pub(crate) fn new(reply: &[u8]) -> Self {
        longshore_wire::json::embed(reply).map_or_else(|| Self::ReplyBase64(BASE64_STANDARD.encode(reply)), Self::Reply)
    }
}

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Human-readable text.
    Table,
    /// Human-readable text with additional columns.
    Wide,
    /// Machine-readable JSON.
    Json,
}

/// Prints bytes: unchanged to a file or pipe, without control characters to a terminal.
pub fn raw(bytes: &[u8]) -> anyhow::Result<()> {
    if io::stdout().is_terminal() {
        styled(sanitize_multiline(&String::from_utf8_lossy(bytes)).as_bytes())
    } else {
        styled(bytes)
    }
}

/// Whether the reader has closed standard output. A command that only follows a stream should then exit.
pub fn is_closed() -> bool {
    STDOUT_CLOSED.load(Ordering::Relaxed)
}

/// Prints bytes unfiltered, including colour codes. For a terminal, untrusted text must first pass through
/// [`sanitize`].
pub fn styled(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = stdout();
    ignore_broken_pipe(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Prints a line to standard output.
pub fn line(text: &str) -> anyhow::Result<()> {
    raw(format!("{text}\n").as_bytes())
}

/// Like [`raw`], but writes to standard error, for example to relay that of a remote command.
pub fn raw_stderr(bytes: &[u8]) {
    if io::stderr().is_terminal() {
        let sanitized = sanitize_multiline(&String::from_utf8_lossy(bytes));
        drop(stderr().write_all(sanitized.as_bytes()));
    } else {
        drop(stderr().write_all(bytes));
    }
}

/// Prints a value as indented JSON.
pub fn json(value: &impl Serialize) -> anyhow::Result<()> {
    print_escaped_json(&serde_json::to_string_pretty(value)?)
}

/// Prints a value as JSON on a single line.
pub fn json_line(value: &impl Serialize) -> anyhow::Result<()> {
    print_escaped_json(&serde_json::to_string(value)?)
}

/// Prints values as JSON, one on each line, with a single write.
pub fn json_lines(values: &[impl Serialize]) -> anyhow::Result<()> {
    let lines = values.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
    if lines.is_empty() { Ok(()) } else { print_escaped_json(&lines.join("\n")) }
}

fn print_escaped_json(text: &str) -> anyhow::Result<()> {
    // Both tests take many bytes at a time.
    if text.is_ascii() && !text.contains('\u{7f}') {
        return line(text);
    }
    // JSON allows these control characters unescaped, but some terminals interpret them.
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '\u{7f}'.. if is_terminal_control(character) => safe.push_str(&format!("\\u{:04x}", u32::from(character))),
            _ => safe.push(character),
        }
    }
    line(&safe)
}

/// Prints a message for the operator to standard error. Write errors are ignored.
pub fn message(text: &str) {
    progress::clear_line();
    drop(writeln!(stderr(), "{}", sanitize_multiline(text)));
}

/// Returns the name by which this binary was invoked, so that printed commands work when they are copied.
pub fn binary_name() -> String {
    std::env::args().next().unwrap_or_else(|| "longshore".to_owned())
}

/// Makes untrusted text safe for a terminal by replacing control and bidirectional formatting characters with spaces.
pub fn sanitize(text: &str) -> String {
    text.replace(is_terminal_control, " ")
}

/// Like [`sanitize`], but preserves newlines and tabs.
pub fn sanitize_multiline(text: &str) -> String {
    text.replace("\r\n", "\n")
        .replace(|character| is_terminal_control(character) && !matches!(character, '\n' | '\t'), " ")
}

fn is_terminal_control(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn ignore_broken_pipe(result: io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            STDOUT_CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        Err(error) => Err(anyhow::Error::from(error).context("cannot write to standard output")),
        Ok(()) => Ok(()),
    }
}

/// Formats a value from the API as sanitized text.
pub(crate) fn display_text(value: &impl Serialize) -> String {
    sanitize(&cell(value))
}

/// Prints the warning of a response, if it has one.
pub(crate) fn warn(warning: Option<&str>) {
    if let Some(warning) = warning {
        message(&format!("warning: {}", sanitize(warning)));
    }
}
