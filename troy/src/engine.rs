//! The lifecycle of the flows in this process: start, pause (SIGUSR1), resume (SIGUSR2), drain and exit (SIGTERM,
//! SIGINT).

mod report;
mod shutdown;
mod wiring;

pub(crate) use shutdown::EventsDroppedError;
pub(crate) use wiring::referenced_topics;

use crate::connectors::PreparedConnector;
use crate::hub::{Context, Hub, Phase};
use crate::socket::AppSocket;
use anyhow::Result;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use report::Reporter;
use shutdown::Shutdown;
use std::future::pending;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tremor_common::time::nanotime;

/// How often windows and batches check for timeouts.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_nanos(crate::operators::TICK_INTERVAL_NS);
/// The delay before polling the worker for requests after an error.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Flows that are built and validated. No file or port is opened before [`Engine::run`].
#[derive(Default)]
pub(crate) struct Engine {
    /// Routes events between the connectors and pipelines.
    hub: Hub,
    /// The connectors to run, in the same order as `Hub::connectors`.
    connectors: Vec<PreparedConnector>,
}

impl Engine {
    /// Runs until a signal or `exit` stops the flows, all sources are exhausted, or a connector fails.
    pub(crate) async fn run(self, worker: Option<&AppSocket>, stop_timeout: Duration) -> Result<()> {
        let hub = &self.hub;
        let shutdown = Shutdown::new(&self.hub);
        let reporter = Reporter::new(hub, worker);
        let connectors = self.connectors.into_iter().enumerate().map(|(index, connector)| {
            let context = Context::new(hub, index);
            let shutdown = &shutdown;
            async move {
                let result = tokio::select! {
                    biased;
                    result = (connector.run)(context) => result,
                    () = context.abandoned() => Ok(()),
                };
                if let Err(error) = result {
                    context.connector().abort();
                    shutdown.fail(error.context(format!("connector {}", context.connector().name())));
                }
            }
        });
        let connectors = FuturesUnordered::from_iter(connectors).collect::<()>();
        let lifecycle = async {
            hub.wait_until(|| hub.is_ready()).await;
            hub.enter_phase(Phase::Running);
            if let Some(worker) = worker
                && let Err(error) = worker.report_ready().await
            {
                shutdown.fail(error.context("cannot report readiness to the worker"));
            }
            shutdown.drain().await;
        };
        // Poll the signal branch first: the handlers must be installed before readiness is reported to the worker.
        tokio::select! {
            biased;
            Err(error) = handle_signals(hub, &shutdown, worker) => shutdown.fail(error),
            () = shutdown.enforce_deadline(stop_timeout) => {}
            // Stopped before any source started, so there is nothing to drain.
            true = async { hub.wait_until(|| hub.is_ready() || hub.phase() >= Phase::Draining).await; !hub.is_ready() } => {}
            never = shutdown.poll_kill_deadline(worker) => match never {},
            never = run_ticks(hub, &shutdown) => match never {},
            never = hub.handle_failures() => match never {},
            never = serve_requests(hub, worker) => match never {},
            never = reporter.run() => match never {},
            _ = async { tokio::join!(connectors, lifecycle) } => {}
        }
        let result = shutdown.into_result();
        reporter.finish().await;
        result
    }
}

async fn handle_signals(hub: &Hub, shutdown: &Shutdown<'_>, worker: Option<&AppSocket>) -> Result<!> {
    let mut pause = signal(SignalKind::user_defined1())?;
    let mut resume = signal(SignalKind::user_defined2())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        let (phase, opposite) = tokio::select! {
            _ = pause.recv(), if hub.is_ready() => (Phase::Paused, Some(&mut resume)),
            _ = resume.recv(), if hub.is_ready() => (Phase::Running, Some(&mut pause)),
            () = hub.wait_until(|| hub.is_ready()), if !hub.is_ready() => continue,
            _ = terminate.recv() => {
                if worker.is_some() {
                    shutdown.expect_kill();
                }
                (Phase::Draining, None)
            }
            _ = interrupt.recv() => match hub.phase() {
                Phase::Paused | Phase::Running => (Phase::Draining, None),
                _ => {
                    shutdown.abort("SIGINT interrupted the graceful stop".to_owned());
                    continue;
                }
            },
        };
        // Signals are unordered, so a pause and a resume that arrive together cancel out.
        if opposite.and_then(|signal| signal.recv().now_or_never()).is_none() {
            hub.enter_phase(phase);
        }
    }
}

/// Fires the timeouts of windows and batches every `TICK_INTERVAL`, except while the flow is closing.
async fn run_ticks(hub: &Hub, shutdown: &Shutdown<'_>) -> ! {
    loop {
        sleep(TICK_INTERVAL).await;
        if hub.phase() != Phase::Closing {
            hub.tick(nanotime());
        }
        if let Some(error) = hub.fatal_error.take() {
            shutdown.fail(error);
        }
    }
}

/// Serves the requests that the worker forwards to this task. Only `metrics` is supported.
async fn serve_requests(hub: &Hub, worker: Option<&AppSocket>) -> ! {
    let Some(worker) = worker else { pending::<!>().await };
    let handler = |name: &str| match name {
        "metrics" => Ok(format!("{}\n", hub.metrics())),
        _ => Err(format!("unknown request '{name}'; a Troy app supports only 'metrics'")),
    };
    loop {
        // An error means that the worker is unavailable or the caller has disconnected. The flow depends on neither.
        if worker.serve_one_request(handler).await.is_err() {
            sleep(POLL_INTERVAL).await;
        }
    }
}
