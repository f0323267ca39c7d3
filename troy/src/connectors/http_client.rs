//! `http_client`: sends one request for each event or batch. A response of any status is emitted as an event, and
//! acknowledges the request's event. If `out` is not connected, a status other than 2xx fails the event. Requests to
//! an unavailable server are retried.

use super::shared::http::{Formats, Mapping, headers_from_value, headers_to_value, read_body};
use super::shared::local_origin;
use super::shared::net::{CONNECT, parse_url};
use super::shared::tls::TlsChoice;
use super::{Connector, Settings};
use crate::event::Event;
use crate::hub::{Context, Delivery, Outlet};
use crate::log::no_effect;
use crate::prelude::*;
use crate::troy::parse_json;
use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::stream::{TryStreamExt, unfold};
use reqwest::header::{AUTHORIZATION, HeaderMap};
use reqwest::{Client, Method, Request, Response, Url, redirect};
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::time::Duration;

/// Tremor's defaults.
const CONCURRENCY: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(60);
/// These statuses are not caused by the event: the server, or its upstream, currently accepts none of our requests.
const UNAVAILABLE: [u16; 8] = [401, 407, 408, 429, 502, 503, 504, 507];

pub(super) struct HttpClient {
    config: Config,
    url: Option<Url>,
    method: Method,
    headers: HeaderMap,
    formats: Formats,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Config {
    url: Option<String>,
    method: Option<String>,
    headers: serde_json::Map<String, serde_json::Value>,
    auth: Auth,
    concurrency: Option<NonZeroUsize>,
    /// The request timeout in nanoseconds.
    timeout: Option<u64>,
    tls: Option<TlsChoice>,
    mime_mapping: Mapping,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Auth {
    #[default]
    None,
    Basic {
        username: String,
        password: String,
    },
    Bearer(String),
}

impl Config {
    fn parse_url(&self, text: &str) -> Result<Url> {
        parse_url(text, if self.tls.as_ref().and_then(TlsChoice::settings).is_some() { "https" } else { "http" })
    }
}

impl Connector for HttpClient {
    const REPLIES: bool = true;
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        let config: Config = settings.config()?;
        let url = config.url.as_deref().map(|url| config.parse_url(url)).transpose()?;
        let domain = config.tls.as_ref().and_then(|tls| tls.settings()?.domain);
        if domain.is_some() && domain.as_deref() != url.as_ref().and_then(Url::host_str) {
            no_effect("for HTTP, a `tls.domain` that differs from the URL's host")?;
        }
        Ok(Self {
            url,
            method: config.method.as_deref().map_or(Ok(Method::POST), method)?,
            headers: headers_from_value(Some(&parse_json(serde_json::to_vec(&config.headers)?)?))?,
            formats: Formats::new(settings, &config.mime_mapping)?,
            config,
        })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let tls = self.config.tls.as_ref().and_then(TlsChoice::settings).unwrap_or_default().config()?;
        let client = Client::builder().use_preconfigured_tls(tls).no_proxy().redirect(redirect::Policy::none());
        let timeout = self.config.timeout.map_or(TIMEOUT, Duration::from_nanos);
        let client = client.connect_timeout(CONNECT).timeout(timeout).build()?;
        context.ready();
        let deliveries = unfold((), async |()| Some((Ok(context.input().next().await?), ())));
        let concurrency = self.config.concurrency.map_or(CONCURRENCY, NonZeroUsize::get);
        deliveries.try_for_each_concurrent(concurrency, |delivery| self.deliver(context, &client, delivery)).await
    }
}

/// Why an event was not delivered.
enum Failure {
    /// The event cannot be converted into a request.
    Invalid(anyhow::Error),
    /// The `reconnect` policy allows no more attempts.
    Unreachable(anyhow::Error),
    Failed(anyhow::Error),
}

impl HttpClient {
    async fn deliver(&self, context: Context<'_>, client: &Client, delivery: Delivery) -> Result<()> {
        let Delivery { event, ticket, .. } = delivery;
        let exchange = async {
            let request = self.request(client, &event).await.map_err(Failure::Invalid)?;
            let response = self.send(context, client, &request).await.map_err(Failure::Unreachable)?;
            let is_error = response.status().is_server_error();
            let new_events = u64::from(!ticket.is_repeat());
            context.own().server_errors.update(|events| if is_error { events + new_events } else { 0 });
            self.reply(context, &event, &request, response).await.map_err(Failure::Failed)
        };
        match exchange.await {
            Ok(()) => ticket.ack(),
            Err(Failure::Failed(error)) if ticket.has_repeats_left() || !context.has_error_output() => {
                ticket.fail(&error)
            }
            Err(Failure::Invalid(error)) if !context.has_error_output() => ticket.refuse(&error),
            Err(Failure::Unreachable(error)) if !context.has_error_output() => return Err(error),
            Err(Failure::Failed(error) | Failure::Invalid(error) | Failure::Unreachable(error)) => {
                context.admit().await;
                let value = event.data.parts().0.clone_static();
                reply_outlet(context, local_origin("http_client", None), &event).emit_failed(&error, Some(value));
                ticket.divert();
            }
        }
        Ok(())
    }

