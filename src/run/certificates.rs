//! Reloads certificates when their files change, and at SIGHUP.
//!
//! New handshakes use the new certificates, and open sessions are not affected. An invalid file is logged and ignored.

use longshore_transport::{ClientTls, Reload, ServerTls, TlsError};
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};

/// Interval between checks for changed files. A check costs a few stat(2) calls.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// The certificates in use by the roles of this process.
#[derive(Default, Clone)]
pub(super) struct Certificates(Vec<Held>);

#[derive(Clone)]
enum Held {
    Shown(ServerTls),
    Trusted(ClientTls),
}

impl Held {
    const fn what(&self) -> &'static str {
        match self {
            Self::Shown(_) => "listener certificate",
            Self::Trusted(_) => "trusted certificates",
        }
    }

    fn reload(&self, reload: Reload) -> Result<bool, TlsError> {
        match self {
            Self::Shown(tls) => tls.reload(reload),
            Self::Trusted(tls) => tls.reload(reload),
        }
    }

    fn refresh(&self, reload: Reload) {
        let description = self.what();
        match self.reload(reload) {
            Ok(true) => tracing::info!("{description}: reloaded; open sessions are not affected"),
            Ok(false) => {}
            Err(error) => {
                tracing::error!(%error, "{description}: NOT reloaded, keeping the previous version; fix the file");
            }
        }
    }
}

impl Certificates {
    /// Watches the certificate that the listeners present.
    pub(super) fn shown<'a>(&mut self, listeners: impl IntoIterator<Item = &'a ServerTls>) {
        // All listeners of a node share one certificate.
        self.0.extend(listeners.into_iter().next().cloned().map(Held::Shown));
    }

    /// Watches the certificates used to verify dialed peers.
    pub(super) fn trusted(&mut self, tls: &ClientTls) {
        self.0.push(Held::Trusted(tls.clone()));
    }

    /// Reloads certificates for the lifetime of the node. Returns only on failure, with the error message.
    pub(super) async fn keep_fresh(&self) -> String {
        let mut hang_up = match signal(SignalKind::hangup()) {
            Ok(hang_up) => hang_up,
            Err(error) => return format!("cannot handle SIGHUP: {error}"),
        };
        loop {
            let reload = match tokio::time::timeout(CHECK_EVERY, hang_up.recv()).await {
                Ok(_) => Reload::Always,
                Err(_) => Reload::IfChanged,
            };
            let watched = self.0.clone();
            let check = move || {
                for tls in &watched {
                    tls.refresh(reload);
                }
            };
            if let Err(error) = tokio::task::spawn_blocking(check).await {
                return format!("the certificate check failed: {error}");
            }
        }
    }
}
