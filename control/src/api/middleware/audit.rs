//! Runs each write handler on behalf of its caller, for the audit history.
//!
//! A write that succeeds without an audit record gets a generic one, so that no route can be left unaudited.

use super::access::CallerName;
use crate::consensus::Group;
use crate::consensus::audit::with_actor;
use axum::response::Response;
use longshore_http::{BufferedRequest, Endpoint, RelayedBy};
use longshore_state::NewEvent;

/// Runs the handler, and attributes its writes to the caller. Records a generic audit event if it recorded none.
pub(crate) async fn run_audited(group: &Group, endpoint: &Endpoint, received: BufferedRequest) -> Response {
    let method = endpoint.spec.method;
    let request = &received.request;
    let caller = if method.is_safe() { None } else { request.extensions().get().cloned() };
    let Some(CallerName(caller)) = caller else { return endpoint.run(received).await };
    let (uri, relayed_by) = (request.uri().clone(), request.extensions().get().cloned());
    let (response, is_audited) = with_actor(caller.clone(), std::pin::pin!(endpoint.run(received))).await;
    // The handler's own record does not name the worker.
    if (!is_audited || relayed_by.is_some()) && response.status().is_success() {
        let via = relayed_by.map(|RelayedBy(worker)| format!(" through worker '{worker}'")).unwrap_or_default();
        let event = NewEvent::action("api.request", format!("called {method} {}{via}", uri.path()));
        group.record(&caller, event.with("method", method.as_str()).with("path", uri.path()));
    }
    response
}
