//! Shuts a flow down: drains it, aborts a drain that takes too long, and reports lost events in the result.

use super::TICK_INTERVAL;
use crate::hub::{Hub, Phase};
use crate::log::log_line;
use crate::operators::DrainMode;
use crate::socket::AppSocket;
use anyhow::{Result, anyhow, bail};
use std::cell::{Cell, OnceCell};
use std::fmt;
use std::future::pending;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The minimum time without progress before a drain is aborted. It covers all retries of an event, and expires
/// before a SIGKILL at 10 s.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(7);
/// The time without progress after which a stop leaves replayable events at a stuck sink to the next run.
const STUCK_SINK_TIMEOUT: Duration = Duration::from_millis(300);
/// The grace period assumed if the worker does not report one: during its shutdown, or in release 0.1.
const FALLBACK_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// After an abort, the time for sources to store their positions and count the events that they have read.
const MAX_CLOSE_TIME: Duration = Duration::from_secs(2);
/// A window's result can come back as a reply and reopen the window. This limit breaks such a cycle.
const MAX_FLUSH_ROUNDS: usize = 16;

/// The flow exited normally but dropped events. A restart would not recover them.
#[derive(Debug)]
pub(crate) struct EventsDroppedError(String);

impl fmt::Display for EventsDroppedError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for EventsDroppedError {}

/// Coordinates the stop of a flow: the drain, its deadline and the final result.
pub(super) struct Shutdown<'a> {
    hub: &'a Hub,
    /// Why the drain was aborted, and how many events had been dropped by then.
    aborted: OnceCell<(String, u64)>,
    /// When the worker will send SIGKILL.
    kill_at: Cell<Option<Instant>>,
    /// The first error of a connector.
    error: OnceCell<anyhow::Error>,
}

impl<'a> Shutdown<'a> {
    pub(super) fn new(hub: &'a Hub) -> Self {
        Self { hub, kill_at: Cell::default(), aborted: OnceCell::new(), error: OnceCell::new() }
    }

    /// Waits for a stop or until all sources are exhausted, and then delivers the remaining events.
    pub(super) async fn drain(&self) {
        let hub = self.hub;
        let can_complete = || hub.phase() == Phase::Running && !hub.needs_tick();
        for round in 0.. {
            hub.wait_until(|| {
                hub.phase() == Phase::Closing || hub.is_idle() && (hub.phase() == Phase::Draining || can_complete())
            })
            .await;
            hub.drain(if hub.has_exited.get() || round >= MAX_FLUSH_ROUNDS {
                DrainMode::Discard
            } else {
                DrainMode::Flush
            });
            if hub.is_idle() || hub.phase() == Phase::Closing {
                return hub.enter_phase(Phase::Closing);
            }
        }
    }

    /// Records a SIGTERM from the worker, so that losses can be counted before the SIGKILL that follows.
    pub(super) fn expect_kill(&self) {
        self.kill_at.update(|at| at.or(Some(Instant::now() + FALLBACK_GRACE_PERIOD)));
    }

    /// Polls the worker for the time until SIGKILL.
    /// A node drain or an expiring lease may leave less than the stop timeout.
    pub(super) async fn poll_kill_deadline(&self, worker: Option<&AppSocket>) -> ! {
        let Some(worker) = worker else { pending::<!>().await };
        self.hub.wait_until(|| self.hub.phase() >= Phase::Draining).await;
        loop {
            if let Ok(Some(remaining)) = worker.time_until_kill().await {
                self.kill_at.set(Some(Instant::now() + remaining));
            }
            sleep(5 * TICK_INTERVAL).await;
        }
    }

