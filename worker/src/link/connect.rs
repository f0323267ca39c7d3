//! Dials control nodes, authenticates, and attaches to the one that owns this worker.
//!
//! A session that only carries a tunnel stays open as long as the tunnel does.

use super::connection::{Attached, Connection, Owner, OwnerDirective, Tunnel};
use super::dispatch::{ControlSessionHandler, Dispatcher};
use super::endpoints::{is_same_listener, without_downgrade};
use super::error::{ConnectError, OwnerHint, Redirect};
use super::known_controls::KnownControls;
use super::report::Reporter;
use super::secrets::{Secrets, SessionSecret};
use crate::fence::Fence;
use crate::log_index::LogIndex;
use crate::tasks::Offer;
use longshore_discovery::Discovery;
use longshore_transport::{
    Backoff, Carrier, DialAttempt, DialOptions, DialRace, HandshakeError, Identity, Link, Session, SessionOptions,
    client_handshake,
};
use longshore_wire::handshake::RejectCode;
use longshore_wire::worker::{Accepted, Attach, AttachReply};
use longshore_wire::{ClusterUri, Endpoint, Epoch, Labels, RequestId, Transport, class, decode, encode};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// Timeout for the response to an attach request. The control node may have to commit the worker's registration first.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one connection attempt to the control node that manages this worker. Behind a firewall that drops
/// packets, falling back to a tunnel is faster than waiting.
const OWNER_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Total timeout for dialing all addresses of the control node that manages this worker.
const OWNER_DIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for resolving the addresses of the likely owner. A redirect is faster than waiting for an unresponsive name
/// server.
const HINT_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// The maximum number of redirects in one attach attempt. The owner may change during an attempt, but not this often.
const MAX_REDIRECTS: u32 = 4;
/// How long to wait for a closing session to report its close reason.
const CLOSE_REASON_TIMEOUT: Duration = Duration::from_secs(3);

/// The worker's metadata, sent in every attach request.
pub(crate) struct AttachInfo {
    pub(crate) name: String,
    /// Identifies this worker process; changes on every restart.
    pub(crate) boot_id: RequestId,
    pub(crate) labels: Labels,
    /// Whether the cluster removes this worker automatically some time after it has disconnected.
    pub(crate) ephemeral: bool,
    /// The release version of the worker's binary.
    pub(crate) release: String,
    /// The task runtimes that the worker offers, such as `exec` or `docker`.
    pub(crate) runtimes: tokio::sync::watch::Receiver<Offer>,
    /// The addresses at which control nodes can dial this worker.
    pub(crate) addresses: Vec<ClusterUri>,
}

/// Which control nodes the worker accepts as its owner when it attaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttachTarget {
    /// The current owner or its successor.
    AnyOwner,
    /// Only a successor, because the current owner is cut off.
    SuccessorOnly,
}

/// Finds the control node that owns this worker, and attaches to it.
pub(crate) struct Connector {
    pub(crate) identity: Identity,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) discovery: Discovery,
    /// The configured cluster URIs, through which control nodes are discovered.
    pub(crate) uris: Vec<ClusterUri>,
    pub(crate) known_controls: KnownControls,
    pub(crate) dial_options: DialOptions,
    pub(crate) session_options: SessionOptions,
    /// Persists the highest ownership epoch, so that a former owner of this worker is rejected.
    pub(crate) fence: Arc<Fence>,
    pub(crate) attach_info: AttachInfo,
    /// Builds the status reports that the worker sends to its owner.
    pub(crate) reporter: Reporter,
    pub(crate) dispatcher: Arc<Dispatcher>,
    /// The latest Raft log index that the cluster has reported.
    pub(crate) log_index: LogIndex,
}

