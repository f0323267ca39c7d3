//! `http_server`: emits each request as an event. An input event is the response to the request in
//! `$http_server.request_id`, or else to the requests that it originated from. If the input is not connected, the
//! sinks' acknowledgements determine the response.

use super::shared::http::{Formats, Mapping, headers_from_value, headers_to_value, read_body};
use super::shared::local_origin;
use super::shared::net::{Address, Listen, SocketOptions, Stream};
use super::shared::tls::ServerTls;
use super::{Connector, Settings};
use crate::event::{Event, StreamId};
use crate::hub::{Context, Delivery, Outlet, Phase};
use crate::prelude::*;
use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Deserialize;
use std::cell::RefCell;
use std::collections::HashMap;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Covers reading the request body and waiting for the flow's response. Proxies commonly use the same timeout.
const DEADLINE: Duration = Duration::from_secs(60);
/// How long to wait for the last responses to be sent when the flow closes.
const LINGER: Duration = Duration::from_secs(1);

type Response = hyper::Response<Full<Bytes>>;

pub(super) struct HttpServer {
    config: Config,
    formats: Formats,
    waiting: RefCell<HashMap<StreamId, oneshot::Sender<Response>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    tls: Option<ServerTls>,
    #[serde(default)]
    mime_mapping: Mapping,
}

impl Connector for HttpServer {
    const RECONNECTS: bool = true;

    fn new(settings: &Settings) -> Result<Self> {
        let config: Config = settings.config()?;
        ensure!(
            (config.url.scheme == "https") == config.tls.is_some(),
            "`tls` requires an https URL, and an https URL requires `tls`"
        );
        Ok(Self { formats: Formats::new(settings, &config.mime_mapping)?, config, waiting: RefCell::default() })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, .. } = &self.config;
        let listen = Listen { address: url, tls: tls.as_ref(), options: SocketOptions::default(), backlog: None };
        let serve = listen.serve(context, async |(stream, _), _| self.serve(context, stream).await);
        let answer = async {
            while let Some(Delivery { event, ticket, .. }) = context.input().next().await {
                match self.answer(context, &event).await {
                    Ok(()) => ticket.ack(),
                    Err(error) => ticket.refuse(&error),
                }
            }
            Ok(())
        };
        tokio::try_join!(serve, answer).map(drop)
    }
}

impl HttpServer {
    async fn serve(&self, context: Context<'_>, stream: Stream) -> Result<()> {
        let service = service_fn(|request| async move {
            let late = |_| Ok(plain(StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the flow's response"));
            timeout(DEADLINE, self.handle(context, request)).await.unwrap_or_else(late)
        });
        let mut builder = http1::Builder::new();
        // With `half_close`, a client that disconnects does not cancel the events of its request.
        let connection =
            builder.timer(TokioTimer::new()).half_close(true).serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        let result = match context.before(Phase::Closing, &mut connection).await {
            Some(result) => result,
            None => {
                connection.as_mut().graceful_shutdown();
                timeout(LINGER, connection).await.unwrap_or(Ok(()))
            }
        };
        // Idle connections normally close with a timeout.
        result.or_else(|error| if error.is_timeout() { Ok(()) } else { Err(error.into()) })
    }

    async fn handle(&self, context: Context<'_>, request: Request<Incoming>) -> Result<Response> {
        let stopping = || plain(StatusCode::SERVICE_UNAVAILABLE, "the flow is stopping");
        let (head, body) = request.into_parts();
        let read = async {
            context.admit().await;
            read_body(body).await
        };
        let body = match context.before(Phase::Draining, read).await {
            Some(Ok(body)) => body,
            Some(Err(error)) => return Ok(plain(StatusCode::BAD_REQUEST, &error.to_string())),
            None => return Ok(stopping()),
        };
        let busy = context.busy();
        let mut outlet = Outlet::new(context, local_origin("http-server", None));
        outlet.meta = self.meta(&head, outlet.stream());
        let (response_tx, answered) = oneshot::channel();
        let receipt = outlet.receipt();
        self.waiting.borrow_mut().retain(|_, sender| !sender.is_closed());
        self.waiting.borrow_mut().insert(outlet.stream(), response_tx);
        let is_decoded = outlet.emit_body(&body, self.formats.of(&head.headers)).await?;
        drop((busy, body));
        let unanswered = async {
            match receipt.await {
                _ if !is_decoded => Some(plain(StatusCode::BAD_REQUEST, "the body cannot be decoded")),
                // Another source may still produce the response.
                Ok(true) if context.has_input() => None,
                Ok(true) => Some(plain(StatusCode::ACCEPTED, "accepted")),
                _ => Some(plain(StatusCode::INTERNAL_SERVER_ERROR, "the event failed; see the flow's log")),
            }
        };
        Ok(tokio::select! {
            biased;
            Ok(response) = answered => response,
            Some(response) = unanswered => response,
            () = context.reached(Phase::Closing) => stopping(),
        })
    }

    fn meta(&self, head: &Parts, stream: StreamId) -> Value<'static> {
        let request = literal!({
            "headers": headers_to_value(&head.headers),
            "method": head.method.to_string(),
            "protocol": if self.config.tls.is_some() { "https" } else { "http" },
            "uri": head.uri.to_string(),
            "version": format!("{:?}", head.version),
        });
        literal!({"http_server": {"request": request, "request_id": stream.number + 1}})
    }

    /// Sends an input event as a response. The events of a batch may belong to different requests.
    async fn answer(&self, context: Context<'_>, event: &Event) -> Result<()> {
        let mut answers: HashMap<StreamId, Vec<_>> = HashMap::new();
        for (element, watchers) in event.elements().zip(event.watchers_by_element()) {
            let streams = match element.1.get("http_server").get_u64("request_id") {
                Some(id) => vec![context.stream(id.wrapping_sub(1))],
                None => watchers.streams().collect(),
            };
            for stream in streams {
                answers.entry(stream).or_default().push(element);
            }
        }
        let mut is_used = false;
        for (stream, elements) in answers {
            let Some(response_tx) = self.waiting.borrow_mut().remove(&stream) else { continue };
            is_used |= response_tx.send(self.response(&elements).await?).is_ok();
        }
        ensure!(is_used, "dropped an event: no request is waiting for it");
        Ok(())
    }

    async fn response(&self, elements: &[(&Value<'_>, &Value<'_>)]) -> Result<Response> {
        let about = elements[0].1.get("http_server").unwrap_or(&NULL);
        let wanted = about.get("response");
        let status = match (wanted, about.get("request").get_str("method")) {
            (None, Some("POST")) => StatusCode::CREATED,
            (None, Some("DELETE")) => StatusCode::NO_CONTENT,
            _ => wanted.get_u16("status").map_or(Ok(StatusCode::OK), StatusCode::from_u16)?,
        };
        let mut headers = headers_from_value(wanted.get("headers"))?;
        let mut response = Response::new(self.formats.body(&mut headers, elements).await?.into());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Ok(response)
    }
}

fn plain(status: StatusCode, text: &str) -> Response {
    let mut response = Response::new(format!("{text}\n").into());
    *response.status_mut() = status;
    response
}
