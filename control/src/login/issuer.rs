//! Talks to an identity provider, and caches its discovery document and keys.

use super::signature::Key;
use axum::body::Bytes;
use axum::http::{Request, StatusCode, header, request};
use longshore_http::client::{self, Url};
use longshore_transport::DialOptions;
use longshore_util::token_bucket::{Limit, TokenBucket};
use longshore_wire::{Code, Failure};
use serde::Deserialize;
use serde_json::Value;
use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Timeout for one request. The discovery document, the keys and a code fit into the CLI's timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
const MAX_RESPONSE_BYTES: usize = 512 * 1024;
/// How many authorization codes are redeemed at a time. Anyone can ask for that.
const MAX_CONCURRENT_POSTS: usize = 16;
/// How long a key that the provider has withdrawn is still accepted.
const FRESH_FOR: Duration = Duration::from_secs(300);
/// How long the keys are used while the provider cannot be reached.
const STALE_FOR: Duration = Duration::from_secs(3600);
/// Anyone can cause a fetch, with a token that names an unknown key.
const FETCH_LIMIT: Limit = Limit { tokens_per_second: 0.1, burst: 3.0 };

/// The fields of a discovery document that Longshore uses.
#[derive(Deserialize)]
pub(super) struct Metadata {
    issuer: String,
    jwks_uri: String,
    pub(super) authorization_endpoint: Option<String>,
    pub(super) token_endpoint: Option<String>,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) scopes_supported: Option<Vec<String>>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
    pub(super) authorization_response_iss_parameter_supported: Option<bool>,
}

/// What a provider publishes.
pub(super) struct Documents {
    pub(super) metadata: Metadata,
    pub(super) keys: Vec<Key>,
    fetched_at: Instant,
}

/// Why an identity provider cannot be used. What the provider has sent is shortened.
#[derive(Debug, Clone, thiserror::Error)]
pub enum IssuerError {
    /// A request has failed, or its response is invalid.
    #[error("{url:.200}: {reason}")]
    Request { url: String, reason: String },
    #[error("it calls itself '{0:.200}', and `issuer` must be exactly that")]
    OtherIssuer(String),
    #[error("{jwks_uri:.200} has no RSA, P-256, P-384 or Ed25519 key for signatures")]
    NoKeys { jwks_uri: String },
    #[error("UserInfo describes another subject")]
    OtherSubject,
}

impl IssuerError {
    fn request(url: &str, reason: impl Display) -> Self {
        Self::Request { url: url.to_owned(), reason: reason.to_string() }
    }
}

/// The client of one identity provider.
pub(super) struct Issuer {
    /// The `iss` of its tokens.
    pub(super) id: String,
    /// Whether the provider runs on this machine, and so may use plain HTTP.
    is_local: bool,
    dial: DialOptions,
    cache: Mutex<Option<Arc<Documents>>>,
    /// Locked during a fetch, so that concurrent logins share one.
    fetches: Arc<tokio::sync::Mutex<Fetches>>,
    posts: Semaphore,
}

#[derive(Default)]
struct Fetches {
    budget: TokenBucket,
    /// When the last fetch ended, and its error.
    last: Option<(Instant, Option<String>)>,
}