impl Connector {
    /// Finds the owner through the configured URIs, or else the known control nodes. Endpoints that match the hint are
    /// dialed first. If the hinted owner is down, the cost is one refused connection or the dial race's stagger delay.
    pub(super) async fn connect(
        &self,
        target: AttachTarget,
        owner_hint: Option<&OwnerHint>,
    ) -> Result<Attached, ConnectError> {
        if self.uris.is_empty() {
            let message = "cluster.discovery is empty; waiting for a control node to dial this worker (run `longshore node connect URI` on a control node)";
            return Err(ConnectError::new(message));
        }
        if self.known_controls.requires_encryption().await {
            self.discovery.require_encryption();
        }
        let hinted = async {
            let Redirect { addresses, carrier } = &owner_hint?.successor;
            Some(timeout(HINT_LOOKUP_TIMEOUT, self.safe_endpoints(addresses, *carrier)).await.ok()?.0)
        };
        let (resolution, hinted) = tokio::join!(self.discovery.resolve_all(&self.uris), hinted);
        let (mut endpoints, mut errors) = match resolution {
            Ok(resolution) => (resolution.endpoints, Vec::new()),
            Err(error) => (Vec::new(), vec![ConnectError::new(error)]),
        };
        endpoints.sort_by_key(|endpoint| {
            let is_last_owner = owner_hint.is_some_and(|owner_hint| owner_hint.last_owner == Some(endpoint.address));
            (!is_last_owner, !hinted.iter().flatten().any(|hint| is_same_listener(hint, endpoint)))
        });
        match self.attach_through_configured(endpoints.clone(), target).await {
            Ok(attached) => return Ok(attached),
            Err(attach_errors) => errors.extend(attach_errors),
        }
        let has_answer = errors.iter().any(|error| error.is_final || error.retry_after.is_some());
        if !has_answer {
            let Redirect { addresses, carrier } = self.known_controls.get().await;
            let (mut known, _) = self.safe_endpoints(&addresses, carrier).await;
            known.retain(|endpoint| !endpoints.iter().any(|tried| is_same_listener(tried, endpoint)));
            match self.attach_through(known, &self.dial_options, target).await {
                Ok(attached) => return Ok(attached),
                Err(attach_errors) => errors.extend(attach_errors),
            }
        }
        Err(ConnectError::combine(errors, "the configured cluster URIs did not resolve to any endpoint"))
    }

    /// Finds the owner through these URIs, without any fallback.
    pub(super) async fn connect_only_through(&self, uris: &[ClusterUri]) -> Result<Attached, ConnectError> {
        let endpoints = self.discovery.resolve_all(uris).await.map_err(ConnectError::new)?.endpoints;
        let attached = self.attach_through_configured(endpoints, AttachTarget::AnyOwner).await;
        attached.map_err(|errors| ConnectError::combine(errors, "the new cluster URIs did not resolve to any endpoint"))
    }

    /// Returns a future that stores the addresses of the control nodes. One that joins during the session is learned
    /// when it becomes the owner's successor.
    pub(super) fn remember_controls(self: Arc<Self>, attached: &Attached) -> impl Future<Output = ()> + use<> {
        let (controls, carrier) = (attached.accepted.controls.clone(), attached.connection.carrier());
        let mut successor = attached.successor.subscribe();
        async move {
            loop {
                let next = successor.borrow_and_update().clone();
                self.known_controls.set(controls.iter().chain(&next), carrier).await;
                if successor.changed().await.is_err() {
                    return;
                }
            }
        }
    }

    /// Dials the addresses of a redirect, and falls back to the configured URIs if none responds. Any control node will
    /// do, because it redirects to the owner.
    pub(super) async fn follow_redirect(
        &self,
        redirect: &Redirect,
        target: AttachTarget,
    ) -> Result<Attached, ConnectError> {
        let (endpoints, mut errors) = self.safe_endpoints(&redirect.addresses, redirect.carrier).await;
        match self.attach_through(endpoints, &self.fail_fast_dial_options(), target).await {
            Ok(attached) => return Ok(attached),
            Err(attach_errors) => errors.extend(attach_errors),
        }
        let error = ConnectError::combine(errors, "cannot follow the redirect: it contains no usable address");
        if error.retry_after.is_some() {
            return Err(error);
        }
        let reason = error.message;
        tracing::info!(reason, "cannot reach the other control nodes; trying the configured addresses");
        self.connect(target, None).await
    }

