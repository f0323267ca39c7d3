//! `/livez` and `/readyz`: for probes. They ask no other node, so they always answer.

use super::{Answer, Api};
use axum::extract::Query;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use longshore_http::Problem;
use longshore_wire::{Code, Failure};
use serde::Deserialize;

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes.untyped("GET /livez", longshore_api::Access::Public, live).untyped(
        "GET /readyz",
        longshore_api::Access::Public,
        ready,
    )
}

/// This node runs. Nothing else is checked: a restart helps neither without a majority nor with a full disk.
pub(super) async fn live() -> &'static str {
    "ok\n"
}

/// Query of `/readyz`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ReadyQuery {
    verbose: Option<String>,
}

/// This node can serve requests.
pub(super) async fn ready(api: Api, Query(query): Query<ReadyQuery>) -> Answer {
    let verbose = query.verbose.is_some_and(|value| !["false", "0"].contains(&value.as_str()));
    let stopping = || Failure::new(Code::Unavailable, "this control node is stopping");
    let running = if api.lifecycle.stop_token().is_cancelled() { Err(stopping()) } else { Ok(()) };
    let checks: Vec<_> = [("running", running)].into_iter().chain(api.group.readiness()).collect();
    let failed: Vec<_> = checks.iter().filter_map(|(name, result)| Some((name, result.as_ref().err()?))).collect();
    let why =
        failed.iter().map(|(name, failure)| format!("{name}: {}", failure.message)).collect::<Vec<_>>().join("; ");
    let problem = failed.first().map(|(_, failure)| Problem::from(Failure::new(failure.code, why)));
    if !verbose {
        return problem.map_or_else(|| Ok("ok\n".into_response()), Err);
    }
    let mut text = String::new();
    for (name, result) in &checks {
        match result {
            Ok(()) => text.push_str(&format!("[+] {name}: ok\n")),
            Err(failure) => text.push_str(&format!("[-] {name}: {}\n", failure.message)),
        }
    }
    text.push_str(if problem.is_some() { "not ready\n" } else { "ready\n" });
    Ok((problem.map_or(StatusCode::OK, |problem| problem.status()), text).into_response())
}
