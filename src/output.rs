//! What the command prints: data on standard output, messages on standard error.
//!
//! The only place that writes to either. Control characters never reach a terminal, except through [`styled`]. When the reader is
//! gone (`longshore exec … | head -1`), output is discarded: the work goes on, and the exit code is that of the work.

mod file;
mod lines;
mod progress;
mod stdio;
mod table;
mod units;

pub(crate) use file::OutputFile;
pub(crate) use lines::PartialLines;
pub(crate) use progress::Progress;
pub(crate) use stdio::Stdio;
pub(crate) use table::{Table, cell};
pub(crate) use units::{age, clock, duration, size, time};

use serde::Serialize;
use std::io::{self, ErrorKind, IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether the reader of standard output has gone.
static CLOSED: AtomicBool = AtomicBool::new(false);

/// How results are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// For people.
    Table,
    /// For people, with more columns.
    Wide,
    /// For programs.
    Json,
}

/// Prints bytes: unchanged to a file or pipe, without control characters to a terminal.
pub(crate) fn raw(bytes: &[u8]) -> anyhow::Result<()> {
    if io::stdout().is_terminal() {
        styled(plain_lines(&String::from_utf8_lossy(bytes)).as_bytes())
    } else {
        styled(bytes)
    }
}

/// Whether nobody reads standard output any more. A command that only follows a stream should then end.
pub(crate) fn is_closed() -> bool {
    CLOSED.load(Ordering::Relaxed)
}

/// Prints bytes with our own colours. For a terminal, all text from elsewhere must have passed [`plain`].
pub(crate) fn styled(bytes: &[u8]) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    check(stdout.write_all(bytes).and_then(|()| stdout.flush()))
}

/// Prints a line.
pub(crate) fn line(text: &str) -> anyhow::Result<()> {
    raw(format!("{text}\n").as_bytes())
}

/// Prints what belongs to standard error, such as that of another program.
pub(crate) fn raw_error(bytes: &[u8]) {
    let safe = io::stderr().is_terminal().then(|| plain_lines(&String::from_utf8_lossy(bytes)));
    drop(io::stderr().lock().write_all(safe.as_ref().map_or(bytes, String::as_bytes)));
}

/// Prints JSON over several lines.
pub(crate) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    safe_json(&serde_json::to_string_pretty(value)?)
}

/// Prints JSON as one line.
pub(crate) fn json_line(value: &impl Serialize) -> anyhow::Result<()> {
    safe_json(&serde_json::to_string(value)?)
}

fn safe_json(text: &str) -> anyhow::Result<()> {
    // JSON allows these control characters as they are, but some terminals obey them.
    let mut safe = String::with_capacity(text.len());
    for letter in text.chars() {
        match letter {
            '\u{7f}'.. if steers(letter) => safe.push_str(&format!("\\u{:04x}", u32::from(letter))),
            _ => safe.push(letter),
        }
    }
    line(&safe)
}

/// Prints a message for the operator. A closed standard error is not an error.
pub(crate) fn say(text: &str) {
    drop(writeln!(io::stderr().lock(), "{}", plain_lines(text)));
}

/// How this program was started, so that printed commands work when they are copied.
pub(crate) fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "longshore".to_owned())
}

/// Makes text from elsewhere safe for a terminal: it can neither steer it nor turn the direction of writing.
pub(crate) fn plain(text: &str) -> String {
    text.replace(steers, " ")
}

/// Like [`plain`], but keeps line ends and tabs.
pub(crate) fn plain_lines(text: &str) -> String {
    text.replace("\r\n", "\n").replace(|letter| steers(letter) && !matches!(letter, '\n' | '\t'), " ")
}

fn steers(letter: char) -> bool {
    letter.is_control() || matches!(letter, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn check(result: io::Result<()>) -> anyhow::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {
            CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        Err(error) => Err(anyhow::Error::from(error).context("cannot write to standard output")),
        Ok(()) => Ok(()),
    }
}
