//! The task's app socket (docs/topics/apps.md): keys, readiness, requests. Adds this runtime's retry policy to the API client.

mod topics;

pub(crate) use longshore_api::Consistency;
pub(crate) use longshore_api::socket::{DeliveryReport, Losses};
pub(crate) use topics::{Assignment, Offset, RecordStream, error_code, is_invalid};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use longshore_api::kv::{self, KeyList, KeysQuery, Txn, TxnOp, TxnResult};
use longshore_api::socket::{self, ReplyQuery};
use longshore_api::{Call, Client, Code, ErrorKind, Json, Outcome, ProblemReason, ReadQuery, Response, header};
use serde::de::DeserializeOwned;
use std::cell::Cell;
use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};
use topics::TRANSFER_TIMEOUT;

/// The timeout for one request to the worker, which itself responds within 40 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(45);
/// How long to retry connecting. Tasks outlive their worker, which reopens the socket within this time after a restart.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// A client for the API that the worker serves to this task over a Unix socket.
pub(crate) struct AppSocket {
    client: Client,
    /// The Raft log index in the worker's last response.
    index: Cell<Option<u64>>,
}

/// An idempotency id, which makes all attempts of a write take effect at most once. Create it right after a read, so
/// that `since` is recent.
#[derive(Clone, Copy)]
pub(crate) struct WriteId {
    id: u64,
    /// The last Raft log index seen before the write's first attempt, or `None` if no response has carried one.
    since: Option<u64>,
}

/// The attempts of one write that follows no read. Holds the id of the one whose outcome is unknown.
#[derive(Default)]
pub(crate) struct Attempts(Cell<Option<WriteId>>);

impl Attempts {
    pub(crate) fn may_have_applied(&self) -> bool {
        self.0.get().is_some()
    }
}

/// A value from the key-value store, with its revision.
pub(crate) struct Entry {
    pub(crate) value: Bytes,
    revision: u64,
}

/// A failed call to the worker.
#[derive(Debug)]
struct SocketError(longshore_api::Error);

impl fmt::Display for SocketError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = match self.0.kind() {
            ErrorKind::Api => "",
            ErrorKind::Connect => "cannot reach the worker: ",
            _ => "the request to the worker failed: ",
        };
        // Flows match on this text (troy/docs/apps.md).
        let suffix = if self.0.outcome() == Outcome::Unknown { " (outcome unknown)" } else { "" };
        write!(out, "{prefix}{}{suffix}", self.0.message())
    }
}

impl std::error::Error for SocketError {}

/// Whether the failure was caused by the worker or the cluster, so that the same request can succeed later.
pub(crate) fn is_transient(error: &anyhow::Error) -> bool {
    let Some(SocketError(error)) = error.downcast_ref() else { return false };
    match error.status() {
        Some(status) => status >= 500,
        None => error.kind() != ErrorKind::Usage,
    }
}

/// Whether the worker has responded that it is not connected to the cluster.
pub(crate) fn is_offline(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|SocketError(error)| error.code() == Code::NotConnected)
}

/// Whether a failed write may have taken effect.
pub(crate) fn is_unknown(error: &anyhow::Error) -> bool {
    error.downcast_ref().is_some_and(|SocketError(error)| error.outcome() == Outcome::Unknown)
}

impl AppSocket {
    pub(crate) fn open() -> Result<Self> {
        let message = "LONGSHORE_SOCKET is not set: the app socket exists only in a cluster; try `longshore dev DIR`";
        let path = std::env::var_os("LONGSHORE_SOCKET").context(message)?;
        Ok(Self { client: Client::unix(path).with_timeout(REQUEST_TIMEOUT), index: Cell::default() })
    }

    pub(crate) async fn report_ready(&self) -> Result<()> {
        Ok(self.execute(|| self.client.call(socket::READY, [])).await?)
    }

    pub(crate) async fn report_delivery(&self, report: &DeliveryReport) -> Result<()> {
        Ok(self.execute(|| self.client.call(socket::DELIVERY, []).body(report)).await?)
    }

