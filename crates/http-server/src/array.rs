//! Sends a response of JSON lines as one array, for clients that are generated from the OpenAPI document.

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderValue;
use axum::http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE};
use axum::response::Response;
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use longshore_api::topics::NDJSON;

/// An extension of a request that gets its lines as an array. A route that sends text by default then sends lines.
#[derive(Debug, Clone, Copy)]
pub struct WantsArray;

const JSON: &str = "application/json";

/// Whether the client accepts JSON but not lines. A stream that is followed has no end, so it cannot be an array.
pub(crate) fn is_requested(request: &Request) -> bool {
    let ranges = request.headers().get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let ranges = ranges.flat_map(|value| value.split(',')).filter_map(|range| range.split(';').next());
    let ranges = Vec::from_iter(ranges);
    let accepts = |media: &str| ranges.iter().any(|range| range.trim().eq_ignore_ascii_case(media));
    let follows = |pair: &str| pair.split('=').next() == Some("follow") && !matches!(pair, "follow=false" | "follow=0");
    let is_followed = || request.uri().query().is_some_and(|query| query.split('&').any(follows));
    accepts(JSON) && !["*/*", "application/*", NDJSON].into_iter().any(accepts) && !is_followed()
}

/// Converts the body while it streams. A response of another type is returned as it is.
pub(crate) fn from_lines(mut response: Response) -> Response {
    if response.headers().get(CONTENT_TYPE).is_none_or(|media| media != NDJSON) {
        return response;
    }
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    response.headers_mut().remove(CONTENT_LENGTH);
    response.map(|body| {
        let bracket = |text: &'static str| stream::iter([Ok(Bytes::from(text))]);
        let mut commas = Commas::default();
        let items = body.into_data_stream().map_ok(move |chunk| commas.insert(&chunk));
        Body::from_stream(bracket("[").chain(items).chain(bracket("]\n")))
    })
}

/// Inserts a comma before each line but the first. Keep-alives are spaces, and begin no line.
#[derive(Default)]
struct Commas {
    has_item: bool,
    is_in_item: bool,
}

impl Commas {
    fn insert(&mut self, chunk: &[u8]) -> Bytes {
        let mut output = Vec::with_capacity(chunk.len() + 1);
        for byte in chunk {
            if *byte == b'\n' {
                self.is_in_item = false;
            } else if !self.is_in_item && !byte.is_ascii_whitespace() {
                output.extend(self.has_item.then_some(b','));
                (self.has_item, self.is_in_item) = (true, true);
            }
            output.push(*byte);
        }
        output.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::response::IntoResponse as _;
    use serde_json::{Value, json};

    #[test]
    fn only_a_client_that_cannot_read_lines_gets_an_array() {
        let is_array =
            |path: &str, accept| is_requested(&Request::get(path).header(ACCEPT, accept).body(Body::empty()).unwrap());
        assert!(is_array("/?follow=false", "application/json"));
        assert!(is_array("/", "application/problem+json, Application/JSON; q=0.9"));
        assert!(!is_array("/?after=1&follow=true", "application/json") && !is_array("/?follow=1", "application/json"));
        for accept in ["*/*", "application/json, text/plain, */*", "application/x-ndjson,application/json"] {
            assert!(!is_array("/", accept), "{accept}");
        }
    }

    #[tokio::test]
    async fn lines_become_an_array_wherever_the_chunks_end() {
        for (lines, expected) in [(" ", json!([])), (" {\"a\": 1}\n  [2]\n\n3\n ", json!([{"a": 1}, [2], 3]))] {
            let chunks = stream::iter(lines.bytes().map(|byte| Ok::<_, axum::Error>(vec![byte])));
            let response = from_lines(([(CONTENT_TYPE, NDJSON)], Body::from_stream(chunks)).into_response());
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&body).unwrap(), expected);
        }
    }
}