    /// Aborts the drain `limit` after the stop started, or sooner if it stalls.
    /// Returns after the connectors' close time.
    pub(super) async fn enforce_deadline(&self, limit: Duration) {
        let hub = self.hub;
        hub.wait_until(|| hub.phase() >= Phase::Draining).await;
        let start = Instant::now();
        let stall_timeout = MIN_STALL_TIMEOUT.max(limit / 6);
        let mut close_time = MAX_CLOSE_TIME;
        let mut progress = hub.progress();
        let mut last_progress_at = start;
        let mut has_flushed = false;
        while self.aborted.get().is_none() {
            sleep(TICK_INTERVAL).await;
            if hub.progress() != progress {
                progress = hub.progress();
                last_progress_at = Instant::now();
            }
            let limit = self.kill_at.get().map_or(limit, |at| limit.min(at - start));
            close_time = MAX_CLOSE_TIME.min(limit / 10);
            let can_abandon = last_progress_at.elapsed() >= STUCK_SINK_TIMEOUT && hub.can_abandon_sinks();
            // Flush before aborting: a stuck sink must not withhold batches and windows from
            // healthy sinks such as a `wal`.
            if !has_flushed
                && (can_abandon
                    || last_progress_at.elapsed() + close_time >= stall_timeout
                    || start.elapsed() + 3 * close_time >= limit)
            {
                has_flushed = true;
                hub.drain(if hub.has_exited.get() { DrainMode::Discard } else { DrainMode::Flush });
                continue;
            }
            if can_abandon {
                hub.abandon_stuck_sinks();
                self.abort("stopped without waiting for a blocked sink".to_owned());
            // Reserve half of the close time for the final report.
            } else if start.elapsed() + close_time + close_time / 2 >= limit {
                self.abort(format!("the stop timeout of {limit:.1?} was reached"));
            } else if last_progress_at.elapsed() >= stall_timeout {
                self.abort(format!("the graceful stop made no progress for {} s", stall_timeout.as_secs()));
            }
        }
        sleep(close_time).await;
    }

    /// Abandons the drain: closes the flow, and aborts the connectors' queues. Only the first reason is recorded.
    pub(super) fn abort(&self, reason: String) {
        let _ = self.aborted.set((reason, self.hub.losses().dropped));
        self.hub.enter_phase(Phase::Closing);
        for connector in &self.hub.connectors {
            connector.abort();
        }
    }

    /// Stops the flow because of an error. Healthy sinks still receive their events.
    pub(super) fn fail(&self, error: anyhow::Error) {
        if let Err(later_error) = self.error.set(error) {
            log_line(format_args!("error: {later_error:#}"));
        }
        self.hub.enter_phase(Phase::Draining);
    }

    /// Returns the flow's final result. Call this after all connectors have been dropped.
    pub(super) fn into_result(self) -> Result<()> {
        let hub = self.hub;
        for connector in &hub.connectors {
            connector.abort();
        }
        // This also fails the events that are waiting for a retry.
        hub.enter_phase(Phase::Closing);
        hub.drain(DrainMode::Flush);
        hub.process_failures();
        if hub.unfinished_events() > 0 {
            log_line(format_args!("warning: {} undelivered events remain in their sources", hub.unfinished_events()));
        }
        let dropped = hub.losses().dropped;
        let lossy_connectors = hub.connectors.iter().filter(|connector| connector.dropped.get() > 0);
        let counts: Vec<_> = lossy_connectors
            .map(|connector| format!("{} at connector {}", connector.dropped.get(), connector.name()))
            .collect();
        let summary = format!("{dropped} events dropped ({})", counts.join(", "));
        match (self.error.into_inner(), self.aborted.into_inner()) {
            (Some(error), _) if dropped == 0 => Err(error),
            (Some(error), _) => bail!("{error:#}; {summary}"),
            (None, Some((reason, dropped_before_abort))) if dropped > dropped_before_abort => {
                bail!("{reason} with events still in flight; {summary}")
            }
            (None, _) if dropped > 0 => Err(anyhow!(EventsDroppedError(summary))),
            (None, aborted) => {
                if let Some((reason, _)) = aborted {
                    log_line(format_args!("warning: {reason}"));
                }
                Ok(())
            }
        }
    }
}
