//! The life of the flows in this process: start, pause (SIGUSR1), resume (SIGUSR2), drain and end (SIGTERM, SIGINT).

mod stop;
mod wiring;

pub(crate) use stop::Dropped;
pub(crate) use wiring::topics_in;

use crate::connectors::Prepared;
use crate::hub::{Context, Hub, Phase};
use crate::socket::{AppSocket, Losses};
use anyhow::Result;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;
use stop::Stop;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use tremor_common::time::nanotime;

/// How often windows and batches look at the clock; as in Tremor.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Between two reports of losses. Each one is a write in the cluster.
const REPORT_PAUSE: Duration = Duration::from_secs(10);
/// For the last report. Without it, the exit code and the log still tell.
const LAST_REPORT: Duration = Duration::from_secs(2);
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
    pub(crate) async fn run(self, worker: Option<&AppSocket>, stop_timeout: Duration) -> Result<()> {
        let (hub, stop) = (&self.hub, Stop::new(&self.hub));
        let connectors = self.connectors.into_iter().enumerate().map(|(index, connector)| {
            let (context, stop) = (Context::new(hub, index), &stop);
            async move {
                if let Err(error) = (connector.run)(context).await {
                    context.own().abandon();
                    stop.fail(error.context(format!("connector {}", context.own().name())));
                }
            }
        });
        let connectors = FuturesUnordered::from_iter(connectors).collect::<()>();
        let life = async {
            hub.until(|| hub.is_ready()).await;
            hub.enter(Phase::Running);
            if let Some(worker) = worker
                && let Err(error) = worker.ready().await
            {
                stop.fail(error.context("cannot tell the worker that the flow is ready"));
            }
            stop.drain().await;
        };
        // The signals come first: their handlers must be there before the worker hears that the flow is ready.
        tokio::select! {
            biased;
            Err(error) = obey_signals(hub, &stop, worker) => stop.fail(error),
            () = stop.deadline(stop_timeout) => {}
            // No source has begun, so there is nothing to drain.
            true = async { hub.until(|| hub.is_ready() || hub.phase() >= Phase::Draining).await; !hub.is_ready() } => {}
            never = stop.follow_kill(worker) => match never {},
            never = tick(hub) => match never {},
            never = hub.handle_failures() => match never {},
            never = answer_requests(hub, worker) => match never {},
            never = report_losses(hub, worker) => match never {},
            _ = async { tokio::join!(connectors, life) } => {}
        }
        let result = stop.result();
        if let Some(worker) = worker.filter(|_| hub.losses() != Losses::default()) {
            let _ = timeout(LAST_REPORT, worker.report(hub.losses())).await;
        }
        result
    }
}

async fn obey_signals(hub: &Hub, stop: &Stop<'_>, worker: Option<&AppSocket>) -> Result<Infallible> {
    let (mut pause, mut resume) = (signal(SignalKind::user_defined1())?, signal(SignalKind::user_defined2())?);
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    loop {
        let (phase, opposite) = tokio::select! {
            _ = pause.recv(), if hub.is_ready() => (Phase::Paused, Some(&mut resume)),
            _ = resume.recv(), if hub.is_ready() => (Phase::Running, Some(&mut pause)),
            () = hub.until(|| hub.is_ready()), if !hub.is_ready() => continue,
            _ = terminate.recv() => {
                worker.inspect(|_| stop.expect_kill());
                (Phase::Draining, None)
            }
            _ = interrupt.recv() => match hub.phase() {
                Phase::Paused | Phase::Running => (Phase::Draining, None),
                _ => {
                    stop.give_up("the stop was interrupted".to_owned());
                    continue;
                }
            },
        };
        // Signals have no order. A pause and a resume that arrive together undo each other.
        if opposite.and_then(|signal| signal.recv().now_or_never()).is_none() {
            hub.enter(phase);
        }
    }
}

async fn report_losses(hub: &Hub, worker: Option<&AppSocket>) -> Infallible {
    let Some(worker) = worker else { return pending().await };
    let mut reported = Losses::default();
    loop {
        sleep(REQUEST_PAUSE).await;
        let losses = hub.losses();
        if losses != reported {
            if worker.report(losses).await.is_ok() {
                reported = losses;
            }
            sleep(REPORT_PAUSE).await;
        }
    }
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
