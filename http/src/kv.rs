//! `/v1/kv`, `/v1/kv/KEY` and `/v1/kv/txn`: HTTP in, one [`KvRequest`] to a [`Store`], HTTP back.
//!
//! Values are raw bodies; revisions and leases are headers.

mod headers;
mod txn;
pub mod watch;

pub use headers::{default_since, write_id};

use crate::{Problem, whole_body};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, HeaderName, header};
use axum::middleware::from_fn_with_state;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use headers::condition;
use longshore_wire::kv::{Consistency, KvEntry, KvReply, KvRequest, MAX_LIST, MAX_VALUE, WriteId};
use longshore_wire::{Code, Failure};
use serde::Deserialize;
use serde_json::{Value, json};

/// Revision of the key, or of the store after a write.
const REVISION: HeaderName = HeaderName::from_static("x-longshore-revision");
/// Revision of the write that created the key.
const CREATED: HeaderName = HeaderName::from_static("x-longshore-created-revision");
/// The lease that keeps the key.
const LEASE: HeaderName = HeaderName::from_static("x-longshore-lease");
/// `local` marks an answer that may be stale. Other answers do not have this header.
const CONSISTENCY: HeaderName = HeaderName::from_static("x-longshore-consistency");

/// The key-value store as the routes use it: a control node's own, or a worker's way to its owner.
pub trait Store: Clone + Send + Sync + 'static {
    /// Carries out a request. A write with an id that was used before returns the first outcome; without an id it is new.
    fn request(&self, id: Option<WriteId>, request: KvRequest)
    -> impl Future<Output = Result<KvReply, Failure>> + Send;
}

/// The routes, for a router with any state.
pub fn routes<T: Store, S: Clone + Send + Sync + 'static>(store: T) -> Router<S> {
    Router::new()
        .route("/v1/kv", get(list::<T>))
        .route("/v1/kv/{*key}", get(read::<T>).put(write::<T>).delete(delete::<T>))
        .layer(from_fn_with_state(MAX_VALUE, whole_body))
        .route("/v1/kv/{*key}", post(txn::txn::<T>).layer(from_fn_with_state(txn::MAX_BODY, whole_body)))
        .with_state(store)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReadQuery {
    #[serde(default)]
    consistency: Consistency,
}

async fn read<S: Store>(
    State(store): State<S>,
    Path(key): Path<String>,
    Query(ReadQuery { consistency }): Query<ReadQuery>,
) -> Result<Response, Problem> {
    let response = match store.request(None, KvRequest::Get { key: key.clone(), consistency }).await? {
        KvReply::Entry(Some(entry)) => value_response(entry),
        KvReply::Entry(None) => {
            Problem::from(Failure::new(Code::NotFound, format!("there is no key '{key}'"))).into_response()
        }
        other => return Err(unexpected(&other)),
    };
    Ok((stale_mark(consistency), response).into_response())
}

fn value_response(entry: KvEntry) -> Response {
    let headers = [
        (header::ETAG, format!("\"{}\"", entry.revision)),
        (REVISION, entry.revision.to_string()),
        (CREATED, entry.created_revision.to_string()),
    ];
    let lease = entry.lease.map(|lease| [(LEASE, lease.to_string())]);
    (headers, lease, entry.value).into_response()
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WriteQuery {
    lease: Option<String>,
}

/// The lease with this id, or a new one for a time such as `30s`.
async fn lease_of(store: &impl Store, text: Option<String>) -> Result<Option<u64>, Problem> {
    let Some(text) = text else { return Ok(None) };
    if let Ok(id) = text.parse() {
        return Ok(Some(id));
    }
    let wrong = |why| Problem::invalid(format!("lease: '{text}' is not the id of a lease, or a time: {why}"));
    let ttl_ms = longshore_input::duration(&text).map_err(wrong)?.as_millis().try_into().unwrap_or(u64::MAX);
    match store.request(None, KvRequest::Grant { ttl_ms }).await? {
        KvReply::Granted(lease) => Ok(Some(lease)),
        other => Err(unexpected(&other)),
    }
}

async fn write<S: Store>(
    State(store): State<S>,
    Path(key): Path<String>,
    Query(WriteQuery { lease }): Query<WriteQuery>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response, Problem> {
    let value = body.into();
    let lease = lease_of(&store, lease).await?;
    let request = KvRequest::Put { key: key.clone(), value, lease, expect: condition(&headers)? };
    match store.request(write_id(&headers)?, request).await? {
        KvReply::Written { revision, created } => {
            Ok(write_response(revision, json!({"key": key, "revision": revision, "created": created})))
        }
        other => Err(unexpected(&other)),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeleteQuery {}

async fn delete<S: Store>(
    State(store): State<S>,
    Path(key): Path<String>,
    Query(DeleteQuery {}): Query<DeleteQuery>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let request = KvRequest::Delete { key: key.clone(), expect: condition(&headers)? };
    match store.request(write_id(&headers)?, request).await? {
        KvReply::Deleted { revision, existed } => {
            Ok(write_response(revision, json!({"key": key, "revision": revision, "existed": existed})))
        }
        other => Err(unexpected(&other)),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    #[serde(default)]
    prefix: String,
    after: Option<String>,
    limit: Option<u32>,
    #[serde(default)]
    consistency: Consistency,
}

async fn list<S: Store>(State(store): State<S>, Query(query): Query<ListQuery>) -> Result<Response, Problem> {
    let ListQuery { prefix, after, limit, consistency } = query;
    let limit = limit.unwrap_or(MAX_LIST);
    match store.request(None, KvRequest::List { prefix, after, limit, consistency }).await? {
        KvReply::Entries { entries, more, revision } => {
            let entries: Vec<Value> = entries.into_iter().map(entry_json).collect();
            let body = json!({"entries": entries, "more": more, "revision": revision});
            Ok((stale_mark(consistency), write_response(revision, body)).into_response())
        }
        other => Err(unexpected(&other)),
    }
}

fn stale_mark(consistency: Consistency) -> Option<[(HeaderName, &'static str); 1]> {
    (consistency == Consistency::Local).then_some([(CONSISTENCY, "local")])
}

fn unexpected(reply: &KvReply) -> Problem {
    Failure::unknown(Code::Internal, format!("the reply does not fit the request: {reply:?}")).into()
}

/// A JSON answer with the revision of the store.
fn write_response(revision: u64, body: Value) -> Response {
    ([(REVISION, revision.to_string())], axum::Json(body)).into_response()
}

/// A key with its value as JSON. A value that is not text is in base64.
fn entry_json(entry: KvEntry) -> Value {
    let (encoding, value) = match String::from_utf8(entry.value) {
        Ok(text) => ("utf8", text),
        Err(error) => ("base64", BASE64_STANDARD.encode(error.as_bytes())),
    };
    json!({
        "key": entry.key,
        "value": value,
        "encoding": encoding,
        "revision": entry.revision,
        "created_revision": entry.created_revision,
        "lease": entry.lease,
    })
}

#[cfg(test)]
mod tests;
