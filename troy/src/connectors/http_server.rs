//! `http_server`: emits each request as an event. An input event is the response to the request in
//! `$http_server.request_id`, or else to the requests that it originated from. If the input is not connected, the
//! sinks' acknowledgements determine the response.

use super::shared::http::{MimeFormats, MimeMapping, headers_from_value, headers_to_value, read_body};
use super::shared::local_origin;
use super::shared::net::{Address, ListenOptions, SocketOptions, Stream};
use super::shared::tls::ServerTls;
use super::{Connector, ConnectorSettings};
use crate::event::{Event, StreamId};
use crate::hub::{Context, Delivery, Outlet, Phase, StallTimer, Traffic};
use crate::prelude::*;
use anyhow::{Result, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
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

/// How long a request waits for the flow: for capacity before its body is read, and then for its response. Proxies
/// commonly use the same timeout.
const FLOW_TIMEOUT: Duration = Duration::from_secs(60);
/// An upload fails after this long without a byte.
const UPLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// When the flow closes, the last responses are sent until they make no progress for this long.
const SHUTDOWN_STALL_TIMEOUT: Duration = Duration::from_secs(2);

type Response = hyper::Response<Full<Bytes>>;

/// The `http_server` connector, which emits HTTP requests as events and sends its input events as the responses.
pub(super) struct HttpServer {
    config: Config,
    formats: MimeFormats,
    /// The channel for the response to each open HTTP request, keyed by the request's stream id.
    pending_requests: RefCell<HashMap<StreamId, oneshot::Sender<Response>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    url: Address,
    tls: Option<ServerTls>,
    #[serde(default)]
    mime_mapping: MimeMapping,
}

impl Connector for HttpServer {
    const SUPPORTS_RECONNECT: bool = true;

    fn new(settings: &ConnectorSettings) -> Result<Self> {
        let config: Config = settings.config()?;
        ensure!(
            (config.url.scheme == "https") == config.tls.is_some(),
            "`tls` requires an https URL, and an https URL requires `tls`"
        );
        Ok(Self {
            formats: MimeFormats::new(settings, &config.mime_mapping)?,
            config,
            pending_requests: RefCell::default(),
        })
    }

    async fn run(self, context: Context<'_>) -> Result<()> {
        let Config { url, tls, .. } = &self.config;
        let listen =
            ListenOptions { address: url, tls: tls.as_ref(), options: SocketOptions::default(), backlog: None };
        let serve =
            listen.serve(context, async |(stream, _), peer| self.serve_connection(context, stream, peer.port()).await);
        let respond = async {
            while let Some(Delivery { event, ticket, .. }) = context.input().next().await {
                match self.respond(context, &event).await {
                    Ok(()) => ticket.ack(),
                    Err(error) => ticket.reject(&error),
                }
            }
            Ok(())
        };
        tokio::try_join!(serve, respond).map(drop)
    }
}

impl HttpServer {
    async fn serve_connection(&self, context: Context<'_>, stream: Stream, peer_port: u16) -> Result<()> {
        let service = service_fn(|request| self.handle(context, request));
        let mut builder = http1::Builder::new();
        // With `half_close`, a client that disconnects does not cancel the events of its request.
        let connection =
            builder.timer(TokioTimer::new()).half_close(true).serve_connection(TokioIo::new(stream), service);
        let mut connection = pin!(connection);
        let result = match context.run_until(Phase::Closing, &mut connection).await {
            Some(result) => result,
            None => {
                connection.as_mut().graceful_shutdown();
                let traffic = Traffic::between(self.config.url.port, peer_port);
                StallTimer::new(context, SHUTDOWN_STALL_TIMEOUT)
                    .watching(traffic)
                    .run(connection)
                    .await
                    .unwrap_or(Ok(()))
            }
        };
        // Idle connections normally close with a timeout.
        result.or_else(|error| if error.is_timeout() { Ok(()) } else { Err(error.into()) })
    }

    async fn handle(&self, context: Context<'_>, request: Request<Incoming>) -> Result<Response> {
        let (head, body) = request.into_parts();
        let body = match context.run_until(Phase::Draining, receive_body(context, body)).await {
            Some(Ok(body)) => body,
            Some(Err((status, text))) => return Ok(text_response(status, &text)),
            None => return Ok(stopping_response()),
        };
        let response = timeout(FLOW_TIMEOUT, self.emit_request(context, &head, body)).await;
        response.unwrap_or_else(|_| {
            Ok(text_response(StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the flow's response"))
        })
    }

    /// Emits the events of a request, and waits for their response.
    async fn emit_request(&self, context: Context<'_>, head: &Parts, body: Bytes) -> Result<Response> {
        let busy = context.busy_guard();
        let mut outlet = Outlet::new(context, local_origin("http-server", None));
        outlet.meta = self.request_meta(head, outlet.stream_id());
        let (response_tx, response_rx) = oneshot::channel();
        let receipt = outlet.receipt();
        self.pending_requests.borrow_mut().retain(|_, sender| !sender.is_closed());
        self.pending_requests.borrow_mut().insert(outlet.stream_id(), response_tx);
        let is_decoded = outlet.emit_body(&body, self.formats.for_headers(&head.headers)).await?;
        drop((busy, body));
        let fallback_response = async {
            match receipt.await {
                _ if !is_decoded => Some(text_response(StatusCode::BAD_REQUEST, "the body cannot be decoded")),
                // Another source may still produce the response.
                Ok(true) if context.has_input() => None,
                Ok(true) => Some(text_response(StatusCode::ACCEPTED, "accepted")),
                _ => Some(text_response(StatusCode::INTERNAL_SERVER_ERROR, "processing failed; see the flow's log")),
            }
        };
        Ok(tokio::select! {
            biased;
            Ok(response) = response_rx => response,
            Some(response) = fallback_response => response,
            () = context.wait_for_phase(Phase::Closing) => stopping_response(),
        })
    }

    fn request_meta(&self, head: &Parts, stream: StreamId) -> Value<'static> {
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
    async fn respond(&self, context: Context<'_>, event: &Event) -> Result<()> {
        let mut responses: HashMap<StreamId, Vec<_>> = HashMap::new();
        for (element, watchers) in event.elements().zip(event.watchers_by_element()) {
            let streams = match element.1.get("http_server").get_u64("request_id") {
                Some(id) => vec![context.stream_id(id.wrapping_sub(1))],
                None => watchers.streams().collect(),
            };
            for stream in streams {
                responses.entry(stream).or_default().push(element);
            }
        }
        let mut is_delivered = false;
        for (stream, elements) in responses {
            let Some(response_tx) = self.pending_requests.borrow_mut().remove(&stream) else { continue };
            is_delivered |= response_tx.send(self.build_response(&elements).await?).is_ok();
        }
        ensure!(is_delivered, "dropped an event: no HTTP request is waiting for it as a response");
        Ok(())
    }

    async fn build_response(&self, elements: &[(&Value<'_>, &Value<'_>)]) -> Result<Response> {
        let fields = elements[0].1.get("http_server").unwrap_or(&NULL);
        let overrides = fields.get("response");
        let status = match (overrides, fields.get("request").get_str("method")) {
            (None, Some("POST")) => StatusCode::CREATED,
            (None, Some("DELETE")) => StatusCode::NO_CONTENT,
            _ => overrides.get_u16("status").map_or(Ok(StatusCode::OK), StatusCode::from_u16)?,
        };
        let mut headers = headers_from_value(overrides.get("headers"))?;
        let mut response = Response::new(self.formats.encode_body(&mut headers, elements).await?.into());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        Ok(response)
    }
}

/// Reads a request's body once the flow has capacity for it. An error has the status and the text of the response.
async fn receive_body(context: Context<'_>, body: Incoming) -> Result<Bytes, (StatusCode, String)> {
    if timeout(FLOW_TIMEOUT, context.wait_to_emit()).await.is_err() {
        return Err((StatusCode::GATEWAY_TIMEOUT, "timed out waiting for the flow to accept events".to_owned()));
    }
    let timer = StallTimer::new(context, UPLOAD_STALL_TIMEOUT);
    let body = body.map_frame(|frame| {
        timer.record_progress();
        frame
    });
    match timer.run(read_body(body)).await {
        Ok(body) => body.map_err(|error| (StatusCode::BAD_REQUEST, error.to_string())),
        Err(stalled) => Err((StatusCode::REQUEST_TIMEOUT, format!("cannot read the body: {stalled}"))),
    }
}

fn stopping_response() -> Response {
    text_response(StatusCode::SERVICE_UNAVAILABLE, "the flow is stopping")
}

fn text_response(status: StatusCode, text: &str) -> Response {
    let mut response = Response::new(format!("{text}\n").into());
    *response.status_mut() = status;
    response
}
