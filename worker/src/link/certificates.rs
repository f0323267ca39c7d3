//! Tests whether this worker would still accept the certificates at its configured addresses.
//!
//! An open session outlives its certificate. Without this test, a mismatch would show at the next reconnect, when the
//! worker can no longer be reached to correct it.

use super::Connector;
use crate::socket::CurrentSession;
use longshore_transport::{DialOptions, dial};
use longshore_wire::uri::TlsVerify;
use longshore_wire::{Endpoint, StatusMessage};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::sleep;

/// No control node announces the certificate of a load balancer.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);
const METERED_CHECK_INTERVAL: Duration = Duration::from_hours(24);
/// The interval while a certificate is rejected.
const RETRY_INTERVAL: Duration = Duration::from_mins(5);

/// Runs the test when a certificate or the trusted ones have changed, and on a timer. Publishes the rejection, if any.
pub(crate) async fn watch_certificates(
    connector: Arc<Connector>,
    session: watch::Receiver<CurrentSession>,
    rejection: watch::Sender<Option<StatusMessage>>,
) {
    loop {
        let interval = if rejection.borrow().is_some() {
            RETRY_INTERVAL
        } else if connector.dispatcher.tasks.is_metered() {
            METERED_CHECK_INTERVAL
        } else {
            CHECK_INTERVAL
        };
        tokio::select! {
            () = connector.dispatcher.new_certificate.notified() => {}
            () = connector.dial_options.tls.reloaded() => {}
            // The jitter spreads the handshakes of workers that have started together.
            () = sleep(interval.mul_f64(rand::random_range(0.5..1.0))) => {}
        }
        if session.borrow().is_ok() {
            let found = find_rejection(&connector).await.map(StatusMessage::from);
            rejection.send_if_modified(|known| std::mem::replace(known, found.clone()) != found);
        }
    }
}

async fn find_rejection(connector: &Connector) -> Option<String> {
    let tls = connector.dial_options.tls.clone();
    let is_verified =
        |endpoint: &Endpoint| endpoint.transport.is_encrypted() && tls.verify_mode(endpoint) != TlsVerify::Binding;
    let mut endpoints = connector.discovery.resolve_all(&connector.uris).await.ok()?.endpoints;
    endpoints.retain(is_verified);
    for endpoint in endpoints {
        let cached = tls.clone();
        let tls = match longshore_spawn::spawn_blocking(move || cached.without_sessions()).await.ok()? {
            Ok(tls) => tls,
            Err(error) => return Some(error.to_string()),
        };
        if let Err(error) = dial(&endpoint, &DialOptions { tls, ..connector.dial_options.clone() }).await
            && error.is_rejected_certificate()
        {
            return Some(format!("{endpoint}: {}", error.reason_without_advice()));
        }
    }
    None
}
