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

/// Time for an answer to an attach. The owner may have to commit a registration first.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for one connection to the owner. Behind a firewall that drops packets, a tunnel is the faster way.
const OWNER_CONNECT: Duration = Duration::from_secs(2);
/// Time for all of the owner's addresses together.
const OWNER_TOTAL: Duration = Duration::from_secs(8);
/// Time to resolve the addresses of the likely owner. A redirect is faster than a name server that does not answer.
const HINT_LOOKUP: Duration = Duration::from_millis(250);
/// Redirects that one attempt follows. The owner may change meanwhile, but not this often.
const MAX_REDIRECTS: u32 = 4;
/// Time for a session that has ended to say why.
const LAST_WORDS: Duration = Duration::from_secs(3);

/// What the worker says of itself when it attaches.
pub(crate) struct Introduction {
    pub(crate) name: String,
    /// Names this start of the worker.
    pub(crate) boot: RequestId,
    pub(crate) labels: Labels,
    pub(crate) ephemeral: bool,
    pub(crate) release: String,
    pub(crate) runtimes: tokio::sync::watch::Receiver<Vec<String>>,
    /// Where control nodes can dial it.
    pub(crate) addresses: Vec<ClusterUri>,
}

/// Which owner is looked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wanted {
    /// The present one, or its successor.
    Owner,
    /// Its successor only, since the present one is cut off.
    Successor,
}

