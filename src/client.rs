//! The client of the HTTP API: one connection per request, or one for many.
//!
//! Owns the connection to the API (Unix socket, TCP, TLS), the deadline, the token, and one clear sentence for every failure.
//! Repeats only writes with a request id ([`Client::write`]). Any other change that may have been carried out is left to the
//! operator.

mod body;
mod events;
mod find;
mod problem;
mod target;

pub(crate) use body::{Body, bytes, empty, file, reader};
pub(crate) use events::{Event, Events};

use crate::args::Globals;
use crate::error::{Exit, Failed};
use crate::output;
use anyhow::Context as _;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderValue, USER_AGENT};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use longshore_api::ErrorKind;
use serde_json::Value;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use target::Target;
use tokio::task::JoinSet;

/// Bytes of an answer that is read as a whole. Lists that could be longer come in pages.
const MAX_ANSWER: usize = 1 << 30;

/// Bytes that even a slow line takes in a second.
const SLOWEST: u64 = 32 * 1024;

/// Names a write.
const REQUEST: &str = "x-longshore-request-id";
/// A log index from before the write. Both are the same in every repeat.
const SINCE: &str = "x-longshore-since";
/// The log index in every answer.
const INDEX: &str = "x-longshore-index";
/// Time between attempts.
const PAUSE: Duration = Duration::from_millis(200);

/// Talks to one API.
#[derive(Clone)]
pub(crate) struct Client {
    target: Target,
    /// Nobody has named the address, and no control node was found on this machine.
    is_guess: bool,
    timeout: Duration,
    token: Option<HeaderValue>,
}

/// A request to the API.
pub(crate) struct Call {
    method: Method,
    path: String,
    headers: HeaderMap,
    body: Body,
}

impl Call {
    /// A request without body.
    pub(crate) fn new(method: Method, path: impl Into<String>) -> Self {
        Self { method, path: path.into(), headers: HeaderMap::new(), body: empty() }
    }

    /// A GET.
    pub(crate) fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path)
    }

    /// A POST of JSON.
    pub(crate) fn post(path: impl Into<String>, json: &Value) -> Self {
        Self::new(Method::POST, path).json(json)
    }

    /// With a JSON body. Unset options are left out, because an older server refuses fields that it does not know.
    pub(crate) fn json(self, json: &Value) -> Self {
        let mut json = json.clone();
        if let Some(fields) = json.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
        }
        self.header("content-type", "application/json").body(bytes(json.to_string()))
    }

    /// With a body.
    pub(crate) fn body(self, body: Body) -> Self {
        Self { body, ..self }
    }

    /// With a header whose value is plain ASCII.
    pub(crate) fn header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.insert(name, HeaderValue::from_str(value).expect("the value is plain ASCII"));
        self
    }
}

impl Client {
    /// The API that the operator means.
    pub(crate) async fn new(globals: &Globals) -> anyhow::Result<Self> {
        let target = match globals.api.as_deref().filter(|text| !text.is_empty()) {
            Some(text) => Some(text.parse::<Target>().map_err(Failed::usage)?),
            None => find::local_node().await?,
        };
        let (is_guess, target) = (target.is_none(), target.unwrap_or_else(Target::standard));
        IS_GUESS.store(is_guess, Ordering::Relaxed);
        let token = match &globals.token_file {
            Some(path) => {
                let text = longshore_input::read_text(path);
                let text = text.with_context(|| format!("cannot read the token file {}", path.display()))?;
                if longshore_input::trim(&text).is_empty() {
                    tracing::warn!(path = %path.display(), "the token file is empty");
                }
                Some(text)
            }
            None => std::env::var("LONGSHORE_TOKEN").ok().filter(|token| !token.is_empty()),
        };
        let token = token.map(|token| bearer(longshore_input::trim(&token))).transpose()?;
        if token.is_some() && !target.keeps_secrets() {
            let why = "a token is not sent over plain HTTP to another machine; use https:// or unix://";
            return Err(Failed::usage(why).into());
        }
        Ok(Self { target, is_guess, timeout: globals.timeout, token })
    }

    /// The socket of the worker on this machine.
    pub(crate) async fn worker(globals: &Globals, socket: Option<&Path>) -> anyhow::Result<Self> {
        let target = match socket {
            Some(socket) => Target::Unix(socket.to_owned()),
            None => find::local_worker().await?,
        };
        Ok(Self::to(target, globals.timeout))
    }

    /// The API at this address.
    pub(crate) fn at(address: &str, timeout: Duration) -> anyhow::Result<Self> {
        Ok(Self::to(address.parse().map_err(Failed::usage)?, timeout))
    }

    fn to(target: Target, timeout: Duration) -> Self {
        Self { target, is_guess: false, timeout, token: None }
    }

    /// The same for a body of this length: its answer comes later over a slow line.
    pub(crate) fn for_upload(&self, size: u64) -> Self {
        Self { timeout: self.timeout + Duration::from_secs(size / SLOWEST), ..self.clone() }
    }

