//! `/v1/credentials`. Verifiers come in and never go out. Secrets never come this way.

use super::read::{Freshness, json};
use super::{Answer, Api};
use crate::sessions::{StillUsed, UsageReport, find_credential};
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use bytes::Bytes;
use longshore_http::Problem;
use longshore_state::{Command, Credential, Holder, State};
use longshore_wire::credential::Verifier;
use longshore_wire::kv::Consistency;
use longshore_wire::{Code, Failure, NodeId, Role};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/credentials", longshore_api::Access::Read, list)
        .untyped("POST /v1/credentials", longshore_api::Access::Admin, create)
        .untyped("GET /v1/credentials/{credential}", longshore_api::Access::Read, show)
        .untyped("POST /v1/credentials/{credential}/rotate", longshore_api::Access::Admin, rotate)
        .untyped("POST /v1/credentials/{credential}/finish", longshore_api::Access::Admin, finish)
        .untyped("POST /v1/credentials/{credential}/revoke", longshore_api::Access::Admin, revoke)
}

pub(super) async fn list(api: Api, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let report = api.credentials.everywhere(None).await;
    let all: Vec<Value> = state.credentials().map(|each| describe(&state, each, &report)).collect();
    Ok(axum::Json(all).into_response())
}

pub(super) async fn show(api: Api, Path(credential): Path<String>, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let credential = find_credential(&state, &credential)?;
    let report = api.credentials.everywhere(Some(&credential.name)).await;
    let mut shown = describe(&state, credential, &report);
    // Every handshake shows both. A new secret is derived with them.
    let derivation = credential.secrets.last().map(|secret| &secret.verifier);
    shown["salt"] = json!(derivation.map(|verifier| &verifier.salt));
    shown["iterations"] = json!(derivation.map(|verifier| verifier.iterations));
    let in_use = credential.secrets.iter().map(|secret| {
        let nodes = report.nodes(&credential.name, secret.number);
        json!({"secret": secret.number, "nodes": names(&state, nodes)})
    });
    shown["in_use"] = in_use.collect();
    Ok(axum::Json(shown).into_response())
}

/// Body of a new credential.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Create {
    verifier: Verifier,
    /// A registered node, by name or id, or the name of a node that will register later.
    node: Option<String>,
}

pub(super) async fn create(api: Api, body: Bytes) -> Answer {
    let Create { verifier, node } = json(&body)?;
    let name = verifier.credential.clone();
    let holder = match node {
        None => None,
        Some(node) => Some(holder(&*api.read(Consistency::Linearizable).await?, verifier.role, &node)?),
    };
    api.group.propose_one(Command::CreateCredential { verifier, holder }).await?;
    let state = api.read_after_write().await;
    let made = describe(&state, find_credential(&state, &name)?, &UsageReport::default());
    Ok((StatusCode::CREATED, axum::Json(made)).into_response())
}

/// The node that an operator means: a registered one, else the one that will have this name.
fn holder(state: &State, role: Role, text: &str) -> Result<Holder, Problem> {
    match state.find_node_as(text, role) {
        Ok(node) if node.roles.contains(&role) => Ok(Holder::Node(node.id)),
        Ok(node) => Err(Problem::invalid(format!("node '{}' is not a {role} node", node.name))),
        Err(failure) if failure.code != Code::NotFound => Err(failure.into()),
        Err(_) => match text.parse::<NodeId>() {
            // An id is never the name of a later node.
            Ok(id) => Err(Failure::new(Code::NotFound, format!("no node {id}; see `longshore node list`")).into()),
            Err(_) => Ok(Holder::Awaited(node_name(text)?)),
        },
    }
}

fn node_name(text: &str) -> Result<String, Problem> {
    let fine = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=64).contains(&text.len()) && text.bytes().all(fine) {
        return Ok(text.to_owned());
    }
    Err(Problem::invalid("node: a name of a node is 1 to 64 of letters, digits, - _ ."))
}

/// Body of a rotation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rotate {
    verifier: Verifier,
}

pub(super) async fn rotate(api: Api, Path(name): Path<String>, body: Bytes) -> Answer {
    let Rotate { verifier } = json(&body)?;
    if verifier.credential != name {
        return Err(Problem::invalid(format!("the verifier is for credential '{}'", verifier.credential)));
    }
    let number = api.credentials.rotate(verifier).await?;
    Ok(axum::Json(json!({"credential": name, "secret_number": number, "valid": 2})).into_response())
}

/// Query of the end of a rotation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Finish {
    /// Whether to end a secret that nodes still use.
    #[serde(default)]
    force: bool,
}

pub(super) async fn finish(api: Api, Path(name): Path<String>, Query(query): Query<Finish>) -> Answer {
    let used = if query.force { StillUsed::Cut } else { StillUsed::Keep };
    let ended = api.credentials.finish_rotation(&name, used).await?;
    let nodes = names(&api.group.state(), ended.nodes);
    let body = json!({
        "credential": name, "retired": ended.secret, "valid": 1, "nodes_cut": nodes, "sessions_cut": ended.sessions,
    });
    Ok(axum::Json(body).into_response())
}

pub(super) async fn revoke(api: Api, Path(name): Path<String>) -> Answer {
    let sessions = api.credentials.revoke(&name).await?;
    Ok(axum::Json(json!({"credential": name, "revoked": true, "sessions_cut": sessions})).into_response())
}

fn describe(state: &State, credential: &Credential, report: &UsageReport) -> Value {
    let name = &credential.name;
    let (node, awaits) = match &credential.holder {
        None => (None, None),
        Some(Holder::Node(node)) => (Some(*node), None),
        Some(Holder::Awaited(awaited)) => (None, Some(awaited)),
    };
    let secrets: Vec<Value> = credential
        .secrets
        .iter()
        .map(|secret| {
            json!({
                "secret": secret.number,
                "created": secret.created_ms,
                "retired": secret.retired_ms,
                "sessions": report.sessions(name, secret.number),
                "nodes": report.nodes(name, secret.number).len(),
                "last_used": report.last_used(name, secret.number),
            })
        })
        .collect();
    json!({
        "credential": name,
        "role": credential.role,
        "node": node,
        "node_name": node.and_then(|node| state.node(node)).map(|node| &node.name),
        "awaits": awaits,
        "created": credential.created_ms,
        "revoked": credential.revoked_ms,
        "valid": credential.valid().count(),
        "sessions": credential.secrets.iter().map(|secret| report.sessions(name, secret.number)).sum::<u64>(),
        "last_used": credential.secrets.iter().filter_map(|secret| report.last_used(name, secret.number)).max(),
        "secrets": secrets,
    })
}

fn names(state: &State, nodes: Vec<NodeId>) -> Vec<String> {
    let mut names: Vec<String> = nodes.into_iter().map(|node| state.node_name(node)).collect();
    names.sort();
    names
}
