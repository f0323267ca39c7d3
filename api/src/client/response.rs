//! Reads a response, buffered or as a stream. Only the thin `Response` wrapper is generic.

use super::Client;
use super::call::Request;
use super::connection::Connection;
use super::decode::{self, Buffer, Event};
use crate::error::Cause;
use crate::{Code, Error, ErrorKind, Events, Json, Lines, Outcome, Problem, header};
use bytes::Bytes;
use http::StatusCode;
use http_body_util::BodyExt as _;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use std::marker::PhantomData;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// The size limit of a buffered body. Longer lists are paginated.
const MAX_BODY_BYTES: usize = 1 << 30;
/// The size limit of one line or event. It fits a membership snapshot of 100,000 nodes.
const MAX_ITEM_BYTES: usize = 64 << 20;
const MAX_ERROR_BODY_BYTES: usize = 2 << 20;
/// How long [`Response::diagnose`] waits for a control node, which may have stopped.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(3);

/// A successful response. Reading it fails if the connection breaks or the body is malformed.
///
/// `chunk`, `next` and `next_raw` are cancel safe and have no timeout by default. Dropping the response closes a
/// stream.
#[derive(Debug)]
pub struct Response<R>(Box<Incoming>, PhantomData<fn() -> R>);

impl<R> Response<R> {
    pub(super) fn new(incoming: Box<Incoming>) -> Self {
        Self(incoming, PhantomData)
    }

    /// Returns the HTTP status code.
    pub fn status(&self) -> u16 {
        self.0.response.status().as_u16()
    }

    /// Returns a header's value, if the header is present and is valid text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.0.header(name)
    }

    /// Returns the `after` parameter for the next page of a list, or `None` on the last page.
    pub fn next_page(&self) -> Option<String> {
        self.header(header::NEXT).map(str::to_owned)
    }

    /// Makes reads from a stream fail if nothing, not even a keep-alive, arrives for this long.
    #[must_use]
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.0.idle_timeout = Some(timeout);
        self
    }

    /// Reads the whole body.
    pub async fn bytes(mut self) -> Result<Bytes, Error> {
        self.0.buffer().await?;
        Ok(self.0.buffer.take())
    }

    /// Reads the next chunk of the body. Returns `None` at the end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        if self.0.buffer.bytes.is_empty() { self.0.receive().await } else { Ok(Some(self.0.buffer.take())) }
    }

    /// Finds out whether `error`, from reading this response, means that the server closed it because the token was
    /// revoked or has expired. Returns the server's reason in that case, and otherwise `error`. May send a request.
    pub async fn diagnose(&mut self, error: Error) -> Error {
        self.0.diagnose(error).await
    }

    /// Returns the upgraded connection after a response with status 101.
    pub async fn upgrade(mut self) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<R>, Error> {
        let message =
            "cannot upgrade the connection to the API; a proxy in front of it must forward the `Upgrade` header";
        let upgraded = hyper::upgrade::on(&mut self.0.response).await;
        upgraded.map(TokioIo::new).map_err(|_| Error::new(ErrorKind::Protocol, message))
    }
}

impl<T: DeserializeOwned> Response<Json<T>> {
    /// Reads the whole body and decodes it as JSON.
    pub async fn json(mut self) -> Result<T, Error> {
        self.0.buffer().await?;
        self.0.json()
    }
}

impl<T: DeserializeOwned> Response<Lines<T>> {
    /// Reads and decodes the next line. Returns `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        self.0.next_item(b"\n").await?.map(|line| self.0.parse(&line)).transpose()
    }
}

impl<T: DeserializeOwned> Response<Events<T>> {
    /// Reads and decodes the next event. Returns `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Event<T>>, Error> {
        let Some(Event { name, id, data }) = self.next_raw().await? else { return Ok(None) };
        Ok(Some(Event { name, id, data: self.0.parse(data.as_bytes())? }))
    }

    /// Reads the next event without decoding its data.
    pub async fn next_raw(&mut self) -> Result<Option<Event<String>>, Error> {
        while let Some(block) = self.0.next_item(b"\n\n").await? {
            if let Some(event) = decode::parse_event(&block) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }
}

/// An untyped HTTP response whose body is being read.
#[derive(Debug)]
pub(super) struct Incoming {
    response: http::Response<hyper::body::Incoming>,
    buffer: Buffer,
    idle_timeout: Option<Duration>,
    /// The response's connection, which is returned to the pool at the end of the body.
    connection: Option<Connection>,
    client: Client,
    /// The outcome to report (done, not done or unknown) if the response body cannot be read.
    outcome_if_lost: Outcome,
}

impl Incoming {
    pub(super) fn new(
        response: http::Response<hyper::body::Incoming>,
        connection: Connection,
        client: Client,
        outcome_if_lost: Outcome,
    ) -> Self {
        Self {
            response,
            buffer: Buffer::default(),
            idle_timeout: None,
            connection: Some(connection),
            client,
            outcome_if_lost,
        }
    }

