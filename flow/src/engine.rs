//! The life of the flows in this process: start, pause (SIGUSR1), resume (SIGUSR2), drain and end (SIGTERM, SIGINT).

mod wiring;

use crate::connectors::Prepared;
use crate::hub::{Context, Hub, Phase};
use crate::socket::AppSocket;
use anyhow::{Context as _, Result, anyhow, bail};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, TryStreamExt};
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tremor_common::time::nanotime;

/// How often windows and batches look at the clock; as in Tremor.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Ends before the worker sends SIGKILL, 10 s after SIGTERM, so that the log says what is lost.
const DRAIN: Duration = Duration::from_secs(9);
/// Before the worker is asked for requests again after an error.
const REQUEST_PAUSE: Duration = Duration::from_secs(1);

/// Flows that are built and checked. Nothing is opened before [`Engine::run`].
#[derive(Default)]
pub(crate) struct Engine {
    hub: Hub,
    /// In the order of the hub's connectors.
    connectors: Vec<Prepared>,
}

impl Engine {
    /// Runs until a signal or `exit` stops the flows, all sources have ended, or a connector fails.
    pub(crate) async fn run(self, worker: Option<&AppSocket>) -> Result<()> {
        let hub = &self.hub;
        let connectors = self.connectors.into_iter().enumerate().map(|(index, connector)| async move {
            let context = Context::new(hub, index);
            (connector.run)(context).await.with_context(|| format!("connector {}", context.own().name()))
        });
        let connectors = FuturesUnordered::from_iter(connectors).try_collect::<()>();
        let life = async {
            hub.until(|| hub.is_ready()).await;
            hub.enter(Phase::Running);
            if let Some(worker) = worker {
                worker.ready().await.context("cannot tell the worker that the flow is ready")?;
            }
            drain_at_end(hub).await;
            Ok(())
        };
        // The signals come first: their handlers must be there before the worker hears that the flow is ready.
        tokio::select! {
            biased;
            Err(error) = obey_signals(hub) => Err(error),
            error = drain_deadline(hub) => Err(error),
            never = tick(hub) => match never {},
            never = answer_requests(hub, worker) => match never {},
            result = async { tokio::try_join!(connectors, life) } => result.map(drop),
        }
    }
}

async fn drain_at_end(hub: &Hub) {
    let has_ended = || hub.phase() == Phase::Running && hub.is_idle() && !hub.awaits_tick();
    hub.until(|| hub.phase() >= Phase::Draining || has_ended()).await;
    hub.enter(Phase::Draining);
    while hub.phase() == Phase::Draining {
        hub.until(|| hub.is_idle()).await;
        hub.drain();
        if hub.is_idle() {
            hub.enter(Phase::Closing);
        }
    }
}

async fn obey_signals(hub: &Hub) -> Result<Infallible> {
    let (mut pause, mut resume) = (signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?);
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    loop {
        let (phase, opposite) = tokio::select! {
            _ = pause.recv(), if hub.is_ready() => (Phase::Paused, Some(&mut resume)),
            _ = resume.recv(), if hub.is_ready() => (Phase::Running, Some(&mut pause)),
            () = hub.until(|| hub.is_ready()), if !hub.is_ready() => continue,
            _ = terminate.recv() => (Phase::Draining, None),
            _ = interrupt.recv() => match hub.phase() {
                Phase::Paused | Phase::Running => (Phase::Draining, None),
                _ => bail!("interrupted; events that were under way are lost"),
            },
        };
        // Signals have no order. A pause and a resume that arrive together undo each other.
        if opposite.and_then(|signal| signal.recv().now_or_never()).is_none() {
            hub.enter(phase);
        }
    }
}

async fn drain_deadline(hub: &Hub) -> anyhow::Error {
    hub.until(|| hub.phase() >= Phase::Draining).await;
    sleep(DRAIN).await;
    let late = hub.connectors.iter().filter(|connector| connector.waiting() > 0);
    let late: String = late.map(|it| format!("; at least {} wait for connector {}", it.waiting(), it.name())).collect();
    anyhow!("stopped after {} s although events were still under way{late}", DRAIN.as_secs())
}

async fn tick(hub: &Hub) -> Infallible {
    loop {
        sleep(TICK).await;
        if hub.phase() != Phase::Closing {
            hub.tick(nanotime());
        }
    }
}

async fn answer_requests(hub: &Hub, worker: Option<&AppSocket>) -> Infallible {
    let Some(worker) = worker else { return pending().await };
    let answer = |name: &str| match name {
        "metrics" => Ok(format!("{}\n", hub.metrics())),
        _ => Err(format!("an app in Troy has no request '{name}'; it answers 'metrics'")),
    };
    loop {
        // The worker is away, or the caller has gone. The flow does not depend on either.
        if worker.answer(answer).await.is_err() {
            sleep(REQUEST_PAUSE).await;
        }
    }
}
