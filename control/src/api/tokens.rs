//! `/v1/tokens`: a token is made here and shown once; only what checks it is stored.

use super::access::hash;
use super::read::{Freshness, json};
use super::{Answer, Api, Context};
use crate::clock::now_ms;
use axum::extract::{Path, Query};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bytes::Bytes;
use longshore_http::Problem;
use longshore_state::{Command, JoinGrant, Scope, Token};
use longshore_transport::{Secret, make_verifier};
use longshore_wire::credential::{JoinToken, MIN_ITERATIONS, Verifier};
use longshore_wire::{ClusterUri, Role};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/tokens", longshore_api::Access::Admin, list)
        .untyped("POST /v1/tokens", longshore_api::Access::Admin, create)
        .untyped("DELETE /v1/tokens/{token}", longshore_api::Access::Admin, revoke)
}

/// What every token begins with, so that scanners find one that got lost.
const PREFIX: &str = "lst_";

pub(super) async fn list(api: Api, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    Ok(axum::Json(state.tokens().map(describe).collect::<Vec<_>>()).into_response())
}

/// Body of a new token.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct New {
    name: String,
    scope: Scope,
    /// Milliseconds from now on.
    expires_in_ms: Option<u64>,
    /// How many machines may join with a join token; 1 if it is not given.
    uses: Option<u32>,
}

pub(super) async fn create(api: Api, body: Bytes) -> Answer {
    let New { name, scope, expires_in_ms, uses } = json(&body)?;
    let random = BASE64_URL_SAFE_NO_PAD.encode(rand::random::<[u8; 32]>());
    let (secret, join) = match (scope, uses) {
        (Scope::Join, uses) => {
            let token = JoinToken { cluster: api.cluster.clone(), name: name.clone(), secret: random };
            (token.to_string(), Some(JoinGrant { verifier: verifier(&token)?, uses: uses.unwrap_or(1), used: 0 }))
        }
        (_, None) => (format!("{PREFIX}{random}"), None),
        (_, Some(_)) => return Err(Problem::invalid("uses: only tokens with the scope join are counted")),
    };
    let (created_ms, digest) = (now_ms(), hash(&secret));
    let expires_ms = expires_in_ms.map(|millis| created_ms.saturating_add(millis));
    let token = Token { name, scope, digest, created_ms, expires_ms, join };
    api.group.propose_one(Command::CreateToken(token.clone())).await?;
    let mut answer = describe(&token);
    answer["token"] = secret.into();
    if scope == Scope::Join {
        answer["uris"] = json!(addresses(&api));
    }
    Ok((StatusCode::CREATED, axum::Json(answer)).into_response())
}

/// What checks a join token. Its secret is random, so few rounds will do: they take about a millisecond.
fn verifier(token: &JoinToken) -> Result<Verifier, Problem> {
    let secret = Secret::from_bytes(token.secret.as_bytes()).map_err(|error| Problem::invalid(error.to_string()))?;
    Ok(make_verifier(&secret, &token.credential(), Role::Joiner, MIN_ITERATIONS))
}

/// Where new machines find the cluster: as the control nodes find each other, else at their addresses.
fn addresses(api: &Context) -> Vec<ClusterUri> {
    match api.peers.uris() {
        [] => api.group.state().controls().flat_map(|node| node.addresses.to_vec()).collect(),
        uris => uris.to_vec(),
    }
}

pub(super) async fn revoke(api: Api, Path(name): Path<String>) -> Answer {
    api.group.propose_one(Command::RevokeToken { name: name.clone() }).await?;
    Ok(axum::Json(json!({"name": name, "revoked": true})).into_response())
}

fn describe(token: &Token) -> Value {
    json!({
        "name": token.name,
        "scope": token.scope,
        "created": token.created_ms,
        "expires": token.expires_ms,
        "expired": token.expires_ms.is_some_and(|expires| expires <= now_ms()),
        "uses": token.join.as_ref().map(|grant| grant.uses),
        "used": token.join.as_ref().map(|grant| grant.used),
    })
}
