//! The end of a flow: draining, giving up, and the truthful result.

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

/// The shortest wait for progress. It spans an event's repeats, and ends before a SIGKILL that comes after 10 s.
const STALL: Duration = Duration::from_secs(7);
/// What a task gets when its worker cannot say: at a shutdown, or from release 0.1.
const SHORT_GRACE: Duration = Duration::from_secs(10);
/// After giving up: for sources to store their positions, and to count what they have read.
const CLOSE: Duration = Duration::from_secs(2);
/// A window's result can return as a reply and open the window again. Such a cycle is cut after so many rounds.
const FLUSH_ROUNDS: usize = 16;

/// The flow has ended in order, but dropped events on its way. Running it again would not bring them back.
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
    /// Why the drain was cut short, and the events dropped before that.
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

    /// Waits for a stop or for the end of all sources, and delivers what is left.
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

    /// Notes a SIGTERM from a worker. Its SIGKILL must not come before the losses are counted.
    pub(super) fn expect_kill(&self) {
        self.kill_at.update(|at| at.or(Some(Instant::now() + SHORT_GRACE)));
    }

    /// A drain or a lease may leave less than the stop timeout.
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

    /// Returns when the connectors have had their time: `limit` after the stop began, or sooner without progress.
    pub(super) async fn deadline(&self, limit: Duration) {
        let hub = self.hub;
        hub.until(|| hub.phase() >= Phase::Draining).await;
        let (start, stall, mut close) = (Instant::now(), STALL.max(limit / 6), CLOSE);
        let (mut progress, mut advanced) = (hub.progress(), start);
        let mut has_flushed = false;
        while self.gave_up.get().is_none() {
            sleep(TICK).await;
            if hub.progress() != progress {
                (progress, advanced) = (hub.progress(), Instant::now());
            }
            let limit = self.kill_at.get().map_or(limit, |at| limit.min(at - start));
            close = CLOSE.min(limit / 10);
            // A sink that is stuck must not keep batches and windows from the sinks that work, such as a `wal`.
            if !has_flushed && (advanced.elapsed() + close >= stall || start.elapsed() + 3 * close >= limit) {
                has_flushed = true;
                hub.drain(if hub.has_exited.get() { Drain::Discard } else { Drain::Flush });
                continue;
            }
            // Half of `close` remains for the last report.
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
        self.hub.connectors.iter().for_each(|connector| connector.abandon());
    }

    /// Ends the flow for an error. The sinks that still work get their events.
    pub(super) fn fail(&self, error: anyhow::Error) {
        if let Err(later) = self.error.set(error) {
            say(format_args!("error: {later:#}"));
        }
        self.hub.enter(Phase::Draining);
    }

    /// To be called when all connectors are dropped.
    pub(super) fn result(self) -> Result<()> {
        let hub = self.hub;
        hub.connectors.iter().for_each(|connector| connector.abandon());
        hub.drain(Drain::Flush);
        hub.settle();
        if hub.unfinished() > 0 {
            say(format_args!("warning: {} undelivered events stay in their sources", hub.unfinished()));
        }
        let dropped = hub.losses().dropped;
        let each = hub.connectors.iter().filter(|connector| connector.dropped.get() > 0);
        let each: Vec<_> = each.map(|it| format!("{} at connector {}", it.dropped.get(), it.name())).collect();
        let lost = format!("{dropped} events dropped ({})", each.join(", "));
        match (self.error.into_inner(), self.gave_up.into_inner()) {
            (Some(error), _) if dropped == 0 => Err(error),
            (Some(error), _) => bail!("{error:#}; {lost}"),
            (None, Some((why, before))) if dropped > before => bail!("{why} with events still under way; {lost}"),
            (None, _) if dropped > 0 => Err(anyhow!(Dropped(lost))),
            (None, gave_up) => {
                gave_up.inspect(|(why, _)| say(format_args!("warning: {why}")));
                Ok(())
            }
        }
    }
}
