//! `/v1/kv`, `/v1/kv/KEY`, `/v1/kv/txn` and the renewal of leases: translates each HTTP request into a [`KvRequest`] to
//! a [`Store`].
//!
//! Values are sent as raw bodies, and revisions and leases as headers.

mod headers;
mod txn;
pub mod watch;

pub(crate) use headers::request_id;
pub use headers::{default_since, write_id};

use crate::{Input, Problem, Reply, Routes, convert};
use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderName, header};
use headers::parse_condition;
use longshore_api::kv::{self, Encoding, Entry, KeyDeleted, KeyList, KeyWritten, KeysQuery, PutQuery};
use longshore_api::leases::{self, LeaseTtl};
use longshore_api::{Empty, Json, Raw, ReadQuery};
use longshore_wire::kv::{Consistency, KvEntry, KvReply, KvRequest, MAX_LIST_ENTRIES, MAX_VALUE_BYTES, WriteId};
use longshore_wire::{Code, Failure, Outcome, RequestId};

/// The response header with the revision of a key or a write.
const REVISION: HeaderName = HeaderName::from_static(kv::REVISION);
/// The response header with the revision at which a key was created.
const CREATED_REVISION: HeaderName = HeaderName::from_static(kv::CREATED_REVISION);
/// The response header with the id of a key's lease.
const LEASE: HeaderName = HeaderName::from_static(kv::LEASE);
/// The response header with the age, in seconds, of a value that came from a worker's cache.
const STALE: HeaderName = HeaderName::from_static(kv::STALE);
/// Set to `local` on a response that may be stale. Other responses omit this header.
const CONSISTENCY: HeaderName = HeaderName::from_static("x-longshore-consistency");

/// The backend of the key-value routes: a control node's local store, or a worker's proxy to the store of the control
/// node that manages it.
pub trait Store: Clone + Send + Sync + 'static {
    /// Executes a request. A write that reuses an id returns the original outcome. A write without an id is always new.
    fn request(&self, id: Option<WriteId>, request: KvRequest)
    -> impl Future<Output = Result<KvReply, Failure>> + Send;

    /// Reads a key with `consistency=cached`. Only workers have a cache, so the default implementation fails.
    fn read_cached(&self, _key: &str) -> impl Future<Output = Result<CachedRead, Failure>> + Send {
        async { Err(cached_read_unsupported()) }
    }
}

/// The result of a read with `consistency=cached`.
#[derive(Debug)]
pub struct CachedRead {
    /// `None` if the key does not exist.
    pub entry: Option<KvEntry>,
    /// The age in seconds if the entry came from the cache. `None` if it came from the cluster.
    pub stale_secs: Option<u64>,
}

/// The error for `consistency=cached` on a route or socket that has no cache.
pub(crate) fn cached_read_unsupported() -> Failure {
    Failure::new(Code::Invalid, "consistency: `cached` works only for GET /v1/kv/KEY on a task's socket")
}

/// Returns the routes for keys, transactions and the renewal of leases.
pub fn routes<S: Store>(store: S) -> Routes<S> {
    Routes::new(store)
        .add(kv::LIST, list)
        .add(kv::GET, read)
        .add_limited(kv::PUT, MAX_VALUE_BYTES, write)
        .add(kv::DELETE, delete)
        .add_limited(kv::TXN, txn::MAX_BODY_BYTES, txn::txn)
        .add(leases::KEEP, renew_lease)
}

/// Handles the request that reads one key.
async fn read<S: Store>(State(store): State<S>, input: Input<1, ReadQuery>) -> Result<Reply<Raw>, Problem> {
    let [key] = input.path;
    let consistency = convert::consistency(input.query.consistency);
    let (reply, stale) = if input.query.consistency == longshore_api::Consistency::Cached {
        store.read_cached(&key).await.map(|cached| (KvReply::Entry(cached.entry), cached.stale_secs))?
    } else {
        (store.request(None, KvRequest::Get { key: key.clone(), consistency }).await?, None)
    };
    let reply = match reply {
        KvReply::Entry(Some(entry)) => Reply::stream((entry.lease.map(|lease| [(LEASE, lease)]), entry.value))
            .header(header::ETAG, format_args!("\"{}\"", entry.revision))
            .header(REVISION, entry.revision)
            .header(CREATED_REVISION, entry.created_revision),
        KvReply::Entry(None) => Reply::stream(Problem::key_not_found(&key)),
        other => return Err(unexpected_reply(&other)),
    };
    Ok(match stale {
        Some(seconds) => reply.header(STALE, seconds),
        None => mark_stale(reply, consistency),
    })
}

