//! `/v1/map`: upgrades the HTTP connection to a map, which hands many requests to workers with free slots.

use super::DEFAULT_REQUEST_NAME;
use crate::api::Api;
use crate::api::middleware::access::{CallerName, CallerToken};
use crate::api::middleware::site::Site;
use crate::api::views::read::parse_selector;
use crate::api::views::targets::{find_worker, parse_timeout, parse_uncapped_timeout};
use crate::workers::{Map, MapRequest, record_app_request};
use axum::body::Body;
use axum::extract::Request;
use longshore_api::Raw;
use longshore_api::requests::{MapQuery, Timeout};
use longshore_http::{ClientConnection, Input, Problem, Reply, upgrade};
use longshore_state::State;
use longshore_wire::level::SAFE_DEFAULTS;
use longshore_wire::map::UPGRADE_PROTOCOL;

pub(super) async fn open(api: Api, input: Input<0, MapQuery>) -> Result<Reply<Raw>, Problem> {
    let CallerName(caller) = input.extension();
    let site = input.extension::<Site>();
    let revoked = input.extension::<CallerToken>().invalidated(api.group.clone());
    let connection = input.extension::<ClientConnection>();
    let state = site.view(api.read_best_effort().await);
    if state.level() < SAFE_DEFAULTS {
        let message = format!("handing out jobs needs feature level {SAFE_DEFAULTS}; see `longshore cluster level`");
        return Err(Problem::unsupported(message));
    }
    let request = parse_query(&state, input.query)?;
    let workers = Vec::from_iter(request.pool(&state)?.workers.into_keys());
    let (response, upgrading) =
        upgrade(&mut Request::from_parts(*input.parts, Body::empty()), &connection, UPGRADE_PROTOCOL)?;
    record_app_request(&api.group, &caller, (&request.app, &request.name), &workers);
    let view = Box::new(move |state| site.view(state));
    let map = Map { group: api.group.clone(), router: api.router.clone(), request, view };
    api.lifecycle.spawn_task(async move {
        // The map counts against the API's connection limit until it ends.
        let _connection = connection;
        match upgrading.await {
            Ok(io) => map.serve(io, revoked).await,
            Err(error) => tracing::debug!(%error, "client disconnected before the upgrade completed"),
        }
    });
    Ok(Reply::stream(response))
}

fn parse_query(state: &State, query: MapQuery) -> Result<MapRequest, Problem> {
    let MapQuery { request, selector, node, task, key, timeout, wait } = query;
    if [&selector, &node, &task, &key].into_iter().flatten().count() > 1 {
        return Err(Problem::invalid("send only one of where, node, task and key"));
    }
    let (app, name) = request.split_once('/').unwrap_or((&request, DEFAULT_REQUEST_NAME));
    Ok(MapRequest {
        app: app.to_owned(),
        name: name.to_owned(),
        selector: selector.map(|text| parse_selector(&text)).transpose()?,
        node: node.map(|node| find_worker(state, &node)).transpose()?.map(|node| node.id),
        task: task.map(|task| state.nodes().resolve_task(&task)).transpose()?,
        key,
        timeout: timeout.as_deref().map(parse_uncapped_timeout).transpose()?,
        max_wait: wait.map(|text| parse_timeout(Some(Timeout::Text(text)))).transpose()?,
    })
}
