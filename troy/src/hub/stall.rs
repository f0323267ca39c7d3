//! A timeout that measures the time without progress, never the length of a transfer.

use super::{Context, Traffic};
use anyhow::{Result, anyhow};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the kernel's byte counters are read while nothing else shows progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Expires when neither the connector nor the kernel has seen progress for the length of the timeout.
pub(crate) struct StallTimer<'a> {
    context: Context<'a>,
    timeout: Duration,
    traffic: Option<Traffic>,
    /// Whether progress was recorded since the last poll.
    has_progressed: Cell<bool>,
}

impl<'a> StallTimer<'a> {
    pub(crate) fn new(context: Context<'a>, timeout: Duration) -> Self {
        Self { context, timeout, traffic: None, has_progressed: Cell::new(false) }
    }

    /// Also counts the bytes that move on these TCP connections as progress.
    pub(crate) fn watching(self, traffic: Traffic) -> Self {
        Self { traffic: Some(traffic), ..self }
    }

    /// Restarts the timeout, for example after an acknowledgement or a part of a response.
    pub(crate) fn record_progress(&self) {
        self.has_progressed.set(true);
        self.context.record_progress();
    }

    /// Runs `work`, and fails if it stalls.
    pub(crate) async fn run<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            result = work => Ok(result),
            error = self.stalled_while(|| true) => Err(error),
        }
    }

    /// Returns an error once `is_waiting` has been true for the whole timeout without any progress.
    pub(crate) async fn stalled_while(&self, is_waiting: impl Fn() -> bool) -> anyhow::Error {
        let mut last_progress_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL.min(self.timeout / 4)).await;
            if self.has_progressed.take() || !is_waiting() {
                last_progress_at = Instant::now();
            } else if self.traffic.as_ref().is_some_and(Traffic::has_moved) {
                self.context.record_progress();
                last_progress_at = Instant::now();
            } else if last_progress_at.elapsed() >= self.timeout {
                return anyhow!("timed out after {:?} without progress", self.timeout);
            }
        }
    }
}
