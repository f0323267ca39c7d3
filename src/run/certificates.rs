//! Reloads certificates when their files change, and at SIGHUP.
//!
//! New handshakes use the new certificates, and open sessions are not affected. An invalid file is logged and ignored.

use longshore_transport::{ClientTls, Reload, ServerTls, TlsError};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Interval between checks for changed files. A check costs a few stat(2) calls.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The certificates in use by the roles of this process.
#[derive(Default, Clone)]
pub(super) struct Certificates(Vec<WatchedTls>);

/// A TLS configuration whose files are watched for changes.
#[derive(Clone)]
enum WatchedTls {
    Server(ServerTls),
    Client(ClientTls),
}

impl WatchedTls {
    /// Returns the name of these certificates in log messages.
    const fn description(&self) -> &'static str {
        match self {
            Self::Server(_) => "listener certificate",
            Self::Client(_) => "trusted certificates",
        }
    }

    /// Reloads the certificate files. Returns whether they were reloaded.
    fn reload(&self, reload: Reload) -> Result<bool, TlsError> {
        match self {
            Self::Server(tls) => tls.reload(reload),
            Self::Client(tls) => tls.reload(reload),
        }
    }

    fn reload_and_log(&self, reload: Reload) {
        let description = self.description();
        match self.reload(reload) {
            Ok(true) => tracing::info!("{description}: reloaded; open sessions are not affected"),
            Ok(false) => {}
            Err(error) => {
                tracing::error!(%error, "{description}: reload failed, keeping the previous version; fix the file");
            }
        }
    }
}

impl Certificates {
    /// Watches the certificate that the listeners present.
    pub(super) fn watch_server<'a>(&mut self, listeners: impl IntoIterator<Item = &'a ServerTls>) {
        // All listeners of a node share one certificate.
        self.0.extend(listeners.into_iter().next().cloned().map(WatchedTls::Server));
    }

    /// Watches the certificates used to verify dialed peers.
    pub(super) fn watch_client(&mut self, tls: &ClientTls) {
        self.0.push(WatchedTls::Client(tls.clone()));
    }

    /// Reloads certificates for the lifetime of the node. Returns only on failure, with the error message.
    pub(super) async fn run_reload_loop(&self) -> String {
        let mut hang_up = match signal(SignalKind::hangup()) {
            Ok(hang_up) => hang_up,
            Err(error) => return format!("cannot handle SIGHUP: {error}"),
        };
        loop {
            let reload = match tokio::time::timeout(POLL_INTERVAL, hang_up.recv()).await {
                Ok(_) => Reload::Always,
                Err(_) => Reload::IfChanged,
            };
            let watched = self.0.clone();
            let check = move || {
                for tls in &watched {
                    tls.reload_and_log(reload);
                }
            };
            if let Err(error) = longshore_spawn::spawn_blocking(check).await {
                return format!("the task that reloads the certificate files failed: {error}");
            }
        }
    }
}