    /// The time until SIGKILL, if the worker plans one.
    pub(crate) async fn time_until_kill(&self) -> Result<Option<Duration>> {
        let deadline = self.fetch(|| self.client.call(socket::DEADLINE, [])).await?;
        Ok(deadline.kill_in_ms.map(Duration::from_millis))
    }

    /// Creates a new idempotency id for a write.
    pub(crate) fn write_id(&self) -> WriteId {
        WriteId { id: RandomState::new().hash_one(()), since: self.index.get() }
    }

    /// Polls once for a request to the app, and replies with what `handler` returns for the request's name.
    pub(crate) async fn serve_one_request(&self, handler: impl Fn(&str) -> Result<String, String>) -> Result<()> {
        let Some(request) = self.fetch(|| self.client.call(socket::NEXT_REQUEST, [])).await? else { return Ok(()) };
        let result = handler(&request.name);
        let query = ReplyQuery { failed: result.is_err() };
        let body = Bytes::from(result.unwrap_or_else(|message| message));
        Ok(self.execute(|| self.client.call(socket::REPLY, [&request.id]).query(&query).bytes(body.clone())).await?)
    }

    /// Returns the entry, and its age in seconds if the worker served it from its cache.
    pub(crate) async fn get(&self, key: &str, consistency: Consistency) -> Result<(Option<Entry>, Option<u64>)> {
        check_key(key)?;
        let response = match self
            .send(|| self.client.call(kv::GET, [key]).timeout(TRANSFER_TIMEOUT).query(&ReadQuery { consistency }))
            .await
        {
            // An unknown task gets the same error code, so check the reason.
            Err(SocketError(error)) if error.reason() == Some(ProblemReason::KeyNotFound) => {
                return Ok((None, parse_header(error.header(kv::STALE))));
            }
            result => result?,
        };
        let revision = parse_header(response.header(kv::REVISION)).context("the worker's response has no revision")?;
        let stale_seconds = parse_header(response.header(kv::STALE));
        let value = response.bytes().await.map_err(SocketError)?;
        Ok((Some(Entry { value, revision }), stale_seconds))
    }

    pub(crate) async fn put(&self, key: &str, value: Vec<u8>, attempts: &Attempts) -> Result<()> {
        check_key(key)?;
        let value = Bytes::from(value);
        let call = || self.client.call(kv::PUT, [key]).timeout(TRANSFER_TIMEOUT).bytes(value.clone());
        Ok(self.write_once(attempts, async |id| self.execute(|| with_id(call(), id)).await).await?)
    }

    /// Runs the operations atomically, and returns their results.
    pub(crate) async fn transact(&self, ops: &[TxnOp], attempts: &Attempts) -> Result<Vec<TxnResult>> {
        ops.iter().filter_map(|op| op.put.as_ref().or(op.get.as_ref())).try_for_each(|key| check_key(key))?;
        let txn = Txn { then: ops.to_vec(), ..Txn::default() };
        let call = || self.client.call(kv::TXN, []).timeout(TRANSFER_TIMEOUT).body(&txn);
        Ok(self.write_once(attempts, async |id| self.fetch(|| with_id(call(), id)).await).await?.results)
    }

    /// Runs `get` operations on one state of the store.
    pub(crate) async fn get_many(&self, ops: &[TxnOp], consistency: Consistency) -> Result<Vec<TxnResult>> {
        ops.iter().filter_map(|op| op.get.as_ref()).try_for_each(|key| check_key(key))?;
        let txn = Txn { then: ops.to_vec(), consistency: Some(consistency), ..Txn::default() };
        Ok(self.fetch(|| self.client.call(kv::TXN, []).timeout(TRANSFER_TIMEOUT).body(&txn)).await?.results)
    }

