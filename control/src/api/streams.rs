//! `/v1/nodes/N/streams`: the connection leaves HTTP, and becomes a session for streams to one worker. `longshore forward` and
//! `longshore file fetch` use it.

use super::access::{CallerName, ShownToken};
use super::requests::worker_of;
use super::{Answer, Api};
use crate::sessions::WorkerStreams;
use axum::extract::{Extension, Path, Request};
use longshore_http::{Caller, upgrade};
use longshore_wire::client::UPGRADE;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes.untyped("POST /v1/nodes/{node}/streams", longshore_api::Access::Admin, open)
}

pub(super) async fn open(
    api: Api,
    Extension(CallerName(caller)): Extension<CallerName>,
    Extension(token): Extension<ShownToken>,
    Extension(connection): Extension<Caller>,
    Path(node): Path<String>,
    mut request: Request,
) -> Answer {
    let state = api.read_newest().await;
    let node = worker_of(&state, &node)?;
    let (worker, name) = (node.id, node.name.clone());
    let (router, lifecycle) = (api.router.clone(), api.lifecycle.clone());
    let streams = WorkerStreams { worker, name, caller, router, lifecycle };
    let (response, upgrading) = upgrade(&mut request, &connection, UPGRADE)?;
    let (options, ended) = (api.dialler.acceptor.session.clone(), token.ended(api.group.clone()));
    api.lifecycle.spawn_work(async move {
        // It counts as a connection of the API until it ends.
        let _connection = connection;
        match upgrading.await {
            Ok(io) => streams.serve(io, options, ended).await,
            Err(error) => tracing::debug!(%error, "a caller has gone before its session began"),
        }
    });
    Ok(response)
}
