//! Why no owner has accepted this worker, and what the cluster wants it to do next.

use longshore_transport::{Carrier, Ending, HandshakeError};
use longshore_wire::ClusterUri;
use longshore_wire::handshake::RejectCode;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// Longest time that the cluster can tell a worker to stay away.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Addresses of a redirect that are tried.
const MAX_ADDRESSES: usize = 8;
/// Messages of single endpoints that are shown together.
const MAX_SHOWN: usize = 6;

/// Why there is no session with the owner.
#[derive(Debug)]
pub(super) struct ConnectError {
    pub(super) message: String,
    /// How long the cluster asks this worker to stay away.
    pub(super) retry_after: Option<Duration>,
    /// Where the cluster sends this worker.
    pub(super) redirect: Option<Redirect>,
    /// After a lost session: where the owner is likely to be.
    pub(super) likely: Option<Box<Likely>>,
    /// Whether every control node would refuse in the same way.
    pub(super) is_final: bool,
}

/// Where a control node has sent this worker.
#[derive(Debug)]
pub(super) struct Redirect {
    pub(super) addresses: Vec<ClusterUri>,
    /// What carried that session. Nothing less safe is dialled.
    pub(super) carrier: Carrier,
}

/// The last owner, in case only the line has failed, and then the control node that takes over from it.
#[derive(Debug)]
pub(super) struct Likely {
    pub(super) last: Option<SocketAddr>,
    pub(super) successor: Redirect,
}

impl Redirect {
    /// Takes the first addresses only.
    pub(super) fn new(addresses: &[ClusterUri], carrier: Carrier) -> Self {
        Self { addresses: addresses.iter().take(MAX_ADDRESSES).cloned().collect(), carrier }
    }
}

impl ConnectError {
    pub(super) fn new(message: impl ToString) -> Self {
        Self { message: message.to_string(), retry_after: None, redirect: None, likely: None, is_final: false }
    }

    /// The cluster asks this worker to wait.
    pub(super) fn wait(message: impl ToString, retry_after: Option<Duration>) -> Self {
        Self { retry_after: retry_after.map(|wait| wait.min(MAX_WAIT)), ..Self::new(message) }
    }

    /// The session has ended, with directions perhaps.
    pub(super) fn lost(ending: Ending, carrier: Carrier) -> Self {
        let redirect = (!ending.go_to.is_empty()).then(|| Redirect::new(&ending.go_to, carrier));
        let message = format!("the session was lost: {}", ending.reason.message);
        Self { redirect, ..Self::wait(message, ending.retry_after) }
    }

    /// The handshake has failed.
    pub(super) fn handshake(error: &HandshakeError) -> Self {
        let is_final = matches!(error.code(), Some(RejectCode::Revoked | RejectCode::NotAdmitted));
        Self { is_final, ..Self::wait(error, error.retry_after()) }
    }

    /// One error for several endpoints. The messages have always the same order, so that the log shows them once although the
    /// endpoints are tried in another order each time.
    pub(super) fn all(errors: Vec<Self>, no_endpoint: &str) -> Self {
        let messages: BTreeSet<&str> = errors.iter().map(|error| error.message.as_str()).collect();
        let shown = messages.iter().take(MAX_SHOWN).copied().collect::<Vec<_>>().join("; ");
        let message = match messages.len() {
            0 => no_endpoint.to_owned(),
            count if count > MAX_SHOWN => format!("{shown}; and {} more", count - MAX_SHOWN),
            _ => shown,
        };
        let retry_after = errors.iter().filter_map(|error| error.retry_after).max();
        Self { retry_after, redirect: errors.into_iter().find_map(|error| error.redirect), ..Self::new(message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longshore_wire::{Code, Failure};

    #[test]
    fn the_clusters_directions_are_followed_within_limits() {
        let address: ClusterUri = "longshore://c2.example".parse().unwrap();
        let reason = Failure::new(Code::Busy, "full");
        let go_to = vec![address; 100];
        let ending = Ending { reason: reason.clone(), retry_after: Some(Duration::MAX), go_to };
        let error = ConnectError::lost(ending, Carrier::Wss);
        assert_eq!(error.retry_after, Some(MAX_WAIT));
        let redirect = error.redirect.unwrap();
        assert_eq!((redirect.addresses.len(), redirect.carrier), (MAX_ADDRESSES, Carrier::Wss));
        let plain = ConnectError::lost(Ending { reason, retry_after: None, go_to: Vec::new() }, Carrier::Tcp);
        assert!(plain.retry_after.is_none() && plain.redirect.is_none());
    }

    #[test]
    fn the_errors_of_many_endpoints_make_one_short_message() {
        let errors = |count: usize| (0..count).rev().map(|number| ConnectError::new(format!("e{number}"))).collect();
        assert_eq!(ConnectError::all(errors(0), "no endpoint").message, "no endpoint");
        assert_eq!(ConnectError::all(errors(2), "no endpoint").message, "e0; e1");
        assert!(ConnectError::all(errors(9), "no endpoint").message.ends_with("e5; and 3 more"));
    }
}