/// Grants a lease for a write whose `lease` parameter is a duration such as `30s`.
async fn grant_lease(store: &impl Store, write: Option<WriteId>, text: &str) -> Result<u64, Problem> {
    let invalid = |reason| Problem::invalid(format!("lease: '{text}' is neither a lease id nor a duration: {reason}"));
    let ttl_ms = longshore_input::parse_duration(text).map_err(invalid)?.as_millis().try_into().unwrap_or(u64::MAX);
    // Derive the grant's id from the write's id, so that a retried write does not grant a second lease.
    let id = write.map(|write| WriteId { id: RequestId::from_u128(!write.id.as_u128()), ..write });
    match store.request(id, KvRequest::Grant { ttl_ms }).await? {
        KvReply::Granted(lease) => Ok(lease),
        other => Err(unexpected_reply(&other)),
    }
}

/// Handles the request that renews a lease.
async fn renew_lease<S: Store>(State(store): State<S>, input: Input<1>) -> Result<LeaseTtl, Problem> {
    let lease = parse_lease_id(&input.path[0])?;
    match store.request(None, KvRequest::Renew { lease }).await? {
        KvReply::Renewed { ttl_ms } => Ok(LeaseTtl { lease, ttl_ms }),
        other => Err(unexpected_reply(&other)),
    }
}

/// Parses the id of a lease in a request's path.
///
/// # Errors
/// If it is not an integer.
pub fn parse_lease_id(text: &str) -> Result<u64, Problem> {
    text.parse().map_err(|_| Problem::invalid(format!("'{text}' is not a lease id (expected an integer)")))
}

/// Handles the request that writes one key, with its optional precondition and lease.
async fn write<S: Store>(
    State(store): State<S>,
    Input { path: [key], query, body, parts }: Input<1, PutQuery, Bytes>,
) -> Result<Reply<Json<KeyWritten>>, Problem> {
    let id = write_id(&parts.headers)?;
    let expect = parse_condition(&parts.headers)?;
    let existing_lease = query.lease.as_deref().and_then(|text| text.parse().ok());
    let new_lease = match query.lease {
        Some(duration) if existing_lease.is_none() => Some(grant_lease(&store, id, &duration).await?),
        _ => None,
    };
    let lease = existing_lease.or(new_lease);
    let reply = store.request(id, KvRequest::Put { key: key.clone(), value: body.into(), lease, expect }).await;
    if let (Some(lease), Err(Failure { code: Code::Conflict, outcome: Outcome::NotDone, .. })) = (new_lease, &reply) {
        // A retry gets the same conflict, so nobody will use the lease. If this fails, the lease expires.
        let _ = store.request(None, KvRequest::Revoke { lease }).await;
    }
    match reply? {
        KvReply::Written { revision, created } => {
            Ok(Reply::json(&KeyWritten { key, revision, created }).header(REVISION, revision))
        }
        other => Err(unexpected_reply(&other)),
    }
}

/// Handles the request that deletes one key.
async fn delete<S: Store>(State(store): State<S>, input: Input<1, Empty>) -> Result<Reply<Json<KeyDeleted>>, Problem> {
    let [key] = input.path;
    let headers = input.parts.headers;
    let request = KvRequest::Delete { key: key.clone(), expect: parse_condition(&headers)? };
    match store.request(write_id(&headers)?, request).await? {
        KvReply::Deleted { revision, existed } => {
            Ok(Reply::json(&KeyDeleted { key, revision, existed }).header(REVISION, revision))
        }
        other => Err(unexpected_reply(&other)),
    }
}

/// Handles the request that lists keys by prefix.
async fn list<S: Store>(State(store): State<S>, input: Input<0, KeysQuery>) -> Result<Reply<Json<KeyList>>, Problem> {
    let KeysQuery { prefix, after, limit, consistency } = input.query;
    let limit = limit.unwrap_or(MAX_LIST_ENTRIES);
    let consistency = convert::consistency(consistency);
    match store.request(None, KvRequest::List { prefix, after, limit, consistency }).await? {
        KvReply::Entries { entries, more, revision } => {
            let list = KeyList { entries: entries.into_iter().map(api_entry).collect(), more, revision };
            Ok(mark_stale(Reply::json(&list).header(REVISION, revision), consistency))
        }
        other => Err(unexpected_reply(&other)),
    }
}

/// Adds the header that marks a response as possibly stale, if the read was local.
fn mark_stale<R>(reply: Reply<R>, consistency: Consistency) -> Reply<R> {
    if consistency == Consistency::Local { reply.header(CONSISTENCY, "local") } else { reply }
}

/// The internal error for a store reply whose kind does not match the request.
fn unexpected_reply(reply: &KvReply) -> Problem {
    Failure::unknown(Code::Internal, format!("unexpected reply from the key-value store: {reply:?}")).into()
}

/// Converts a stored key-value entry to the HTTP API's type.
fn api_entry(KvEntry { key, value, revision, created_revision, lease }: KvEntry) -> Entry {
    let (value, encoding) = Encoding::encode(value);
    Entry { key, value, encoding, revision, created_revision, lease }
}

#[cfg(test)]
mod tests;
