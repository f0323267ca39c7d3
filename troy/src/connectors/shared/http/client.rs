//! An HTTP/1.1 client whose timeout measures the time without progress on each request's own connection.
//!
//! It drives hyper's connections itself, because a pooling client does not reveal which connection a request uses.

use super::flush_tracker::FlushTracker;
use super::read_body;
use super::retry::Unavailable;
use crate::connectors::shared::net::{CONNECT_TIMEOUT, Stream};
use crate::connectors::shared::tls::TlsSetting;
use crate::hub::{Context, StallTimer, Traffic};
use anyhow::{Context as _, Result, anyhow, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{Fuse, FusedFuture as _, LocalBoxFuture};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::header::{ACCEPT, AUTHORIZATION, HOST, HeaderMap, HeaderValue};
use hyper::http::response::Parts;
use hyper::{Method, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use rustls::pki_types::ServerName;
use serde::Deserialize;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tower_service::Service as _;

/// The default number of concurrent requests, as in Tremor.
pub(crate) const DEFAULT_CONCURRENCY: usize = 4;
/// The default time without progress after which a request fails.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that has been idle for this long is not reused, because a NAT may have forgotten it.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Limits the file descriptors of a flow that calls many servers.
const MAX_IDLE_CONNECTIONS: usize = 128;
/// The parts of a response count as progress only after this long. A prompt response may well be a refusal, which must
/// not hide that the sink is blocked.
const SLOW_BODY_DURATION: Duration = Duration::from_millis(250);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The `auth` setting.
#[derive(Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Auth {
    #[default]
    None,
    Basic {
        username: String,
        password: String,
    },
    Bearer(String),
    #[serde(rename = "elastic_api_key", alias = "elasticsearchapikey")]
    ElasticApiKey {
        id: String,
        api_key: String,
    },
}

impl Auth {
    /// Sets the `Authorization` header, unless no authentication is configured.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) -> Result<()> {
        let value = match self {
            Self::None => return Ok(()),
            Self::Basic { username, password } => {
                format!("Basic {}", BASE64_STANDARD.encode(format!("{username}:{password}")))
            }
            Self::Bearer(token) => format!("Bearer {token}"),
            Self::ElasticApiKey { id, api_key } => {
                format!("ApiKey {}", BASE64_STANDARD.encode(format!("{id}:{api_key}")))
            }
        };
        headers.insert(AUTHORIZATION, value.into_bytes().try_into().context("`auth` is not valid in an HTTP header")?);
        Ok(())
    }
}

/// A request that can be sent more than once.
pub(crate) struct Request {
    pub(crate) method: Method,
    /// Contains no credentials.
    pub(crate) url: Url,
    pub(crate) headers: HeaderMap,
    body: Bytes,
    /// The path and query of `url`.
    target: Uri,
    /// The `Host` header for `url`.
    host: HeaderValue,
}

/// A response. Its status is known even if its body could not be read.
pub(crate) struct Response {
    pub(crate) head: Parts,
    pub(crate) body: Result<Bytes>,
}

impl Request {
    /// Credentials in the URL become basic authentication, unless there is an `Authorization` header.
    pub(crate) fn new(method: Method, mut url: Url, mut headers: HeaderMap, body: Bytes) -> Result<Self> {
        ensure!(matches!(url.scheme(), "http" | "https"), "the URL must start with http or https");
        if (!url.username().is_empty() || url.password().is_some()) && !headers.contains_key(AUTHORIZATION) {
            let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
            let password = decode(url.password().unwrap_or_default());
            Auth::Basic { username: decode(url.username()), password }.apply(&mut headers)?;
        }
        url.set_username("").and(url.set_password(None)).map_err(|()| anyhow!("the URL has no host"))?;
        let target = match url.query() {
            Some(query) => format!("{}?{query}", url.path()).parse(),
            None => url.path().parse(),
        };
        let host = url.authority().parse()?;
        Ok(Self { method, url, headers, body, target: target.context("invalid URL")?, host })
    }

    /// The scheme, host and port. Errors name only these, because the rest of the URL may contain a secret.
    pub(crate) fn origin(&self) -> String {
        self.url.origin().ascii_serialization()
    }

    fn to_message(&self) -> hyper::Request<Full<Bytes>> {
        let mut message = hyper::Request::new(Full::new(self.body.clone()));
        *message.method_mut() = self.method.clone();
        *message.uri_mut() = self.target.clone();
        *message.headers_mut() = self.headers.clone();
        message.headers_mut().entry(ACCEPT).or_insert(HeaderValue::from_static("*/*"));
        message.headers_mut().entry(HOST).or_insert(self.host.clone());
        message
    }
}

/// Sends requests, and reuses their connections. It follows no redirects and uses no proxy.
pub(crate) struct Client<'a> {
    context: Context<'a>,
    tcp: HttpConnector,
    tls: TlsConnector,
    stall_timeout: Duration,
    /// The connections that no request is using, the longest idle first.
    idle: RefCell<Vec<Connection>>,
}

