//! Builds a request. Only the thin `Call` wrapper is generic.

use super::response::Incoming;
use super::{Client, RequestId, Response};
use crate::route::Spec;
use crate::{Consents, Error, Json, Raw, Upload, header};
use bytes::{Bytes, BytesMut};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::Frame;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::io;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::Instant;

/// The lowest rate at which buffers are expected to drain, and the cluster to replicate an upload.
const MIN_UPLOAD_BYTES_PER_SECOND: u64 = 32 * 1024;
/// The lowest rate at which the cluster is expected to rebuild and replicate an archive.
const MIN_DECODED_BYTES_PER_SECOND: u64 = 1 << 20;
/// What the buffers of a connection may hold.
const MAX_BUFFERED_BYTES: u64 = 4 << 20;
const UPLOAD_CHUNK_BYTES: usize = 64 * 1024;
/// The characters that are percent-encoded in a path segment (RFC 3986 §2.3).
const SEGMENT_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
/// The characters that are percent-encoded in a multi-segment path parameter, where `/` is preserved.
const PATH_ENCODE_SET: &AsciiSet = &SEGMENT_ENCODE_SET.remove(b'/');
/// The number of headers that sending adds to a request: `Host`, `User-Agent`, `Authorization` and `Content-Length`.
const ADDED_HEADERS: usize = 4;
const REQUEST_ID: HeaderName = HeaderName::from_static(header::REQUEST_ID);
const SINCE: HeaderName = HeaderName::from_static(header::SINCE);

pub(super) type Body = UnsyncBoxBody<Bytes, io::Error>;
type SendFuture = BoxFuture<'static, Result<Box<Incoming>, Error>>;

/// A request that has not been sent yet. Await it for a JSON response, or use [`Call::send`].
#[derive(Debug)]
#[must_use = "a call does nothing until it is awaited or sent"]
pub struct Call<Q, B, R> {
    untyped: Box<UntypedCall>,
    /// Marks the route's query, request body and response types.
    types: PhantomData<fn(Q, B) -> R>,
}

impl<Q, B, R> Call<Q, B, R> {
    pub(super) fn new(client: &Client, spec: &Spec, parameters: &[&str]) -> Self {
        Self { untyped: UntypedCall::new(client, spec, parameters), types: PhantomData }
    }

    /// Sets the query parameters.
    pub fn query(mut self, query: &Q) -> Self
    where
        Q: Serialize,
    {
        self.untyped.set_query(serde_urlencoded::to_string(query));
        self
    }

    /// Sets a request header.
    pub fn header(mut self, name: &str, value: &str) -> Self {
        self.untyped.edit(|request| request.set_header(name, value));
        self
    }

    /// Sets the id of a write. A call that reuses the id receives the original response and has no further effect.
    pub fn request_id(mut self, id: &RequestId) -> Self {
        self.untyped.edit(|request| request.set_id(id));
        self
    }

    /// Disables retries and the automatic request id of a write, for callers that have their own retry policy.
    pub fn without_retries(mut self) -> Self {
        if let Ok(request) = &mut self.untyped.request {
            request.dedup = false;
        }
        self
    }

    /// Overrides the client's timeout for this call.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.untyped.client.timeout = timeout;
        self
    }

    /// Sends the request and waits for the response headers.
    ///
    /// # Errors
    /// Fails if no response arrives, or the response has an error status.
    pub async fn send(self) -> Result<Response<R>, Error> {
        self.untyped.send().await.map(Response::new)
    }
}

impl<Q, T: Serialize, R> Call<Q, Json<T>, R> {
    /// Sets the request body, serialized as JSON.
    pub fn body(mut self, body: &T) -> Self {
        self.untyped.set_json(serde_json::to_string(body));
        self
    }

    /// Sets a body that is already encoded as JSON, such as a user's file. The server validates it.
    pub fn encoded(mut self, json: impl Into<Bytes>) -> Self {
        self.untyped.set_bytes(json.into());
        self.header("content-type", "application/json")
    }
}

impl<Q, R> Call<Q, Raw, R> {
    /// Sets the request body to raw bytes.
    pub fn bytes(mut self, bytes: impl Into<Bytes>) -> Self {
        self.untyped.set_bytes(bytes.into());
        self
    }
}

impl<Q, R> Call<Q, Upload, R> {
    /// Streams a body of exactly `size` bytes. The timeout counts only time without progress. After the last byte, it
    /// is extended by one second per 32 KiB.
    pub fn upload(self, reader: impl AsyncRead + Send + 'static, size: u64) -> Self {
        self.upload_encoded(reader, size, 0)
    }

