//! Upgrades an HTTP connection to a session in which each stream is a connection to one service. `longshore forward
//! --service` uses it.

use super::not_found;
use crate::api::middleware::access::{CallerName, CallerToken, left_site};
use crate::api::middleware::site::Site;
use crate::api::views::targets::find_worker;
use crate::api::{Api, Context};
use crate::consensus::audit::mark_audited;
use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use longshore_api::Raw;
use longshore_api::services::ServiceStreamsQuery;
use longshore_http::{ClientConnection, Input, Problem, Reply, upgrade};
use longshore_state::NewEvent;
use longshore_transport::{AuthenticatedLink, Head, RejectAll, Session, SessionHandler, Stream, splice};
use longshore_wire::client::UPGRADE_PROTOCOL;
use longshore_wire::service::full_name;
use longshore_wire::{NodeId, Role, class};
use std::sync::Arc;
use ulid::Ulid;

/// Handles the streams of one session. The HTTP request fixes the target, so that the audit record covers them all.
#[derive(Debug, Clone)]
struct ServiceStreams {
    api: Arc<Context>,
    /// The caller's identity, for audit records.
    caller: String,
    site: Site,
    service: String,
    /// The only worker whose providers may be chosen.
    worker: Option<NodeId>,
}

/// Upgrades the connection. The session lasts while the caller's token is valid.
pub(super) async fn open(api: Api, input: Input<2, ServiceStreamsQuery>) -> Result<Reply<Raw>, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let token = input.extension::<CallerToken>();
    let connection = input.extension::<ClientConnection>();
    let Input { path: [app, name], query, parts, .. } = input;
    let service = full_name(&app, &name);
    let state = site.view(api.read_best_effort().await);
    if state.service_rights(&service).is_none() && state.service_providers(&service).is_empty() {
        return Err(not_found(&service).into());
    }
    let worker = query.node.map(|node| find_worker(&state, &node).map(|worker| worker.id)).transpose()?;
    let (response, upgrading) =
        upgrade(&mut Request::from_parts(*parts, Body::empty()), &connection, UPGRADE_PROTOCOL)?;
    let streams = ServiceStreams { api: Arc::clone(&api), caller, site, service, worker };
    streams.record_audit_event();
    let options = api.dialer.acceptor.session_options.clone();
    let revoked = token.invalidated(api.group.clone());
    api.lifecycle.spawn_task(async move {
        // The session counts against the API's connection limit until it closes.
        let _connection = connection;
        let io = match upgrading.await {
            Ok(io) => io,
            Err(error) => return tracing::debug!(%error, "client disconnected before the upgrade completed"),
        };
        let link = AuthenticatedLink::over_http(io, NodeId::from(Ulid::generate()), Role::Client);
        let session = Session::start(link, options, Arc::new(streams));
        tokio::select! {
            _ = session.closed() => {}
            failure = revoked => session.close(failure),
        }
    });
    Ok(Reply::stream(response))
}

impl ServiceStreams {
    fn record_audit_event(&self) {
        let event = NewEvent::action("forward", format!("requested a connection to the service {}", self.service));
        let event = event.with("service", self.service.as_str());
        match self.worker {
            Some(worker) => self.api.group.record_request(&self.caller, &event, &[worker]),
            None => {
                mark_audited();
                self.api.group.record(&self.caller, event.with("outcome", "requested"));
            }
        }
    }

    /// Connects a stream to a provider, until either end closes it or the provider leaves the caller's site.
    async fn relay(self, stream: Stream) {
        let Self { api, caller, site, service, worker } = self;
        api.group.audit().queue.wait_until_saved().await;
        let connected = api.services.connect_operator(caller.clone(), &service, worker, site.selector()).await;
        let (provider, to_provider) = match connected {
            Ok(connected) => connected,
            Err(failure) => return stream.reset(failure),
        };
        let worker = api.group.state().nodes().node_name(provider);
        tracing::info!(target: "longshore::audit", who = caller, worker, service, "audit: a connection to a service");
        // Dropping the streams resets both ends.
        tokio::select! {
            () = splice(stream, to_provider) => {}
            _ = left_site(&api.group, &site, provider), if site.selector().is_some() => {}
        }
    }
}

impl SessionHandler for ServiceStreams {
    fn open(&self, session: &Session, head: Head<'_>, body: Bytes, stream: Stream) {
        if head.class == class::SERVICE {
            self.api.lifecycle.spawn_task(self.clone().relay(stream));
        } else {
            RejectAll.open(session, head, body, stream);
        }
    }
}
