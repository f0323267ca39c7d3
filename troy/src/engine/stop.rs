//! Shuts a flow down: drains it, aborts a drain that takes too long, and reports lost events in the result.

use super::TICK;
use crate::hub::{Hub, Phase};
use crate::log::say;
use crate::operators::Drain;
use crate::socket::AppSocket;
use anyhow::{Result, anyhow, bail};
use std::cell::{Cell, OnceCell};
use std::convert::Infallible;
use std::fmt;
use std::future::pending;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// The minimum time without progress before a drain is aborted. It covers all retries of an event, and expires
/// before a SIGKILL at 10 s.
const STALL: Duration = Duration::from_secs(7);
/// The grace period assumed if the worker does not report one: during its shutdown, or in release 0.1.
const SHORT_GRACE: Duration = Duration::from_secs(10);
/// After an abort, the time for sources to store their positions and count the events that they have read.
const CLOSE: Duration = Duration::from_secs(2);
/// A window's result can come back as a reply and reopen the window. This limit breaks such a cycle.
const FLUSH_ROUNDS: usize = 16;

/// The flow exited normally but dropped events. A restart would not recover them.
#[derive(Debug)]
pub(crate) struct Dropped(String);

impl fmt::Display for Dropped {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

impl std::error::Error for Dropped {}

pub(super) struct Stop<'a> {
    hub: &'a Hub,
    /// Why the drain was aborted, and how many events had been dropped by then.
    gave_up: OnceCell<(String, u64)>,
    /// When the worker will send SIGKILL.
    kill_at: Cell<Option<Instant>>,
    /// The first error of a connector.
    error: OnceCell<anyhow::Error>,
}

impl<'a> Stop<'a> {
    pub(super) fn new(hub: &'a Hub) -> Self {
        Self { hub, kill_at: Cell::default(), gave_up: OnceCell::new(), error: OnceCell::new() }
    }

    /// Waits for a stop or until all sources are exhausted, and then delivers the remaining events.
    pub(super) async fn drain(&self) {
        let hub = self.hub;
        let has_ended = || hub.phase() == Phase::Running && !hub.awaits_tick();
        for round in 0.. {
            hub.until(|| {
                hub.phase() == Phase::Closing || hub.is_idle() && (hub.phase() == Phase::Draining || has_ended())
            })
            .await;
            hub.drain(if hub.has_exited.get() || round >= FLUSH_ROUNDS { Drain::Discard } else { Drain::Flush });
            if hub.is_idle() || hub.phase() == Phase::Closing {
                return hub.enter(Phase::Closing);
            }
        }
    }

    /// Records a SIGTERM from the worker, so that losses can be counted before the SIGKILL that follows.
    pub(super) fn expect_kill(&self) {
        self.kill_at.update(|at| at.or(Some(Instant::now() + SHORT_GRACE)));
    }

    /// Polls the worker for the time until SIGKILL.
    /// A node drain or an expiring lease may leave less than the stop timeout.
    pub(super) async fn follow_kill(&self, worker: Option<&AppSocket>) -> Infallible {
        let Some(worker) = worker else { return pending().await };
        self.hub.until(|| self.hub.phase() >= Phase::Draining).await;
        loop {
            if let Ok(Some(left)) = worker.time_left().await {
                self.kill_at.set(Some(Instant::now() + left));
            }
            sleep(5 * TICK).await;
        }
    }

    /// Aborts the drain `limit` after the stop started, or sooner if it stalls.
    /// Returns after the connectors' close time.
    pub(super) async fn deadline(&self, limit: Duration) {
        let hub = self.hub;
        hub.until(|| hub.phase() >= Phase::Draining).await;
        let start = Instant::now();
        let stall = STALL.max(limit / 6);
        let mut close = CLOSE;
        let mut progress = hub.progress();
        let mut advanced = start;
        let mut has_flushed = false;
        while self.gave_up.get().is_none() {
            sleep(TICK).await;
            if hub.progress() != progress {
                progress = hub.progress();
                advanced = Instant::now();
            }
            let limit = self.kill_at.get().map_or(limit, |at| limit.min(at - start));
            close = CLOSE.min(limit / 10);
            // Flush before aborting: a stuck sink must not withhold batches and windows from
            // healthy sinks such as a `wal`.
            if !has_flushed && (advanced.elapsed() + close >= stall || start.elapsed() + 3 * close >= limit) {
                has_flushed = true;
                hub.drain(if hub.has_exited.get() { Drain::Discard } else { Drain::Flush });
                continue;
            }
            // Reserve half of the close time for the final report.
            if start.elapsed() + close + close / 2 >= limit {
                self.give_up(format!("the stop timeout of {limit:.1?} was reached"));
            } else if advanced.elapsed() >= stall {
                self.give_up(format!("the stop made no progress for {} s", stall.as_secs()));
            }
        }
        sleep(close).await;
    }

    pub(super) fn give_up(&self, why: String) {
        let _ = self.gave_up.set((why, self.hub.losses().dropped));
        self.hub.enter(Phase::Closing);
        for connector in &self.hub.connectors {
            connector.abandon();
        }
    }

    /// Stops the flow because of an error. Healthy sinks still receive their events.
    pub(super) fn fail(&self, error: anyhow::Error) {
        if let Err(later) = self.error.set(error) {
            say(format_args!("error: {later:#}"));
        }
        self.hub.enter(Phase::Draining);
    }

    /// Returns the flow's final result. Call this after all connectors have been dropped.
    pub(super) fn result(self) -> Result<()> {
        let hub = self.hub;
        for connector in &hub.connectors {
            connector.abandon();
        }
        hub.drain(Drain::Flush);
        hub.settle();
        if hub.unfinished() > 0 {
            say(format_args!("warning: {} undelivered events remain in their sources", hub.unfinished()));
        }
        let dropped = hub.losses().dropped;
        let lossy_connectors = hub.connectors.iter().filter(|connector| connector.dropped.get() > 0);
        let counts: Vec<_> =
            lossy_connectors.map(|it| format!("{} at connector {}", it.dropped.get(), it.name())).collect();
        let lost = format!("{dropped} events dropped ({})", counts.join(", "));
        match (self.error.into_inner(), self.gave_up.into_inner()) {
            (Some(error), _) if dropped == 0 => Err(error),
            (Some(error), _) => bail!("{error:#}; {lost}"),
            (None, Some((why, before))) if dropped > before => bail!("{why} with events still in flight; {lost}"),
            (None, _) if dropped > 0 => Err(anyhow!(Dropped(lost))),
            (None, gave_up) => {
                if let Some((why, _)) = gave_up {
                    say(format_args!("warning: {why}"));
                }
                Ok(())
            }
        }
    }
}
