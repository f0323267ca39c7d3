//! `http_client`: sends one request for each event or batch. A response of any status is emitted as an event, and
//! acknowledges the request's event. If `out` is not connected, a status other than 2xx fails the event. Requests to
//! an unavailable server are retried.

use super::shared::http::{MimeFormats, MimeMapping, headers_from_value, headers_to_value, read_body};
use super::shared::local_origin;
use super::shared::net::{CONNECT_TIMEOUT, parse_url};
use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::event::Event;
use crate::hub::{Context, Delivery, Outlet};
use crate::log::reject_unused_setting;
use crate::prelude::*;
use crate::troy::parse_json;
use anyhow::{Context as _, Result, anyhow, ensure};
use futures_util::stream::{TryStreamExt, unfold};
use reqwest::header::{AUTHORIZATION, HeaderMap};
use reqwest::{Client, Method, Request, Response, Url, redirect};
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::time::Duration;

/// The default number of concurrent requests. This and the default timeout match Tremor's.
const DEFAULT_CONCURRENCY: usize = 4;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP statuses that mean that the server or its upstream currently accepts no requests, so the event is not at fault.
const UNAVAILABLE_STATUSES: [u16; 8] = [401, 407, 408, 429, 502, 503, 504, 507];

/// The `http_client` connector, which sends each event as an HTTP request and emits the response.
pub(super) struct HttpClient {
    config: Config,
    url: Option<Url>,
    method: Method,
    headers: HeaderMap,
    formats: MimeFormats,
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
    tls: Option<TlsSetting>,
    mime_mapping: MimeMapping,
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
        parse_url(text, if self.tls.as_ref().and_then(TlsSetting::settings).is_some() { "https" } else { "http" })
    }
}

impl Connector for HttpClient {
    const EMITS_REPLIES: bool = true;
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: Config = settings.config()?;
        let url = config.url.as_deref().map(|url| config.parse_url(url)).transpose()?;
        let domain = config.tls.as_ref().and_then(|tls| tls.settings()?.domain);
        if domain.is_some() && domain.as_deref() != url.as_ref().and_then(Url::host_str) {
            reject_unused_setting("a `tls.domain` that differs from the host of the HTTP URL")?;
        }
        Ok(Self {
            url,
            method: config.method.as_deref().map_or(Ok(Method::POST), parse_method)?,
            headers: headers_from_value(Some(&parse_json(serde_json::to_vec(&config.headers)?)?))?,
            formats: MimeFormats::new(settings, &config.mime_mapping)?,
            config,
        })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let tls = self.config.tls.as_ref().and_then(TlsSetting::settings).unwrap_or_default().config()?;
        let client = Client::builder().use_preconfigured_tls(tls).no_proxy().redirect(redirect::Policy::none());
        let timeout = self.config.timeout.map_or(DEFAULT_TIMEOUT, Duration::from_nanos);
        let client = client.connect_timeout(CONNECT_TIMEOUT).timeout(timeout).build()?;
        context.mark_ready();
        let deliveries = unfold((), async |()| Some((Ok(context.input().next().await?), ())));
        let concurrency = self.config.concurrency.map_or(DEFAULT_CONCURRENCY, NonZeroUsize::get);
        deliveries.try_for_each_concurrent(concurrency, |delivery| self.deliver(context, &client, delivery)).await
    }
}

/// Why an event was not delivered.
enum DeliveryError {
    /// The event cannot be converted into a request.
    Invalid(anyhow::Error),
    /// The `reconnect` policy allows no more attempts.
    Unreachable(anyhow::Error),
    /// The server responded with an error status, or its response could not be read.
    Failed(anyhow::Error),
}