    /// Sends a request, and retries while the server is unavailable.
    async fn send(&self, context: Context<'_>, client: &Client, request: &Request) -> Result<Response> {
        let origin = request.url().origin();
        let mut retry = context.retry();
        // A flow that calls many servers and handles their errors must not block on one of them.
        let is_foreign = self.url.as_ref().is_none_or(|url| url.origin() != origin);
        loop {
            let error = match client.execute(request.try_clone().context("the body is a stream")?).await {
                Ok(answer) if context.has_output() || !UNAVAILABLE.contains(&answer.status().as_u16()) => {
                    return Ok(answer);
                }
                Ok(answer) => anyhow!("the server responded with {}", answer.status()),
                // Report only the origin, because the rest of the URL may contain a secret.
                Err(error) => error.without_url().into(),
            };
            let error = error.context(origin.ascii_serialization());
            if is_foreign && context.has_error_output() && context.own().reconnect.is_none() {
                return Err(error);
            }
            retry.failed(error).await?;
        }
    }

    async fn reply(&self, context: Context<'_>, event: &Event, request: &Request, response: Response) -> Result<()> {
        let url = request.url();
        let host = url.host_str().unwrap_or_default().to_owned();
        let (head, body) = hyper::Response::from(response).into_parts();
        let body = read_body(body).await;
        ensure!(context.has_output() || head.status.is_success(), "{host} responded with {}", head.status);
        if context.has_output() {
            let body = body?;
            let asked = request_meta(request);
            let path = url.path().split('/').map(str::to_owned).collect();
            let origin = EventOriginUri { scheme: "http_client".to_owned(), host, port: url.port(), path };
            let mut outlet = reply_outlet(context, origin, event);
            let status = head.status.as_u16();
            let version = format!("{:?}", head.version);
            let about = literal!({
                "request": asked,
                "request_id": outlet.stream().number + 1,
                "response": {"status": status, "headers": headers_to_value(&head.headers), "version": version},
                "content-length": body.len(),
            });
            outlet.meta.try_insert("http_client", about);
            outlet.emit_body(&body, self.formats.of(&head.headers)).await?;
        }
        Ok(())
    }

    /// Builds the request. `$http_client.request` of the first event overrides the configuration.
    async fn request(&self, client: &Client, event: &Event) -> Result<Request> {
        let elements: Vec<_> = event.elements().collect();
        let wanted = elements.first().and_then(|(_, meta)| meta.get("http_client")?.get("request")).unwrap_or(&NULL);
        let url = wanted.get_str("url").map(|url| self.config.parse_url(url)).transpose()?.or_else(|| self.url.clone());
        let url = url.context("no URL; set `url` in `config` or in $http_client.request")?;
        ensure!(matches!(url.scheme(), "http" | "https"), "the URL must start with http or https");
        let method = wanted.get_str("method").map_or(Ok(self.method.clone()), method)?;
        let mut headers = self.headers.clone();
        headers.extend(headers_from_value(wanted.get("headers"))?);
        let is_bare = matches!(method, Method::GET | Method::HEAD) && event.data.parts().0.is_null();
        let body = if is_bare { Vec::new() } else { self.formats.body(&mut headers, &elements).await? };
        let request = client.request(method, url).headers(headers).body(body);
        let request = match &self.config.auth {
            Auth::None => request,
            Auth::Basic { username, password } => request.basic_auth(username, Some(password)),
            Auth::Bearer(token) => request.bearer_auth(token),
        };
        Ok(request.build()?)
    }
}

fn method(name: &str) -> Result<Method> {
    name.to_uppercase().parse().with_context(|| format!("invalid HTTP method '{name}'"))
}

fn reply_outlet<'a>(context: Context<'a>, origin: EventOriginUri, request: &Event) -> Outlet<'a> {
    let mut outlet = Outlet::new(context, origin).replying_to(&request.watchers);
    if let Some(correlation) = request.elements().next().and_then(|(_, meta)| meta.get("correlation")) {
        outlet.meta.try_insert("correlation", correlation.clone_static());
    }
    outlet
}

fn request_meta(request: &Request) -> Value<'static> {
    let mut headers = request.headers().clone();
    // Metadata is often logged, so omit credentials.
    headers.remove(AUTHORIZATION);
    literal!({
        "headers": headers_to_value(&headers),
        "method": request.method().to_string(),
        "protocol": request.url().scheme().to_owned(),
        "uri": request.url().to_string(),
        "version": format!("{:?}", request.version()),
    })
}
