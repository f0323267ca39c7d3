//! Reloads this node's secret when its file changes, and suspends dialing while this node's credential is revoked.

use super::{Peers, Shared, dial, lock};
use longshore_transport::HandshakeError;
use longshore_wire::NodeId;
use longshore_wire::handshake::RejectCode;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often the secret file is read. Every dial also reads it.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// Default and maximum delay between dials while the credential is revoked. A new secret cancels the delay.
const REVOKED_BACKOFF: Duration = Duration::from_secs(60);

/// Records that a peer rejected this node's credential as revoked.
#[derive(Debug)]
pub(super) struct Revocation {
    /// No node is dialed before this time.
    until: Instant,
    /// Version of the rejected secret. A different version may be tried immediately.
    version: u64,
    /// The peer's rejection message, which is reported while dialing is suspended.
    reason: String,
}

impl Shared {
    /// A counter that changes whenever this node's secret is reloaded with a new value.
    fn secret_version(&self) -> u64 {
        *self.options.keyring.subscribe().borrow()
    }

    /// Suspends dialing if the handshake failed because this node's credential is revoked.
    pub(super) fn record_rejection(&self, error: &HandshakeError) {
        if error.code() == Some(RejectCode::Revoked) {
            let until =
                Instant::now() + error.retry_after().unwrap_or(REVOKED_BACKOFF).clamp(RELOAD_INTERVAL, REVOKED_BACKOFF);
            *lock(&self.revoked) =
                Some(Revocation { until, version: self.secret_version(), reason: error.to_string() });
        }
    }

    /// Reloads the secret, and checks that dialing is not suspended. The error is the reason for the suspension.
    pub(super) async fn check_dial_allowed(&self) -> Result<(), String> {
        self.options.keyring.refresh().await;
        match &*lock(&self.revoked) {
            Some(revoked) if revoked.until > Instant::now() && revoked.version == self.secret_version() => {
                Err(revoked.reason.clone())
            }
            _ => Ok(()),
        }
    }
}

/// Watches the secret file. Sessions that were dialed with an older secret, which may be about to be retired, are
/// replaced before they are closed.
pub(super) async fn run(peers: Peers) {
    let mut changed = peers.0.options.keyring.subscribe();
    loop {
        tokio::select! {
            // The keyring lives as long as `peers`, so `changed` never fails.
            Ok(()) = changed.changed() => renew_sessions(&peers).await,
            () = sleep(RELOAD_INTERVAL) => peers.0.options.keyring.refresh().await,
        }
    }
}

/// Dials again each control node that this node had dialed, so that its session uses the new secret.
async fn renew_sessions(peers: &Peers) {
    // Secret number 0 marks the sessions that this node dialed. The other sessions are renewed by the nodes that dialed
    // them.
    let is_outbound = |node: &NodeId| peers.session(*node).is_some_and(|session| session.peer().secret_number == 0);
    for node in peers.connected().into_iter().filter(is_outbound) {
        let addresses = peers.0.known.borrow().get(&node).cloned().unwrap_or_default();
        if let Err(reason) = dial::dial_node(peers, node, &addresses).await {
            tracing::warn!(peer = %node, reason, "failed to renew the session with a control node; the session still uses the old secret");
        }
    }
}
