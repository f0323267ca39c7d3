//! Runs each handler in its caller's name. A write that succeeds without an audit record gets a generic one, so no route can miss it.

use super::access::CallerName;
use crate::consensus::Group;
use crate::consensus::audit::acting;
use axum::response::Response;
use longshore_http::{Endpoint, Received};
use longshore_state::NewEvent;

pub(super) async fn run(group: &Group, endpoint: &Endpoint, received: Received) -> Response {
    let (method, request) = (endpoint.spec.method, &received.request);
    let caller = request.extensions().get().filter(|_| !method.is_safe()).cloned();
    let Some(CallerName(who)) = caller else { return endpoint.run(received).await };
    let uri = request.uri().clone();
    let (response, is_audited) = acting(who.clone(), std::pin::pin!(endpoint.run(received))).await;
    if !is_audited && response.status().is_success() {
        let event = NewEvent::action("api.request", format!("called {method} {}", uri.path()));
        group.record(&who, event.with("method", method.as_str()).with("path", uri.path()));
    }
    response
}
