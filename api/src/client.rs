//! The HTTP client: settings, connection pool, timeouts and retries.
//!
//! The client retries only writes that the server deduplicates by request id, and reads if there are several addresses.
//! For any other write with an unknown outcome, the caller decides whether to retry.

mod address;
mod call;
mod connect_error;
mod connection;
mod decode;
mod failover;
mod response;

pub use call::Call;
pub use connect_error::{ConnectError, ConnectErrorKind};
pub use decode::Event;
pub use response::Response;

use crate::{Code, Consents, Error, ErrorKind, Outcome, Refusal, Route, header};
use address::Address;
use call::Request;
use connection::Pool;
use futures_util::future::BoxFuture;
use http::HeaderValue;
use response::Incoming;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The default timeout of a call. It is long enough for a leader election and a retry.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long a cached Raft log index may be used for new request ids. At its highest write rate, a cluster retains the
/// outcomes of writes for only about 5 s.
const MAX_INDEX_AGE: Duration = Duration::from_secs(1);

/// Asks whether a refused request should be repeated with consent.
pub type Confirm = fn(Refusal) -> BoxFuture<'static, bool>;

/// A client for the API or an app socket. Clones share a connection pool. Requires a Tokio runtime.
#[derive(Debug, Clone)]
pub struct Client {
    pool: Arc<Pool>,
    token: Option<HeaderValue>,
    timeout: Duration,
    consents: Consents,
    confirm: Option<Confirm>,
    /// A recent log index and the time at which it was received.
    recent_index: Arc<Mutex<Option<(u64, Instant)>>>,
}

/// Identifies one write across all attempts and control nodes. It can be persisted, to retry after a restart.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RequestId {
    /// The ULID that is unique to this write.
    id: String,
    /// A log index that precedes the write; the server uses it to tell whether it may have evicted the outcome.
    since: u64,
}

impl Client {
    /// Creates a client for `unix:///PATH`, `http://HOST:PORT` or `https://HOST:PORT`. It connects on the first call.
    ///
    /// # Errors
    /// Fails if the address is malformed.
    pub fn new(address: &str) -> Result<Self, Error> {
        Self::with_failover([address])
    }

