//! Dials control nodes, authenticates, and attaches to the one that owns this worker.
//!
//! A session that only carries a tunnel stays open as long as the tunnel does.

use super::connection::{Attached, Connection, Directions, Owner};
use super::dispatch::{ControlService, Dispatch};
use super::error::{ConnectError, Likely, Redirect};
use super::report::Reporter;
use super::secrets::{Secrets, UsedSecret};
use crate::fence::Fence;
use crate::log_index::LogIndex;
use longshore_discovery::Discovery;
use longshore_transport::{
    Carrier, DialOptions, Dialled, HandshakeError, Identity, Link, Race, Session, SessionOptions, client_handshake,
};
use longshore_wire::handshake::RejectCode;
use longshore_wire::uri::TlsVerify;
use longshore_wire::worker::{Accepted, Attach, AttachReply};
use longshore_wire::{ClusterUri, Endpoint, Epoch, Labels, RequestId, Transport, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// Timeout for the response to an attach. The owner may have to commit a registration first.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one connection attempt to the owner. Behind a firewall that drops packets, falling back to a tunnel is
/// faster than waiting.
const OWNER_CONNECT: Duration = Duration::from_secs(2);
/// Total timeout for dialing all of the owner's addresses.
const OWNER_TOTAL: Duration = Duration::from_secs(8);
/// Timeout for resolving the addresses of the likely owner. A redirect is faster than waiting for an unresponsive name
/// server.
const HINT_LOOKUP: Duration = Duration::from_millis(250);
/// Limit for one attach attempt. The owner may change during an attempt, but not this often.
const MAX_REDIRECTS: u32 = 4;
/// How long to wait for a closing session to report its close reason.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// The worker's metadata, sent in every attach request.
pub(crate) struct Introduction {
    pub(crate) name: String,
    /// Identifies this worker process; changes on every restart.
    pub(crate) boot: RequestId,
    pub(crate) labels: Labels,
    pub(crate) ephemeral: bool,
    pub(crate) release: String,
    pub(crate) runtimes: tokio::sync::watch::Receiver<Vec<String>>,
    /// The addresses at which control nodes can dial this worker.
    pub(crate) addresses: Vec<ClusterUri>,
}

/// Which owner an attach may end at.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The current owner or its successor.
    Owner,
    /// Only a successor, because the current owner is cut off.
    Successor,
}

/// Finds the owner and attaches to it.
pub(crate) struct Connector {
    pub(crate) identity: Identity,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) discovery: Discovery,
    pub(crate) uris: Vec<ClusterUri>,
    pub(crate) dial: DialOptions,
    pub(crate) session: SessionOptions,
    pub(crate) fence: Arc<Fence>,
    pub(crate) introduction: Introduction,
    pub(crate) reporter: Reporter,
    pub(crate) dispatch: Arc<Dispatch>,
    pub(crate) index: LogIndex,
}

impl Connector {
    /// Finds the owner through the configured URIs. Endpoints that match the hint are dialed first; the hint never adds
    /// an address. If the hinted owner is down, the cost is one refused connection or the dial race's stagger delay.
    pub(super) async fn connect(&self, wanted: Wanted, likely: Option<&Likely>) -> Result<Attached, ConnectError> {
        if self.uris.is_empty() {
            let text = "cluster.discovery is empty; waiting for a control node to dial this worker (run `longshore node connect URI` on a control node)";
            return Err(ConnectError::new(text));
        }
        let hinted = async {
            let Redirect { addresses, carrier } = &likely?.successor;
            Some(timeout(HINT_LOOKUP, self.safe_endpoints(addresses, *carrier)).await.ok()?.0)
        };
        let (resolution, hinted) = tokio::join!(self.discovery.resolve_all(&self.uris), hinted);
        let mut endpoints = resolution.map_err(ConnectError::new)?.endpoints;
        endpoints.sort_by_key(|endpoint| {
            let is_last = likely.is_some_and(|likely| likely.last == Some(endpoint.address));
            (!is_last, !hinted.iter().flatten().any(|hint| is_same_listener(hint, endpoint)))
        });
        let no_endpoint = "the cluster URIs resolve to no endpoint";
        self.attach_through(endpoints, &self.dial, wanted)
            .await
            .map_err(|errors| ConnectError::all(errors, no_endpoint))
    }

