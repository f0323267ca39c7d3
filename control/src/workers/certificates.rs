//! Tells the workers when a control node may have a new certificate. Only they know what they trust, and their open
//! sessions would hide a mismatch until it is too late to reach them.

use super::Proxies;
use crate::peers::Peers;
use longshore_transport::ServerTls;
use longshore_wire::class;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after each worker, which may answer with a TLS handshake to every control node.
const WORKER_PAUSE: Duration = Duration::from_millis(10);

/// Announces this node's certificate, and relays the announcements of the other control nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CertificateAnnouncer {
    pub(crate) proxies: Proxies,
    pub(crate) peers: Peers,
    pub(crate) tls: Option<ServerTls>,
    /// Notified when another control node has announced its certificate.
    pub(crate) announced: Arc<Notify>,
}

impl CertificateAnnouncer {
    pub(crate) async fn run(self) {
        let mut chain = self.tls.as_ref().map(ServerTls::chain);
        // Empty at first, because this node may have been restarted for a new certificate.
        let mut informed = BTreeSet::new();
        loop {
            let is_announced = timeout(POLL_INTERVAL, self.announced.notified()).await.is_ok();
            let previous = std::mem::replace(&mut chain, self.tls.as_ref().map(ServerTls::chain));
            if chain != previous {
                informed.clear();
            }
            for peer in self.peers.connected().into_iter().filter(|peer| informed.insert(*peer)).collect::<Vec<_>>() {
                // Older releases reject this, and workers also check on a timer.
                let _ = self.peers.request(peer, class::NEW_CERTIFICATE, "", SEND_TIMEOUT).await;
            }
            if is_announced || chain != previous {
                self.tell_workers().await;
            }
        }
    }

    async fn tell_workers(&self) {
        for (worker, _) in self.proxies.sessions() {
            if let Some(attached) = self.proxies.attached(worker) {
                let _ = timeout(SEND_TIMEOUT, attached.session.notify(class::NEW_CERTIFICATE, "")).await;
                sleep(WORKER_PAUSE).await;
            }
        }
    }
}
