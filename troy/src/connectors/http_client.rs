//! `http_client`: sends one request for each event or batch. A response that the flow accepts is emitted as an event, and
//! acknowledges the request's event. The hub's delivery policy handles the others.

use super::shared::http::client::{Auth, Client, DEFAULT_CONCURRENCY, Request, Response};
use super::shared::http::retry::{DeliveryError, RequestRetry, Unavailable, is_unavailable};
use super::shared::http::{
    MimeFormats, MimeMapping, headers_from_config, headers_from_value, headers_to_value, reply_outlet,
};
use super::shared::local_origin;
use super::shared::net::parse_url;
use super::shared::tls::TlsSetting;
use super::{Connector, ConnectorSettings};
use crate::event::Event;
use crate::hub::{Context, Delivery, Ticket};
use crate::log::reject_unused_setting;
use crate::prelude::*;

use anyhow::{Context as _, Result, anyhow};
use futures_util::stream::{TryStreamExt, unfold};
use hyper::header::{AUTHORIZATION, HeaderMap};
use hyper::{Method, StatusCode};
use reqwest::Url;
use serde::Deserialize;
use std::num::NonZeroUsize;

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
    /// The time without progress after which a request fails, in nanoseconds.
    timeout: Option<u64>,
    tls: Option<TlsSetting>,
    mime_mapping: MimeMapping,
    /// `true` accepts only 2xx, and `false` passes every status to `out`.
    retry_errors: Option<bool>,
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
            headers: headers_from_config(&config.headers)?,
            formats: MimeFormats::new(settings, &config.mime_mapping)?,
            config,
        })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let client = Client::new(context, self.config.tls.as_ref(), self.config.timeout)?;
        context.mark_ready();
        let deliveries = unfold((), async |()| Some((Ok(context.input().next().await?), ())));
        let concurrency = self.config.concurrency.map_or(DEFAULT_CONCURRENCY, NonZeroUsize::get);
        deliveries.try_for_each_concurrent(concurrency, |delivery| self.deliver(context, &client, delivery)).await
    }
}

impl HttpClient {
    /// Sends the request for one event, emits the response, and resolves the event's ticket.
    async fn deliver(&self, context: Context<'_>, client: &Client<'_>, delivery: Delivery) -> Result<()> {
        let event = &delivery.event;
        let exchange = async {
            let request = self.build_request(event).await.map_err(DeliveryError::Invalid)?;
            let response = self.send(context, client, &request, &delivery.ticket).await?;
            if context.has_output() {
                self.emit_response(context, event, &request, response).await.map_err(DeliveryError::Refused)?;
            }
            Ok(())
        };
        let result = exchange.await;
        let has_error_output = context.has_error_output();
        match result {
            Ok(()) => delivery.ticket.ack(),
            Err(_) if delivery.ticket.is_skipped() => drop(delivery),
            Err(DeliveryError::Refused(error)) if delivery.ticket.has_retries_left() || !has_error_output => {
                delivery.refuse(&error);
            }
            Err(DeliveryError::Suspected(error)) if delivery.ticket.has_retries_left() || !has_error_output => {
                delivery.suspect(&error);
            }
            Err(DeliveryError::Invalid(error)) if !has_error_output => delivery.ticket.reject(&error),
            Err(DeliveryError::Unreachable(error)) if !has_error_output => return Err(error),
            Err(
                DeliveryError::Refused(error)
                | DeliveryError::Suspected(error)
                | DeliveryError::Invalid(error)
                | DeliveryError::Unreachable(error),
            ) => {
                context.wait_to_emit().await;
                let value = event.data.parts().0.clone_static();
                reply_outlet(context, local_origin("http_client", None), event).emit_failed(&error, Some(value));
                delivery.ticket.divert();
            }
        }
        Ok(())
    }

