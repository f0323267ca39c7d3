//! Finds the nearest provider that accepts a connection: on this machine, then in the site, then through the relay.

use super::Services;
use super::provider::ProviderConnection;
use super::site::{DirectError, open_stream};
use crate::socket::CurrentSession;
use longshore_transport::{Session, Stream};
use longshore_wire::service::{Connect, Reach, ServiceCaller, ServiceDirectory, ServicePath};
use longshore_wire::{Code, Failure, NodeId};
use std::time::Duration;
use tokio::time::timeout;

/// How long a connection waits for a session with the owner, which covers a restart of the worker or a new owner.
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the owner may take to find a provider that accepts.
const RELAY_TIMEOUT: Duration = Duration::from_secs(20);

/// A connection that a provider has accepted.
pub(super) enum Dialed {
    Local(Box<ProviderConnection>),
    Direct(Stream),
    Relayed {
        stream: Stream,
        /// Keeps the session open when the worker moves to another owner.
        session: Session,
        /// Why no provider of the site could be reached directly, if it has one.
        direct_error: Option<String>,
    },
}

impl Dialed {
    pub(super) fn path(&self) -> (ServicePath, Option<String>) {
        match self {
            Self::Local(_) => (ServicePath::Local, None),
            Self::Direct(_) => (ServicePath::Direct, None),
            Self::Relayed { direct_error, .. } => (ServicePath::Relay, direct_error.clone()),
        }
    }
}

impl Services {
    /// Connects to a provider within the request's reach.
    pub(super) async fn dial(&self, request: &Connect) -> Result<Dialed, Failure> {
        check_right(&self.directory.get(), request)?;
        let Connect { upstream, node, .. } = request;
        // Why the providers that were tried so far have not taken the connection.
        let mut nearer = None;
        if node.as_ref().is_none_or(|node| self.is_named(node)) {
            match self.providers.connect(request).await {
                Ok(connection) => return Ok(Dialed::Local(Box::new(connection))),
                Err(failure) if upstream.reach == Reach::Machine || node.is_some() => return Err(failure),
                Err(failure) => nearer = (failure.code != Code::NotFound).then_some(failure),
            }
        }
        if upstream.reach == Reach::Machine {
            let message = "the flow's reach is \"machine\", which excludes other workers; widen it in app.toml";
            return Err(Failure::new(Code::Forbidden, message));
        }
        if upstream.reach == Reach::Site && self.directory.get().site.is_none() {
            let message = format!("the flow's reach is \"site\", but {}", self.describe_missing_site());
            return Err(Failure::new(Code::Invalid, message));
        }

        let mut direct_error = None;
        match self.site.connect(request).await {
            Ok(stream) => return Ok(Dialed::Direct(stream)),
            Err(DirectError::NoProvider) => {}
            Err(DirectError::Refused(failure)) => nearer = Some(failure),
            Err(DirectError::Unreachable(reason)) => direct_error = Some(reason),
        }
        match self.relay(request).await {
            Ok((stream, session)) => Ok(Dialed::Relayed { stream, session, direct_error }),
            Err(failure) => Err(combine(nearer, direct_error, failure)),
        }
    }

    /// Whether `node` is this worker's name or id.
    fn is_named(&self, node: &str) -> bool {
        node == self.name.to_string() || node.parse().is_ok_and(|id: NodeId| id == self.node)
    }

    async fn relay(&self, request: &Connect) -> Result<(Stream, Session), Failure> {
        let session = self.wait_for_owner().await?;
        let not_connected =
            |reason| Failure::new(Code::NotConnected, format!("not connected to the cluster: {reason}"));
        match timeout(RELAY_TIMEOUT, open_stream(&session, request)).await {
            Ok(Ok(stream)) => Ok((stream, session)),
            Ok(Err(failure)) if session.is_closed() => Err(not_connected(failure.message)),
            Ok(Err(failure)) => Err(failure),
            Err(_) => {
                Err(not_connected(format!("the control node did not answer within {} s", RELAY_TIMEOUT.as_secs())))
            }
        }
    }

    /// Returns the session with the owner, after a short wait if there is none.
    pub(super) async fn wait_for_owner(&self) -> Result<Session, Failure> {
        let is_open = |session: &CurrentSession| session.as_ref().is_ok_and(|session| !session.is_closed());
        let mut sessions = self.owner_session.clone();
        let session = timeout(SESSION_TIMEOUT, sessions.wait_for(is_open)).await;
        session.ok().and_then(|session| session.ok()?.clone().ok()).ok_or_else(|| {
            let message = "not connected to the cluster: this worker has no session with a control node; see its log";
            Failure::new(Code::NotConnected, message)
        })
    }

    /// Resolves with the reason when the service's newest version no longer allows the caller.
    pub(super) async fn right_revoked(&self, request: &Connect) -> Failure {
        let mut directory = self.directory.subscribe();
        loop {
            if let Err(failure) = check_right(&directory.borrow_and_update(), request) {
                return failure;
            }
            // `self` holds the sender, so this cannot fail.
            let _ = directory.changed().await;
        }
    }
}

/// Checks the caller's right. If the directory does not know the service, the provider or the owner gives the reason.
pub(super) fn check_right(directory: &ServiceDirectory, request: &Connect) -> Result<(), Failure> {
    let service = &request.upstream.service;
    match (&request.caller, directory.rights.get(service)) {
        (ServiceCaller::Task { app, .. }, Some(allowed)) if !allowed.contains(app) => Err(Failure::new(
            Code::Forbidden,
            format!(
                "app '{app}' is not allowed to connect to '{service}'; add it to the service's `allow` in the provider's app.toml, and deploy that app"
            ),
        )),
        _ => Ok(()),
    }
}

/// Builds one failure from those of all paths. A nearer provider's refusal says more than a missing line or provider.
fn combine(nearer: Option<Failure>, direct_error: Option<String>, relay: Failure) -> Failure {
    match (nearer, relay.code) {
        (Some(nearer), Code::NotFound) => nearer,
        (Some(nearer), Code::NotConnected) => {
            Failure::new(nearer.code, format!("{}; {}", nearer.message, relay.message))
        }
        (None, Code::NotConnected) => match direct_error {
            Some(reason) => Failure::new(relay.code, format!("{}; {reason}", relay.message)),
            None => relay,
        },
        _ => relay,
    }
}
