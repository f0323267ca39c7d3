//! Encodes a response in the format that its route declares, and paginates lists.

use crate::Problem;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, HeaderValue, IntoHeaderName};
use axum::response::{IntoResponse, Response};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use longshore_api::route::Spec;
use longshore_api::{Events, Json, Lines, Raw, header};
use serde::Serialize;
use std::marker::PhantomData;

/// A response in the format `R`.
#[derive(Debug)]
pub struct Reply<R> {
    response: Response,
    /// Overrides the status that the route declares.
    status: Option<StatusCode>,
    format: PhantomData<fn() -> R>,
}

/// A type that a handler can return for a route with the response format `R`.
pub trait IntoReply<R> {
    fn into_reply(self) -> Reply<R>;
}

impl<T: Serialize> IntoReply<Json<T>> for T {
    fn into_reply(self) -> Reply<Json<T>> {
        Reply::json(&self)
    }
}

impl<R> IntoReply<R> for Reply<R> {
    fn into_reply(self) -> Self {
        self
    }
}

/// A response format whose body the handler encodes itself.
pub trait Streamed {}

impl Streamed for Raw {}
impl<T> Streamed for Lines<T> {}
impl<T> Streamed for Events<T> {}

impl<T: Serialize> Reply<Json<T>> {
    /// Creates a JSON response.
    pub fn json(value: &T) -> Self {
        Self::new(json_response(serde_json::to_vec(value)))
    }

    /// Creates the response with status 202 that the route declares besides its usual one.
    pub(crate) fn accepted(value: &impl Serialize) -> Self {
        Self::new((StatusCode::ACCEPTED, json_response(serde_json::to_vec(value))).into_response())
    }
}

impl<T> Reply<Json<Option<T>>> {
    /// Creates a response with status 204, which the client decodes as `None`.
    pub fn none() -> Self {
        Self::new(StatusCode::NO_CONTENT.into_response())
    }
}

impl<R: Streamed> Reply<R> {
    /// Wraps a response that is already encoded.
    pub fn stream(response: impl IntoResponse) -> Self {
        Self::new(response.into_response())
    }
}

impl<R> Reply<R> {
    fn new(response: Response) -> Self {
        Self {
            status: Some(response.status()).filter(|status| *status != StatusCode::OK),
            response,
            format: PhantomData,
        }
    }

    /// Overrides the status that the route declares.
    pub fn status(self, status: StatusCode) -> Self {
        Self { status: Some(status), ..self }
    }

    /// Sets a header. A value with control characters is ignored.
    pub fn header(mut self, name: impl IntoHeaderName, value: impl ToString) -> Self {
        if let Ok(value) = value.to_string().try_into() {
            self.response.headers_mut().insert(name, value);
        }
        self
    }

    /// Returns the response, with the status that the route declares unless that was overridden.
    pub(crate) fn finish(mut self, spec: &Spec) -> Response {
        *self.response.status_mut() = self.status.or(spec.status.try_into().ok()).unwrap_or_default();
        self.response
    }
}

/// Unlike `axum::Json`, this shares the serializer of `serde_json::to_vec` with the rest of the program.
fn json_response(json: serde_json::Result<Vec<u8>>) -> Response {
    match json {
        Ok(json) => ([(CONTENT_TYPE, HeaderValue::from_static("application/json"))], Body::from(json)).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Returns one page of a list, ordered by a unique `key`. Without `limit` and `after`, returns the whole list in its
/// original order.
///
/// # Errors
/// Fails if `limit` is 0, or `after` is not a cursor.
pub fn paginate<I, T: Serialize>(
    items: impl IntoIterator<Item = I>,
    (limit, after): (Option<u32>, Option<String>),
    key: impl Fn(&I) -> String,
    describe: impl FnMut(I) -> T,
) -> Result<Reply<Json<Vec<T>>>, Problem> {
    let mut items: Vec<_> = items.into_iter().map(Some).collect();
    let (positions, next) = match limit {
        None if after.is_none() => ((0..items.len()).collect(), None),
        _ => select_page(&mut items.iter().flatten().map(key), limit, after)?,
    };
    let reply =
        Reply::json(&positions.into_iter().filter_map(|position| items[position].take()).map(describe).collect());
    Ok(match next {
        Some(next) => reply.header(header::NEXT, next),
        None => reply,
    })
}

/// Returns the positions of the keys on a page, and the cursor of the next page.
fn select_page(
    keys: &mut dyn Iterator<Item = String>,
    limit: Option<u32>,
    after: Option<String>,
) -> Result<(Vec<usize>, Option<String>), Problem> {
    let limit = limit.unwrap_or(u32::MAX) as usize;
    if limit == 0 {
        return Err(Problem::invalid("limit: must be at least 1"));
    }
    let after = after.filter(|cursor| !cursor.is_empty()).map(|cursor| decode_cursor(&cursor)).transpose()?;
    let mut remaining: Vec<_> = keys.zip(0..).filter(|(key, _)| Some(key) > after.as_ref()).collect();
    remaining.sort_unstable();
    let next =
        (remaining.len() > limit).then(|| format!("~{}", BASE64_URL_SAFE_NO_PAD.encode(&remaining[limit - 1].0)));
    Ok((remaining.into_iter().take(limit).map(|(_, position)| position).collect(), next))
}

/// Decodes a cursor to its key. The `~` prefix prevents a name that happens to be valid base64 from being accepted.
fn decode_cursor(cursor: &str) -> Result<String, Problem> {
    let key =
        cursor.strip_prefix('~').and_then(|text| String::from_utf8(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?).ok());
    key.ok_or_else(|| Problem::invalid("after: invalid cursor; use the header X-Longshore-Next of the previous page"))
}