/// Finds the owner.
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
    /// Finds the owner through the configured URIs. Those of their endpoints that lead to `likely` come first; no other address is
    /// dialled for it. A dead owner costs a refusal, or the race's delay.
    pub(super) async fn connect(&self, wanted: Wanted, likely: Option<&Likely>) -> Result<Attached, ConnectError> {
        if self.uris.is_empty() {
            let text = "cluster.discovery is empty; this worker waits for a control node to dial it (`longshore node connect URI` there)";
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
        let none = "the cluster's URIs lead to no endpoint";
        self.attach_through(endpoints, &self.dial, wanted).await.map_err(|errors| ConnectError::all(errors, none))
    }

    /// Goes where a control node has sent this worker, and tries the configured URIs when nobody answers there. Any control node
    /// may answer; it names the owner.
    pub(super) async fn follow(&self, redirect: &Redirect, wanted: Wanted) -> Result<Attached, ConnectError> {
        let (endpoints, mut errors) = self.safe_endpoints(&redirect.addresses, redirect.carrier).await;
        match self.attach_through(endpoints, &self.short_dial(), wanted).await {
            Ok(attached) => return Ok(attached),
            Err(more) => errors.extend(more),
        }
        let error = ConnectError::all(errors, "this worker may not use any address that the cluster has sent it to");
        if error.retry_after.is_some() {
            return Err(error);
        }
        let reason = error.message;
        tracing::info!(reason, "the other control nodes cannot be reached; trying the configured addresses");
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

    /// Attaches to a new owner while the present connection stays.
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
                    return Err(ConnectError::wait(format!("the cluster asks to wait: {reason}"), Some(wait)));
                }
            }
        }
    }

    /// Attaches again over the same session whenever the runtimes change: only an attach tells them. If they have changed since
    /// the worker's start it does so at once, because the change may have crossed the first attach.
    pub(super) async fn announce_runtimes(self: Arc<Self>, session: Session) {
        let mut runtimes = self.introduction.runtimes.clone();
        while runtimes.changed().await.is_ok() {
            let reply =
                session.request(class::ATTACH, encode(&self.attach_request(Wanted::Owner)), ATTACH_TIMEOUT).await;
            if reply.is_ok_and(|reply| matches!(decode(&reply), Ok(AttachReply::Accepted(_)))) {
                // The report in the attach may have replaced a newer one.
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
        let (session, attach) = (&connection.session, self.attach_request(wanted));
        match session.request(class::ATTACH, encode(&attach), ATTACH_TIMEOUT).await {
            Ok(reply) => decode(&reply).map_err(ConnectError::new),
            Err(failure) if session.is_closed() => match timeout(LAST_WORDS, session.closed()).await {
                Ok(ending) => Err(ConnectError::lost(ending, connection.carrier())),
                Err(_) => Err(ConnectError::new(failure)),
            },
            Err(failure) => Err(ConnectError::new(failure)),
        }
    }

    /// Notes the owner's epoch before it is obeyed. An owner that was replaced is refused.
    async fn accept(&self, connection: Connection, accepted: Accepted) -> Result<Attached, ConnectError> {
        let cluster_id = connection.session.peer().cluster_id;
        self.fence.accept(accepted.epoch, accepted.short_id, cluster_id).await.map_err(ConnectError::new)?;
        if let Some(id) = cluster_id {
            // Set once. From now on the handshake refuses another cluster with the same name.
            let _ = self.identity.cluster_id.set(id);
        }
        self.index.note(accepted.index);
        Ok(Attached { connection, accepted, successor: watch::Sender::default() })
    }

    /// Dials the owner. If that fails, opens a tunnel to it through the control node at the other end of `present`.
    async fn reach(&self, owner: &Owner, present: &Session) -> Result<Connection, ConnectError> {
        let dialled = timeout(OWNER_TOTAL, self.dial_owner(owner, present.peer().carrier)).await;
        let why = match dialled {
            Ok(Ok(connection)) => {
                tracing::info!(owner = owner.name, "redirected to another control node");
                return Ok(connection);
            }
            Ok(Err(error)) => error.message,
            Err(_) => format!("its addresses did not answer within {} s", OWNER_TOTAL.as_secs()),
        };
        tracing::info!(owner = owner.name, reason = why, "the owner cannot be dialled; asking for a tunnel");
        self.tunnel(owner, present).await.map_err(|error| {
            let message = format!("owner {}: {why}; and no tunnel: {}", owner.name, error.message);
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
                Ok(_) => errors.push(ConnectError::new(format!("{endpoint}: another node answers there"))),
                Err(error) => errors.push(error),
            }
        }
        Err(ConnectError::all(errors, "it has no address that this worker may use"))
    }

    async fn tunnel(&self, owner: &Owner, carrier: &Session) -> Result<Connection, ConnectError> {
        let opened = carrier.open(class::TUNNEL, encode(&owner.node)).await;
        let stream = opened.map_err(ConnectError::new)?;
        let connection = self.handshake(Link::tunnel(stream)).await?;
        if connection.session.peer().node != owner.node {
            return Err(ConnectError::new("the tunnel leads to another node"));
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

    /// Authenticates both sides, and begins a session.
    pub(super) async fn handshake(&self, link: Link) -> Result<Connection, ConnectError> {
        let (number, keyring) = self.secrets.current();
        keyring.refresh().await;
        let (secret, mut identity) = (UsedSecret { number, fingerprint: keyring.fingerprint() }, self.identity.clone());
        identity.ticket = self.secrets.tickets.get(secret.fingerprint);
        let proven = client_handshake(link, &identity, &keyring).await;
        let proven = proven.map_err(|error| self.not_proven(number, &error))?;
        self.secrets.accepted();
        let (sender, directions) = watch::channel(Directions::Stay);
        let service = ControlService { dispatch: Arc::clone(&self.dispatch), directions: sender, secret };
        let session = Session::start(proven, self.session.clone(), Arc::new(service));
        Ok(Connection { session, tunnel: None, directions })
    }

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

    /// Dialling that gives up early.
    fn short_dial(&self) -> DialOptions {
        DialOptions { connect_timeout: OWNER_CONNECT.min(self.dial.connect_timeout), ..self.dial.clone() }
    }

    /// The endpoints of addresses that the cluster names, as far as this worker may dial them; and the errors of the others.
    async fn safe_endpoints(&self, addresses: &[ClusterUri], present: Carrier) -> (Vec<Endpoint>, Vec<ConnectError>) {
        let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
        for uri in addresses {
            match self.discovery.resolve(uri).await {
                Ok(found) => endpoints.extend(found.endpoints.into_iter().filter_map(|one| as_safe_as(present, one))),
                Err(error) => errors.push(ConnectError::new(error)),
            }
        }
        // A worker that uses QUIC keeps to it where it can.
        endpoints.sort_by_key(|endpoint| endpoint.transport != Transport::Quic);
        (endpoints, errors)
    }
}

/// An endpoint that the cluster names, if it is as safe as the present session. A worker that uses TLS never follows a redirect
/// to plaintext, nor gives up checking certificates. QUIC is used only by workers that use it already.
fn as_safe_as(present: Carrier, endpoint: Endpoint) -> Option<Endpoint> {
    let encrypted = matches!(present, Carrier::Tls | Carrier::Wss | Carrier::Quic);
    let tls_verify = endpoint.tls_verify.filter(|verify| *verify != TlsVerify::Binding);
    let uses_quic = endpoint.transport != Transport::Quic || present == Carrier::Quic;
    (uses_quic && (endpoint.transport.is_encrypted() || !encrypted)).then_some(Endpoint { tls_verify, ..endpoint })
}

/// Whether both lead to one listener, perhaps under different names.
fn is_same_listener(one: &Endpoint, other: &Endpoint) -> bool {
    (one.transport, one.address) == (other.transport, other.address) && (!one.is_unresolved() || one.host == other.host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirect_never_leads_to_a_less_safe_transport() {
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
        let verify = |given| as_safe_as(Carrier::Tls, endpoint("tls", given)).unwrap().tls_verify;
        assert_eq!(verify(Some(TlsVerify::Binding)), None);
        assert_eq!(verify(Some(TlsVerify::Ca)), Some(TlsVerify::Ca));
    }
}
