//! Reads a response, whole or as a stream. Only the thin outer layer is generic.

use super::Client;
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

/// Most bytes of a body that is read whole. Longer lists come in pages.
const MAX_BODY: usize = 1 << 30;
/// Most bytes of one line or event: a snapshot of a hundred thousand nodes.
const MAX_ITEM: usize = 64 << 20;
/// Most bytes of an error's body.
const MAX_PROBLEM: usize = 2 << 20;

/// A successful response. Reading it fails if the connection breaks or the body is malformed.
///
/// `chunk`, `next` and `next_raw` are cancel safe, and by default wait without a timeout. Dropping the response ends a stream.
#[derive(Debug)]
pub struct Response<R>(Incoming, PhantomData<fn() -> R>);

impl<R> Response<R> {
    pub(super) fn new(incoming: Incoming) -> Self {
        Self(incoming, PhantomData)
    }

    /// The HTTP status.
    pub fn status(&self) -> u16 {
        self.0.response.status().as_u16()
    }

    /// A header, if it is present and is text.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.0.header(name)
    }

    /// The `after` of a list's next page; `None` on the last one.
    pub fn next_page(&self) -> Option<String> {
        self.header(header::NEXT).map(str::to_owned)
    }

    /// Makes reads of a stream fail when nothing arrives for this long, not even a keep-alive.
    #[must_use]
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.0.idle = timeout;
        self
    }

    /// The whole body.
    pub async fn bytes(mut self) -> Result<Bytes, Error> {
        self.0.buffer().await?;
        Ok(self.0.buffer.take())
    }

    /// The next part of the body; `None` at its end.
    pub async fn chunk(&mut self) -> Result<Option<Bytes>, Error> {
        if self.0.buffer.bytes.is_empty() { self.0.receive().await } else { Ok(Some(self.0.buffer.take())) }
    }

    /// The connection, after status 101.
    pub async fn upgrade(mut self) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<R>, Error> {
        let why =
            "the API's address does not let a connection change its protocol; a proxy before it must pass on `Upgrade`";
        let upgraded = hyper::upgrade::on(&mut self.0.response).await;
        upgraded.map(TokioIo::new).map_err(|_| Error::new(ErrorKind::Protocol, why))
    }
}

impl<T: DeserializeOwned> Response<Json<T>> {
    /// The decoded body.
    pub async fn json(mut self) -> Result<T, Error> {
        self.0.buffer().await?;
        self.0.parse(if self.status() == 204 { b"null" } else { &self.0.buffer.bytes })
    }
}

impl<T: DeserializeOwned> Response<Lines<T>> {
    /// The next line; `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<T>, Error> {
        self.0.item(b"\n").await?.map(|line| self.0.parse(&line)).transpose()
    }
}

impl<T: DeserializeOwned> Response<Events<T>> {
    /// The next event; `None` at the end of the stream.
    pub async fn next(&mut self) -> Result<Option<Event<T>>, Error> {
        let Some(Event { name, id, data }) = self.next_raw().await? else { return Ok(None) };
        Ok(Some(Event { name, id, data: self.0.parse(data.as_bytes())? }))
    }

    /// The next event, with its data undecoded.
    pub async fn next_raw(&mut self) -> Result<Option<Event<String>>, Error> {
        while let Some(block) = self.0.item(b"\n\n").await? {
            if let Some(event) = decode::event(&block) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }
}

#[derive(Debug)]
pub(super) struct Incoming {
    response: http::Response<hyper::body::Incoming>,
    buffer: Buffer,
    idle: Duration,
    /// Returns to the pool at the end of the body.
    connection: Option<Connection>,
    client: Client,
    /// The outcome of the request if the response cannot be read.
    if_lost: Outcome,
}

impl Incoming {
    pub(super) fn new(
        response: http::Response<hyper::body::Incoming>,
        connection: Connection,
        client: Client,
        if_lost: Outcome,
    ) -> Self {
        Self { response, buffer: Buffer::default(), idle: Duration::MAX, connection: Some(connection), client, if_lost }
    }

    /// Turns an error status into an error.
    pub(super) async fn check(mut self) -> Result<Self, Error> {
        let status = self.response.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(self);
        }
        let cause = Cause::Status(status.as_u16(), Box::new(std::mem::take(self.response.headers_mut())));
        if let Ok(problem) = self.read_all(MAX_PROBLEM).await.and_then(|()| self.parse::<Problem>(&self.buffer.bytes)) {
            return Err(Error::from(problem).with_cause(cause));
        }
        // A proxy knows no codes.
        let code = match status.as_u16() {
            401 => Code::Unauthenticated,
            403 => Code::Forbidden,
            404 => Code::NotFound,
            502 | 503 => Code::Unavailable,
            504 => Code::Timeout,
            _ => Code::Other,
        };
        let outcome = if status.is_server_error() { self.if_lost } else { Outcome::NotDone };
        let error = Error::protocol(format!("the API answered HTTP {status}"));
        Err(error.with_code(code).with_outcome(outcome).with_cause(cause))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.response.headers().get(name)?.to_str().ok()
    }

    /// Reads the rest of the body into memory.
    pub(super) async fn buffer(&mut self) -> Result<(), Error> {
        self.read_all(MAX_BODY).await
    }

    async fn read_all(&mut self, limit: usize) -> Result<(), Error> {
        let (timeout, if_lost) = (self.client.timeout, self.if_lost);
        let reading = async {
            while self.fill(limit).await? {}
            Ok(())
        };
        tokio::time::timeout(timeout, reading).await.map_err(|_| Error::timeout(timeout).with_outcome(if_lost))?
    }

    /// The next item of a stream. Blank ones are keep-alives.
    async fn item(&mut self, delimiter: &[u8]) -> Result<Option<Bytes>, Error> {
        loop {
            match self.buffer.split(delimiter) {
                Some(item) if item.trim_ascii().is_empty() => (),
                Some(item) => return Ok(Some(item)),
                None if self.fill(MAX_ITEM).await? => (),
                None if self.buffer.bytes.trim_ascii().is_empty() => return Ok(None),
                None => return Err(self.cut_off("its last item is incomplete")),
            }
        }
    }

    /// Adds to the buffer; `false` at the end of the body.
    async fn fill(&mut self, limit: usize) -> Result<bool, Error> {
        if self.buffer.bytes.len() > limit {
            return Err(Error::protocol("the API's answer is too long").with_outcome(self.if_lost));
        }
        Ok(self.receive().await?.map(|chunk| self.buffer.bytes.extend_from_slice(&chunk)).is_some())
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, Error> {
        let (idle, if_lost) = (self.idle, self.if_lost);
        let silent = |_| Error::timeout(idle).with_outcome(if_lost);
        while let Some(frame) = tokio::time::timeout(idle, self.response.body_mut().frame()).await.map_err(silent)? {
            if let Ok(data) = frame.map_err(|error| self.cut_off(&error.to_string()))?.into_data() {
                return Ok(Some(data));
            }
        }
        if let Some(connection) = self.connection.take() {
            self.client.pool.put(connection);
        }
        Ok(None)
    }

    fn parse<T: DeserializeOwned>(&self, json: &[u8]) -> Result<T, Error> {
        serde_json::from_slice(json).map_err(|error| {
            Error::protocol(format!("the API's answer is not JSON of the expected type ({error})"))
                .with_outcome(self.if_lost)
        })
    }

    fn cut_off(&self, why: &str) -> Error {
        Error::new(ErrorKind::Transport, format!("the API's answer was cut off: {why}"))
            .with_cause(Cause::Truncated)
            .with_outcome(self.if_lost)
    }
}
