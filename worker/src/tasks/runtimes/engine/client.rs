//! HTTP requests to the Docker engine, each on a connection of its own. Paths have no API version, so every engine
//! answers in its own.

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt as _};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use longshore_spawn::JoinSet;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncRead};
use tokio::net::UnixStream;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::{ReaderStream, StreamReader};

/// How long to wait for the Docker engine to start responding to a request.
pub(crate) const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);
/// The size limit of a JSON response. It fits a list of tens of thousands of images.
const MAX_JSON_BYTES: usize = 64 << 20;
/// The containerd image store reports this failure of a load only as a line of text.
const UNPACK_FAILURE: &str = "Error unpacking image ";
const UPLOAD_CHUNK_BYTES: usize = 64 * 1024;

/// A failed request. If the engine responded, the text is its own message.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{message}")]
    Rejected { status: u16, message: String },
    #[error("{0}")]
    NoResponse(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Error {
    pub(crate) fn other(message: &str) -> Self {
        io::Error::other(message).into()
    }

    pub(crate) const fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: 404, .. })
    }

    pub(crate) fn no_response(cause: impl ToString) -> Self {
        Self::NoResponse(format!("the Docker engine is not responding ({})", cause.to_string()))
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        Self::other(error)
    }
}

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}

/// A request that has not been sent yet.
pub(crate) struct Request {
    socket: String,
    uri: String,
    head: hyper::http::request::Builder,
    body: UnsyncBoxBody<Bytes, io::Error>,
    timeout: Duration,
}

impl Request {
    pub(crate) fn new(socket: &str, method: Method, path: &str) -> Self {
        let head = hyper::Request::builder().method(method).header(HOST, "localhost");
        Self {
            socket: socket.to_owned(),
            uri: path.to_owned(),
            head,
            body: UnsyncBoxBody::default(),
            timeout: ENGINE_TIMEOUT,
        }
    }

    pub(crate) fn query(mut self, name: &str, value: &str) -> Self {
        self.uri.push(if self.uri.contains('?') { '&' } else { '?' });
        self.uri += &serde_urlencoded::to_string([(name, value)]).expect("a pair of strings is a query");
        self
    }

    pub(crate) fn header(self, name: &str, value: &str) -> Self {
        Self { head: self.head.header(name, value), ..self }
    }

    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets a JSON body. Fields that are `null` are left out, so that they keep the engine's defaults.
    pub(crate) fn json(self, mut body: Value) -> Self {
        remove_nulls(&mut body);
        let body = Full::from(body.to_string()).map_err(|never| match never {}).boxed_unsync();
        Self { head: self.head.header(CONTENT_TYPE, "application/json"), body, ..self }
    }

    /// Streams a tar archive as the body.
    pub(crate) fn tar(self, archive: impl AsyncRead + Send + 'static) -> Self {
        let frames = ReaderStream::with_capacity(archive, UPLOAD_CHUNK_BYTES).map_ok(Frame::data);
        let body = StreamBody::new(frames).boxed_unsync();
        Self { head: self.head.header(CONTENT_TYPE, "application/x-tar"), body, ..self }
    }

    /// Sends the request, and returns the JSON response, which is `null` if the body is empty.
    pub(crate) async fn call(self) -> Result<Value, Error> {
        let body = self.send().await?.bytes(MAX_JSON_BYTES).await?;
        if body.trim_ascii().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&body).map_err(Error::no_response)
    }

    /// Like [`Request::call`], for a response of a known type. A field that is `null` gets its default.
    pub(crate) async fn call_as<T: DeserializeOwned>(self) -> Result<T, Error> {
        let mut json = self.call().await?;
        remove_nulls(&mut json);
        serde_json::from_value(json).map_err(Error::no_response)
    }

    /// Sends a request after which the connection carries the input and output of a process.
    pub(crate) async fn upgrade(self) -> Result<TokioIo<Upgraded>, Error> {
        let head = self.head.header(CONNECTION, "Upgrade").header(UPGRADE, "tcp");
        let mut response = Self { head, ..self }.send().await?;
        hyper::upgrade::on(&mut response.http).await.map(TokioIo::new).map_err(Error::no_response)
    }

    /// Sends the request and waits for the response headers. An error status is an error.
    pub(crate) async fn send(self) -> Result<Response, Error> {
        let request = self.head.uri(self.uri).body(self.body).map_err(io::Error::other)?;
        let exchange = async {
            let unreachable = |error: io::Error| match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                    Error::NoResponse(format!("Docker is not running; nothing listens at {}", self.socket))
                }
                _ => Error::no_response(format!("{}: {error}", self.socket)),
            };
            let stream = TokioIo::new(UnixStream::connect(&self.socket).await.map_err(unreachable)?);
            let (mut sender, driver) =
                hyper::client::conn::http1::handshake(stream).await.map_err(Error::no_response)?;
            let mut connection = JoinSet::new();
            // Its errors also reach the response or the body.
            connection.spawn(async { drop(driver.with_upgrades().await) });
            let http = sender.send_request(request).await.map_err(Error::no_response)?;
            Response { http, _connection: connection }.error_for_status().await
        };
        timeout(self.timeout, Box::pin(exchange)).await.map_err(|_| Error::no_response("timed out"))?
    }
}

