//! `http_client`: one request for each event or batch. A response of any status is an event, and acknowledges it.
//! If no pipeline takes responses, a status other than 2xx fails the event.

use super::shared::http::{Formats, Mapping, headers_from_value, headers_to_value, read_body};
use super::shared::local_origin;
use super::shared::net::{CONNECT, parse_url};
use super::shared::tls::TlsChoice;
use super::{Connector, Settings};
use crate::event::Event;
use crate::hub::{Context, Delivery, Outlet};
use crate::prelude::*;
use crate::troy::parse_json;
use anyhow::{Context as _, Result};
use futures_util::stream::{StreamExt, unfold};
use reqwest::header::{AUTHORIZATION, HeaderMap};
use reqwest::{Client, Method, Request, Url, redirect};
use serde::Deserialize;
use std::num::NonZeroUsize;
use std::time::Duration;

/// Tremor's defaults.
const CONCURRENCY: usize = 4;
const TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Nanoseconds.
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

    fn new(settings: &Settings) -> Result<Self> {
        let config: Config = settings.config()?;
        Ok(Self {
            url: config.url.as_deref().map(|url| config.parse_url(url)).transpose()?,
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
        let deliveries = unfold((), async |()| Some((context.input().next().await?, ())));
        let deliver = async |Delivery { event, ticket, .. }| match self.exchange(context, &client, &event).await {
            Ok(()) => ticket.ack(),
            Err(error) => {
                context.admit().await;
                reply_outlet(context, local_origin("http_client", None), &event).emit_error(&error);
            }
        };
        deliveries.for_each_concurrent(self.config.concurrency.map_or(CONCURRENCY, NonZeroUsize::get), deliver).await;
        Ok(())
    }
}

impl HttpClient {
    async fn exchange(&self, context: Context<'_>, client: &Client, event: &Event) -> Result<()> {
        let request = self.request(client, event).await?;
        let (url, asked) = (request.url().clone(), request_meta(&request));
        let host = url.host_str().unwrap_or_default().to_owned();
        // The rest of a URL may hold a secret.
        let response = client.execute(request).await.map_err(reqwest::Error::without_url);
        let (head, body) = hyper::Response::from(response.context(url.origin().ascii_serialization())?).into_parts();
        let body = read_body(body).await?;
        anyhow::ensure!(context.has_output() || head.status.is_success(), "{host} has answered {}", head.status);
        if context.has_output() {
            let path = url.path().split('/').map(str::to_owned).collect();
            let origin = EventOriginUri { scheme: "http_client".to_owned(), host, port: url.port(), path };
            let mut outlet = reply_outlet(context, origin, event);
            let (status, version) = (head.status.as_u16(), format!("{:?}", head.version));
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

    /// `$http_client.request` of the first event goes before the configuration.
    async fn request(&self, client: &Client, event: &Event) -> Result<Request> {
        let elements: Vec<_> = event.elements().collect();
        let wanted = elements.first().and_then(|(_, meta)| meta.get("http_client")?.get("request")).unwrap_or(&NULL);
        let url = wanted.get_str("url").map(|url| self.config.parse_url(url)).transpose()?.or_else(|| self.url.clone());
        let url = url.context("there is no url; set it in `config` or in $http_client.request")?;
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
    name.to_uppercase().parse().with_context(|| format!("'{name}' is no HTTP method"))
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
    // Metadata is often printed.
    headers.remove(AUTHORIZATION);
    literal!({
        "headers": headers_to_value(&headers),
        "method": request.method().to_string(),
        "protocol": request.url().scheme().to_owned(),
        "uri": request.url().to_string(),
        "version": format!("{:?}", request.version()),
    })
}