    /// The typed client.
    pub(crate) fn api(&self) -> longshore_api::Client {
        let api = longshore_api::Client::new(&self.target.to_string())
            .expect("the address was parsed")
            .with_timeout(self.timeout);
        match &self.token {
            Some(token) => {
                api.with_token(&String::from_utf8_lossy(&token.as_bytes()[7..])).expect("the token was checked")
            }
            None => api,
        }
    }

    /// The deadline of an answer.
    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Connects.
    pub(crate) async fn connect(&self) -> anyhow::Result<Connection> {
        let connecting = async {
            let stream = self.target.connect().await.map_err(|error| self.unreachable(&error))?;
            Connection::start(stream, &self.target, self).await
        };
        tokio::time::timeout(self.timeout, connecting).await.unwrap_or_else(|_| Err(late(self.timeout).into()))
    }

    /// Says where the API was looked for, and what to do.
    fn unreachable(&self, error: &std::io::Error) -> Failed {
        let target = &self.target;
        let why = match self.is_guess {
            true => format!(
                "no control node found on this machine: none in {}, and {target} does not answer ({error})",
                find::places()
            ),
            false => format!("cannot connect to {target}: {error}"),
        };
        let hint = "start a control node (`longshore run` or `longshore dev`), or name a running one with --api or LONGSHORE_API";
        Failed::new(Exit::Unreachable, format!("{why}; {hint}"))
    }

    /// Sends a request. An error answer becomes a failure. The body is not read yet.
    pub(crate) async fn open(&self, call: Call) -> anyhow::Result<Answer> {
        let mut connection = self.connect().await?;
        let response = connection.send(call).await?;
        Ok(Answer { response, timeout: self.timeout, _connection: connection })
    }