    /// Creates a client for several control nodes of one cluster. Each new connection goes to a node that is ready, or
    /// else to any node that responds.
    ///
    /// # Errors
    /// Fails if there is no address, or an address is malformed.
    pub fn with_failover(addresses: impl IntoIterator<Item: AsRef<str>>) -> Result<Self, Error> {
        let addresses = addresses.into_iter().map(|text| Address::parse(text.as_ref()));
        let addresses = addresses.collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            Err(Error::usage("no API address was given"))
        } else {
            Ok(Self::from_addresses(addresses))
        }
    }

    /// Returns the configured addresses in canonical form.
    pub fn addresses(&self) -> Vec<String> {
        self.pool.addresses.iter().map(ToString::to_string).collect()
    }

    /// Creates a client for a Unix socket, such as a task's `$LONGSHORE_SOCKET`.
    pub fn unix(path: impl Into<std::path::PathBuf>) -> Self {
        Self::from_addresses(vec![Address::Unix(path.into())])
    }

    fn from_addresses(addresses: Vec<Address>) -> Self {
        Self {
            pool: Arc::new(Pool::new(addresses, None)),
            token: None,
            timeout: DEFAULT_TIMEOUT,
            consents: Consents::default(),
            confirm: None,
            recent_index: Arc::default(),
        }
    }

    /// Returns a client that authenticates with this bearer token.
    ///
    /// # Errors
    /// Fails if the token is malformed, or would cross the network unencrypted.
    pub fn with_token(&self, token: &str) -> Result<Self, Error> {
        let value = HeaderValue::from_bytes(format!("Bearer {token}").as_bytes());
        let mut value = value.map_err(|_| Error::usage("the token contains invalid characters"))?;
        value.set_sensitive(true);
        if !self.pool.addresses.iter().all(Address::is_confidential) {
            return Err(Error::usage(
                "cannot send a token over plain HTTP to another machine; use https:// or unix://",
            ));
        }
        Ok(Self { token: Some(value), ..self.clone() })
    }

    /// Returns a client that trusts these PEM certificates instead of the system's trust store.
    ///
    /// # Errors
    /// Fails if `pem` contains no valid certificate.
    pub fn with_ca(&self, pem: &[u8]) -> Result<Self, Error> {
        let tls = address::tls_config_from_pem(pem).map_err(Error::usage)?;
        Ok(Self { pool: Arc::new(Pool::new(self.pool.addresses.clone(), Some(tls))), ..self.clone() })
    }

    /// Returns a client with a different timeout; the default is 30 s. The timeout covers a call including its retries,
    /// but not the items of a stream.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a client whose requests carry these consents.
    #[must_use]
    pub fn with_consents(&self, consents: Consents) -> Self {
        Self { consents, ..self.clone() }
    }

    /// Returns the consents that each request carries.
    pub fn consents(&self) -> Consents {
        self.consents
    }

    /// Returns a client that asks `confirm` about a refusal, and repeats the request if it agrees. An upload cannot be
    /// repeated.
    #[must_use]
    pub fn with_confirmation(&self, confirm: Confirm) -> Self {
        Self { confirm: Some(confirm), ..self.clone() }
    }

    /// Returns the address of the most recent connection, or the first address if there has been none.
    pub fn address(&self) -> String {
        self.pool.addresses[self.pool.preferred.load(std::sync::atomic::Ordering::Relaxed)].to_string()
    }

    /// Returns the timeout of a call.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Prepares a call to a route with the given path parameters.
    pub fn call<const N: usize, Q, B, R>(&self, route: Route<N, Q, B, R>, path: [&str; N]) -> Call<Q, B, R> {
        Call::new(self, route.spec(), &path)
    }

    /// Generates an id for [`Call::request_id`].
    ///
    /// # Errors
    /// Fails if the cluster's log index cannot be read.
    pub async fn request_id(&self) -> Result<RequestId, Error> {
        self.new_request_id(Instant::now()).await
    }

    /// Generates a request id with a recent log index, which is fetched if none is cached. The timeout counts from
    /// `start`.
    async fn new_request_id(&self, start: Instant) -> Result<RequestId, Error> {
        let recent = lock(&self.recent_index).filter(|(_, received_at)| received_at.elapsed() < MAX_INDEX_AGE);
        let since = match recent {
            Some((index, _)) => index,
            None => {
                // The read is linearizable, because a node that has just started may be far behind. No key has this
                // prefix.
                let mut read = Request::new(http::Method::GET, "/v1/kv".to_owned());
                read.query = "limit=1&prefix=%F4%8F%BF%BF".to_owned();
                let mut response = self.read(&mut read, start).await?;
                response.buffer().await?;
                self.record_index(&response)
                    .ok_or_else(|| Error::protocol("the API response has no X-Longshore-Index header"))?
            }
        };
        Ok(RequestId { id: ulid::Ulid::generate().to_string(), since })
    }

    /// Caches and returns the log index from a response's `X-Longshore-Index` header.
    fn record_index(&self, response: &Incoming) -> Option<u64> {
        let index = response.header(header::INDEX)?.parse().ok()?;
        *lock(&self.recent_index) = Some((index, Instant::now()));
        Some(index)
    }

    /// Sends a read. Fails over to another node if the connection breaks or the node has no quorum.
    async fn read(&self, request: &mut Request, start: Instant) -> Result<Incoming, Error> {
        for _ in 1..self.pool.addresses.len() {
            match connection::send_once(self, request, start).await {
                Err(error) if error.kind == ErrorKind::Transport || error.code == Code::NoQuorum => (),
                result => return result,
            }
        }
        connection::send_once(self, request, start).await
    }

    /// Sends a request, and repeats it with each consent that is confirmed.
    async fn send(&self, mut request: Request) -> Result<Incoming, Error> {
        let is_repeatable = !request.is_upload();
        request.consents = self.consents;
        loop {
            let result = self.send_with_retries(&mut request).await;
            let refusal = result.as_ref().err().and_then(Error::refusal);
            let (Some(refusal), Some(confirm), true) = (refusal, self.confirm, is_repeatable) else { return result };
            let consents = request.consents.accepting(refusal.dangers());
            if consents == request.consents || !confirm(refusal.clone()).await {
                return result;
            }
            request.consents = consents;
        }
    }

    /// Sends a request. A deduplicated write is retried until the timeout, always with the same id.
    async fn send_with_retries(&self, request: &mut Request) -> Result<Incoming, Error> {
        let start = Instant::now();
        if request.method.is_safe() {
            return self.read(request, start).await;
        }
        if !request.dedup {
            return connection::send_once(self, request, start).await;
        }
        if !request.headers.contains_key(header::REQUEST_ID) {
            request.set_id(&self.new_request_id(start).await?)?;
        }
        let mut outcome = Outcome::NotDone;
        loop {
            let attempt = async {
                let mut response = connection::send_once(self, request, start).await?;
                response.buffer().await?;
                self.record_index(&response);
                Ok(response)
            };
            let error: Error = match attempt.await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            // Rejection of a retry does not prove that an earlier attempt had no effect.
            if error.outcome != Outcome::NotDone && outcome != Outcome::Done {
                outcome = error.outcome;
            }
            let never_reached_server = error.kind == ErrorKind::Connect && outcome == Outcome::NotDone;
            if never_reached_server || !error.is_temporary() || start.elapsed() + RETRY_DELAY >= self.timeout {
                return Err(error.with_outcome(outcome));
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