struct Connection {
    origin: String,
    sender: SendRequest<Full<Bytes>>,
    /// Performs the connection's I/O while it is polled, and completes when the connection closes.
    driver: Fuse<LocalBoxFuture<'static, ()>>,
    /// Whether the latest request has been written completely.
    is_flushed: Rc<Cell<bool>>,
    local_port: u16,
    peer_port: u16,
    idle_since: Instant,
}

impl<'a> Client<'a> {
    /// `timeout_ns` is the connector's `timeout` setting.
    pub(crate) fn new(context: Context<'a>, tls: Option<&TlsSetting>, timeout_ns: Option<u64>) -> Result<Self> {
        let tls = tls.and_then(TlsSetting::settings).unwrap_or_default().config()?;
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_keepalive(Some(KEEPALIVE_INTERVAL));
        tcp.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
        // This is divided among the host's addresses, so that each of them is tried.
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let stall_timeout = timeout_ns.map_or(DEFAULT_TIMEOUT, Duration::from_nanos);
        Ok(Self { context, tcp, tls: Arc::new(tls).into(), stall_timeout, idle: RefCell::default() })
    }

    pub(crate) const fn stall_timeout(&self) -> Duration {
        self.stall_timeout
    }

    /// Sends the request once, and reads the response.
    pub(crate) async fn send(&self, request: &Request) -> Result<Response, Unavailable> {
        let origin = request.origin();
        let mut connection = match self.take_idle(&origin) {
            Some(connection) => connection,
            None => {
                let connected = self.connect(request).await.with_context(|| format!("cannot connect to {origin}"));
                connected.map_err(Unavailable::outage)?
            }
        };
        let traffic = Traffic::between(connection.local_port, connection.peer_port);
        let timer = StallTimer::new(self.context, self.stall_timeout).watching(traffic);
        let response = connection.exchange(request, &timer).await.context(origin).map_err(Unavailable::ambiguous)?;
        if response.head.status.is_success() {
            // The response stands even if the server does not read the rest.
            let _ = timer.run(connection.finish_upload()).await;
        }
        connection.idle_since = Instant::now();
        if response.body.is_ok() && connection.is_reusable() {
            let mut idle = self.idle.borrow_mut();
            if idle.len() >= MAX_IDLE_CONNECTIONS {
                idle.remove(0);
            }
            idle.push(connection);
        }
        Ok(response)
    }

    fn take_idle(&self, origin: &str) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        idle.retain_mut(Connection::is_reusable);
        let index = idle.iter().rposition(|connection| connection.origin == origin)?;
        Some(idle.remove(index))
    }

    async fn connect(&self, request: &Request) -> Result<Connection> {
        let origin = request.origin();
        let connecting = self.tcp.clone().call(origin.parse()?);
        let tcp = timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| anyhow!("timed out"))??.into_inner();
        let local_port = tcp.local_addr()?.port();
        let peer_port = tcp.peer_addr()?.port();
        let stream: Stream = if request.url.scheme() == "https" {
            let host = request.url.host_str().unwrap_or_default().trim_matches(['[', ']']);
            let handshake = self.tls.connect(ServerName::try_from(host.to_owned())?, tcp);
            let timer = StallTimer::new(self.context, CONNECT_TIMEOUT.min(self.stall_timeout));
            Box::new(timer.watching(Traffic::between(local_port, peer_port)).run(handshake).await??)
        } else {
            Box::new(tcp)
        };
        let is_flushed = Rc::new(Cell::new(true));
        let (sender, driver) = handshake(TokioIo::new(FlushTracker { stream, is_flushed: is_flushed.clone() })).await?;
        // The request in progress also receives the connection's error.
        let driver = driver.map(drop).boxed_local().fuse();
        Ok(Connection { origin, sender, driver, is_flushed, local_port, peer_port, idle_since: Instant::now() })
    }
}

impl Connection {
    async fn exchange(&mut self, request: &Request, timer: &StallTimer<'_>) -> Result<Response> {
        let mut exchange = pin!(async {
            let (head, body) = timer.run(self.sender.send_request(request.to_message())).await??.into_parts();
            let head_received_at = Instant::now();
            let body = body.map_frame(|frame| {
                if head_received_at.elapsed() >= SLOW_BODY_DURATION {
                    timer.record_progress();
                }
                frame
            });
            let body = timer.run(read_body(body)).await.and_then(|body| body);
            Ok(Response { head, body })
        });
        tokio::select! {
            biased;
            response = &mut exchange => response,
            () = &mut self.driver => exchange.await,
        }
    }

    /// Writes the rest of the request. A server may respond before it reads the body.
    async fn finish_upload(&mut self) {
        poll_fn(|cx| {
            let is_closed = self.driver.is_terminated() || self.driver.poll_unpin(cx).is_ready();
            if is_closed || self.is_flushed.get() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn is_reusable(&mut self) -> bool {
        // Polling the driver detects that the server has closed the connection.
        (&mut self.driver).now_or_never();
        !self.driver.is_terminated()
            && self.sender.is_ready()
            && self.is_flushed.get()
            && self.idle_since.elapsed() < IDLE_TIMEOUT
    }
}