    /// Writes or deletes a key if it has not changed since `old` was read. Returns `false` if it has changed.
    pub(crate) async fn replace(
        &self,
        key: &str,
        old: Option<&Entry>,
        new: Option<Vec<u8>>,
        id: WriteId,
    ) -> Result<bool> {
        check_key(key)?;
        let result = match new.map(Bytes::from) {
            Some(value) => {
                self.execute(|| {
                    with_write_condition(
                        self.client.call(kv::PUT, [key]).timeout(TRANSFER_TIMEOUT).bytes(value.clone()),
                        old,
                        id,
                    )
                })
                .await
            }
            None if old.is_none() => return Ok(true),
            None => self.execute(|| with_write_condition(self.client.call(kv::DELETE, [key]), old, id)).await,
        };
        match result {
            Ok(()) => Ok(true),
            Err(SocketError(error)) if error.code() == Code::Conflict => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    pub(crate) async fn list(&self, prefix: &str, after: &str, consistency: Consistency) -> Result<KeyList> {
        let query = KeysQuery { prefix: prefix.to_owned(), after: Some(after.to_owned()), limit: None, consistency };
        Ok(self.fetch(|| self.client.call(kv::LIST, []).timeout(TRANSFER_TIMEOUT).query(&query)).await?)
    }

    /// Makes one more attempt of a write. It is a new write only if the cluster has forgotten the earlier attempt.
    async fn write_once<T>(
        &self,
        attempts: &Attempts,
        write: impl AsyncFn(WriteId) -> Result<T, SocketError>,
    ) -> Result<T, SocketError> {
        if let Some(id) = attempts.0.get() {
            match write(id).await {
                Err(SocketError(error)) if error.code() == Code::Forgotten => {}
                result => return result,
            }
        }
        // Only a connected worker has a recent index, without which the write would have no id. A read waits for that.
        if !self.fetch(|| self.client.call(socket::SELF, [])).await?.connected {
            let query = KeysQuery { limit: Some(1), consistency: Consistency::Local, ..KeysQuery::default() };
            self.execute(|| self.client.call(kv::LIST, []).query(&query)).await?;
        }
        let id = self.write_id();
        let result = write(id).await;
        attempts.0.set(result.as_ref().is_err_and(|error| error.0.outcome() == Outcome::Unknown).then_some(id));
        result
    }

    /// Sends a request, and decodes its JSON response.
    async fn fetch<Q, B, T: DeserializeOwned>(&self, call: impl Fn() -> Call<Q, B, Json<T>>) -> Result<T, SocketError> {
        self.send(call).await?.json().await.map_err(SocketError)
    }

    /// Sends a request, and discards the response body, which is read only so that the connection can be reused.
    async fn execute<Q, B, R>(&self, call: impl Fn() -> Call<Q, B, R>) -> Result<(), SocketError> {
        let response = self.send(call).await?;
        // The status has already confirmed the write, so a truncated body is no failure.
        let _ = response.bytes().await;
        Ok(())
    }

    /// Sends a request, and retries only if it has certainly not reached the worker.
    /// Other retries follow each connector's own settings.
    async fn send<Q, B, R>(&self, call: impl Fn() -> Call<Q, B, R>) -> Result<Response<R>, SocketError> {
        let start = Instant::now();
        loop {
            match call().without_retries().send().await {
                Ok(response) => {
                    self.index.set(parse_header(response.header(header::INDEX)));
                    return Ok(response);
                }
                Err(error) if error.kind() == ErrorKind::Connect && start.elapsed() < RECONNECT_TIMEOUT => {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                }
                Err(error) => {
                    if error.status().is_some() {
                        self.index.set(parse_header(error.header(header::INDEX)));
                    }
                    return Err(SocketError(error));
                }
            }
        }
    }
}

/// Makes a write depend on the key still being `old`, and attaches its id.
fn with_write_condition<Q, B, R>(call: Call<Q, B, R>, old: Option<&Entry>, write: WriteId) -> Call<Q, B, R> {
    let call = match old {
        Some(old) => call.header("if-match", &old.revision.to_string()),
        None => call.header("if-none-match", "*"),
    };
    with_id(call, write)
}

fn with_id<Q, B, R>(call: Call<Q, B, R>, write: WriteId) -> Call<Q, B, R> {
    let Some(since) = write.since else { return call };
    // Hexadecimal digits are valid in a ULID.
    call.header(header::REQUEST_ID, &format!("{:026X}", write.id)).header(header::SINCE, &since.to_string())
}

fn check_key(key: &str) -> Result<()> {
    ensure!(!matches!(key, "" | "." | ".."), "invalid key '{key}'");
    Ok(())
}

fn parse_header(value: Option<&str>) -> Option<u64> {
    value?.parse().ok()
}