    /// Sends a write, and repeats it until the deadline while the cluster has no leader or the answer does not come. All
    /// attempts carry the same id, so the write takes effect at most once.
    pub(crate) async fn write(&self, call: impl Fn() -> Call) -> anyhow::Result<Answer> {
        let deadline = Instant::now() + self.timeout;
        let id = ulid::Ulid::generate().to_string();
        let mut since = None;
        let mut unknown = false;
        loop {
            let left = Self { timeout: deadline.saturating_duration_since(Instant::now()), ..self.clone() };
            let mut sent = false;
            let attempt = async {
                let mut connection = left.connect().await?;
                if since.is_none() {
                    since = Some(connection.log_index().await?);
                }
                let since = since.as_deref().unwrap_or_default();
                sent = true;
                let response = connection.send(call().header(REQUEST, &id).header(SINCE, since)).await?;
                Ok(Answer { response, timeout: left.timeout, _connection: connection })
            };
            let failure: anyhow::Error = match attempt.await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            let failed = failure.downcast_ref::<Failed>();
            let never_sent = !unknown && !sent;
            unknown |= sent && failed.is_none_or(|failed| !failed.is_not_done());
            if never_sent || !failed.is_some_and(Failed::is_temporary) || Instant::now() + PAUSE >= deadline {
                return Err(failed.filter(|_| unknown).map(Failed::after_unknown_attempt).map_or(failure, Into::into));
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Sends a request and takes the JSON of its answer.
    pub(crate) async fn json(&self, call: Call) -> anyhow::Result<Value> {
        self.open(call).await?.json().await
    }
}

/// Whether the default address is used because none was given or found.
static IS_GUESS: AtomicBool = AtomicBool::new(false);

/// The text of an error, with the options that may help.
pub(crate) fn explain(error: &longshore_api::Error) -> String {
    let hint =
        "start a control node (`longshore run` or `longshore dev`), or name a running one with --api or LONGSHORE_API";
    match error.kind() {
        ErrorKind::Connect if IS_GUESS.load(Ordering::Relaxed) => {
            format!("no control node found on this machine: none in {}, and {error}; {hint}", find::places())
        }
        ErrorKind::Connect => format!("{error}; {hint}"),
        ErrorKind::Timeout => {
            error.to_string().replacen(error.message(), &format!("{} (see --timeout)", error.message()), 1)
        }
        _ => error.to_string(),
    }
}

fn late(timeout: Duration) -> Failed {
    Failed::new(Exit::TimedOut, format!("no answer within {} (see --timeout)", output::duration(timeout)))
}

fn bearer(token: &str) -> anyhow::Result<HeaderValue> {
    let wrong = |_| Failed::usage("the token contains invalid characters");
    let mut value = HeaderValue::from_str(&format!("Bearer {token}")).map_err(wrong)?;
    value.set_sensitive(true);
    Ok(value)
}

/// A connection to the API, for one request after the other.
pub(crate) struct Connection {
    sender: SendRequest<Body>,
    base: HeaderMap,
    timeout: Duration,
    /// Ends with the connection.
    _driver: JoinSet<()>,
}

impl Connection {
    async fn start(stream: target::Stream, target: &Target, client: &Client) -> anyhow::Result<Self> {
        let (sender, driver) =
            http1::handshake(TokioIo::new(stream)).await.context("the API does not answer with HTTP")?;
        let mut base = HeaderMap::new();
        base.insert(HOST, HeaderValue::from_str(&target.host()).context("the API's address is not a host name")?);
        base.insert(USER_AGENT, HeaderValue::from_static(concat!("longshore/", env!("CARGO_PKG_VERSION"))));
        if let Some(token) = &client.token {
            base.insert(AUTHORIZATION, token.clone());
        }
        let mut driving = JoinSet::new();
        // Requests return its errors, too.
        driving.spawn(async move { drop(driver.with_upgrades().await) });
        Ok(Self { sender, base, timeout: client.timeout, _driver: driving })
    }

    /// A log index that the cluster has committed.
    async fn log_index(&mut self) -> anyhow::Result<String> {
        // A linearizable read, because a node that has just started may be far behind. No key begins with this character.
        let response = self.send(Call::get("/v1/kv?limit=1&prefix=%F4%8F%BF%BF")).await?;
        let index = response.headers().get(INDEX).and_then(|index| index.to_str().ok()).map(str::to_owned);
        response.into_body().collect().await.context("the API's answer was cut off")?;
        index.context("the API's answer has no X-Longshore-Index; is it a Longshore control node?")
    }

    /// Sends a request. An error answer becomes a failure.
    pub(crate) async fn send(&mut self, call: Call) -> anyhow::Result<Response<Incoming>> {
        let mut request = Request::new(call.body);
        *request.method_mut() = call.method;
        *request.uri_mut() = call.path.parse().context("the path is not a URI")?;
        *request.headers_mut() = self.base.clone();
        request.headers_mut().extend(call.headers);
        let is_change = request.method() != Method::GET;
        let lost = |failed: Failed| match is_change {
            true => failed.with_advice("the request may have been carried out"),
            false => failed,
        };
        let answering = async {
            self.sender.ready().await?;
            self.sender.send_request(request).await
        };
        let response = tokio::time::timeout(self.timeout, answering).await.map_err(|_| lost(late(self.timeout)))?;
        let closed = |error: hyper::Error| match error.is_parse() {
            true => format!("this is not the address of an API ({error}); its port is normally 8138"),
            false => format!("the API closed the connection without an answer ({error})"),
        };
        let response = response.map_err(|error| lost(Failed::new(Exit::Unreachable, closed(error))))?;
        let status = response.status();
        match status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            true => Ok(response),
            false => Err(problem::read(response).await.into()),
        }
    }
}

/// An answer whose body is not read yet.
pub(crate) struct Answer {
    response: Response<Incoming>,
    timeout: Duration,
    _connection: Connection,
}

impl Answer {
    /// A header, if it is there and is text.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// The whole body.
    pub(crate) async fn bytes(self) -> anyhow::Result<Bytes> {
        let Self { response, timeout, _connection } = self;
        let collecting = Limited::new(response.into_body(), MAX_ANSWER).collect();
        let collected = tokio::time::timeout(timeout, collecting).await.map_err(|_| late(timeout))?;
        let collected = collected.map_err(|error| anyhow::anyhow!("the API's answer was cut off: {error}"))?;
        Ok(collected.to_bytes())
    }

    /// The whole body as JSON; nothing is `null`.
    pub(crate) async fn json(self) -> anyhow::Result<Value> {
        let bytes = self.bytes().await?;
        if bytes.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&bytes).context("the API's answer is not JSON; is it a Longshore control node?")
    }

    /// The next piece of the body; `None` at its end. Waits as long as it takes.
    pub(crate) async fn chunk(&mut self) -> anyhow::Result<Option<Bytes>> {
        while let Some(frame) = self.response.body_mut().frame().await {
            if let Ok(data) = frame.context("the API's answer was cut off")?.into_data() {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }
}

/// A path of the API: fixed parts as they are, `{}` replaced by the escaped names in order.
pub(crate) fn path(pattern: &str, names: &[&str]) -> String {
    let mut names = names.iter();
    let mut parts = pattern.split("{}");
    let mut path = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        path.push_str(&escape(names.next().expect("a name for each {}")));
        path.push_str(part);
    }
    path
}

/// A query out of the parts that are there; with its question mark, or empty.
pub(crate) fn query(parts: &[(&str, Option<&str>)]) -> String {
    let given = parts.iter().filter_map(|(name, value)| Some(format!("{name}={}", escape((*value)?))));
    let text = given.collect::<Vec<_>>().join("&");
    if text.is_empty() { text } else { format!("?{text}") }
}

/// Percent-encoding (RFC 3986 §2.1); `/` stays, since keys have it as a delimiter.
fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_' | b'.' | b'~' | b'/' => {
                escaped.push(char::from(byte))
            }
            other => escaped.push_str(&format!("%{other:02X}")),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_escaped() {
        assert_eq!(path("/v1/kv/{}", &["a/ü?b c"]), "/v1/kv/a/%C3%BC%3Fb%20c");
        assert_eq!(path("/v1/apps/{}/flows/{}", &["x", "y"]), "/v1/apps/x/flows/y");
        assert_eq!(query(&[("a", Some("b&c")), ("d", None), ("e", Some("1"))]), "?a=b%26c&e=1");
        assert_eq!(query(&[("a", None)]), "");
    }
}