    /// Like [`Call::upload`], for a body that the server expands to `decoded_size` bytes. Each MiB of those
    /// extends the timeout by another second.
    pub fn upload_encoded(mut self, reader: impl AsyncRead + Send + 'static, size: u64, decoded_size: u64) -> Self {
        self.untyped.edit(|request| {
            let busy_until = Arc::clone(&request.busy_until);
            request.upload = Some(upload_body(Box::pin(reader), (size, decoded_size), busy_until));
            request.set_header("content-length", &size.to_string())
        });
        self
    }
}

impl<Q: 'static, B: 'static, T: DeserializeOwned + 'static> IntoFuture for Call<Q, B, Json<T>> {
    type Output = Result<T, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        self.untyped.json()
    }
}

/// The part of a [`Call`] that is the same for all routes.
#[derive(Debug)]
struct UntypedCall {
    client: Client,
    request: Result<Request, Error>,
}

impl UntypedCall {
    fn new(client: &Client, spec: &Spec, parameters: &[&str]) -> Box<Self> {
        let request =
            Request { dedup: spec.dedup, ..Request::new(spec.method.clone(), expand_path(spec.path, parameters)) };
        let is_leave = spec.path == crate::cluster::LEAVE.spec().path;
        let request = if is_leave && client.pool.addresses.len() > 1 {
            Err(Error::usage("`cluster leave` requires exactly one API address: that of the control node to remove"))
        } else {
            Ok(request)
        };
        Box::new(Self { client: client.clone(), request })
    }

    fn set_query(&mut self, query: Result<String, serde_urlencoded::ser::Error>) {
        self.edit(|request| query.map(|text| request.query = text).map_err(Error::usage));
    }

    fn set_bytes(&mut self, bytes: Bytes) {
        if let Ok(request) = &mut self.request {
            request.bytes = bytes;
        }
    }

    fn set_json(&mut self, json: serde_json::Result<String>) {
        self.edit(|request| {
            // In a PUT, `null` resets a setting.
            let json = if request.method == Method::PUT { json } else { json.and_then(without_nulls) };
            request.bytes = json.map_err(Error::usage)?.into();
            request.set_header("content-type", "application/json")
        });
    }

    /// Applies a fallible change to the request. An error is stored, and returned when the call is sent.
    fn edit(&mut self, edit: impl FnOnce(&mut Request) -> Result<(), Error>) {
        if let Ok(Err(error)) = self.request.as_mut().map(edit) {
            self.request = Err(error);
        }
    }

    fn send(self: Box<Self>) -> SendFuture {
        Box::pin(async move { self.client.send(self.request?).await.map(Box::new) })
    }

    /// Sends the request, and reads the whole response.
    fn fetch(self: Box<Self>) -> SendFuture {
        Box::pin(async {
            let mut response = self.send().await?;
            response.buffer().await?;
            Ok(response)
        })
    }

    fn json<T: DeserializeOwned>(self: Box<Self>) -> BoxFuture<'static, Result<T, Error>> {
        let response = self.fetch();
        Box::pin(async { response.await?.json() })
    }
}

/// An untyped HTTP request that can be rebuilt for each attempt.
#[derive(Debug, Default)]
pub(super) struct Request {
    pub(super) method: Method,
    path: String,
    pub(super) query: String,
    pub(super) headers: HeaderMap,
    /// Whether the server deduplicates this write by request id, which makes retries safe.
    pub(super) dedup: bool,
    pub(super) consents: Consents,
    /// The buffered request body.
    bytes: Bytes,
    /// A streaming body that replaces `bytes`; it can be sent only once.
    upload: Option<Body>,
    /// Until when what has been uploaded may still be on its way. The timeout counts from then.
    pub(super) busy_until: Arc<Mutex<Option<Instant>>>,
}

impl Request {
    pub(super) fn new(method: Method, path: String) -> Self {
        Self { method, path, ..Self::default() }
    }

    /// Sets the headers that carry the request id and its log index.
    pub(super) fn set_id(&mut self, id: &RequestId) -> Result<(), Error> {
        let value = HeaderValue::from_str(&id.id).map_err(|_| invalid_header(header::REQUEST_ID))?;
        self.headers.insert(REQUEST_ID, value);
        self.headers.insert(SINCE, id.since.into());
        Ok(())
    }

    fn set_header(&mut self, name: &str, value: &str) -> Result<(), Error> {
        let header = HeaderName::try_from(name).ok().zip(value.as_bytes().try_into().ok());
        let (name, value) = header.ok_or_else(|| invalid_header(name))?;
        self.headers.insert(name, value);
        Ok(())
    }

    pub(super) const fn is_upload(&self) -> bool {
        self.upload.is_some()
    }

