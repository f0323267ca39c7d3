//! Signal handling for a running node.

use std::time::{Duration, Instant};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// A second signal within this window is ignored. Terminals, `timeout` and other wrappers often deliver a signal twice,
/// faster than a person would press Ctrl-C again.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(500);

/// The signals that the process handles.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hang_up: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// After the first shutdown signal, waits for a second one, which requests an immediate exit.
    pub(crate) async fn wait_for_second_signal(&mut self) -> &'static str {
        let first = Instant::now();
        loop {
            let signal = self.wait_for_shutdown().await;
            if first.elapsed() > DUPLICATE_SIGNAL_WINDOW {
                return signal;
            }
        }
    }

    /// Waits for SIGTERM or SIGINT, and returns the signal's name.
    pub(crate) async fn wait_for_shutdown(&mut self) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return "SIGTERM",
                _ = self.interrupt.recv() => return "SIGINT",
                _ = self.hang_up.recv() => {
                    tracing::info!("SIGHUP: reloading certificates; restart the node to apply other configuration changes");
                }
            }
        }
    }
}