    /// Sends a request, and retries while the server is unavailable. Returns the response that acknowledges it.
    async fn send(
        &self,
        context: Context<'_>,
        client: &Client<'_>,
        request: &Request,
        ticket: &Ticket,
    ) -> Result<Response, DeliveryError> {
        let mut retry = RequestRetry::new(context);
        // A flow that calls many servers and handles their errors must not block on one of them.
        let is_other_origin = self.url.as_ref().is_none_or(|url| url.origin() != request.url.origin());
        loop {
            let failure = match client.send(request).await {
                Ok(response) if response.head.status.is_success() => return Ok(response),
                Ok(response) if context.has_output() && self.is_for_flow(request, response.head.status) => {
                    return Ok(response);
                }
                Ok(Response { head, .. }) => {
                    let error = anyhow!("{} responded with {}", request.origin(), head.status);
                    Unavailable::from_status(&head, error).map_err(DeliveryError::Refused)?
                }
                Err(failure) => failure,
            };
            if is_other_origin && context.has_error_output() && context.connector().reconnect.is_none() {
                return Err(DeliveryError::Unreachable(failure.error));
            }
            retry.back_off(failure).await?;
            if ticket.is_skipped() {
                return Err(DeliveryError::Refused(anyhow!("the source has skipped the event")));
            }
        }
    }

    /// Whether the flow handles this status, which is not 2xx. By default it handles only the answer to a lookup, such as
    /// 404: that request carries no event that could be lost.
    fn is_for_flow(&self, request: &Request, status: StatusCode) -> bool {
        match self.config.retry_errors {
            Some(retry_errors) => !retry_errors,
            None => request.method.is_safe() && !status.is_server_error() && !is_unavailable(status),
        }
    }

    async fn emit_response(
        &self,
        context: Context<'_>,
        event: &Event,
        request: &Request,
        response: Response,
    ) -> Result<()> {
        let Response { head, body } = response;
        let body = body?;
        let url = &request.url;
        let host = url.host_str().unwrap_or_default().to_owned();
        let path = url.path().split('/').map(str::to_owned).collect();
        let origin = EventOriginUri { scheme: "http_client".to_owned(), host, port: url.port(), path };
        let mut outlet = reply_outlet(context, origin, event);
        let status = head.status.as_u16();
        let version = format!("{:?}", head.version);
        let fields = literal!({
            "request": request_meta(request),
            "request_id": outlet.stream_id().number + 1,
            "response": {"status": status, "headers": headers_to_value(&head.headers), "version": version},
            "content-length": body.len(),
        });
        outlet.meta.try_insert("http_client", fields);
        outlet.emit_body(&body, self.formats.for_headers(&head.headers)).await.map(drop)
    }

    /// Builds the request. `$http_client.request` of the first event overrides the configuration.
    async fn build_request(&self, event: &Event) -> Result<Request> {
        let elements: Vec<_> = event.elements().collect();
        let overrides = elements.first().and_then(|(_, meta)| meta.get("http_client")?.get("request")).unwrap_or(&NULL);
        let url =
            overrides.get_str("url").map(|url| self.config.parse_url(url)).transpose()?.or_else(|| self.url.clone());
        let url = url.context("no URL; set `url` in `config` or in $http_client.request")?;

        let method = overrides.get_str("method").map_or(Ok(self.method.clone()), parse_method)?;
        let mut headers = self.headers.clone();
        headers.extend(headers_from_value(overrides.get("headers"))?);
        let has_no_body = matches!(method, Method::GET | Method::HEAD) && event.data.parts().0.is_null();
        let body = if has_no_body { Vec::new() } else { self.formats.encode_body(&mut headers, &elements).await? };
        self.config.auth.apply(&mut headers)?;
        Request::new(method, url, headers, body.into())
    }
}

fn parse_method(name: &str) -> Result<Method> {
    name.to_uppercase().parse().with_context(|| format!("invalid HTTP method '{name}'"))
}

fn request_meta(request: &Request) -> Value<'static> {
    let mut headers = request.headers.clone();
    // Metadata is often logged, so omit credentials.
    headers.remove(AUTHORIZATION);
    literal!({
        "headers": headers_to_value(&headers),
        "method": request.method.to_string(),
        "protocol": request.url.scheme().to_owned(),
        "uri": request.url.to_string(),
        "version": "HTTP/1.1",
    })
}
