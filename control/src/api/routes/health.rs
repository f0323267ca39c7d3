//! `/livez` and `/readyz`: health probes. They do not contact other nodes, so they always respond.

use crate::api::{Api, Routes};
use axum::http::StatusCode;
use longshore_api::Raw;
use longshore_api::health::{self, ReadyQuery};
use longshore_http::{Input, Problem, Reply};
use longshore_wire::{Code, Failure};

pub(super) fn routes(routes: Routes) -> Routes {
    routes.add(health::LIVE, live).add(health::READY, ready)
}

/// Liveness probe. It checks nothing, because a restart would not fix a lost quorum or a full disk.
async fn live(_: Api, _: Input<0>) -> Result<Reply<Raw>, Problem> {
    Ok(Reply::stream("ok\n"))
}

/// Readiness probe: succeeds if this node can serve requests.
async fn ready(api: Api, Input { query, .. }: Input<0, ReadyQuery>) -> Result<Reply<Raw>, Problem> {
    let verbose = query.verbose.is_some_and(|value| !["false", "0"].contains(&value.as_str()));
    let stopping = || Failure::new(Code::Unavailable, "this control node is stopping");
    let running = if api.lifecycle.stop_token().is_cancelled() { Err(stopping()) } else { Ok(()) };
    let checks: Vec<_> = [("running", running)].into_iter().chain(api.group.readiness()).collect();
    let failed: Vec<_> = checks.iter().filter_map(|(name, result)| Some((name, result.as_ref().err()?))).collect();
    let message =
        failed.iter().map(|(name, failure)| format!("{name}: {}", failure.message)).collect::<Vec<_>>().join("; ");
    let problem = failed.first().map(|(_, failure)| Problem::from(Failure::new(failure.code, message)));
    if !verbose {
        return problem.map_or_else(|| Ok(Reply::stream("ok\n")), Err);
    }
    let mut text = String::new();
    for (name, result) in &checks {
        match result {
            Ok(()) => text.push_str(&format!("[+] {name}: ok\n")),
            Err(failure) => text.push_str(&format!("[-] {name}: {}\n", failure.message)),
        }
    }
    text.push_str(if problem.is_some() { "not ready\n" } else { "ready\n" });
    Ok(Reply::stream((problem.map_or(StatusCode::OK, |problem| problem.status()), text)))
}