    /// Dials the addresses of a redirect, and falls back to the configured URIs if none responds. Any control node will
    /// do, because it redirects to the owner.
    pub(super) async fn follow(&self, redirect: &Redirect, wanted: Wanted) -> Result<Attached, ConnectError> {
        let (endpoints, mut errors) = self.safe_endpoints(&redirect.addresses, redirect.carrier).await;
        match self.attach_through(endpoints, &self.short_dial(), wanted).await {
            Ok(attached) => return Ok(attached),
            Err(attach_errors) => errors.extend(attach_errors),
        }
        let error = ConnectError::all(errors, "the redirect has no address that this worker may use");
        if error.retry_after.is_some() {
            return Err(error);
        }
        let reason = error.message;
        tracing::info!(reason, "cannot reach the other control nodes; trying the configured addresses");
        self.connect(wanted, None).await
    }

    /// Tries endpoints until one leads to the owner.
    async fn attach_through(
        &self,
        endpoints: Vec<Endpoint>,
        dial: &DialOptions,
        wanted: Wanted,
    ) -> Result<Attached, Vec<ConnectError>> {
        let mut errors = Vec::new();
        let mut race = Race::new(endpoints, dial);
        while let Some(dialled) = race.next().await {
            let attached = match self.enter(dialled).await {
                Ok(connection) => self.attach(connection, wanted).await,
                Err(error) => Err(error),
            };
            match attached {
                Ok(attached) => return Ok(attached),
                Err(error) if error.is_final => return Err(vec![error]),
                Err(error) => errors.push(error),
            }
        }
        Err(errors)
    }

    /// Attaches to a new owner while the current connection stays open.
    pub(super) async fn move_to(&self, owner: &Owner, present: &Connection) -> Result<Attached, ConnectError> {
        self.attach(self.reach(owner, present.dialled()).await?, Wanted::Owner).await
    }

    /// Attaches over a connection, and follows redirects until the owner accepts this worker.
    pub(super) async fn attach(&self, mut connection: Connection, wanted: Wanted) -> Result<Attached, ConnectError> {
        let mut redirects = 0;
        loop {
            match self.introduce(&connection, wanted).await? {
                AttachReply::Accepted(accepted) => return self.accept(connection, accepted).await,
                AttachReply::Elsewhere { owner, name, addresses } if redirects < MAX_REDIRECTS => {
                    redirects += 1;
                    let owner = Owner { node: owner, name, addresses };
                    connection = self.reach(&owner, connection.dialled()).await?;
                }
                AttachReply::Elsewhere { name, .. } => {
                    let text = format!("redirected {redirects} times, last to {name}: the owner is changing");
                    return Err(ConnectError::new(text));
                }
                AttachReply::Wait { retry_after_ms, reason } => {
                    let wait = Duration::from_millis(retry_after_ms);
                    return Err(ConnectError::wait(
                        format!("the cluster asked this worker to wait: {reason}"),
                        Some(wait),
                    ));
                }
            }
        }
    }

    /// Re-attaches over the same session whenever the available runtimes change, because only an attach carries them.
    /// If they have changed since the worker started, this re-attaches immediately: the change may have raced the first
    /// attach.
    pub(super) async fn announce_runtimes(self: Arc<Self>, session: Session) {
        let mut runtimes = self.introduction.runtimes.clone();
        while runtimes.changed().await.is_ok() {
            let reply =
                session.request(class::ATTACH, encode(&self.attach_request(Wanted::Owner)), ATTACH_TIMEOUT).await;
            if reply.is_ok_and(|reply| matches!(decode(&reply), Ok(AttachReply::Accepted(_)))) {
                // The report inside the attach may have overwritten a newer one.
                let _ = self.reporter.send(&session).await;
            } else {
                tokio::time::sleep(ATTACH_TIMEOUT).await;
                runtimes.mark_changed();
            }
        }
    }

    fn attach_request(&self, wanted: Wanted) -> Attach {
        let Epoch(obeyed) = self.fence.known().epoch;
        let Introduction { name, boot, labels, ephemeral, release, runtimes, addresses } = &self.introduction;
        Attach {
            name: name.clone(),
            boot: *boot,
            labels: labels.clone(),
            platform: Labels::platform(),
            release: release.clone(),
            runtimes: runtimes.borrow().clone(),
            epoch: Epoch(obeyed.saturating_add(u64::from(wanted == Wanted::Successor))),
            published: addresses.clone(),
            ephemeral: *ephemeral,
            level: longshore_wire::level::CURRENT,
            report: self.reporter.report(),
        }
    }