    /// Turns an error status into an error.
    pub(super) async fn error_for_status(mut self) -> Result<Self, Error> {
        let status = self.response.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(self);
        }
        let cause = Cause::Status(status.as_u16(), Box::new(std::mem::take(self.response.headers_mut())));
        if let Ok(problem) =
            self.read_all(MAX_ERROR_BODY_BYTES).await.and_then(|()| self.parse::<Problem>(&self.buffer.bytes))
        {
            return Err(Error::from(problem).with_cause(cause));
        }
        // The response probably comes from an HTTP proxy, which sends no error code. Derive one from the status.
        let code = match status.as_u16() {
            401 => Code::Unauthenticated,
            403 => Code::Forbidden,
            404 => Code::NotFound,
            502 | 503 => Code::Unavailable,
            504 => Code::Timeout,
            _ => Code::Other,
        };
        let outcome = if status.is_server_error() { self.outcome_if_lost } else { Outcome::NotDone };
        let mut error = Error::protocol(format!("the API responded with HTTP {status}"));
        if status == StatusCode::PAYLOAD_TOO_LARGE {
            error =
                error.with_message(format!("a proxy responded with HTTP {status}; raise its limit for request bodies"));
        }
        Err(error.with_code(code).with_outcome(outcome).with_cause(cause))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Reads the rest of the body into memory.
    pub(super) async fn buffer(&mut self) -> Result<(), Error> {
        if self.connection.is_none() {
            // The body has been read to its end.
            return Ok(());
        }
        self.read_all(MAX_BODY_BYTES).await
    }

    /// Reads the rest of the body into the buffer. Fails if the body exceeds `limit` bytes.
    async fn read_all(&mut self, limit: usize) -> Result<(), Error> {
        let timeout = self.client.timeout;
        let outcome_if_lost = self.outcome_if_lost;
        let reading = async {
            while self.fill(limit).await? {}
            Ok(())
        };
        tokio::time::timeout(timeout, reading)
            .await
            .map_err(|_| Error::timeout(timeout).with_outcome(outcome_if_lost))?
    }

    /// Reads the next item of a stream, skipping blank keep-alives.
    async fn next_item(&mut self, delimiter: &[u8]) -> Result<Option<Bytes>, Error> {
        loop {
            match self.buffer.split(delimiter) {
                Some(item) if item.trim_ascii().is_empty() => (),
                Some(item) => return Ok(Some(item)),
                None if self.fill(MAX_ITEM_BYTES).await? => (),
                None if self.buffer.bytes.trim_ascii().is_empty() => return Ok(None),
                None => return Err(self.truncated_error("the last item is incomplete")),
            }
        }
    }

    /// Appends the next chunk to the buffer. Returns `false` at the end of the body.
    async fn fill(&mut self, limit: usize) -> Result<bool, Error> {
        if self.buffer.bytes.len() > limit {
            return Err(Error::protocol("the API response is too large").with_outcome(self.outcome_if_lost));
        }
        let Some(chunk) = self.receive().await? else { return Ok(false) };
        self.buffer.bytes.extend_from_slice(&chunk);
        Ok(true)
    }

    /// Reads the next body chunk from the connection. At the end, returns `None` and puts the connection back.
    async fn receive(&mut self) -> Result<Option<Bytes>, Error> {
        loop {
            let next = self.response.body_mut().frame();
            let frame = match self.idle_timeout {
                None => next.await,
                Some(idle) => tokio::time::timeout(idle, next)
                    .await
                    .map_err(|_| Error::timeout(idle).with_outcome(self.outcome_if_lost))?,
            };
            let Some(frame) = frame else { break };
            if let Ok(data) = frame.map_err(|error| self.truncated_error(&error.to_string()))?.into_data() {
                return Ok(Some(data));
            }
        }
        if let Some(connection) = self.connection.take() {
            self.client.pool.put(connection);
        }
        Ok(None)
    }

    async fn diagnose(&mut self, error: Error) -> Error {
        if !error.is_truncated() || self.client.token.is_none() {
            return error;
        }
        // A truncated body has no place for a reason. Every token that can open a stream can call this route.
        let mut probe = Request::new(http::Method::GET, crate::nodes::LIST.spec().path.to_owned());
        probe.query = "consistency=local&limit=1".to_owned();
        match self.client.with_timeout(DIAGNOSIS_TIMEOUT).send(probe).await {
            Err(rejection) if rejection.code() == Code::Unauthenticated => {
                let message = format!("the control node closed the stream: {}", rejection.message());
                rejection.with_message(message).with_outcome(error.outcome())
            }
            _ => error,
        }
    }

    /// Decodes the body, which must have been buffered.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Error> {
        self.parse(if self.response.status() == StatusCode::NO_CONTENT { b"null" } else { &self.buffer.bytes })
    }

    fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T, Error> {
        serde_json::from_slice(json).map_err(|error| self.json_error(error))
    }

    fn json_error(&self, error: serde_json::Error) -> Error {
        Error::protocol(format!("the API response is not JSON of the expected type ({error})"))
            .with_outcome(self.outcome_if_lost)
    }

    fn truncated_error(&self, reason: &str) -> Error {
        Error::new(ErrorKind::Transport, format!("the API response was truncated: {reason}"))
            .with_cause(Cause::Truncated)
            .with_outcome(self.outcome_if_lost)
    }
}
