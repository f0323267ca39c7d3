//! `/v1/nodes/N/streams`: upgrades the HTTP connection to a session that carries byte streams to one worker.
//! `longshore forward` and `longshore file fetch` use it.

use crate::api::middleware::access::{CallerName, CallerToken, access_revoked};
use crate::api::middleware::site::Site;
use crate::api::views::targets::find_worker;
use crate::api::{Api, Routes};
use crate::sessions::WorkerStreams;
use axum::body::Body;
use axum::extract::Request;
use longshore_api::{Raw, nodes};
use longshore_http::{ClientConnection, Input, Problem, Reply, upgrade};
use longshore_wire::client::UPGRADE_PROTOCOL;

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(nodes::STREAMS, open)
}

/// Upgrades the connection to a stream session with one worker, which lasts while the caller has access.
async fn open(api: Api, input: Input<1>) -> Result<Reply<Raw>, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let token = input.extension::<CallerToken>();
    let connection = input.extension::<ClientConnection>();
    let Input { path: [node], parts, .. } = input;
    let mut request = Request::from_parts(*parts, Body::empty());
    let state = site.view(api.read_best_effort().await);
    let node = find_worker(&state, &node)?;
    let worker = node.id;
    let name = node.name.clone();
    let router = api.router.clone();
    let lifecycle = api.lifecycle.clone();
    let streams = WorkerStreams {
        worker,
        worker_name: name,
        caller,
        router,
        lifecycle,
        group: api.group.clone(),
        allows_files: !token.is_forward_only,
        audited_ports: Default::default(),
    };
    let (response, upgrading) = upgrade(&mut request, &connection, UPGRADE_PROTOCOL)?;
    let options = api.dialer.acceptor.session_options.clone();
    let revoked = access_revoked(api.group.clone(), token, site, worker);
    api.lifecycle.spawn_task(async move {
        // The session counts against the API's connection limit until it closes.
        let _connection = connection;
        match upgrading.await {
            Ok(io) => streams.serve(io, options, revoked).await,
            Err(error) => tracing::debug!(%error, "client disconnected before the upgrade completed"),
        }
    });
    Ok(Reply::stream(response))
}
