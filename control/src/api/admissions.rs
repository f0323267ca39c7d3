//! `/v1/admissions`: workers that wait to be let in again.

use super::read::{Freshness, json};
use super::{Answer, Api, Context};
use axum::extract::Query;
use axum::response::IntoResponse as _;
use bytes::Bytes;
use longshore_http::Problem;
use longshore_state::{Admission, AdmissionCommand, AdmissionStatus, Command, MAX_NODES, TicketKey};
use longshore_wire::kv::Consistency;
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/admissions", longshore_api::Access::Read, list)
        .untyped("POST /v1/admissions", longshore_api::Access::Admin, admit)
        .untyped("POST /v1/admissions/key", longshore_api::Access::Admin, rekey)
}

/// Body of an admission.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Admit {
    #[serde(default)]
    nodes: Vec<String>,
    #[serde(default)]
    all: bool,
}

pub(super) async fn list(api: Api, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let listed = state.admissions().filter(|each| each.status != AdmissionStatus::Removed);
    Ok(axum::Json(listed.map(describe).collect::<Vec<_>>()).into_response())
}

pub(super) async fn admit(api: Api, body: Bytes) -> Answer {
    let Admit { nodes, all } = json(&body)?;
    if all != nodes.is_empty() {
        return Err(Problem::invalid("give either `nodes` or `all`"));
    }
    let state = api.read(Consistency::Linearizable).await?;
    let mut chosen = nodes.iter().map(|node| state.find_admission(node)).collect::<Result<Vec<_>, _>>()?;
    chosen.extend(state.admissions().filter(|each| all && each.is_waiting()));
    // Lost rotations are repeated in their original order.
    chosen.sort_by_key(|each| (each.ticket.secret.created_ms, each.node));
    chosen.dedup_by_key(|each| each.node);
    let (mut admitted, mut refused) = (Vec::new(), Vec::new());
    for chunk in chosen.chunks(MAX_NODES) {
        let commands = chunk.iter().map(|each| Command::Admission(AdmissionCommand::Admit(each.node)));
        for (each, outcome) in chunk.iter().zip(api.group.propose(commands.collect()).await?) {
            let (id, name) = (each.node, &each.ticket.name);
            match outcome {
                Ok(_) => admitted.push(json!({"id": id, "name": name})),
                Err(failure) => refused.push(json!({"id": id, "name": name, "reason": failure.message})),
            }
        }
    }
    Ok(axum::Json(json!({"admitted": admitted, "refused": refused})).into_response())
}

/// `DELETE /v1/nodes/N` for a worker that has no record.
pub(super) async fn remove(api: &Context, worker: &Admission) -> Answer {
    api.group.propose_one(Command::Admission(AdmissionCommand::Remove(worker.node))).await?;
    let answer = json!({"id": worker.node, "name": worker.ticket.name, "removed": true, "may_still_run": []});
    Ok(axum::Json(answer).into_response())
}

pub(super) async fn rekey(api: Api) -> Answer {
    api.group.propose_one(Command::Admission(AdmissionCommand::ReplaceKey(TicketKey(rand::random())))).await?;
    Ok(axum::Json(json!({"replaced": true})).into_response())
}

fn describe(admission: &Admission) -> Value {
    let (state, reason, address) = match &admission.status {
        AdmissionStatus::Waiting { removed: true, address } => ("waiting", Some("removed"), address.as_ref()),
        AdmissionStatus::Waiting { removed: false, address } => ("waiting", Some("unknown_secret"), address.as_ref()),
        AdmissionStatus::Admitted(_) => ("admitted", None, None),
        AdmissionStatus::Removed => ("removed", None, None),
    };
    json!({
        "id": admission.node,
        "name": admission.ticket.name,
        "credential": admission.ticket.secret.verifier.credential,
        "state": state,
        "reason": reason,
        "address": address,
        "since": admission.since_ms,
    })
}