impl HttpClient {
    /// Sends the request for one event, emits the response, and resolves the event's ticket.
    async fn deliver(&self, context: Context<'_>, client: &Client, delivery: Delivery) -> Result<()> {
        let Delivery { event, ticket, .. } = delivery;
        let exchange = async {
            let request = self.build_request(client, &event).await.map_err(DeliveryError::Invalid)?;
            let response = self.send(context, client, &request).await.map_err(DeliveryError::Unreachable)?;
            let is_error = response.status().is_server_error();
            let new_events = u64::from(!ticket.is_retry());
            context.connector().server_errors.update(|events| if is_error { events + new_events } else { 0 });
            self.emit_response(context, &event, &request, response).await.map_err(DeliveryError::Failed)
        };
        match exchange.await {
            Ok(()) => ticket.ack(),
            Err(DeliveryError::Failed(error)) if ticket.has_retries_left() || !context.has_error_output() => {
                ticket.fail(&error)
            }
            Err(DeliveryError::Invalid(error)) if !context.has_error_output() => ticket.reject(&error),
            Err(DeliveryError::Unreachable(error)) if !context.has_error_output() => return Err(error),
            Err(DeliveryError::Failed(error) | DeliveryError::Invalid(error) | DeliveryError::Unreachable(error)) => {
                context.wait_to_emit().await;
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
        let is_other_origin = self.url.as_ref().is_none_or(|url| url.origin() != origin);
        loop {
            let error = match client
                .execute(request.try_clone().context("cannot clone an HTTP request with a streaming body")?)
                .await
            {
                Ok(response) if context.has_output() || !UNAVAILABLE_STATUSES.contains(&response.status().as_u16()) => {
                    return Ok(response);
                }
                Ok(response) => anyhow!("the server responded with {}", response.status()),
                // Report only the origin, because the rest of the URL may contain a secret.
                Err(error) => error.without_url().into(),
            };
            let error = error.context(origin.ascii_serialization());
            if is_other_origin && context.has_error_output() && context.connector().reconnect.is_none() {
                return Err(error);
            }
            retry.back_off(error).await?;
        }
    }

    async fn emit_response(
        &self,
        context: Context<'_>,
        event: &Event,
        request: &Request,
        response: Response,
    ) -> Result<()> {
        let url = request.url();
        let host = url.host_str().unwrap_or_default().to_owned();
        let (head, body) = hyper::Response::from(response).into_parts();
        let body = read_body(body).await;
        ensure!(context.has_output() || head.status.is_success(), "{host} responded with {}", head.status);
        if context.has_output() {
            let body = body?;
            let request_fields = request_meta(request);
            let path = url.path().split('/').map(str::to_owned).collect();
            let origin = EventOriginUri { scheme: "http_client".to_owned(), host, port: url.port(), path };
            let mut outlet = reply_outlet(context, origin, event);
            let status = head.status.as_u16();
            let version = format!("{:?}", head.version);
            let fields = literal!({
                "request": request_fields,
                "request_id": outlet.stream_id().number + 1,
                "response": {"status": status, "headers": headers_to_value(&head.headers), "version": version},
                "content-length": body.len(),
            });
            outlet.meta.try_insert("http_client", fields);
            outlet.emit_body(&body, self.formats.for_headers(&head.headers)).await?;
        }
        Ok(())
    }

    /// Builds the request. `$http_client.request` of the first event overrides the configuration.
    async fn build_request(&self, client: &Client, event: &Event) -> Result<Request> {
        let elements: Vec<_> = event.elements().collect();
        let overrides = elements.first().and_then(|(_, meta)| meta.get("http_client")?.get("request")).unwrap_or(&NULL);
        let url =
            overrides.get_str("url").map(|url| self.config.parse_url(url)).transpose()?.or_else(|| self.url.clone());
        let url = url.context("no URL; set `url` in `config` or in $http_client.request")?;
        ensure!(matches!(url.scheme(), "http" | "https"), "the URL must start with http or https");
        let method = overrides.get_str("method").map_or(Ok(self.method.clone()), parse_method)?;
        let mut headers = self.headers.clone();
        headers.extend(headers_from_value(overrides.get("headers"))?);
        let has_no_body = matches!(method, Method::GET | Method::HEAD) && event.data.parts().0.is_null();
        let body = if has_no_body { Vec::new() } else { self.formats.encode_body(&mut headers, &elements).await? };
        let request = client.request(method, url).headers(headers).body(body);
        let request = match &self.config.auth {
            Auth::None => request,
            Auth::Basic { username, password } => request.basic_auth(username, Some(password)),
            Auth::Bearer(token) => request.bearer_auth(token),
        };
        Ok(request.build()?)
    }
}

fn parse_method(name: &str) -> Result<Method> {
    name.to_uppercase().parse().with_context(|| format!("invalid HTTP method '{name}'"))
}

/// Creates the outlet for the reply to `request`, and copies the request's `$correlation` metadata to it.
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