    async fn introduce(&self, connection: &Connection, wanted: Wanted) -> Result<AttachReply, ConnectError> {
        let session = &connection.session;
        let attach = self.attach_request(wanted);
        match session.request(class::ATTACH, encode(&attach), ATTACH_TIMEOUT).await {
            Ok(reply) => decode(&reply).map_err(ConnectError::new),
            Err(failure) if session.is_closed() => match timeout(LAST_WORDS, session.closed()).await {
                Ok(close_info) => Err(ConnectError::lost(close_info, connection.carrier())),
                Err(_) => Err(ConnectError::new(failure)),
            },
            Err(failure) => Err(ConnectError::new(failure)),
        }
    }

    /// Persists the owner's epoch before any of its commands is executed. Rejects an owner that has been replaced.
    async fn accept(&self, connection: Connection, accepted: Accepted) -> Result<Attached, ConnectError> {
        let cluster_id = connection.session.peer().cluster_id;
        self.fence.accept(accepted.epoch, accepted.short_id, cluster_id).await.map_err(ConnectError::new)?;
        if let Some(id) = cluster_id {
            // The id can be set only once. From now on, the handshake rejects a different cluster with the same name.
            let _ = self.identity.cluster_id.set(id);
        }
        self.index.note(accepted.index);
        Ok(Attached { connection, accepted, successor: watch::Sender::default() })
    }

    /// Dials the owner. If that fails, opens a tunnel to it through the control node at the other end of `current`.
    async fn reach(&self, owner: &Owner, present: &Session) -> Result<Connection, ConnectError> {
        let dialled = timeout(OWNER_TOTAL, self.dial_owner(owner, present.peer().carrier)).await;
        let why = match dialled {
            Ok(Ok(connection)) => {
                tracing::info!(owner = owner.name, "redirected to another control node");
                return Ok(connection);
            }
            Ok(Err(error)) => error.message,
            Err(_) => format!("no address responded within {} s", OWNER_TOTAL.as_secs()),
        };
        tracing::info!(owner = owner.name, reason = why, "cannot dial the owner; requesting a tunnel");
        self.tunnel(owner, present).await.map_err(|error| {
            let message =
                format!("cannot reach owner {}: {why}; the tunnel also failed: {}", owner.name, error.message);
            ConnectError { message, ..error }
        })
    }

    async fn dial_owner(&self, owner: &Owner, present: Carrier) -> Result<Connection, ConnectError> {
        let (endpoints, mut errors) = self.safe_endpoints(&owner.addresses, present).await;
        let mut race = Race::new(endpoints, &self.short_dial());
        while let Some(dialled) = race.next().await {
            let endpoint = dialled.endpoint.clone();
            match self.enter(dialled).await {
                Ok(connection) if connection.session.peer().node == owner.node => return Ok(connection),
                Ok(_) => {
                    errors.push(ConnectError::new(format!("{endpoint}: a different node is listening at this address")))
                }
                Err(error) => errors.push(error),
            }
        }
        Err(ConnectError::all(errors, "the owner has no address that this worker may use"))
    }

    async fn tunnel(&self, owner: &Owner, carrier: &Session) -> Result<Connection, ConnectError> {
        let stream = carrier.open(class::TUNNEL, encode(&owner.node)).await.map_err(ConnectError::new)?;
        let connection = self.handshake(Link::tunnel(stream)).await?;
        if connection.session.peer().node != owner.node {
            return Err(ConnectError::new("the tunnel leads to a different node"));
        }
        Ok(Connection { tunnel: Some(carrier.clone()), ..connection })
    }

    async fn enter(&self, dialled: Dialled) -> Result<Connection, ConnectError> {
        let link = dialled.result.map_err(ConnectError::new)?;
        self.handshake(link).await.map_err(|error| {
            let message = format!("{}: {}", dialled.endpoint, error.message);
            ConnectError { message, ..error }
        })
    }

