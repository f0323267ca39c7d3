//! The lifecycle of the flows in this process: start, pause (SIGUSR1), resume (SIGUSR2), drain and exit (SIGTERM,
//! SIGINT).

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

/// How often windows and batches check for timeouts. Tremor uses the same interval.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// The minimum time between two loss reports, each of which is a write to the cluster.
const REPORT_PAUSE: Duration = Duration::from_secs(10);
/// If the final report times out, the exit code and the log still show the losses.
const LAST_REPORT: Duration = Duration::from_secs(2);
/// How often the loss counters are checked. Also the delay before polling the worker for requests after an error.
const REQUEST_PAUSE: Duration = Duration::from_secs(1);

/// Flows that are built and validated. No file or port is opened before [`Engine::run`].
#[derive(Default)]
pub(crate) struct Engine {
    hub: Hub,
    /// In the order of the hub's connectors.
    connectors: Vec<Prepared>,
}

impl Engine {
    /// Runs until a signal or `exit` stops the flows, all sources are exhausted, or a connector fails.
    pub(crate) async fn run(self, worker: Option<&AppSocket>, stop_timeout: Duration) -> Result<()> {
        let hub = &self.hub;
        let stop = Stop::new(&self.hub);
        let connectors = self.connectors.into_iter().enumerate().map(|(index, connector)| {
            let context = Context::new(hub, index);
            let stop = &stop;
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
                stop.fail(error.context("cannot report readiness to the worker"));
            }
            stop.drain().await;
        };
        // Poll the signal branch first: the handlers must be installed before readiness is reported to the worker.
        tokio::select! {
            biased;
            Err(error) = obey_signals(hub, &stop, worker) => stop.fail(error),
            () = stop.deadline(stop_timeout) => {}
            // Stopped before any source started, so there is nothing to drain.
            true = async { hub.until(|| hub.is_ready() || hub.phase() >= Phase::Draining).await; !hub.is_ready() } => {}
            never = stop.follow_kill(worker) => match never {},
            never = tick(hub) => match never {},
            never = hub.handle_failures() => match never {},
            never = answer_requests(hub, worker) => match never {},
            never = report_losses(hub, worker) => match never {},
            _ = async { tokio::join!(connectors, life) } => {}
        }
        let result = stop.result();
        if let Some(worker) = worker
            && hub.losses() != Losses::default()
        {
            let _ = timeout(LAST_REPORT, worker.report(hub.losses())).await;
        }
        result
    }
}

async fn obey_signals(hub: &Hub, stop: &Stop<'_>, worker: Option<&AppSocket>) -> Result<Infallible> {
    let mut pause = signal(SignalKind::user_defined1())?;
    let mut resume = signal(SignalKind::user_defined2())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        let (phase, opposite) = tokio::select! {
            _ = pause.recv(), if hub.is_ready() => (Phase::Paused, Some(&mut resume)),
            _ = resume.recv(), if hub.is_ready() => (Phase::Running, Some(&mut pause)),
            () = hub.until(|| hub.is_ready()), if !hub.is_ready() => continue,
            _ = terminate.recv() => {
                if worker.is_some() {
                    stop.expect_kill();
                }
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
        // Signals are unordered, so a pause and a resume that arrive together cancel out.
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
        _ => Err(format!("unknown request '{name}'; a Troy app supports only 'metrics'")),
    };
    loop {
        // An error means that the worker is unavailable or the caller has disconnected. The flow depends on neither.
        if worker.answer(answer).await.is_err() {
            sleep(REQUEST_PAUSE).await;
        }
    }
}
