//! Retries with backoff while a connector's peer is unreachable, as configured by the `reconnect` setting.

use super::Context;
use anyhow::Result;
use serde::Deserialize;
use std::time::{Duration, Instant};
use tremor_common::time::nanotime;

/// Caps the backoff, so that a recovered peer is used again soon.
const MAX_BACKOFF_MS: u64 = 5000;
/// Limits repeats of the same error, so that a long outage does not flood the log.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The `reconnect` setting of a connector.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Reconnect {
    /// The connector fails on the first connection error.
    None,
    Retry(Backoff),
}

/// The exponential backoff between a connector's attempts to reconnect.
#[derive(Clone, Copy, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Backoff {
    interval_ms: u64,
    growth_rate: f64,
    max_retries: Option<u64>,
    /// Whether each delay is shortened by a random amount of up to 25 %.
    randomized: bool,
}

impl Default for Backoff {
    fn default() -> Self {
        Self { interval_ms: 100, growth_rate: 1.5, max_retries: None, randomized: true }
    }
}

impl Backoff {
    /// The delay before the next attempt to reconnect, after `retries` earlier retries.
    fn delay(&self, retries: u64) -> Duration {
        let uncapped_ms = (self.interval_ms as f64 * self.growth_rate.powf(retries as f64)) as u64;
        let delay = uncapped_ms.clamp(1, MAX_BACKOFF_MS.max(self.interval_ms));
        Duration::from_millis(delay - if self.randomized { nanotime() % delay / 4 } else { 0 })
    }
}

/// One retry loop. A sink is down, and its sources wait, while any of its retry loops is down.
pub(crate) struct Retry<'a> {
    context: Context<'a>,
    retries: u64,
    is_down: bool,
}

impl<'a> Context<'a> {
    /// Starts a retry loop that follows the connector's `reconnect` setting.
    pub(crate) fn retry(self) -> Retry<'a> {
        Retry { context: self, retries: 0, is_down: false }
    }

    /// Records an error as the cause of a stall. Logs it, unless the same error was logged within `LOG_INTERVAL`.
    pub(super) fn report_outage(self, error: String, consequence: &str) {
        let mut last = self.connector().last_logged_outage.borrow_mut();
        if last.as_ref().is_none_or(|(at, logged)| *logged != error || at.elapsed() >= LOG_INTERVAL) {
            self.log_error(&anyhow::anyhow!("{error}; {consequence}"));
            *last = Some((Instant::now(), error.clone()));
        }
        self.connector().health.set_stall_cause(error);
    }

    /// Opens a port or file. Retries only if `reconnect` is set.
    pub(crate) async fn open_with_retry<T>(self, mut try_open: impl AsyncFnMut() -> Result<T>) -> Result<T> {
        let mut retry = self.retry();
        loop {
            match try_open().await {
                Err(error) if self.connector().reconnect.is_some() => retry.back_off(error).await?,
                result => return result,
            }
        }
    }
}

impl Retry<'_> {
    /// Waits until the next attempt is due, or returns the error if `reconnect` allows no more attempts.
    pub(crate) async fn back_off(&mut self, error: anyhow::Error) -> Result<()> {
        self.back_off_at_least(Duration::ZERO, error).await
    }

    /// Like [`Self::back_off`], for a peer that has asked for a minimum delay.
    pub(crate) async fn back_off_at_least(&mut self, min_delay: Duration, error: anyhow::Error) -> Result<()> {
        let backoff = match self.context.connector().reconnect {
            Some(Reconnect::None) => return Err(error),
            Some(Reconnect::Retry(backoff)) => backoff,
            None => Backoff::default(),
        };
        if backoff.max_retries.is_some_and(|max_retries| self.retries >= max_retries) {
            return Err(error);
        }
        self.context.connector().health.record_failed_attempt();
        self.mark_down();
        self.context.report_outage(format!("{error:#}"), "retrying");
        self.retries += 1;
        tokio::time::sleep(backoff.delay(self.retries - 1).max(min_delay)).await;
        Ok(())
    }

    /// Resets the backoff after a success, and releases the back-pressure.
    pub(crate) fn reset(&mut self) {
        self.retries = 0;
        let health = &self.context.connector().health;
        // A connection alone is progress only if there is nothing to deliver.
        if health.pending_events() == 0 {
            health.has_progressed.set(true);
        }
        self.mark_up();
    }

    /// Applies back-pressure to the sources, for example until the first connection is established.
    pub(crate) fn mark_down(&mut self) {
        if !std::mem::replace(&mut self.is_down, true) {
            self.context.connector().down_count.update(|count| count + 1);
            self.context.hub.activity.changed.notify_waiters();
        }
    }

    /// Releases the back-pressure without resetting the backoff.
    pub(crate) fn mark_up(&mut self) {
        if std::mem::take(&mut self.is_down) {
            self.context.connector().down_count.update(|count| count - 1);
            self.context.hub.activity.changed.notify_waiters();
        }
    }
}

impl Drop for Retry<'_> {
    fn drop(&mut self) {
        self.mark_up();
    }
}