/// A response whose body has not been read yet.
pub(crate) struct Response {
    http: hyper::Response<Incoming>,
    _connection: JoinSet<()>,
}

impl Response {
    /// Reads the whole body. Fails if it exceeds `limit` bytes.
    pub(crate) async fn bytes(mut self, limit: usize) -> Result<Bytes, Error> {
        Ok(Limited::new(self.http.body_mut(), limit).collect().await.map_err(Error::no_response)?.to_bytes())
    }

    pub(crate) fn reader(self) -> impl AsyncBufRead + Send + Unpin {
        let Self { http, _connection } = self;
        StreamReader::new(http.into_body().into_data_stream().map_err(move |error| {
            // The connection must live as long as the body.
            let _ = &_connection;
            io::Error::other(error)
        }))
    }

    pub(crate) fn lines(self) -> impl Stream<Item = Result<String, Error>> + Send + Unpin {
        FramedRead::new(self.reader(), LinesCodec::new_with_max_length(MAX_JSON_BYTES)).map_err(Error::no_response)
    }

    /// Reads the progress messages of a pull or load to their end. The engine reports a failure in one of them, and not
    /// in the status. Fails with the message `stalled` if none has news for `stall_timeout`.
    pub(crate) async fn follow_progress(
        self,
        stall_timeout: Duration,
        stalled: &str,
        count: &AtomicU64,
    ) -> Result<(), Error> {
        let (mut lines, mut latest) = (self.lines(), BTreeMap::new());
        let mut deadline = Instant::now() + stall_timeout;
        while let Some(line) = timeout_at(deadline, lines.try_next())
            .await
            .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, stalled))??
        {
            if has_news(&line, &mut latest)? {
                deadline = Instant::now() + stall_timeout;
                count.fetch_add(1, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    async fn error_for_status(self) -> Result<Self, Error> {
        let status = self.http.status();
        // 304 means that the container is in the requested state already.
        if status.is_success() || matches!(status, StatusCode::SWITCHING_PROTOCOLS | StatusCode::NOT_MODIFIED) {
            return Ok(self);
        }
        let body = self.bytes(MAX_JSON_BYTES).await?;
        let json: Value = serde_json::from_slice(&body).unwrap_or_default();
        let message = json["message"].as_str().map_or_else(|| String::from_utf8_lossy(&body), Into::into);
        let message = if message.is_empty() { format!("HTTP {status}") } else { message.into_owned() };
        Err(Error::Rejected { status: status.as_u16(), message })
    }
}

/// Whether a line of progress messages differs from the `latest` ones about its layers. With the containerd image
/// store, the engine repeats them while nothing arrives. Fails if the line reports an error, or is not JSON.
fn has_news(line: &str, latest: &mut BTreeMap<String, Value>) -> Result<bool, Error> {
    let mut has_news = false;
    for progress in serde_json::Deserializer::from_slice(line.as_bytes()).into_iter::<Value>() {
        let progress = progress.map_err(Error::no_response)?;
        if let Some(message) = progress["errorDetail"]["message"].as_str().or(progress["error"].as_str()) {
            return Err(Error::other(message));
        }
        if let Some(failure) = progress["stream"].as_str().and_then(|text| text.strip_prefix(UNPACK_FAILURE)) {
            let cause = failure.split_once(": ").map_or(failure, |(_, cause)| cause);
            return Err(Error::other(&format!("cannot unpack it: {}", cause.trim())));
        }
        // The field `progress` has an estimate of the time left, which changes during a stall.
        let state = json!([progress["status"], progress["stream"], progress["progressDetail"]["current"]]);
        has_news |= latest.insert(progress["id"].to_string(), state.clone()) != Some(state);
    }
    Ok(has_news)
}

/// Returns the elements of a JSON array. The engine may send `null` for an empty one.
pub(crate) fn elements(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn remove_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(remove_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(remove_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_message_that_differs_from_the_last_about_its_layer_is_progress() {
        let mut latest = BTreeMap::new();
        let news = [("a", 1), ("b", 1), ("a", 1), ("b", 1), ("a", 2)].map(|(id, current)| {
            let message = json!({"status": "Downloading", "id": id, "progressDetail": {"current": current}});
            has_news(&message.to_string(), &mut latest).unwrap()
        });
        assert_eq!(news, [true, true, false, false, true]);
    }

    #[test]
    fn progress_must_be_json_without_an_error() {
        let check_progress = |line| has_news(line, &mut BTreeMap::new());
        assert!(check_progress(r#"{"status":"Pulling"}"#).is_ok() && check_progress("").is_ok());
        assert_eq!(check_progress(r#"{"status":"Pulling"}{"error":"denied"}"#).unwrap_err().to_string(), "denied");
        let unpacked = check_progress(r#"{"stream":"Error unpacking image a:1: no space\n"}"#);
        assert_eq!(unpacked.unwrap_err().to_string(), "cannot unpack it: no space");
        assert!(check_progress(r#"{"status":"Pul"#).is_err() && check_progress("<html>").is_err());
    }

    #[tokio::test]
    async fn the_error_for_a_missing_engine_names_its_socket() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("engine.sock").display().to_string();
        let error = Request::new(&socket, Method::GET, "/images/json").call().await.unwrap_err();
        assert!(error.to_string().contains(&socket), "{error}");
    }
}