impl Issuer {
    pub(super) fn new(id: &str, dial: &DialOptions) -> Result<Self, &'static str> {
        if id.contains(['?', '#']) || id.contains("/.well-known/") {
            return Err("must be the `iss` of the ID tokens, without a query or /.well-known/…");
        }
        let issuer = Self {
            id: id.to_owned(),
            is_local: Url::parse(id)?.is_loopback(),
            dial: dial.clone(),
            cache: Mutex::default(),
            fetches: Arc::default(),
            posts: Semaphore::new(MAX_CONCURRENT_POSTS),
        };
        issuer.secure_url(id)?;
        Ok(issuer)
    }

    /// Parses an address of the provider, and rejects one that could be read or changed on the way.
    pub(super) fn secure_url(&self, text: &str) -> Result<Url, &'static str> {
        let url = Url::parse(text)?;
        let is_secure = url.is_tls || (self.is_local && url.is_loopback());
        if is_secure { Ok(url) } else { Err("must use https; http is allowed only on this machine") }
    }

    /// Returns the cached documents if they are fresh and `suffice`. Otherwise it fetches them first, if the limit
    /// allows.
    pub(super) async fn documents(
        self: &Arc<Self>,
        suffice: impl Fn(&Documents) -> bool,
    ) -> Result<Arc<Documents>, Failure> {
        if let Some(documents) = self.cached(FRESH_FOR).filter(|documents| suffice(documents)) {
            return Ok(documents);
        }
        let error = Arc::clone(self).refresh().await;
        match self.cached(STALE_FOR) {
            Some(documents) if error.is_none() || suffice(&documents) => Ok(documents),
            _ => Err(self.unavailable(error.as_deref().unwrap_or("no response"))),
        }
    }

    pub(super) fn cached(&self, max_age: Duration) -> Option<Arc<Documents>> {
        let cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.clone().filter(|documents| documents.fetched_at.elapsed() < max_age)
    }

    /// Updates the cache, and returns the error of the last fetch.
    async fn refresh(self: Arc<Self>) -> Option<String> {
        let asked_at = Instant::now();
        let mut fetches = Arc::clone(&self.fetches).lock_owned().await;
        // In its own task, so that callers who disconnect cannot use up the limit without any fetch being finished.
        let task = longshore_spawn::TaskTracker::new().spawn(async move {
            let has_just_ended = fetches.last.as_ref().is_some_and(|(ended_at, _)| *ended_at > asked_at);
            if !has_just_ended && fetches.budget.try_take(FETCH_LIMIT, Instant::now()) {
                let store = |documents| *self.cache.lock().unwrap_or_else(PoisonError::into_inner) = Some(documents);
                let error = self.fetch().await.map(Arc::new).map(store).err().map(|error| error.to_string());
                if let Some(error) = &error {
                    tracing::warn!(issuer = self.id, error, "cannot fetch the keys of an identity provider");
                }
                fetches.last = Some((Instant::now(), error));
            }
            fetches.last.clone().and_then(|(_, error)| error)
        });
        task.await.unwrap_or_else(|error| Some(error.to_string()))
    }

    /// Fetches the discovery document and the keys.
    pub(super) async fn fetch(&self) -> Result<Documents, IssuerError> {
        let url = format!("{}/.well-known/openid-configuration", self.id.trim_end_matches('/'));
        let metadata = Metadata::deserialize(self.get(&url, Request::builder()).await?)
            .map_err(|error| IssuerError::request(&url, error))?;
        if metadata.issuer != self.id {
            return Err(IssuerError::OtherIssuer(metadata.issuer));
        }
        let key_set = self.get(&metadata.jwks_uri, Request::builder()).await?;
        // A set may also have keys for encryption, and of types that are not supported.
        let keys = Vec::from_iter(key_set["keys"].as_array().into_iter().flatten().filter_map(Key::parse));
        if keys.is_empty() {
            return Err(IssuerError::NoKeys { jwks_uri: metadata.jwks_uri });
        }
        Ok(Documents { metadata, keys, fetched_at: Instant::now() })
    }

    pub(super) async fn get(&self, url: &str, request: request::Builder) -> Result<Value, IssuerError> {
        let parsed = match self.send(url, request, Vec::new()).await? {
            (StatusCode::OK, body) => serde_json::from_slice(&body).map_err(|error| format!("not JSON: {error}")),
            (status, _) => Err(client::describe_status(status)),
        };
        parsed.map_err(|reason| IssuerError::request(url, reason))
    }

    /// Sends a request that an unauthenticated caller has asked for.
    pub(super) async fn post(
        &self,
        url: &str,
        request: request::Builder,
        body: String,
    ) -> Result<(StatusCode, Bytes), Failure> {
        let busy = |_| Failure::new(Code::Busy, "too many logins are in progress; try again");
        let _permit = self.posts.try_acquire().map_err(busy)?;
        self.send(url, request.method("POST"), body.into_bytes()).await.map_err(|reason| self.unavailable(reason))
    }

    async fn send(
        &self,
        url: &str,
        request: request::Builder,
        body: Vec<u8>,
    ) -> Result<(StatusCode, Bytes), IssuerError> {
        let exchange = Box::pin(async {
            let url = self.secure_url(url)?;
            let dial =
                DialOptions { proxy: self.dial.proxy.clone().filter(|_| !url.is_loopback()), ..self.dial.clone() };
            let response = client::send(&dial, &url, request.header(header::ACCEPT, "application/json"), body).await?;
            Ok((response.status, response.bytes(MAX_RESPONSE_BYTES).await?))
        });
        let timed_out = |_| Err(format!("no response within {REQUEST_TIMEOUT:?}"));
        let result = timeout(REQUEST_TIMEOUT, exchange).await.unwrap_or_else(timed_out);
        result.map_err(|reason: String| IssuerError::request(url, reason))
    }

    pub(super) fn unavailable(&self, reason: impl Display) -> Failure {
        Failure::new(Code::Unavailable, format!("cannot use the identity provider {}: {reason}", self.id))
    }
}