    /// Performs mutual authentication and starts a session.
    pub(super) async fn handshake(&self, link: Link) -> Result<Connection, ConnectError> {
        let (number, keyring) = self.secrets.current();
        keyring.refresh().await;
        let secret = UsedSecret { number, fingerprint: keyring.fingerprint() };
        let mut identity = self.identity.clone();
        identity.ticket = self.secrets.tickets.get(secret.fingerprint);
        let result = client_handshake(link, &identity, &keyring).await;
        let authenticated = result.map_err(|error| self.not_proven(number, &error))?;
        self.secrets.accepted();
        let (sender, directions) = watch::channel(Directions::Stay);
        let service = ControlService { dispatch: Arc::clone(&self.dispatch), directions: sender, secret };
        let session = Session::start(authenticated, self.session.clone(), Arc::new(service));
        Ok(Connection { session, tunnel: None, directions })
    }

    /// Converts a handshake error. If the secret was rejected, switches to the next one and allows an immediate retry.
    fn not_proven(&self, secret: u32, error: &HandshakeError) -> ConnectError {
        let has_another = match error.code() {
            Some(RejectCode::Credential | RejectCode::Revoked | RejectCode::Role) => self.secrets.refused(secret),
            Some(RejectCode::NotAdmitted) => self.secrets.not_admitted(secret),
            _ => false,
        };
        let found = ConnectError::handshake(error);
        if has_another {
            return ConnectError { retry_after: None, is_final: false, ..found };
        }
        found
    }

    /// Dial options with a short connect timeout.
    fn short_dial(&self) -> DialOptions {
        DialOptions { connect_timeout: OWNER_CONNECT.min(self.dial.connect_timeout), ..self.dial.clone() }
    }

    /// Resolves addresses received from the cluster. Returns the endpoints that this worker may dial, and any
    /// resolution errors.
    async fn safe_endpoints(&self, addresses: &[ClusterUri], present: Carrier) -> (Vec<Endpoint>, Vec<ConnectError>) {
        let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
        for uri in addresses {
            match self.discovery.resolve(uri).await {
                Ok(resolution) => endpoints
                    .extend(resolution.endpoints.into_iter().filter_map(|endpoint| as_safe_as(present, endpoint))),
                Err(error) => errors.push(ConnectError::new(error)),
            }
        }
        // A worker that is already on QUIC prefers QUIC endpoints.
        endpoints.sort_by_key(|endpoint| endpoint.transport != Transport::Quic);
        (endpoints, errors)
    }
}

/// Returns an endpoint received from the cluster if it is at least as secure as the current session. A worker that uses
/// TLS never follows a redirect to plaintext, and never stops verifying certificates. QUIC is allowed only for workers
/// that already use it.
fn as_safe_as(present: Carrier, endpoint: Endpoint) -> Option<Endpoint> {
    let encrypted = matches!(present, Carrier::Tls | Carrier::Wss | Carrier::Quic);
    let tls_verify = endpoint.tls_verify.filter(|verify| *verify != TlsVerify::Binding);
    let is_transport_allowed = endpoint.transport != Transport::Quic || present == Carrier::Quic;
    let keeps_encryption = endpoint.transport.is_encrypted() || !encrypted;
    (is_transport_allowed && keeps_encryption).then_some(Endpoint { tls_verify, ..endpoint })
}

/// Whether both endpoints refer to the same listener, possibly under different host names.
fn is_same_listener(one: &Endpoint, other: &Endpoint) -> bool {
    (one.transport, one.address) == (other.transport, other.address) && (!one.is_unresolved() || one.host == other.host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_never_downgrades_the_transport() {
        let endpoint = |text: &str, tls_verify| Endpoint {
            transport: text.parse().unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            host: "c1".into(),
            path: "/".into(),
            tls_verify,
        };
        assert!(as_safe_as(Carrier::Wss, endpoint("tcp", None)).is_none());
        assert!(as_safe_as(Carrier::Tls, endpoint("wss", None)).is_some());
        assert!(as_safe_as(Carrier::Tcp, endpoint("ws", None)).is_some());
        assert!(as_safe_as(Carrier::Quic, endpoint("tcp", None)).is_none());
        assert!(as_safe_as(Carrier::Quic, endpoint("quic", None)).is_some());
        assert!(as_safe_as(Carrier::Wss, endpoint("quic", None)).is_none());
        let verify = |tls_verify| as_safe_as(Carrier::Tls, endpoint("tls", tls_verify)).unwrap().tls_verify;
        assert_eq!(verify(Some(TlsVerify::Binding)), None);
        assert_eq!(verify(Some(TlsVerify::Ca)), Some(TlsVerify::Ca));
    }
}
