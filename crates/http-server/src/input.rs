//! Decodes a request into the types that its route declares.

use crate::{BufferedRequest, Problem, json};
use axum::body::Body;
use axum::http::Uri;
use axum::http::request::Parts;
use bytes::Bytes;
use longshore_api::route::Spec;
use longshore_api::{Consents, Consistency, Json, Raw, ReadQuery, Upload, header, kv};
use serde::de::DeserializeOwned;
use serde_urlencoded::de::{Error as QueryError, from_str as parse_query};
use std::any::TypeId;

/// A decoded request with `N` path parameters, a query of type `Q`, and a body of type `B`.
#[derive(Debug)]
pub struct Input<const N: usize, Q = (), B = ()> {
    /// The path parameters, in order.
    pub path: [String; N],
    pub query: Q,
    pub body: B,
    /// The request's headers and extensions.
    pub parts: Box<Parts>,
}

impl<const N: usize, Q: DeserializeOwned + 'static, B> Input<N, Q, B> {
    /// Returns an extension that the server adds to every request. Panics if it is missing.
    pub fn extension<T: Clone + Send + Sync + 'static>(&self) -> T {
        self.parts.extensions.get().cloned().expect("the server adds this extension to every request")
    }

    /// Returns the kinds of danger that the caller accepts.
    pub fn consents(&self) -> Consents {
        let value = self.parts.headers.get(header::CONSENT).and_then(|value| value.to_str().ok());
        value.map(Consents::from_header).unwrap_or_default()
    }

    /// Decodes the path parameters, query and body of a request to the route that `spec` declares.
    pub(crate) fn parse<F: FromBody<Value = B>>(spec: &Spec, received: BufferedRequest) -> Result<Self, Problem> {
        let mut path = [const { String::new() }; N];
        let (parts, bytes, stream) = split(spec, received, &mut path)?;
        let query = decode_query(spec, &parts.uri)?;
        Ok(Self { path, query, body: F::decode(bytes, stream)?, parts })
    }
}

/// Returns a request's head, buffered body and body stream, and decodes its path parameters into `path`.
fn split(spec: &Spec, received: BufferedRequest, path: &mut [String]) -> Result<(Box<Parts>, Bytes, Body), Problem> {
    let (parts, stream) = received.request.into_parts();
    decode_path_parameters(spec.path, parts.uri.path(), path)?;
    Ok((Box::new(parts), received.bytes, stream))
}

fn decode_query<Q: DeserializeOwned + 'static>(spec: &Spec, uri: &Uri) -> Result<Q, Problem> {
    // A route that declares no query type ignores the query string.
    let uri = if TypeId::of::<Q>() == TypeId::of::<()>() { &Uri::default() } else { uri };
    let text = uri.query().unwrap_or_default();
    let query = parse_query(text).map_err(|error| invalid_query(text, &error, |text| parse_query::<Q>(text).err()))?;
    check_consistency(spec, text)?;
    Ok(query)
}

/// Names the parameter that causes `error` on its own. Tracking it while decoding would add code to every query type.
fn invalid_query(query: &str, error: &QueryError, check: fn(&str) -> Option<QueryError>) -> Problem {
    let fails = |text: &str| check(text).as_ref() == Some(error);
    // A missing parameter is not the fault of another one.
    let culprit = if fails("") { None } else { query.split('&').find(|parameter| fails(parameter)) };
    let prefix = culprit.map_or_else(String::new, |parameter| {
        let name = parameter.split_once('=').map_or(parameter, |(name, _)| name);
        format!("{}: ", percent_encoding::percent_decode_str(name).decode_utf8_lossy())
    });
    Problem::invalid(format!("Failed to deserialize query string: {prefix}{error}"))
}

/// All read routes share the `consistency` type, but only the read of a single key supports `cached`.
fn check_consistency(spec: &Spec, query: &str) -> Result<(), Problem> {
    // The search spares most requests a second parse. Percent-encoding could hide the word.
    if (query.contains("cached") || query.contains('%'))
        && spec.path != kv::GET.spec().path
        && parse_query::<ReadQuery>(query).is_ok_and(|query| query.consistency == Consistency::Cached)
    {
        return Err(crate::kv::cached_read_unsupported().into());
    }
    Ok(())
}

/// Percent-decodes the segments of `path` that match the `{name}` placeholders of `pattern` into `values`.
fn decode_path_parameters(pattern: &str, path: &str, values: &mut [String]) -> Result<(), Problem> {
    let segments = pattern.split('/').zip(path.splitn(pattern.split('/').count(), '/'));
    for ((name, text), value) in segments.filter(|(name, _)| name.starts_with('{')).zip(values) {
        let invalid = |_| {
            Problem::invalid(format!("the path parameter {} is not valid UTF-8", name.trim_matches(['{', '*', '}'])))
        };
        *value = percent_encoding::percent_decode_str(text).decode_utf8().map_err(invalid)?.into_owned();
    }
    Ok(())
}

/// The format of a request body.
pub trait FromBody {
    /// The decoded body that the handler receives.
    type Value;
    /// Whether the handler reads and limits the body itself.
    const IS_STREAMED: bool = false;

    /// Decodes the buffered `bytes`, or returns `stream` for a streamed format.
    fn decode(bytes: Bytes, stream: Body) -> Result<Self::Value, Problem>;
}

impl FromBody for () {
    type Value = ();

    fn decode(_: Bytes, _: Body) -> Result<(), Problem> {
        Ok(())
    }
}

impl<T: DeserializeOwned> FromBody for Json<T> {
    type Value = T;

    fn decode(bytes: Bytes, _: Body) -> Result<T, Problem> {
        json(&bytes)
    }
}

impl FromBody for Raw {
    type Value = Bytes;

    fn decode(bytes: Bytes, _: Body) -> Result<Bytes, Problem> {
        Ok(bytes)
    }
}

impl FromBody for Upload {
    type Value = Body;
    const IS_STREAMED: bool = true;

    fn decode(_: Bytes, stream: Body) -> Result<Body, Problem> {
        Ok(stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only errors are tested")]
    struct Sample {
        name: String,
        limit: Option<u32>,
    }

    #[test]
    fn query_errors_name_the_parameter_as_axum_does() {
        for query in ["name=a&limit=x", "limit=&name=a", "name=a&l%69mt=1", "limit=1", "name=a&name=b", ""] {
            let uri: Uri = format!("/?{query}").parse().unwrap();
            let expected = axum::extract::Query::<Sample>::try_from_uri(&uri).unwrap_err().body_text();
            let problem = decode_query::<Sample>(kv::GET.spec(), &uri).unwrap_err();
            assert_eq!(format!("{problem:?}"), format!("{:?}", Problem::invalid(expected)));
        }
    }
}
