//! A progress line on standard error. It is drawn only on a terminal.

use super::{format_size, sanitize};
use std::io::{IsTerminal as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The minimum time between two redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);
/// The width of the bar in characters.
const BAR_WIDTH: usize = 20;
/// The width of a terminal that does not report one.
const DEFAULT_COLUMNS: usize = 80;

/// Whether the cursor is at the end of a progress line.
static IS_LINE_DRAWN: AtomicBool = AtomicBool::new(false);

/// A progress line, usually with a bar. Dropping it clears the line, and so does printing a message.
pub(crate) struct Progress {
    /// The text printed next to the bar.
    label: String,
    /// The size of the transfer in bytes.
    total: u64,
    /// The number of bytes transferred so far.
    done: u64,
    last_drawn: Option<Instant>,
    is_terminal: bool,
}

impl Progress {
    /// Creates a progress bar for a transfer of `total` bytes.
    pub(crate) fn new(label: impl Into<String>, total: u64) -> Self {
        Self {
            label: sanitize(&label.into()),
            total,
            done: 0,
            last_drawn: None,
            is_terminal: std::io::stderr().is_terminal(),
        }
    }

    /// Adds transferred bytes.
    pub(crate) fn add(&mut self, bytes: u64) {
        self.set(self.done + bytes);
    }

    /// Sets the number of transferred bytes, and redraws the bar if that is due.
    pub(crate) fn set(&mut self, done: u64) {
        self.done = done;
        if self.is_terminal && (self.is_due() || done >= self.total) {
            let percent = (done * 100).checked_div(self.total).unwrap_or(100);
            self.draw(&format!("{} {percent} % of {}", bar(done, self.total), format_size(self.total)));
        }
    }

    /// Shows a status in place of the transferred bytes. `status` is called only if a redraw is due.
    pub(crate) fn show(&mut self, status: impl FnOnce() -> String) {
        if self.is_terminal && self.is_due() {
            self.draw(&sanitize(&status()));
        }
    }

    /// Clears the line, so that something else can be printed.
    pub(crate) fn clear(&mut self) {
        if self.last_drawn.take().is_some() {
            clear_line();
        }
    }

    fn is_due(&self) -> bool {
        self.last_drawn.is_none_or(|drawn| drawn.elapsed() > REDRAW_INTERVAL)
    }

    fn draw(&mut self, status: &str) {
        self.last_drawn = Some(Instant::now());
        let columns = match rustix::termios::tcgetwinsize(std::io::stderr()) {
            Ok(size) if size.ws_col > 0 => usize::from(size.ws_col),
            _ => DEFAULT_COLUMNS,
        };
        let text = format!("\r\x1b[K{}", fit(&self.label, status, columns - 1));
        IS_LINE_DRAWN.store(true, Ordering::Relaxed);
        drop(super::stderr().write_all(text.as_bytes()));
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}

/// Formats a bar that is filled to `done` of `total`.
pub(crate) fn bar(done: u64, total: u64) -> String {
    let filled = (done.min(total) * BAR_WIDTH as u64).checked_div(total).map_or(BAR_WIDTH, |filled| filled as usize);
    format!("[{:<BAR_WIDTH$}]", "=".repeat(filled))
}

/// Clears the progress line, if one is drawn.
pub(super) fn clear_line() {
    if IS_LINE_DRAWN.swap(false, Ordering::Relaxed) {
        drop(write!(super::stderr(), "\r\x1b[K"));
    }
}

/// Joins a label and a status in at most `width` characters, because a line that wraps cannot be redrawn. The label is
/// shortened first.
fn fit(label: &str, status: &str, width: usize) -> String {
    let label_width = width.saturating_sub(status.chars().count() + 1).max(width / 4);
    label.chars().take(label_width).chain([' ']).chain(status.chars()).take(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_never_exceeds_the_terminal_width() {
        assert_eq!(fit("packing shop", "50 %", 40), "packing shop 50 %");
        assert_eq!(fit("packing /a/long/path", "50 %", 16), "packing /a/ 50 %");
        assert_eq!(fit("packing", "a very long status", 12), "pac a very l");
    }
}
