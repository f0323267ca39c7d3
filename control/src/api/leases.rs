//! `/v1/leases`: leases, which keep keys alive.

use super::read::{Freshness, json};
use super::{Answer, Api};
use axum::extract::{Path, Query};
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use bytes::Bytes;
use longshore_http::Problem;
use longshore_http::kv::write_id;
use longshore_wire::{Code, Failure};
use serde::Deserialize;
use serde_json::{Value, json};

pub(super) fn routes(routes: super::Routes) -> super::Routes {
    routes
        .untyped("GET /v1/leases", longshore_api::Access::Read, list)
        .untyped("POST /v1/leases", longshore_api::Access::Operate, grant)
        .untyped("GET /v1/leases/{lease}", longshore_api::Access::Read, show)
        .untyped("DELETE /v1/leases/{lease}", longshore_api::Access::Operate, revoke)
        .untyped("POST /v1/leases/{lease}/keep", longshore_api::Access::Operate, keep)
}

/// Body of a grant.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Grant {
    ttl_ms: u64,
}

pub(super) async fn list(api: Api, Query(query): Query<Freshness>) -> Answer {
    let state = api.read(query.consistency).await?;
    let leases: Vec<Value> = state
        .leases()
        .map(|(lease, keys)| json!({"lease": lease.id, "ttl_ms": lease.ttl_ms, "renewals": lease.renewals, "keys": keys}))
        .collect();
    Ok(axum::Json(leases).into_response())
}

pub(super) async fn grant(api: Api, headers: HeaderMap, body: Bytes) -> Answer {
    let Grant { ttl_ms } = json(&body)?;
    let lease = api.kv.grant(write_id(&headers)?, ttl_ms).await?;
    Ok((StatusCode::CREATED, axum::Json(json!({"lease": lease, "ttl_ms": ttl_ms}))).into_response())
}

pub(super) async fn show(api: Api, Path(lease): Path<String>, Query(query): Query<Freshness>) -> Answer {
    let (id, state) = (number(&lease)?, api.read(query.consistency).await?);
    let (lease, keys) = state.lease(id).ok_or_else(|| {
        Failure::new(Code::NotFound, format!("there is no lease {id}; it has ended, or was never granted"))
    })?;
    let keys: Vec<&str> = keys.collect();
    let body = json!({"lease": id, "ttl_ms": lease.ttl_ms, "renewals": lease.renewals, "keys": keys});
    Ok(axum::Json(body).into_response())
}

pub(super) async fn keep(api: Api, Path(lease): Path<String>) -> Answer {
    let lease = number(&lease)?;
    let ttl_ms = api.kv.keep(lease).await?;
    Ok(axum::Json(json!({"lease": lease, "ttl_ms": ttl_ms})).into_response())
}

pub(super) async fn revoke(api: Api, Path(lease): Path<String>, headers: HeaderMap) -> Answer {
    let lease = number(&lease)?;
    let keys = api.kv.revoke(write_id(&headers)?, lease).await?;
    Ok(axum::Json(json!({"lease": lease, "keys": keys})).into_response())
}

fn number(text: &str) -> Result<u64, Problem> {
    text.parse().map_err(|_| Problem::invalid(format!("'{text}' is not the id of a lease (a whole number)")))
}
