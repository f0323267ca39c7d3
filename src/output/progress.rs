//! A progress bar on standard error. It is drawn only on a terminal.

use super::{format_size, sanitize};
use std::io::{IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

/// The minimum time between two redraws.
const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// The width of the bar in characters.
const BAR_WIDTH: usize = 20;

/// A progress bar for a transfer. Dropping it clears the line.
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
        let due = self.last_drawn.is_none_or(|drawn| drawn.elapsed() > REDRAW_INTERVAL);
        if self.is_terminal && (due || self.done >= self.total) {
            self.last_drawn = Some(Instant::now());
            let percent = (self.done * 100).checked_div(self.total).unwrap_or(100);
            let bar = "=".repeat(BAR_WIDTH * percent.min(100) as usize / 100);
            let label = &self.label;
            let total = format_size(self.total);
            drop(write!(std::io::stderr().lock(), "\r\x1b[K{label} [{bar:<BAR_WIDTH$}] {percent} % of {total}"));
        }
    }

    /// Clears the line, so that something else can be printed.
    pub(crate) fn clear(&mut self) {
        if self.last_drawn.take().is_some() {
            drop(write!(std::io::stderr().lock(), "\r\x1b[K"));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.clear();
    }
}