    /// Tries the endpoints of the configured URIs. Once they have led to an encrypted session, DNS can no longer turn
    /// encryption off. A redirect from a zone that has only plaintext records does not count.
    async fn attach_through_configured(
        &self,
        endpoints: Vec<Endpoint>,
        target: AttachTarget,
    ) -> Result<Attached, Vec<ConnectError>> {
        let offers_encryption = endpoints.iter().any(|endpoint| endpoint.transport.is_encrypted());
        let attached = self.attach_through(endpoints, &self.dial_options, target).await?;
        if offers_encryption && !attached.connection.carrier().is_plaintext() {
            self.known_controls.require_encryption().await;
        }
        Ok(attached)
    }

    /// Tries endpoints until one leads to the owner.
    async fn attach_through(
        &self,
        endpoints: Vec<Endpoint>,
        dial_options: &DialOptions,
        target: AttachTarget,
    ) -> Result<Attached, Vec<ConnectError>> {
        let mut errors = Vec::new();
        self.dispatcher.tasks.uplink_addresses().record(endpoints.iter().map(|endpoint| endpoint.address.ip()));
        let mut race = DialRace::new(endpoints, dial_options);
        while let Some(dialed) = race.next().await {
            let attached = match self.handshake_dialed(dialed).await {
                Ok(connection) => self.attach(connection, target).await,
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
    pub(super) async fn move_to(&self, owner: &Owner, current: &Connection) -> Result<Attached, ConnectError> {
        self.attach(self.connect_to_owner(owner, current.direct_session()).await?, AttachTarget::AnyOwner).await
    }

    /// Attaches over a connection, and follows redirects until the owner accepts this worker.
    pub(super) async fn attach(
        &self,
        mut connection: Connection,
        target: AttachTarget,
    ) -> Result<Attached, ConnectError> {
        let mut redirects = 0;
        loop {
            // This is the proxy's address, if there is one.
            let remote = connection.direct_session().peer().remote;
            self.dispatcher.tasks.uplink_addresses().record(remote.map(|remote| remote.ip()));
            match self.send_attach(&connection, target).await? {
                AttachReply::Accepted(accepted) => return self.complete_attach(connection, accepted).await,
                AttachReply::Redirect { owner, name, addresses } if redirects < MAX_REDIRECTS => {
                    redirects += 1;
                    let owner = Owner { node: owner, name, addresses };
                    connection = self.connect_to_owner(&owner, connection.direct_session()).await?;
                }
                AttachReply::Redirect { name, .. } => {
                    let message = format!(
                        "cannot attach: redirected {redirects} times, last to {name}; ownership of this worker is changing"
                    );
                    return Err(ConnectError::new(message));
                }
                AttachReply::Wait { retry_after_ms, reason } => {
                    let retry_after = Duration::from_millis(retry_after_ms);
                    return Err(ConnectError::with_retry_after(
                        format!("the control node cannot accept this worker yet: {reason}"),
                        Some(retry_after),
                    ));
                }
            }
        }
    }

    /// Re-attaches over the same session whenever the available runtimes change, because only an attach carries them.
    /// If they have changed since the worker started, this re-attaches immediately: the change may have raced the first
    /// attach.
    pub(super) async fn announce_runtimes(self: Arc<Self>, session: Session) {
        let mut runtimes = self.attach_info.runtimes.clone();
        while runtimes.changed().await.is_ok() {
            let reply = session
                .request(class::ATTACH, encode(&self.attach_request(AttachTarget::AnyOwner)), ATTACH_TIMEOUT)
                .await;
            if reply.is_ok_and(|reply| matches!(decode(&reply), Ok(AttachReply::Accepted(_)))) {
                // The report inside the attach may have overwritten a newer one.
                let _ = self.reporter.send(&session).await;
            } else {
                tokio::time::sleep(ATTACH_TIMEOUT).await;
                runtimes.mark_changed();
            }
        }
    }

    /// Builds the request with which this worker attaches to its owner.
    fn attach_request(&self, target: AttachTarget) -> Attach {
        let Epoch(highest_epoch) = self.fence.state().epoch;
        let AttachInfo { name, boot_id: boot, labels, ephemeral, release, runtimes, addresses } = &self.attach_info;
        let Offer { runtimes, missing: missing_runtimes } = runtimes.borrow().clone();
        Attach {
            name: name.clone(),
            boot: *boot,
            labels: labels.clone(),
            platform: Labels::platform(),
            release: release.clone(),
            runtimes,
            missing_runtimes,
            epoch: Epoch(highest_epoch.saturating_add(u64::from(target == AttachTarget::SuccessorOnly))),
            published: addresses.clone(),
            ephemeral: *ephemeral,
            level: longshore_wire::level::CURRENT,
            report: self.reporter.build_report(),
        }
    }

    async fn send_attach(&self, connection: &Connection, target: AttachTarget) -> Result<AttachReply, ConnectError> {
        let session = &connection.session;
        let attach = self.attach_request(target);
        match session.request(class::ATTACH, encode(&attach), ATTACH_TIMEOUT).await {
            Ok(reply) => decode(&reply).map_err(ConnectError::new),
            Err(failure) if session.is_closed() => match timeout(CLOSE_REASON_TIMEOUT, session.closed()).await {
                Ok(close_info) => Err(ConnectError::session_lost(close_info, connection.carrier())),
                Err(_) => Err(ConnectError::new(failure)),
            },
            Err(failure) => Err(ConnectError::new(failure)),
        }
    }

    /// Persists the owner's epoch before any of its commands is executed. Rejects an owner that has been replaced.
    async fn complete_attach(&self, connection: Connection, accepted: Accepted) -> Result<Attached, ConnectError> {
        let cluster_id = connection.session.peer().cluster_id;
        self.fence.admit_with_ids(&accepted, cluster_id).await.map_err(ConnectError::new)?;
        if let Some(id) = cluster_id {
            // The id can be set only once. From now on, the handshake rejects a different cluster with the same name.
            let _ = self.identity.cluster_id.set(id);
        }
        self.log_index.record(accepted.index);
        Ok(Attached { connection, accepted, successor: watch::Sender::default() })
    }

    /// Dials the owner. If that fails, opens a tunnel to it through the control node at the other end of `current`.
    async fn connect_to_owner(&self, owner: &Owner, current: &Session) -> Result<Connection, ConnectError> {
        let dial_result = timeout(OWNER_DIAL_TIMEOUT, self.dial_owner(owner, current.peer().carrier)).await;
        let reason = match dial_result {
            Ok(Ok(connection)) => {
                tracing::info!(owner = owner.name, "redirected to another control node");
                return Ok(connection);
            }
            Ok(Err(error)) => error.message,
            Err(_) => format!("no address responded within {} s", OWNER_DIAL_TIMEOUT.as_secs()),
        };
        tracing::info!(owner = owner.name, reason = reason, "cannot dial the owner; requesting a tunnel");
        self.open_tunnel(owner, current).await.map_err(|error| {
            let message =
                format!("cannot reach owner {}: {reason}; the tunnel also failed: {}", owner.name, error.message);
            ConnectError { message, ..error }
        })
    }

    /// Dials the owner's addresses directly, skipping those that are less secure than the `current` transport.
    async fn dial_owner(&self, owner: &Owner, current: Carrier) -> Result<Connection, ConnectError> {
        let (endpoints, mut errors) = self.safe_endpoints(&owner.addresses, current).await;
        let mut race = DialRace::new(endpoints, &self.fail_fast_dial_options());
        while let Some(dialed) = race.next().await {
            let endpoint = dialed.endpoint.clone();
            match self.handshake_dialed(dialed).await {
                Ok(connection) if connection.session.peer().node == owner.node => return Ok(connection),
                Ok(_) => {
                    errors.push(ConnectError::new(format!("{endpoint}: a different node is listening at this address")))
                }
                Err(error) => errors.push(error),
            }
        }
        Err(ConnectError::combine(errors, "the control node that owns this worker has no usable address"))
    }

    /// Connects to the owner through a tunnel in the session with another control node.
    async fn open_tunnel(&self, owner: &Owner, outer_session: &Session) -> Result<Connection, ConnectError> {
        let stream = outer_session.open(class::TUNNEL, encode(&owner.node)).await.map_err(ConnectError::new)?;
        let connection = self.handshake(Link::tunnel(stream)).await?;
        if connection.session.peer().node != owner.node {
            return Err(ConnectError::new("the node at the other end of the tunnel is not this worker's owner"));
        }
        let tunnel = Tunnel { outer_session: outer_session.clone(), owner: owner.clone() };
        Ok(Connection { tunnel: Some(tunnel), ..connection })
    }

    /// Returns a direct connection that can replace a tunneled one, because the owner may have been only busy. Never
    /// returns if `current` is direct.
    pub(super) async fn bypass_tunnel(&self, current: &Connection, backoff: &mut Backoff) -> Connection {
        let Some(Tunnel { owner, .. }) = &current.tunnel else { return std::future::pending().await };
        loop {
            sleep(backoff.next()).await;
            if !current.is_in_use()
                && let Ok(Ok(direct)) = timeout(OWNER_DIAL_TIMEOUT, self.dial_owner(owner, current.carrier())).await
                && !current.is_in_use()
            {
                return direct;
            }
        }
    }

    /// Authenticates the connection that a dial attempt has opened, and starts a session on it.
    async fn handshake_dialed(&self, dialed: DialAttempt) -> Result<Connection, ConnectError> {
        let link = dialed.result.map_err(ConnectError::new)?;
        self.handshake(link).await.map_err(|error| {
            let message = format!("{}: {}", dialed.endpoint, error.message);
            ConnectError { message, ..error }
        })
    }

    /// Performs mutual authentication and starts a session.
    pub(super) async fn handshake(&self, link: Link) -> Result<Connection, ConnectError> {
        let (number, keyring) = self.secrets.current();
        keyring.refresh().await;
        let secret = SessionSecret { number, fingerprint: keyring.fingerprint() };
        let mut identity = self.identity.clone();
        identity.ticket = self.secrets.tickets.get(secret.fingerprint);
        let result = client_handshake(link, &identity, &keyring).await;
        let authenticated = result.map_err(|error| self.on_handshake_error(number, &error))?;
        self.secrets.on_accepted();
        let (sender, directive) = watch::channel(OwnerDirective::Stay);
        let (directory_sender, directory) = watch::channel(None);
        let dispatcher = Arc::clone(&self.dispatcher);
        let handler = ControlSessionHandler { dispatcher, directive: sender, directory: directory_sender, secret };
        let session = Session::start(authenticated, self.session_options.clone(), Arc::new(handler));
        Ok(Connection { session, tunnel: None, directive, directory })
    }

    /// Converts a handshake error. If the secret was rejected, switches to the next one and allows an immediate retry.
    fn on_handshake_error(&self, secret_number: u32, error: &HandshakeError) -> ConnectError {
        let has_other_secret = match error.code() {
            Some(RejectCode::Credential | RejectCode::Revoked | RejectCode::Role) => {
                self.secrets.on_rejected(secret_number)
            }
            Some(RejectCode::NotAdmitted) => self.secrets.on_not_admitted(secret_number),
            _ => false,
        };
        let connect_error = ConnectError::from_handshake(error);
        if has_other_secret {
            return ConnectError { retry_after: None, is_final: false, ..connect_error };
        }
        connect_error
    }

    /// Dial options with a short connect timeout.
    fn fail_fast_dial_options(&self) -> DialOptions {
        DialOptions {
            connect_timeout: OWNER_CONNECT_TIMEOUT.min(self.dial_options.connect_timeout),
            ..self.dial_options.clone()
        }
    }

    /// Resolves addresses received from the cluster. Returns the endpoints that this worker may dial, and any
    /// resolution errors.
    async fn safe_endpoints(&self, addresses: &[ClusterUri], current: Carrier) -> (Vec<Endpoint>, Vec<ConnectError>) {
        let (mut endpoints, mut errors) = (Vec::new(), Vec::new());
        for uri in addresses {
            match self.discovery.resolve(uri).await {
                Ok(resolution) => endpoints.extend(
                    resolution.endpoints.into_iter().filter_map(|endpoint| without_downgrade(current, endpoint)),
                ),
                Err(error) => errors.push(ConnectError::new(error)),
            }
        }
        // A worker that is already on QUIC prefers QUIC endpoints.
        endpoints.sort_by_key(|endpoint| endpoint.transport != Transport::Quic);
        (endpoints, errors)
    }
}