    /// Builds the HTTP request for one attempt. The first call consumes an upload, so uploads cannot be retried.
    pub(super) fn build(&mut self) -> Result<http::Request<Body>, Error> {
        let bytes = || Full::new(self.bytes.clone()).map_err(|never| match never {}).boxed_unsync();
        let mut request = http::Request::new(self.upload.take().unwrap_or_else(bytes));
        let uri = if self.query.is_empty() { self.path.clone() } else { format!("{}?{}", self.path, self.query) };
        *request.uri_mut() = uri.try_into().map_err(Error::usage)?;
        *request.method_mut() = self.method.clone();
        let headers = request.headers_mut();
        headers.reserve(self.headers.len() + ADDED_HEADERS);
        for (name, value) in &self.headers {
            headers.append(name, value.clone());
        }
        if self.consents != Consents::default() {
            headers.insert(header::CONSENT, self.consents.to_string().try_into().map_err(Error::usage)?);
        }
        Ok(request)
    }
}

fn invalid_header(name: &str) -> Error {
    Error::usage(format!("header {name} contains invalid characters"))
}

/// Substitutes percent-encoded parameters for the `{name}` segments of a route's path.
fn expand_path(pattern: &str, parameters: &[&str]) -> String {
    let mut path = String::with_capacity(pattern.len() + parameters.iter().map(|value| value.len()).sum::<usize>());
    let mut rest = pattern;
    for value in parameters {
        let Some((literal, after)) = rest.split_once('{') else { break };
        let Some((name, after)) = after.split_once('}') else { break };
        let encode_set = if name.starts_with('*') { PATH_ENCODE_SET } else { SEGMENT_ENCODE_SET };
        path.push_str(literal);
        path.extend(utf8_percent_encode(value, encode_set));
        rest = after;
    }
    path.push_str(rest);
    path
}

/// Removes the top-level `null` fields of a JSON object, because an older server rejects unknown fields.
fn without_nulls(json: String) -> serde_json::Result<String> {
    let Ok(mut fields) = serde_json::from_str::<BTreeMap<String, &RawValue>>(&json) else { return Ok(json) };
    fields.retain(|_, value| value.get() != "null");
    serde_json::to_string(&fields)
}

/// Builds a streaming request body from `reader`. The body fails unless the reader yields exactly `size` bytes.
fn upload_body(
    reader: Pin<Box<dyn AsyncRead + Send>>,
    (size, decoded_size): (u64, u64),
    busy_until: Arc<Mutex<Option<Instant>>>,
) -> Body {
    let frames = futures_util::stream::try_unfold((reader, size), |(mut reader, remaining)| async move {
        let mut chunk = BytesMut::with_capacity(UPLOAD_CHUNK_BYTES);
        match reader.read_buf(&mut chunk).await? as u64 {
            0 if remaining == 0 => Ok(None),
            read if read == 0 || read > remaining => {
                Err(io::Error::other("upload failed: the file changed size while it was being read"))
            }
            read => Ok(Some((Frame::data(chunk.freeze()), (reader, remaining - read)))),
        }
    });
    let mut sent = 0;
    let frames = frames.inspect_ok(move |frame| {
        sent += frame.data_ref().map_or(0, Bytes::len) as u64;
        let seconds = if sent == size {
            size / MIN_UPLOAD_BYTES_PER_SECOND + decoded_size / MIN_DECODED_BYTES_PER_SECOND
        } else {
            sent.min(MAX_BUFFERED_BYTES) / MIN_UPLOAD_BYTES_PER_SECOND
        };
        *super::lock(&busy_until) = Some(Instant::now() + Duration::from_secs(seconds));
    });
    StreamBody::new(frames).boxed_unsync()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_parameters_are_escaped() {
        assert_eq!(expand_path("/v1/kv/{*key}", &["a/ü?b c"]), "/v1/kv/a/%C3%BC%3Fb%20c");
        assert_eq!(expand_path("/v1/apps/{app}/flows/{flow}", &["x/y", "z"]), "/v1/apps/x%2Fy/flows/z");
        assert_eq!(expand_path("/v1/topics/{topic}/records", &["{a}"]), "/v1/topics/%7Ba%7D/records");
        assert_eq!(expand_path("/v1/topics", &[]), "/v1/topics");
    }

    #[test]
    fn header_value_may_be_any_text_but_not_a_second_line() {
        let mut request = Request::default();
        request.set_header("x-site", "Köln").unwrap();
        assert_eq!(request.headers["x-site"], "Köln");
        assert!(request.set_header("x-site", "a\r\nb: c").is_err());
    }

    #[test]
    fn unset_options_are_dropped_and_user_json_is_unchanged() {
        let body = r#"{"args":{"z":null,"a":1.10},"batch":null}"#.to_owned();
        assert_eq!(without_nulls(body).unwrap(), r#"{"args":{"z":null,"a":1.10}}"#);
    }
}
